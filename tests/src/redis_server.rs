//! A Redis server for one test.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use redis::{AsyncConnectionConfig, FromRedisValue, Value};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::time;

use crate::{SOON, ensure, eventually, ports::RedisPort, programs};

/// Opens a connection for a test's own commands.
///
/// # Errors
///
/// If the server cannot be reached.
pub async fn connect(url: &str) -> redis::RedisResult<redis::aio::MultiplexedConnection> {
    // The library waits half a second for a reply, and a second to connect. But `MIGRATE` may take five seconds, a
    // Sentinel syncs its file to disk before it replies, and a test's task may block meanwhile to start a process.
    let timeout = Some(Duration::from_secs(10));
    let config =
        AsyncConnectionConfig::new().set_response_timeout(timeout).set_connection_timeout(timeout);
    redis::Client::open(url)?.get_multiplexed_async_connection_with_config(&config).await
}

/// A `redis-server` on a free loopback port, by default without persistence. It is killed when this is dropped.
#[derive(Debug)]
pub struct RedisServer {
    child: Child,
    directory: TempDir,
    port: RedisPort,
    more: Vec<String>,
}

/// A caller's record under one limit, as a server stores it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredRecord {
    /// The key of the containing hash.
    pub hash: String,
    /// The field within the hash.
    pub field: Vec<u8>,
    /// The encoded record.
    pub value: Vec<u8>,
}

/// Commands that some managed Redis services disable, at least in scripts.
const RESTRICTED: [&str; 6] = ["INFO", "TIME", "SCRIPT", "CONFIG", "SCAN", "CLUSTER"];
/// How often a starting server is probed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl RedisServer {
    /// Starts a server and waits until it responds.
    pub async fn start() -> io::Result<Self> {
        Self::start_with(&[]).await
    }

    /// Starts a server with all the commands that managed services restrict disabled.
    pub async fn start_restricted() -> io::Result<Self> {
        Self::start_with(&RESTRICTED.map(|name| ["--rename-command", name, ""]).concat()).await
    }

    /// Starts a server with extra arguments and waits until it responds.
    pub async fn start_with(more: &[&str]) -> io::Result<Self> {
        let more: Vec<_> = more.iter().map(ToString::to_string).collect();
        let port = RedisPort::claim();
        let directory = tempfile::tempdir()?;
        let child = spawn(port.number, &directory, &more)?;
        let mut server = Self { child, directory, port, more };
        server.wait_until_up().await?;
        Ok(server)
    }

    /// Returns the URL of database 0.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/0", self.port())
    }

    /// Returns the listening port.
    pub const fn port(&self) -> u16 {
        self.port.number
    }

    /// Returns the data directory.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Stops it cleanly with SIGTERM, and waits for it to exit.
    ///
    /// # Panics
    ///
    /// If it is not running, or does not exit successfully.
    pub async fn shut_down(&mut self) {
        kill_process(self.pid(), Signal::TERM).expect("redis-server is running");
        let status = eventually(SOON, "redis-server exits", async || {
            self.child.try_wait().expect("it is our child").ok_or_else(String::new)
        })
        .await;
        assert!(status.success(), "{status}");
    }

    /// Restarts it on the same port, with its data on disk, after [`kill`](Self::kill).
    pub async fn restart(&mut self) -> io::Result<()> {
        self.child = spawn(self.port(), &self.directory, &self.more)?;
        self.wait_until_up().await
    }

    /// Kills the server with SIGKILL and restarts it. Persistence is off by default, so it comes back empty.
    ///
    /// # Panics
    ///
    /// If it fails to start.
    pub async fn kill_and_restart(&mut self) {
        self.kill().expect("a child can be killed");
        self.restart().await.expect("redis-server starts again");
    }

    /// Removes all keys (`FLUSHALL`).
    ///
    /// # Panics
    ///
    /// If the server does not respond.
    pub async fn wipe(&self) {
        self.command::<()>(&["FLUSHALL"]).await.expect("a running Redis can be wiped");
    }

    /// Freezes the server with SIGSTOP.
    pub fn pause(&self) -> io::Result<()> {
        Ok(kill_process(self.pid(), Signal::STOP)?)
    }

    /// Resumes it.
    pub fn resume(&self) -> io::Result<()> {
        Ok(kill_process(self.pid(), Signal::CONT)?)
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed()).expect("process ids are positive")
    }

    /// Sends it a command.
    pub async fn command<T: FromRedisValue>(
        &self,
        words: &[impl AsRef<[u8]>],
    ) -> redis::RedisResult<T> {
        let mut connection = self.connection().await?;
        let mut command = redis::Cmd::new();
        words.iter().for_each(|word| {
            command.arg(word.as_ref());
        });
        command.query_async(&mut connection).await
    }

    /// Returns the fields of all hashes of values and labels, in all namespaces, sorted by name.
    ///
    /// # Panics
    ///
    /// If the server does not respond.
    pub async fn records(&self) -> Vec<StoredRecord> {
        const ALL: &str = "local all = {} for _, key in ipairs(redis.call('KEYS', ARGV[1])) do \
                           all[#all + 1] = {key, redis.call('HGETALL', key)} end return all";
        let pattern = format!("*}}{}", "[0-9a-f]".repeat(11));
        let hashes = self.command::<Vec<Value>>(&["EVAL", ALL, "0", &pattern]).await;
        let mut records = Vec::new();
        for hash in hashes.expect("it answers") {
            let (hash, fields): (String, BTreeMap<Vec<u8>, Vec<u8>>) =
                redis::from_redis_value(hash).expect("a key and its fields");
            let record = |(field, value)| StoredRecord { hash: hash.clone(), field, value };
            // The field without a name is the header of the hash.
            records.extend(fields.into_iter().filter(|(field, _)| !field.is_empty()).map(record));
        }
        // Group 1 has the event marks and the stored lists.
        records.retain(|record| !record.hash.contains("}00000001"));
        records.sort();
        records
    }

    /// Returns the epoch of each marker, by key.
    ///
    /// # Panics
    ///
    /// If the server does not respond.
    pub async fn epochs(&self) -> BTreeMap<String, u64> {
        let mut epochs = BTreeMap::new();
        for key in self.command::<Vec<String>>(&["KEYS", "*}epoch"]).await.expect("it answers") {
            let text: String = self.command(&["HGET", &key, "marker"]).await.expect("a marker");
            let epoch = text.split(' ').nth(2).and_then(|epoch| epoch.parse().ok());
            epochs.insert(key, epoch.expect("the third word is the epoch"));
        }
        epochs
    }

    /// Returns the memory used by all keys, in bytes. Unlike `INFO`, this excludes the server's buffers.
    pub async fn key_bytes(&self) -> redis::RedisResult<u64> {
        const SUM: &str = "local sum = 0 for _, key in ipairs(redis.call('KEYS', '*')) do \
                           sum = sum + redis.call('MEMORY', 'USAGE', key) end return sum";
        self.command(&["EVAL", SUM, "0"]).await
    }

    /// Waits until `INFO replication` has this line.
    pub async fn wait_for_replication_info(&self, line: &str) {
        eventually(SOON, line, async || {
            let info = self.command::<String>(&["INFO", "replication"]).await;
            let info = info.map_err(|error| error.to_string())?;
            ensure(info.contains(line), || info)
        })
        .await;
    }

    /// A connection for the test's own commands.
    pub async fn connection(&self) -> redis::RedisResult<redis::aio::MultiplexedConnection> {
        connect(&self.url()).await
    }

    async fn wait_until_up(&mut self) -> io::Result<()> {
        let answered = time::timeout(SOON, async {
            loop {
                if let Some(status) = self.child.try_wait()? {
                    return Err(io::Error::other(format!("redis-server ended: {status}")));
                }
                if let Ok(mut connection) = self.connection().await
                    && redis::cmd("PING").query_async::<String>(&mut connection).await.is_ok()
                {
                    return Ok(());
                }
                time::sleep(POLL_INTERVAL).await;
            }
        });
        answered.await.map_err(|_| io::Error::other("redis-server did not start in time"))?
    }
}

fn spawn(port: u16, directory: &TempDir, more: &[String]) -> io::Result<Child> {
    let log = File::create(directory.path().join("redis.log"))?;
    // It starts out empty, and keeps the result of `CONFIG REWRITE` for the next start.
    let config = directory.path().join("redis.conf");
    File::options().create(true).append(true).open(&config)?;
    Command::new(programs::find("redis-server"))
        .arg(config)
        .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""])
        .args(more)
        .current_dir(directory.path())
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

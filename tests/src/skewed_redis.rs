//! A Redis server with an adjustable clock.
//!
//! Redis uses the system clock, so the skew is applied where nodes read the time: in their Lua scripts. A proxy
//! rewrites each script to add an offset stored in a key. No other command that nodes send depends on time.

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    task::JoinHandle,
};

use crate::redis_server::RedisServer;

/// The key of the clock's offset, in seconds.
const AHEAD: &str = "clock-ahead";
/// The key of a stopped clock's time, in microseconds since 1970.
const AT: &str = "clock-at";

/// Maps each original script's SHA-1 to that of its replacement.
type Hashes = Mutex<HashMap<Vec<u8>, Vec<u8>>>;

/// A `redis-server` for one test, whose clock can be set.
#[derive(Debug)]
pub struct SkewedRedis {
    server: RedisServer,
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl SkewedRedis {
    /// Starts a server with no initial skew.
    ///
    /// # Errors
    ///
    /// If the server fails to start.
    pub async fn start() -> io::Result<Self> {
        let server = RedisServer::start().await?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let port = server.port();
        let hashes = Arc::<Hashes>::default();
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, port, Arc::clone(&hashes)));
            }
        });
        Ok(Self { server, address, task })
    }

    /// The server behind the proxy.
    pub const fn server(&self) -> &RedisServer {
        &self.server
    }

    /// Returns the URL to use in a node's store settings.
    pub fn url(&self) -> String {
        format!("redis://{}/0", self.address)
    }

    /// Returns the unskewed Unix time in seconds.
    ///
    /// # Panics
    ///
    /// If the server does not respond.
    pub async fn true_time(&self) -> i64 {
        let time = self.server.command::<(i64, i64)>(&["TIME"]).await;
        time.expect("the server has a clock").0
    }

    /// Returns a handle for freezing and setting the clock.
    ///
    /// # Panics
    ///
    /// If the connection fails.
    pub async fn clock(&self) -> FrozenClock {
        FrozenClock(self.server.connection().await.expect("the server is there"))
    }

    /// Like [`set_ahead`](Self::set_ahead), but leaves the server out of memory, so that it rejects writes.
    ///
    /// # Panics
    ///
    /// If the server rejects a command.
    pub async fn set_ahead_while_full(&self, seconds: i64) {
        let mut connection = self.server.connection().await.expect("the server is running");
        // A small pipeline arrives in one read, so no other client can write in between.
        let mut pipeline = redis::pipe();
        pipeline.cmd("CONFIG").arg(&["SET", "maxmemory", "0"]);
        pipeline.cmd("SET").arg(AHEAD).arg(seconds);
        pipeline.cmd("CONFIG").arg(&["SET", "maxmemory", "1"]);
        pipeline.query_async::<()>(&mut connection).await.expect("the commands succeed");
    }

    /// Sets the clock `seconds` ahead of the system clock.
    ///
    /// # Panics
    ///
    /// If the command fails.
    pub async fn set_ahead(&self, seconds: i64) {
        let set = self.server.command::<()>(&["SET", AHEAD, &seconds.to_string()]).await;
        set.expect("the server stores a key");
    }
}

/// A stopped clock that can be set.
#[derive(Debug)]
pub struct FrozenClock(redis::aio::MultiplexedConnection);

impl FrozenClock {
    /// Sets the clock to a Unix time in microseconds.
    ///
    /// # Panics
    ///
    /// If the command fails.
    pub async fn set_at(&mut self, micros: u64) {
        let mut set = redis::cmd("SET");
        let set = set.arg(AT).arg(micros).query_async::<()>(&mut self.0).await;
        set.expect("the server stores a key");
    }
}

impl Drop for SkewedRedis {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Rewrites a script to use the skewed clock. Returns `None` if it doesn't read the time.
fn skewed(script: &str) -> Option<String> {
    let time = "local time = redis.call('TIME')\n";
    let ahead = format!("{time}local ahead = tonumber(redis.call('GET', '{AHEAD}') or 0)\n");
    let still = format!(
        "local still = tonumber(redis.call('GET', '{AT}') or 0)\n\
         if still > 0 then\n\
         ahead = math.floor(still / 1000000) - time[1]\n\
         time[2] = still % 1000000\n\
         end\n"
    );
    script
        .contains(time)
        .then(|| script.replace(time, &format!("{ahead}{still}time[1] = time[1] + ahead\n")))
}

/// Forwards commands with their scripts rewritten, and replies unchanged.
async fn forward(client: TcpStream, port: u16, hashes: Arc<Hashes>) {
    let Ok(server) = TcpStream::connect(("127.0.0.1", port)).await else { return };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (from_client, mut to_client) = client.into_split();
    let (mut from_server, to_server) = server.into_split();
    tokio::select! {
        _ = pass_on(from_client, to_server, &hashes) => {}
        _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
    }
}

async fn pass_on(
    client: OwnedReadHalf,
    mut server: OwnedWriteHalf,
    hashes: &Hashes,
) -> io::Result<()> {
    let hash = |text: &str| redis::Script::new(text).get_hash().as_bytes().to_vec();
    let mut client = BufReader::new(client);
    loop {
        let mut command = Vec::new();
        let words = number(&mut client, b'*').await?;
        command.extend(format!("*{words}\r\n").into_bytes());
        for _ in 0..words {
            let length = number(&mut client, b'$').await?;
            let mut word = vec![0; length + 2];
            client.read_exact(&mut word).await?;
            word.truncate(length);
            if let Ok(script) = str::from_utf8(&word)
                && let Some(other) = skewed(script)
            {
                hashes.lock().insert(hash(script), hash(&other));
                word = other.into_bytes();
            } else if let Some(other) = hashes.lock().get(&word) {
                word.clone_from(other);
            }
            command.extend(format!("${}\r\n", word.len()).into_bytes());
            command.extend([&word[..], b"\r\n"].concat());
        }
        server.write_all(&command).await?;
    }
}

/// Reads a RESP header line: a type byte followed by a number.
async fn number(client: &mut BufReader<OwnedReadHalf>, sign: u8) -> io::Result<usize> {
    let mut line = Vec::new();
    client.read_until(b'\n', &mut line).await?;
    let text = line.strip_prefix(&[sign]).and_then(|line| str::from_utf8(line).ok());
    let number = text.and_then(|text| text.trim_end().parse().ok());
    number.ok_or_else(|| io::Error::other(format!("no command: {line:?}")))
}

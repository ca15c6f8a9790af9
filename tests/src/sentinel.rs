//! A Redis Sentinel for one test.

use std::{
    fs,
    process::{Child, Command, Stdio},
};

use redis::FromRedisValue;
use tempfile::TempDir;

use crate::{ports::RedisPort, programs, redis_server};

/// A `redis-server --sentinel` on loopback that monitors one primary. It is killed when this is dropped.
#[derive(Debug)]
pub struct Sentinel {
    child: Child,
    port: RedisPort,
    _home: TempDir,
}

impl Sentinel {
    /// Monitors the primary at a port, under the name `main`, with a quorum of one.
    ///
    /// # Panics
    ///
    /// If it cannot be started.
    pub fn of(primary: u16) -> Self {
        Self::with(primary, "")
    }

    /// Monitors the primary at a port, with further lines of configuration.
    ///
    /// # Panics
    ///
    /// If it cannot be started.
    pub fn with(primary: u16, more: &str) -> Self {
        let home = tempfile::tempdir().expect("a folder");
        let port = RedisPort::claim();
        let file = home.path().join("sentinel.conf");
        let text = format!(
            "port {}\nbind 127.0.0.1\ndir {}\nsentinel monitor main 127.0.0.1 {primary} 1\n\
             sentinel down-after-milliseconds main 1500\nsentinel failover-timeout main 2000\n{more}",
            port.number,
            home.path().display()
        );
        fs::write(&file, text).expect("a file");
        let mut command = Command::new(programs::find("redis-server"));
        command.arg(&file).arg("--sentinel").stdout(Stdio::null());
        Self { child: command.spawn().expect("a sentinel"), port, _home: home }
    }

    /// Returns the listening port.
    pub const fn port(&self) -> u16 {
        self.port.number
    }

    /// The URL of the monitored store.
    pub fn url(&self) -> String {
        format!("redis-sentinel://127.0.0.1:{}/main/0", self.port())
    }

    /// Sends a `SENTINEL` subcommand.
    ///
    /// # Errors
    ///
    /// On a Sentinel or network error.
    pub async fn command<T: FromRedisValue>(&self, words: &[&str]) -> Result<T, String> {
        let text = |error: redis::RedisError| error.to_string();
        let url = format!("redis://127.0.0.1:{}", self.port());
        let mut connection = redis_server::connect(&url).await.map_err(text)?;
        let mut command = redis::cmd("SENTINEL");
        command.arg(words).query_async(&mut connection).await.map_err(text)
    }

    /// Returns the primary's port, as reported by the Sentinel.
    ///
    /// # Errors
    ///
    /// On a Sentinel or network error.
    pub async fn primary(&self) -> Result<u16, String> {
        let words = ["get-master-addr-by-name", "main"];
        self.command::<(String, u16)>(&words).await.map(|(_, port)| port)
    }
}

impl Drop for Sentinel {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}

//! A proxy that spreads keys over three Redis servers, run with its example file in `config/`.

use std::{ffi::OsString, fs};

use tempfile::TempDir;

use crate::{
    SOON,
    child::Process,
    gateway::replace_ports,
    node::accepts,
    ports::{BUS_PORT_OFFSET, RedisPort},
    programs,
    redis_server::RedisServer,
};

/// The ports in the example files: the proxy's, and those of its servers.
const PORTS: [&str; 4] = ["6379", "6381", "6382", "6383"];

/// A proxy that tests can run.
#[derive(Debug, Clone, Copy)]
pub enum ProxyProgram {
    /// twemproxy, which Debian calls `nutcracker`.
    Twemproxy,
    /// Envoy, with its filter `redis_proxy`.
    Envoy,
}

/// A running proxy and its servers. They are killed when this is dropped.
#[derive(Debug)]
pub struct RedisProxy {
    /// The servers behind the proxy.
    pub servers: Vec<RedisServer>,
    port: RedisPort,
    _process: Process,
    _home: TempDir,
}

impl RedisProxy {
    /// Starts three servers, and a proxy in front of them.
    ///
    /// # Panics
    ///
    /// If a program does not start.
    pub async fn start(program: ProxyProgram) -> Self {
        let mut servers = Vec::new();
        for _ in 0..3 {
            servers.push(RedisServer::start().await.expect("redis-server"));
        }
        let ports = [0, 1, 2].map(|at| servers[at].port());
        Self { servers, ..Self::in_front_of(program, ports).await }
    }

    /// Starts a proxy in front of servers that the test runs.
    ///
    /// # Panics
    ///
    /// If it does not start.
    pub async fn in_front_of(program: ProxyProgram, [first, second, third]: [u16; 3]) -> Self {
        let port = RedisPort::claim();
        let home = tempfile::tempdir().expect("a directory");
        let (name, example, options) = match program {
            ProxyProgram::Twemproxy => (
                "nutcracker",
                include_str!("../../config/twemproxy.example.yml"),
                format!(
                    "--output proxy.log --stats-addr 127.0.0.1 --stats-port {}",
                    port.number + BUS_PORT_OFFSET
                ),
            ),
            ProxyProgram::Envoy => (
                "envoy",
                include_str!("../../config/envoy-redis.example.yaml"),
                "--disable-hot-restart --concurrency 1 -l warning".into(),
            ),
        };
        let config = replace_ports(example, &PORTS, &[port.number, first, second, third]);
        fs::write(home.path().join("proxy.yaml"), config).expect("a file can be written");
        let arguments = ["-c", "proxy.yaml"].into_iter().chain(options.split(' '));
        let arguments: Vec<_> = arguments.map(OsString::from).collect();
        let log = home.path().join("proxy.log");
        let process =
            Process::start_program(name, &programs::find(name), &arguments, &log, home.path());
        accepts(&format!("127.0.0.1:{}", port.number), SOON).await;
        Self { servers: Vec::new(), port, _process: process, _home: home }
    }

    /// Returns the store URL, which spreads records across all servers.
    pub fn url(&self) -> String {
        format!("redis-proxy://127.0.0.1:{}", self.port.number)
    }

    /// The index of the server that has a key.
    ///
    /// # Panics
    ///
    /// If no running server has it.
    pub async fn owner(&self, key: &str) -> usize {
        for (at, server) in self.servers.iter().enumerate() {
            if server.command(&["EXISTS", key]).await.unwrap_or(false) {
                return at;
            }
        }
        panic!("no server has {key}")
    }
}

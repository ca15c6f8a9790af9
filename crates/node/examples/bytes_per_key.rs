//! How many bytes a live key takes: in the memory store, and in Redis.
//!
//! The memory store is measured twice: by its own figures, and by the allocator's, which include its
//! rounding. Each measurement has a process of its own.

#![allow(clippy::disallowed_methods, reason = "awaits a server of its own")]

use std::{
    error::Error,
    io::Write as _,
    net::TcpListener,
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use clap::{Parser, ValueEnum};
use futures_util::{StreamExt as _, stream};
use rand::{SeedableRng as _, rngs::StdRng};
use tidegate_core::{
    check::{CheckSubject, CheckTicket, Purpose},
    engine::{CheckPlan, Engine, EngineSettings},
    guard::OneThread,
    ids::{Boot, NodeId, Secret, Session, StoreEpoch},
    policy::PolicySet,
    store::{RecordTable, StoreCommand, StoreReply},
    store_guard::CallAdmissionSettings,
    time::{ClusterTime, Micros, MonoTime, StoreTime},
};
use tidegate_node::{
    clock::SystemClock,
    memory::ProcessMemory,
    store::{RedisSettings, RedisUrl, Store},
};

type Failed = Box<dyn Error>;

/// One global limit, which always has room.
const POLICIES: &str = include_str!("../../../bench/one-limit.toml");
const SECRET: Secret = Secret([7; 16]);
/// Half past some hour, so that no window ends meanwhile.
const START: ClusterTime = ClusterTime(1_700_001_000_000_000);

/// Measures bytes per key.
#[derive(Debug, Parser)]
struct Arguments {
    /// Measure one of them in this process; without it, each in a process of its own.
    #[arg(value_enum)]
    what: Option<What>,
    /// Keys in the memory store.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Keys in Redis.
    #[arg(long, default_value_t = 200_000)]
    redis_keys: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum What {
    MemoryStore,
    Redis,
}

fn main() -> Result<(), Failed> {
    let arguments = Arguments::parse();
    match arguments.what {
        Some(What::MemoryStore) => memory_store(arguments.keys),
        Some(What::Redis) => tokio::runtime::Runtime::new()?.block_on(redis(arguments.redis_keys)),
        None => {
            for what in ["memory-store", "redis"] {
                let keys = ["--keys".into(), arguments.keys.to_string()];
                let redis_keys = ["--redis-keys".into(), arguments.redis_keys.to_string()];
                let own = std::env::current_exe()?;
                let ended = Command::new(own).arg(what).args(keys).args(redis_keys).status()?;
                if !ended.success() {
                    return Err(format!("{what} could not be measured").into());
                }
            }
            Ok(())
        }
    }
}

fn engine(clock: ClusterTime) -> Result<Engine<OneThread>, Failed> {
    let session = Session { id: NodeId::new("eu", "eu-0")?, boot: Boot(1) };
    let random = Box::new(StdRng::seed_from_u64(1));
    Ok(Engine::new(EngineSettings::new(session), MonoTime(0), clock, random)?)
}

fn plan(
    engine: &Engine<OneThread>,
    policies: &PolicySet,
    now: MonoTime,
    key: u64,
) -> Result<(StoreCommand, CheckTicket), Failed> {
    let key = format!("key-{key}");
    let attributes = [("api_key", key.as_str()), ("route", "/api/orders")];
    let subject = CheckSubject { attributes: &attributes, cost: 1 };
    match engine.plan(policies, &SECRET, now, &[subject], Purpose::Charge)? {
        CheckPlan::Send(command, ticket) => Ok((command, ticket)),
        other => Err(format!("nothing to ask: {other:?}").into()),
    }
}

/// The memory store's table, which takes one record per key.
fn memory_store(keys: u64) -> Result<(), Failed> {
    let policies = PolicySet::parse(POLICIES).map_err(|mistakes| format!("{mistakes:?}"))?;
    let engine = engine(START)?;
    let mut table = RecordTable::new(keys as usize, StoreEpoch(1));
    let empty = ProcessMemory::now()?.allocated;
    for key in 0..keys {
        // The ticket is dropped, so that the node's cache stays empty.
        let (command, _) = plan(&engine, &policies, MonoTime(0), key)?;
        table.apply(&command, StoreTime(START.0))?;
    }
    let grown = ProcessMemory::now()?.allocated - empty;
    say(&format!(
        "memory store, one record per key, {keys} keys: {:.0} bytes per key by the allocator, {:.0} by \
         the table's own account",
        grown as f64 / keys as f64,
        table.memory_bytes() as f64 / keys as f64,
    ))
}

/// A server of its own, written to through the store that a node uses.
async fn redis(keys: u64) -> Result<(), Failed> {
    let policies = PolicySet::parse(POLICIES).map_err(|mistakes| format!("{mistakes:?}"))?;
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    let _server = RedisServer::start(port)?;
    let url = format!("redis://127.0.0.1:{port}/0");
    let timeout = Micros::from_secs(5);
    let settings = RedisSettings {
        url: RedisUrl::parse(&url)?,
        tls: None,
        namespace: "tidegate".into(),
        calls: CallAdmissionSettings { timeout, ..CallAdmissionSettings::default() },
    };
    let store = Arc::new(Store::on_redis(settings, SystemClock::start()));
    let connected = Arc::clone(&store);
    tokio::spawn(async move { connected.maintain().await });
    while !store.is_reachable() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let mut connection = redis::Client::open(url)?.get_multiplexed_async_connection().await?;
    let now = tidegate_node::clock::unix_time();
    let clock = ClusterTime(u64::try_from(now.as_micros())?);
    let engine = engine(clock)?;

    let empty = used_memory(&mut connection).await?;
    let mut answers = stream::iter(0..keys)
        .map(|key| {
            let planned = plan(&engine, &policies, MonoTime(0), key).map(|(command, _)| command);
            let store = Arc::clone(&store);
            async move { Ok::<_, Failed>(store.apply(&planned?).await?) }
        })
        .buffer_unordered(256);
    let mut written = 0;
    while let Some(answer) = answers.next().await {
        written += u64::from(matches!(answer?, StoreReply::Done { admitted: true, .. }));
    }
    let grown = used_memory(&mut connection).await? - empty;
    if written != keys {
        return Err(format!("only {written} of {keys} keys were admitted").into());
    }
    say(&format!(
        "Redis, one fixed window per key, {keys} keys: {:.0} bytes per key by used_memory",
        grown as f64 / keys as f64,
    ))
}

/// A Redis server that ends with this value.
struct RedisServer(Child);

impl RedisServer {
    fn start(port: u16) -> Result<Self, Failed> {
        let port = port.to_string();
        let child = Command::new("redis-server")
            .args(["--port", &port, "--save", "", "--appendonly", "no"])
            .stdout(Stdio::null())
            .spawn()
            .map_err(|error| format!("redis-server cannot be started: {error}"))?;
        Ok(Self(child))
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        // It may have ended by itself, and then there is nothing to do.
        let _killed = self.0.kill();
        let _reaped = self.0.wait();
    }
}

async fn used_memory(connection: &mut redis::aio::MultiplexedConnection) -> Result<u64, Failed> {
    let info: String = redis::cmd("INFO").arg("memory").query_async(connection).await?;
    let value = info.lines().find_map(|line| line.strip_prefix("used_memory:"));
    Ok(value.ok_or("INFO has no used_memory")?.trim().parse()?)
}

fn say(line: &str) -> Result<(), Failed> {
    Ok(writeln!(std::io::stdout(), "{line}")?)
}

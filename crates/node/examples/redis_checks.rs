//! Checks per second on Redis, compared with the bare script under `redis-benchmark`.
//!
//! One run has a server on one core. The other core runs in turn `redis-benchmark`, with a connection for each client
//! and with pipelining (`-P`), and a node's path of a check (plan, guard, call, complete). As many tasks share the
//! node's one connection, each with a caller of its own, and then all with one. Prints medians over some rounds, and
//! the processor time of a check, the server's and the node's.

#![allow(clippy::disallowed_methods, reason = "what is measured here is real time")]

use std::{
    error::Error,
    ffi::OsString,
    fs,
    io::Write as _,
    net::TcpListener,
    os::unix::ffi::OsStringExt as _,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use clap::Parser;
use futures_util::StreamExt as _;
use rand::{SeedableRng as _, rngs::StdRng};
use tidegate_core::{
    engine::{Engine, EngineSettings},
    ids::{Boot, NodeId, Secret, Session},
    policy::PolicySet,
    store_guard::CallAdmissionSettings,
    time::Micros,
};
use tidegate_node::{
    clock::SystemClock,
    guard::Mutexes,
    service::{CheckRequest, Limiter, LimiterSettings, RateLimiter as _},
    store::{RedisSettings, RedisUrl, STEP_SCRIPT, Store},
    telemetry::Metrics,
};

type Failed = Box<dyn Error>;

const SECRET: Secret = Secret([7; 16]);
/// The caller that all clients share in some rounds.
const HOT_CALLER: &str = "key-hot";
const SERVER_CORE: &str = "0";
const CLIENT_CORE: &str = "1";

/// Measures checks on Redis.
#[derive(Debug, Parser)]
struct Arguments {
    /// How many limits a check has; without it, 1, 2 and 4.
    #[arg(long)]
    limits: Option<usize>,
    /// Clients that wait for an answer each.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Calls in a round of `redis-benchmark`.
    #[arg(long, default_value_t = 100_000)]
    calls: u64,
    /// Rounds.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Set by the program for itself.
    #[arg(long, hide = true)]
    pinned: bool,
}

fn main() -> Result<(), Failed> {
    let arguments = Arguments::parse();
    if !arguments.pinned {
        let own = std::env::current_exe()?;
        let given = std::env::args_os().skip(1);
        let ended = Command::new("taskset")
            .args(["-c", CLIENT_CORE])
            .arg(own)
            .args(given)
            .arg("--pinned")
            .status()?;
        return if ended.success() { Ok(()) } else { Err("it could not be measured".into()) };
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let server = PinnedRedis::start()?;
        for limits in [1, 2, 4] {
            if arguments.limits.is_none_or(|wanted| wanted == limits) {
                of_limits(&server, limits, &arguments).await?;
            }
        }
        Ok(())
    })
}

/// The result of one round.
#[derive(Debug, Clone, Copy)]
struct Leg {
    per_second: f64,
    /// µs of processor time a call: the server's, and the node's own.
    server: f64,
    own: f64,
}

async fn of_limits(
    server: &PinnedRedis,
    limits: usize,
    arguments: &Arguments,
) -> Result<(), Failed> {
    let node = BenchNode::start(limits, server.port).await?;
    let call = node.record_call(limits, server).await?;
    let node = Arc::new(node);
    let mut legs: [(String, Vec<Leg>); 4] = [
        ("redis-benchmark".into(), Vec::new()),
        ("redis-benchmark -P 16".into(), Vec::new()),
        ("a node, many callers".into(), Vec::new()),
        ("a node, one caller".into(), Vec::new()),
    ];
    for round in 0..=arguments.rounds {
        let found = [
            bare(server, &call, arguments, 1).await?,
            bare(server, &call, arguments, 16).await?,
            node.load(server, arguments, false).await?,
            node.load(server, arguments, true).await?,
        ];
        // The first one warms up.
        if round > 0 {
            legs.iter_mut().zip(found).for_each(|((_, of), leg)| of.push(leg));
        }
    }
    let of = |legs: &[Leg], what: fn(&Leg) -> f64| {
        let mut figures: Vec<f64> = legs.iter().map(what).collect();
        figures.sort_by(f64::total_cmp);
        figures[figures.len() / 2]
    };
    let bare = of(&legs[0].1, |leg| leg.per_second);
    for (name, legs) in &legs {
        let rate = of(legs, |leg| leg.per_second);
        writeln!(
            std::io::stdout(),
            "{limits} limit(s), {name:<22} {rate:>7.0} /s, {:.2} of the first; server {:>5.2} µs, own {:>5.2} µs",
            rate / bare,
            of(legs, |leg| leg.server),
            of(legs, |leg| leg.own),
        )?;
    }
    Ok(())
}

/// `redis-benchmark` cannot send the zero bytes of the script's argument. So this loads a script that contains the
/// argument, and returns a call of it with a filler of the same length.
async fn with_argument_in_script(
    mut call: Vec<Vec<u8>>,
    client: &redis::Client,
) -> Result<Vec<Vec<u8>>, Failed> {
    let argument = call.last_mut().ok_or("the call is empty")?;
    let escaped: Vec<_> = argument.iter().map(|byte| format!("\\{byte:03}")).collect();
    argument.fill(b'x');
    let script = STEP_SCRIPT.replace("ARGV[1]", &format!("'{}'", escaped.concat()));
    let mut connection = client.get_multiplexed_async_connection().await?;
    call[1] = redis::cmd("SCRIPT").arg("LOAD").arg(script).query_async(&mut connection).await?;
    Ok(call)
}

/// The node's call, sent by `redis-benchmark`.
async fn bare(
    server: &PinnedRedis,
    call: &[OsString],
    arguments: &Arguments,
    pipeline: usize,
) -> Result<Leg, Failed> {
    let (before, begun) = (server.cpu()?, Instant::now());
    let ended = tokio::process::Command::new("redis-benchmark")
        .args(["-p", &server.port.to_string(), "-q", "-n", &arguments.calls.to_string()])
        .args(["-c", &arguments.clients.to_string(), "-P", &pipeline.to_string()])
        .args(call)
        .stdout(Stdio::null())
        .status()
        .await?;
    if !ended.success() {
        return Err("redis-benchmark failed".into());
    }
    let (took, calls) = (begun.elapsed().as_secs_f64(), arguments.calls as f64);
    let server = (server.cpu()? - before) / calls;
    Ok(Leg { per_second: calls / took, server, own: 0.0 })
}

struct PinnedRedis {
    child: Child,
    port: u16,
}

impl PinnedRedis {
    fn start() -> Result<Self, Failed> {
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let child = Command::new("taskset")
            .args(["-c", SERVER_CORE, "redis-server", "--port", &port.to_string()])
            .args(["--save", "", "--appendonly", "no", "--bind", "127.0.0.1"])
            .stdout(Stdio::null())
            .spawn()?;
        Ok(Self { child, port })
    }

    /// µs of processor time since its start.
    fn cpu(&self) -> Result<f64, Failed> {
        let mut sum = 0.0;
        for task in fs::read_dir(format!("/proc/{}/task", self.child.id()))? {
            let text = fs::read_to_string(task?.path().join("schedstat"))?;
            let nanos: f64 = text.split(' ').next().ok_or("no number")?.parse()?;
            sum += nanos / 1_000.0;
        }
        Ok(sum)
    }
}

impl Drop for PinnedRedis {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}

struct BenchNode {
    limiter: Limiter,
}

impl BenchNode {
    async fn start(limits: usize, port: u16) -> Result<Self, Failed> {
        let limit = |n: usize| {
            format!(
                "[[policy.limit]]\nname = \"limit-{n}\"\nquantity = 1_000_000_000_000\nwindow = \"{n}h\"\n"
            )
        };
        let limits: String = (1..=limits).map(limit).collect();
        let text = format!("[[policy]]\nname = \"p\"\nkey = [\"api_key\"]\n{limits}");
        let policies = PolicySet::parse(&text).map_err(|mistakes| format!("{mistakes:?}"))?;
        let clock = SystemClock::start();
        let session = Session { id: NodeId::new("eu", "eu-0")?, boot: Boot(1) };
        let random = Box::new(StdRng::seed_from_u64(1));
        let (now, guess) = (clock.now(), clock.cluster_guess());
        let engine = Engine::<Mutexes>::new(EngineSettings::new(session), now, guess, random)?;
        // This machine may be busy with other things: every check must reach the store.
        let mut calls = CallAdmissionSettings {
            timeout: Micros::from_secs(5),
            ..CallAdmissionSettings::default()
        };
        calls.breaker.p95 = None;
        let settings = RedisSettings {
            url: RedisUrl::parse(&format!("redis://127.0.0.1:{port}/0"))?,
            tls: None,
            namespace: "tidegate".into(),
            calls,
        };
        let store = Arc::new(Store::on_redis(settings, clock));
        tokio::spawn({
            let store = Arc::clone(&store);
            async move { store.maintain().await }
        });
        let begun = Instant::now();
        while !store.is_reachable() {
            if begun.elapsed() > Duration::from_secs(10) {
                return Err("the server cannot be reached".into());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let settings = LimiterSettings {
            secret: SECRET,
            remember: Micros::from_secs(3_600),
            deadline: Duration::from_secs(10),
        };
        let (policies, metrics) = (Arc::new(policies), Arc::new(Metrics::new()));
        let engine = Arc::new(engine);
        let limiter = Limiter::new(engine, store, policies, settings, metrics, clock);
        limiter.start();
        Ok(Self { limiter })
    }

    async fn check(&self, key: &str) -> Result<(), Failed> {
        let attributes = [("api_key", key), ("route", "/api/orders")];
        let decision = self.limiter.check(CheckRequest::new(&attributes, 1)).await?;
        if decision.allowed && !decision.degraded {
            Ok(())
        } else {
            Err(format!("{decision:?}").into())
        }
    }

    /// Returns the words of a call for one caller, in a form that `redis-benchmark` can send.
    async fn record_call(
        &self,
        limits: usize,
        server: &PinnedRedis,
    ) -> Result<Vec<OsString>, Failed> {
        let client = redis::Client::open(format!("redis://127.0.0.1:{}/0", server.port))?;
        let monitor = client.get_async_monitor().await?;
        let mut seen = monitor.into_on_message::<String>();
        self.check(HOT_CALLER).await?;
        // The marker, the list of hashes, and a hash for each limit. The node's other calls have fewer keys.
        let keys = (2 + limits).to_string().into_bytes();
        loop {
            let words = words(&seen.next().await.ok_or("nothing was seen")?);
            if words.first().is_some_and(|name| name == b"EVALSHA") && words.get(2) == Some(&keys) {
                let words = with_argument_in_script(words, &client).await?;
                return Ok(words.into_iter().map(OsString::from_vec).collect());
            }
        }
    }

    /// Runs as many tasks as clients. Each waits for an answer before its next check, for one shared caller or for its
    /// own.
    async fn load(
        self: &Arc<Self>,
        server: &PinnedRedis,
        arguments: &Arguments,
        one: bool,
    ) -> Result<Leg, Failed> {
        let left = Arc::new(AtomicU64::new(arguments.calls));
        let (before, own, begun) = (server.cpu()?, own_cpu()?, Instant::now());
        let tasks = (0..arguments.clients).map(|client| {
            let key = if one { HOT_CALLER.into() } else { format!("key-{client:07}") };
            let (node, left) = (Arc::clone(self), Arc::clone(&left));
            tokio::spawn(async move {
                while left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok() {
                    node.check(&key).await.map_err(|error| error.to_string())?;
                }
                Ok::<_, String>(())
            })
        });
        for task in tasks.collect::<Vec<_>>() {
            task.await??;
        }
        let (took, calls) = (begun.elapsed().as_secs_f64(), arguments.calls as f64);
        let server = (server.cpu()? - before) / calls;
        let own = (own_cpu()? - own) / calls;
        Ok(Leg { per_second: calls / took, server, own })
    }
}

/// µs of processor time of this thread, which is the only one that works.
fn own_cpu() -> Result<f64, Failed> {
    let text = fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanos: f64 = text.split(' ').next().ok_or("no number")?.parse()?;
    Ok(nanos / 1_000.0)
}

/// The words of a command as `MONITOR` prints them: in quotes, with escapes.
fn words(told: &str) -> Vec<Vec<u8>> {
    let (mut words, mut word) = (Vec::new(), None::<Vec<u8>>);
    let mut bytes = told.bytes();
    while let Some(byte) = bytes.next() {
        match (byte, &mut word) {
            (b'"', None) => word = Some(Vec::new()),
            (b'"', Some(_)) => words.extend(word.take()),
            (b'\\', Some(word)) => word.extend(match bytes.next() {
                Some(b'x') => {
                    let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
                    let (high, low) = (digit(bytes.next()), digit(bytes.next()));
                    high.zip(low).map(|(high, low)| (16 * high + low) as u8)
                }
                Some(b'n') => Some(b'\n'),
                Some(b'r') => Some(b'\r'),
                Some(b't') => Some(b'\t'),
                Some(b'a') => Some(7),
                Some(b'b') => Some(8),
                other => other,
            }),
            (byte, Some(word)) => word.push(byte),
            (_, None) => {}
        }
    }
    words
}

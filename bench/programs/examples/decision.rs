//! Measures an in-process decision (plan, apply to the memory store, complete) without HTTP, against a keyed check in
//! the single-process limiter `governor`.
//!
//! Prints the median CPU nanoseconds per decision over interleaved rounds, for several limit kinds and key counts.
//! Profile it with `perf record` or `perf stat`.

#![allow(clippy::disallowed_methods, reason = "what is measured here is real time")]

use std::{
    error::Error,
    fmt::Write as _,
    fs,
    hint::black_box,
    io::Write as _,
    num::{NonZeroU32, NonZeroUsize},
    thread,
};

use clap::Parser;
use governor::{DefaultKeyedRateLimiter, Quota};
use rand::{SeedableRng as _, rngs::StdRng};
use tidegate_core::{
    check::{CheckLimits, CheckOptions, CheckSubject, Purpose},
    engine::{CheckPlan, Completion, Engine, EngineSettings},
    ids::{Boot, Incarnation, NodeId, Secret},
    policy::PolicySet,
};
use tidegate_store::MemoryStore;
use tidegate_system::{clock::SystemClock, guard::Mutexes};

type Failed = Box<dyn Error + Send + Sync>;

const SECRET: Secret = Secret([7; 16]);
/// A rate and a burst, equivalent to a `governor` quota.
const BUCKET: &str = "[[policy]]\nname = \"p\"\nkey = [\"api_key\"]\n[[policy.limit]]\nname = \"l\"\n\
                      quota = 1_000_000_000\nwindow = \"1h\"\nalgorithm = \"token-bucket\"\n";
/// The kinds of limiters, with their policies.
const KINDS: [(&str, Option<&str>); 4] = [
    ("governor", None),
    ("bucket", Some(BUCKET)),
    ("one-limit", Some(include_str!("../../one-limit.toml"))),
    ("two-limits", Some(include_str!("../../two-limits.toml"))),
];

/// Measures decisions in process.
#[derive(Debug, Parser)]
struct Arguments {
    /// Run only one of: governor, bucket, one-limit, two-limits.
    #[arg(long)]
    only: Option<String>,
    /// Number of callers: 1, 100000 or 1000000. Defaults to all three.
    #[arg(long)]
    keys: Option<usize>,
    /// Decisions per round. Each key is warmed up with one decision first.
    #[arg(long, default_value_t = 500_000)]
    decisions: usize,
    /// Number of rounds.
    #[arg(long, default_value = "25")]
    rounds: NonZeroUsize,
    /// Also run on this many threads and compare with a single thread.
    #[arg(long, default_value = "1")]
    threads: NonZeroUsize,
}

fn main() -> Result<(), Failed> {
    let arguments = Arguments::parse();
    let is_wanted = |name: &str| arguments.only.as_deref().is_none_or(|only| only == name);
    for keys in [1, 100_000, 1_000_000] {
        if arguments.keys.is_some_and(|wanted| wanted != keys) {
            continue;
        }
        let names: Vec<String> = (0..keys).map(|key| format!("key-{key:07}")).collect();
        let mut rows = Vec::new();
        for (name, policies) in KINDS.into_iter().filter(|(name, _)| is_wanted(name)) {
            let limiters = (0..arguments.threads.get()).map(|_| warm_limiter(policies, &names));
            rows.push(Row {
                name,
                limiters: limiters.collect::<Result<_, _>>()?,
                ..Row::default()
            });
        }
        for _ in 0..arguments.rounds.get() {
            rows.iter_mut().try_for_each(|row| row.add_round(&names, arguments.decisions))?;
        }
        for row in &rows {
            writeln!(std::io::stdout(), "{keys:>9} keys, {}", row.summary(&rows[0])?)?;
        }
    }
    Ok(())
}

/// One kind of limiter, and its nanoseconds per decision in each round.
#[derive(Default)]
struct Row {
    name: &'static str,
    /// One for each thread.
    limiters: Vec<Box<dyn Decides>>,
    one_thread: Vec<f64>,
    /// With all threads on the first limiter.
    shared: Vec<f64>,
    /// With one limiter per thread, which isolates hardware contention.
    apart: Vec<f64>,
}

impl Row {
    fn add_round(&mut self, names: &[String], decisions: usize) -> Result<(), Failed> {
        let all: Vec<&dyn Decides> = self.limiters.iter().map(Box::as_ref).collect();
        self.one_thread.push(time_round(&all[..1], names, decisions)?);
        if all.len() > 1 {
            self.shared.push(time_round(&vec![all[0]; all.len()], names, decisions)?);
            self.apart.push(time_round(&all, names, decisions)?);
        }
        Ok(())
    }

    fn summary(&self, base: &Self) -> Result<String, Failed> {
        let nanos = median(self.one_thread.clone());
        let ratio = median_ratio(&self.one_thread, &base.one_thread);
        let mut line = format!("{:<10} {nanos:>7.0} ns, {ratio:.2} of {}", self.name, base.name);
        if let threads @ 2.. = self.limiters.len() {
            let shared = median_ratio(&self.shared, &self.one_thread);
            write!(line, "; {threads} threads take {shared:.2} of one")?;
            let of_apart = median_ratio(&self.shared, &self.apart);
            write!(line, ", and {of_apart:.2} of threads that share nothing")?;
        }
        Ok(line)
    }
}

/// Builds a limiter and checks each name once. Uses `governor` if `policies` is `None`.
fn warm_limiter(policies: Option<&str>, names: &[String]) -> Result<Box<dyn Decides>, Failed> {
    let rate = Quota::per_second(NonZeroU32::new(1_000_000_000).expect("it is not zero"));
    let limiter: Box<dyn Decides> = match policies {
        Some(text) => Box::new(InProcess::new(text)?),
        None => Box::new(DefaultKeyedRateLimiter::<String>::keyed(rate)),
    };
    time_round(&[&*limiter], names, names.len())?;
    Ok(limiter)
}

/// Runs one thread per limiter and returns the CPU nanoseconds per decision.
fn time_round(
    limiters: &[&dyn Decides],
    names: &[String],
    decisions: usize,
) -> Result<f64, Failed> {
    let threads = limiters.len();
    // Start at a random offset to avoid keys that the previous round left in the CPU caches.
    let first = rand::random_range(0..names.len());
    let decide = |thread: usize| {
        let before = thread_cpu_nanos()?;
        for i in (first + thread..first + decisions).step_by(threads) {
            // This stride visits every key, but never adjacent keys in a row.
            if !black_box(limiters[thread].decide(&names[i * 7_919 % names.len()])?) {
                return Err("denied".into());
            }
        }
        Ok(thread_cpu_nanos()? - before)
    };
    let used: Result<u64, Failed> = thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|at| scope.spawn(move || decide(at))).collect();
        running.into_iter().map(|thread| thread.join().expect("no panic")).sum()
    });
    limiters.iter().for_each(|limiter| limiter.rest());
    Ok(used? as f64 / decisions as f64)
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// Compares figures round by round, since the speed of a shared machine changes within seconds.
fn median_ratio(figures: &[f64], base: &[f64]) -> f64 {
    median(figures.iter().zip(base).map(|(figure, base)| figure / base).collect())
}

/// Returns this thread's total CPU time in nanoseconds.
fn thread_cpu_nanos() -> Result<u64, Failed> {
    // Without this, the kernel updates the figure only at its ticks, which are milliseconds apart.
    thread::yield_now();
    let text = fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(text.split(' ').next().ok_or("no number")?.parse()?)
}

/// A limiter under test.
trait Decides: Sync {
    /// Returns whether the caller's next request is allowed.
    #[expect(clippy::ptr_arg, reason = "`governor` asks for the key's own type")]
    fn decide(&self, key: &String) -> Result<bool, Failed>;

    /// Runs timer-driven maintenance.
    fn rest(&self);
}

impl Decides for DefaultKeyedRateLimiter<String> {
    fn decide(&self, key: &String) -> Result<bool, Failed> {
        Ok(self.check_key(key).is_ok())
    }

    fn rest(&self) {}
}

struct InProcess {
    policies: PolicySet,
    clock: SystemClock,
    engine: Engine<Mutexes>,
    store: MemoryStore,
}

impl InProcess {
    fn new(policies: &str) -> Result<Self, Failed> {
        let policies = PolicySet::parse(policies).map_err(|errors| format!("{errors:?}"))?;
        let clock = SystemClock::start();
        let incarnation = Incarnation { id: NodeId::new("eu", "eu-0")?, boot: Boot(1) };
        let random = Box::new(StdRng::seed_from_u64(1));
        // A standalone node with the memory store has no cache.
        let settings = EngineSettings { max_cached: 0, ..EngineSettings::new(incarnation) };
        let engine = Engine::<Mutexes>::new(settings, clock.now(), clock.cluster_guess(), random)?;
        let store = MemoryStore::new(4_000_000, clock);
        Ok(Self { policies, clock, engine, store })
    }
}

impl Decides for InProcess {
    fn decide(&self, key: &String) -> Result<bool, Failed> {
        let attributes = [("api_key", key.as_str()), ("route", "/api/orders")];
        let subject = [CheckSubject { attributes: &attributes, cost: 1 }];
        let clock = self.clock;
        let engine = &self.engine;
        let now = clock.now();
        let options = CheckOptions::default();
        let limits = CheckLimits::find(&self.policies, &SECRET, &subject, &options)?;
        let plan = engine.plan_limits(limits, &SECRET, now, &subject, Purpose::Charge, &options);
        let CheckPlan::Send(command, pending) = plan else { return Err("nothing to ask".into()) };
        let reply = Ok(self.store.apply(&command)?);
        match engine.complete(clock.now(), pending, reply) {
            Completion::Decided(decision) => Ok(decision.allowed),
            other => Err(format!("{other:?}").into()),
        }
    }

    fn rest(&self) {
        self.engine.handle_timeout(self.clock.now());
    }
}

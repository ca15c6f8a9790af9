//! Metered limits on every store, plus a differential test of Redis against the memory store with a shared clock.

use tidegate_core::{
    algorithm::{Bucket, LimitStatus, Rule, WindowBounds},
    policy::AlgorithmKind,
    store::{Amounts, Idempotency, Progress, ProgressChange, RequestId, SavedOutcome},
    store::{MAX_COUNT, Shortfall},
    time::Window,
};
use tidegate_tests::skewed_redis::SkewedRedis;

use super::{
    model::{StorePair, random_rounds},
    *,
};

const HOUR: Micros = Micros::from_secs(3_600);
/// One operation's result.
type MeterResult = (bool, Counts, Option<LimitStatus>);

fn bucket(quota: u64, capacity: u64) -> Bucket {
    Bucket::new(quota, Window::new(HOUR).expect("in range"), capacity).expect("it fits")
}

impl StoreFixture {
    /// Charges caller 1 under `rule`, in a one-hour window that started a minute ago.
    fn metered(&self, rule: fn(WindowBounds) -> Rule, cost: u64) -> Operation {
        let starts = self.clock.store_time() - Micros::from_secs(60);
        let window_id = WindowBounds { starts, length: HOUR };
        Operation { limit_kind: LimitKind::Meter(rule(window_id)), ..self.charge(1, 5, cost, 10) }
    }

    async fn parts(&self, operations: Vec<Operation>) -> (bool, Vec<MeterResult>) {
        match self.apply(operations).await {
            StoreReply::Done { admitted, operations, .. } => {
                let part = |o: OperationReply| (o.passes, o.counts, o.status);
                (admitted, operations.into_iter().map(part).collect())
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A ten-per-hour rule, with the minimum and maximum wait in seconds once it is exhausted.
type Case = (&'static str, fn(WindowBounds) -> Rule, u64, u64);

const CASES: [Case; 3] = [
    // The wait lasts until a tenth of the way into the next window.
    ("sliding window", Rule::SlidingWindow, 3_600 - 61 + 360, 3_600 - 60 + 361),
    ("sliding log", Rule::SlidingLog, 3_599, 3_600),
    ("bucket", |window_id| Rule::Bucket(window_id, bucket(10, 10)), 359, 360),
];

async fn check_every_rule(s: &StoreFixture) {
    for (n, (name, rule, min, max)) in CASES.into_iter().enumerate() {
        let caller = 40 + n as u64;
        let key = s.charge(caller, 5, 1, 10).key;
        let with = |cost| Operation { key, ..s.metered(rule, cost) };
        let apply = async |operation| {
            let (admitted, mut parts) = s.parts(vec![operation]).await;
            let (passes, counts, status) = parts.remove(0);
            assert_eq!(admitted, passes, "{name}");
            (passes, counts.net(), status.unwrap_or_else(|| panic!("{name}")))
        };
        assert_eq!(apply(with(6)).await.2.used, 6, "{name}");
        let (passes, net, status) = apply(with(5)).await;
        assert_eq!((passes, net, status.used), (false, 6, 6), "{name}: 11 of 10");
        assert!(status.wait > Micros::ZERO, "{name}");
        let (passes, net, status) = apply(with(4)).await;
        assert_eq!((passes, net, status.used, status.wait), (true, 10, 10, Micros::ZERO), "{name}");
        assert!(status.reset > Micros::from_secs(3_000), "{name}: {status:?}");
        let (passes, _, status) = apply(with(1)).await;
        assert!(!passes, "{name}");
        let waits = status.wait.as_secs_ceil();
        assert!((min..=max).contains(&waits), "{name}: {status:?}");

        // A peek changes nothing, and refunded units may be used again.
        let peek = Operation { op_kind: OpKind::Peek, ..with(1) };
        let (_, net, status) = apply(peek).await;
        assert_eq!((net, status.used), (10, 10), "{name}");
        let refund = Operation { op_kind: OpKind::refund(3), ..with(1) };
        assert_eq!(apply(refund).await.1, 7, "{name}");
        assert!(apply(with(2)).await.0, "{name}");
        assert!(apply(with(1)).await.0, "{name}");
        assert!(!apply(with(1)).await.0, "{name}");

        // Only a sliding window rejects a charge in an earlier window. Buckets and logs don't depend on windows.
        let before = Operation { window_id: WindowId(4), ..with(1) };
        let relabels = matches!(s.outcome(vec![before]).await, CommandOutcome::WrongWindow(_));
        assert_eq!(relabels, name == "sliding window", "{name}");
    }
}

/// A check across every kind of limit is charged atomically.
async fn mixed_limits(s: &StoreFixture) {
    let all = |cost: u64, ceiling: u64| -> Vec<Operation> {
        let rules = CASES.into_iter().map(|(_, rule, ..)| s.metered(rule, cost));
        let last = Operation { max_used: ceiling, ..s.charge(1, 5, cost, 10) };
        let with_key = |(n, operation): (usize, Operation)| {
            let key = Key { limit: LimitId(n as u64), ..s.charge(60, 5, 1, 1).key };
            Operation { key, ..operation }
        };
        rules.chain([last]).enumerate().map(with_key).collect()
    };
    let (admitted, parts) = s.parts(all(4, 10)).await;
    assert!(admitted && parts.iter().all(|(passes, ..)| *passes));
    // Only the last limit lacks capacity, yet nothing is charged.
    let (admitted, parts) = s.parts(all(4, 7)).await;
    assert!(!admitted);
    assert!(parts.iter().map(|p| p.0).eq(CASES.iter().map(|_| true).chain([false])), "{parts:?}");
    assert!(parts.iter().all(|(_, counts, status)| {
        counts.used == 4 && status.is_none_or(|status| status.used == 4)
    }));
    let (admitted, parts) = s.parts(all(6, 10)).await;
    assert!(admitted && parts.iter().all(|(_, counts, _)| counts.used == 10));
}

/// The contract of meters.
pub(super) async fn contract(s: &StoreFixture) {
    check_every_rule(s).await;
    mixed_limits(s).await;
}

#[tokio::test]
async fn every_store_satisfies_meter_contract() {
    for (_, subject) in StoreFixture::all().await {
        contract(&subject).await;
    }
}

/// After an empty bucket's refill rate is lowered, a denial must extend its record past the old expiry.
async fn check_slowed_bucket(name: &str, s: &StoreFixture) {
    let expires = s.clock.store_time() + Micros::from_secs(3);
    let charge = |rule, cost| Operation { expires, ..s.metered(rule, cost) };
    // The fast bucket refills in 3 s and the slow one in ten hours.
    let fast = |bounds| Rule::Bucket(bounds, bucket(12_000, 10));
    let slow = |bounds| Rule::Bucket(bounds, bucket(1, 10));
    assert!(s.parts(vec![charge(fast, 10)]).await.0, "{name}");
    let after_the_old_expiry = s.clock.store_time() + Micros::from_millis(3_100);
    assert!(!s.parts(vec![charge(slow, 10)]).await.0, "{name}");
    eventually(Duration::from_secs(10), "the old expiry has passed", async || {
        ensure(s.clock.store_time() > after_the_old_expiry, || "not yet".into())
    })
    .await;
    assert!(!s.parts(vec![s.metered(slow, 10)]).await.0, "{name}: a second burst");
}

#[tokio::test]
async fn a_slowed_bucket_gives_no_second_burst() {
    for (name, subject) in
        [("memory", StoreFixture::memory()), ("Redis", StoreFixture::redis().await)]
    {
        check_slowed_bucket(name, &subject).await;
    }
}

/// Random commands of every rule over few keys, at instants that mostly increase.
struct RandomCommands {
    random: Xoshiro256PlusPlus,
    now: StoreTime,
}

const WINDOW: Micros = Micros::from_secs(10);

impl RandomCommands {
    fn pass(&mut self) {
        let pause = match self.random.random_range(0..20) {
            0 => self.random.random_range(0..30_000_000),
            1..5 => self.random.random_range(0..2_000_000),
            _ => self.random.random_range(0..100_000),
        };
        // A clock that is set back, by up to 30 s.
        let back = self.random.random_bool(0.1);
        self.now = if back { self.now - Micros(pause) } else { self.now + Micros(pause) };
    }

    /// An idempotency key for one in five commands. There are only 200 keys, so they collide.
    fn idempotency(&mut self) -> Option<Idempotency> {
        let random = &mut self.random;
        random.random_bool(0.2).then(|| Idempotency {
            id: RequestId([1, random.random_range(0..200)]),
            fingerprint: random.random_range(0..2),
            nonce: random.random_range(0..9),
            ttl: Micros::from_secs(100_000_000),
            denials: random.random_bool(0.5),
        })
    }

    /// Generates a progress change for half of the commands. Amounts have a small range so that `from` often matches.
    fn progress(&mut self) -> Option<Box<ProgressChange>> {
        let random = &mut self.random;
        // One unit has an amount if `unit` is its slot.
        let amounts = |cost: u64, unit: usize| {
            Amounts::from_fn(|slot| if slot == 0 { cost } else { u64::from(slot == unit) })
        };
        let [from, to] = [0, 1].map(|_| Progress {
            used: amounts(random.random_range(0..2), random.random_range(0..12)),
            kept: amounts(random.random_range(0..2), random.random_range(0..24)),
            is_final: random.random_bool(0.1),
            writer: random.random_range(0..MAX_COUNT),
        });
        random
            .random_bool(0.5)
            .then(|| Box::new(ProgressChange { from: random.random_bool(0.5).then_some(from), to }))
    }

    /// Generates a response to store for one in five commands.
    fn stored_response(&mut self) -> Option<Box<SavedOutcome>> {
        let random = &mut self.random;
        random.random_bool(0.2).then(|| {
            let each = (0..random.random_range(1..4)).map(|_| {
                let used = random.random_range(0..9);
                let counts = Counts { used, refunded: used / 3 };
                let passes = random.random_bool(0.5);
                let refund = if passes { random.random_range(0..3) } else { 0 };
                let reply = OperationReply {
                    refund,
                    others: used / 2,
                    ..OperationReply::new(passes, counts)
                };
                let status = random.random_bool(0.5).then(|| LimitStatus {
                    used,
                    wait: Micros(random.random_range(0..9)),
                    reset: Micros(random.random_range(0..9)),
                });
                (WindowId(random.random_range(0..9)), OperationReply { status, ..reply })
            });
            let operations = each.collect();
            Box::new(SavedOutcome { admitted: random.random_bool(0.5), operations })
        })
    }

    fn operation(&mut self) -> Operation {
        let now = self.now;
        let random = &mut self.random;
        let mut window_id = now.0 / WINDOW.0;
        window_id -= random.random_range(0..20) / 19;
        let at = WindowBounds { starts: StoreTime(window_id * WINDOW.0), length: WINDOW };
        // Drawing from every algorithm makes the comparison fail until the Lua script implements a new one.
        let kind = AlgorithmKind::ALL[random.random_range(0..AlgorithmKind::ALL.len())];
        let (quota, burst) = if random.random_bool(0.9) { (20, 20) } else { (7, 30) };
        let window = Window::new(WINDOW).expect("in range");
        let limit_kind = match kind {
            AlgorithmKind::FixedWindow => LimitKind::Count,
            AlgorithmKind::SlidingWindow => LimitKind::Meter(Rule::SlidingWindow(at)),
            AlgorithmKind::SlidingLog => LimitKind::Meter(Rule::SlidingLog(at)),
            AlgorithmKind::TokenBucket => {
                let bucket = Bucket::new(quota, window, burst).expect("it fits");
                LimitKind::Meter(Rule::Bucket(at, bucket))
            }
            AlgorithmKind::Concurrency => LimitKind::Concurrency,
            // Two tokens per second, in millisecond ticks.
            AlgorithmKind::LeakyBucket => {
                let capacity = burst;
                let shapes = random.random_bool(0.5);
                let bucket = Bucket { capacity, unit: 1_000, drain: 2, tick: 1_000, shapes };
                LimitKind::Meter(Rule::Bucket(at, bucket))
            }
        };
        let amount = random.random_range(1..8);
        let hold = HoldTerms {
            id: HoldId(random.random_range(1..30)),
            ttl: Micros(random.random_range(0..20_000_000)),
            on_expiry: [OnExpiry::Refund, OnExpiry::Rollback, OnExpiry::Charge]
                [random.random_range(0..3)],
        };
        let op_kind = match random.random_range(0..15) {
            0 => OpKind::Peek,
            1 => OpKind::Refresh,
            2 if random.random_bool(0.1) => OpKind::Reset,
            2 if random.random_bool(0.5) => OpKind::Refund {
                amount,
                shortfall: Shortfall::UnlessLostSince(StoreEpoch(0)),
                restore_time: Micros::ZERO,
            },
            2 => OpKind::refund(amount),
            3 if random.random_bool(0.7) => {
                OpKind::Settle { hold, unused: random.random_range(0..8) }
            }
            3 => OpKind::Confirm { hold },
            4 if random.random_bool(0.3) => OpKind::Refund {
                amount,
                shortfall: Shortfall::Forbidden,
                restore_time: Micros(1 << 52),
            },
            5 => OpKind::Extend { hold, unused: random.random_range(0..8) },
            6 if random.random_bool(0.01) => {
                OpKind::Report { cost: random.random_range(0..1 << 48) }
            }
            6 => OpKind::Report { cost: random.random_range(0..60) },
            _ => OpKind::Charge { cost: amount - 1, hold: random.random_bool(0.5).then_some(hold) },
        };
        // Exercise the script's fast path with records that never have a hold.
        let caller = random.random_range(0..4);
        let is_plain = caller == 3 && op_kind.hold().is_some();
        let op_kind = if is_plain { OpKind::Charge { cost: amount, hold: None } } else { op_kind };
        // A caller's records of all kinds share one value.
        let caller = on_billing_day(Caller([caller, 0]), u64::from(random.random_bool(0.2)));
        let key = Key { caller, limit: LimitId(kind as u64) };
        Operation {
            max_used: random.random_range(10..25),
            max_held: random.random_range(0..60),
            quota: random.random_range(0..3),
            denied: random.random_range(0..9_u64).saturating_sub(6),
            demand_cap_duration: Micros([0, 0, 2_000, 1_000_000][random.random_range(0..4)]),
            enforce: random.random_bool(0.9),
            // Must outlast the test, because Redis expires keys by the real clock.
            expires: now + Micros::from_secs(100_000_000 + kind as u64),
            ..Operation::new(key, WindowId(window_id), limit_kind, op_kind)
        }
    }
}

#[tokio::test]
async fn redis_meters_match_memory_store() {
    let server = SkewedRedis::start().await.expect("redis-server");
    let redis = StoreFixture::at(&server.url());
    redis.until_reachable().await;
    let (mut stores, random) = StorePair::new(&redis).await;
    // Holds from before the epoch are not refunded automatically.
    let mut traffic =
        RandomCommands { random, now: StoreTime(stores.epoch().0) - Micros::from_secs(100) };
    let mut clock = server.clock().await;
    let mut admitted = 0;
    let mut denied = 0;
    let mut repeated = 0;
    let mut others = 0;
    for _ in 0..random_rounds(10_000) {
        traffic.pass();
        clock.set_at(traffic.now.0).await;
        match traffic.random.random_range(0..200) {
            0 => stores.begin_epoch(server.server()).await,
            1..5 => stores.compare_pages().await,
            _ => {}
        }
        let operations = traffic.random.random_range(1..=3);
        let mut operations: Vec<_> = (0..operations).map(|_| traffic.operation()).collect();
        if traffic.random.random_bool(0.15) {
            operations =
                operations.into_iter().map(|o| stores.merging(&mut traffic.random, o)).collect();
        }
        let idempotency = traffic.idempotency();
        let response = traffic.stored_response();
        let progress = traffic.progress().filter(|_| idempotency.is_some() && response.is_none());
        match stores
            .apply(&StoreCommand {
                idempotency,
                response,
                progress,
                ..StoreCommand::new(operations)
            })
            .await
        {
            StoreReply::Done { admitted: true, .. } => admitted += 1,
            StoreReply::Done { .. } | StoreReply::WrongWindow { .. } => denied += 1,
            StoreReply::Repeated { .. } => repeated += 1,
            StoreReply::IdempotencyMismatch { .. } => others += 1,
        }
    }
    assert!(admitted > 1_000 && denied > 1_000, "{admitted} and {denied}");
    assert!(repeated > 100 && others > 100, "{repeated} and {others}");
}

//! Command batching, and the script's fast path for plain records.

use futures_util::future::join_all;
use tidegate_core::{
    algorithm::{Bucket, Level, Rule, WindowBounds},
    store::{AllocationRequest, Idempotency, RecordTable, RequestId},
    time::Window,
};

use super::*;

const CALLERS: u64 = 24;
/// A bucket drains a token in a few rounds.
const WINDOW: Micros = Micros::from_millis(200);
const QUOTA: u64 = 10;

fn bucket() -> Bucket {
    Bucket::new(QUOTA, Window::new(WINDOW).expect("in range"), QUOTA).expect("it fits")
}

/// A charge under the limit with this number: a fixed window, a sliding window, a bucket, or `strict`.
fn charge(
    s: &StoreFixture,
    random: &mut Xoshiro256PlusPlus,
    caller: u64,
    limit: u64,
    window_id: u64,
) -> Operation {
    // Whole seconds, so that some commands of a batch share their terms.
    let starts = s.clock.store_time() - Micros(random.random_range(0..WINDOW.0));
    let bounds = WindowBounds { starts: starts - Micros(starts.0 % 1_000_000), length: WINDOW };
    let limit_kind = match limit {
        0 => LimitKind::Count,
        1 => LimitKind::Meter(Rule::SlidingWindow(bounds)),
        2 => LimitKind::Meter(Rule::Bucket(bounds, bucket())),
        _ => LimitKind::Strict(AllocationRequest {
            quota: QUOTA,
            base: random.random_range(5..15),
            ..escrow::request(window_id)
        }),
    };
    // Now and then a count outgrows a plain record.
    let (cost, max_used) = if limit == 0 && random.random_bool(0.02) {
        (10_000_000, 1 << 30)
    } else {
        (random.random_range(0..4), QUOTA - random.random_range(0..3))
    };
    let charge = s.charge(caller, window_id, cost, max_used);
    Operation {
        // The first three share a value, which also has two billing days of the fixed window.
        key: Key {
            caller: on_billing_day(
                charge.key.caller,
                if limit == 0 { random.random_range(0..2) } else { 0 },
            ),
            limit: LimitId::new((limit / 3) as u32, limit as u32),
        },
        limit_kind,
        quota: QUOTA,
        enforce: random.random_bool(0.9),
        ..charge
    }
}

/// Turns a charge into a merge of a few entries, perhaps the store's own, and sometimes in a nearby window.
fn merging(random: &mut Xoshiro256PlusPlus, charge: Operation, epoch: StoreEpoch) -> Operation {
    let window_id =
        WindowId(charge.window_id.0 + [2, 2, 2, 2, 1, 3, 0][random.random_range(0..7)] - 2);
    let entries = (0..random.random_range(1..4)).map(|_| {
        let counts = Counts { used: random.random_range(1..4), refunded: 0 };
        let tag = if random.random_bool(0.8) { EpochTag::of(epoch) } else { EpochTag(1) };
        Entry::new(RegionNumber(random.random_range(0..3)), tag, window_id, counts)
    });
    let entries = entries.collect();
    let Bucket { unit, .. } = bucket();
    let level = Level { units: random.random_range(0..3 * unit), unit, debt: 0 };
    let merge = Merge { entries, level: Some(level), is_recent: random.random_bool(0.7) };
    Operation { window_id, ..charge }.merging(merge)
}

/// Turns charges into a write-back under the idempotency key `id`.
fn write_back(id: u64, mut operations: Vec<Operation>) -> StoreCommand {
    for operation in &mut operations {
        if let OpKind::Charge { cost, .. } = operation.op_kind {
            operation.op_kind = OpKind::Report { cost };
        }
    }
    let (id, ttl) = (RequestId([1, id]), Micros::from_secs(600));
    let idempotency = Idempotency { id, fingerprint: 0, nonce: 0, ttl, denials: false };
    StoreCommand::without_response(idempotency, operations)
}

async fn calls_of(redis: &RedisServer, command: &str) -> u64 {
    let stats: String = redis.command(&["INFO", "commandstats"]).await.expect("it answers");
    let calls = stats
        .split(&format!("cmdstat_{command}:calls="))
        .nth(1)
        .and_then(|rest| rest.split(',').next());
    calls.and_then(|calls| calls.parse().ok()).expect("a number")
}

/// Replies reflect records as the script read them, so each round verifies the previous round's writes.
#[tokio::test]
async fn fast_path_commands_are_batched_and_match_memory_store() {
    const ROUNDS: u64 = 300;
    let s = StoreFixture::redis().await;
    let epoch = s.epoch().await;
    let seed = rand::random();
    let mut table = RecordTable::new(1_000, epoch);
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    s.change(ShardChange::FinishRecovery).await;
    let mut admitted = 0;
    let mut denied = 0;
    for round in 0..ROUNDS {
        let window_id = 100 + round / 12 + round / 100;
        let has_merges = random.random_bool(0.15);
        let mut command_of = |caller| {
            let limits = (0..4).filter(|_| random.random_bool(0.5)).collect::<Vec<_>>();
            let operation = |limit| {
                let charge = charge(&s, &mut random, caller, limit, window_id);
                if has_merges { merging(&mut random, charge, epoch) } else { charge }
            };
            StoreCommand::new(limits.into_iter().map(operation).collect())
        };
        let commands: Vec<_> = (0..CALLERS).map(&mut command_of).collect();
        let replies = join_all(commands.iter().map(|command| s.store.apply(command))).await;
        for (command, reply) in commands.iter().zip(replies) {
            let reply = reply.unwrap_or_else(|error| panic!("seed {seed}: {error}: {command:?}"));
            assert_eq!(
                Ok(&reply),
                table.apply(command, reply.now()).as_ref(),
                "seed {seed}: {command:?}"
            );
            let is_denied = matches!(reply, StoreReply::Done { admitted: false, .. });
            *if is_denied { &mut denied } else { &mut admitted } += 1;
        }
    }
    assert!(admitted.min(denied) > ROUNDS, "{admitted} admitted, {denied} refused");
    let redis = s.redis.as_ref().expect("a server");
    let calls = calls_of(redis, "evalsha").await;
    assert!(calls < ROUNDS * CALLERS / 2, "{calls} calls");
    let reads = calls_of(redis, "hget").await;
    assert!(reads < 4 * ROUNDS * CALLERS, "{reads} reads suggest the general step");
}

/// The write-backs mix fast-path reports with debts, late windows, large counts, repeated records and retries.
#[tokio::test]
async fn write_backs_match_memory_store() {
    let s = StoreFixture::redis().await;
    let (mut stores, mut random) = model::StorePair::new(&s).await;
    for round in 0..model::random_rounds(1_000) {
        if round % 400 == 399 {
            stores.begin_epoch(s.redis.as_ref().expect("a server")).await;
        }
        let charges = (0..random.random_range(1..12)).map(|_| {
            let (caller, limit) = (random.random_range(0..CALLERS), random.random_range(0..4));
            let lateness = random.random_range(0..50_u64).saturating_sub(47);
            charge(&s, &mut random, caller, limit, 100 + round / 30 - lateness)
        });
        let command = write_back(round, charges.collect());
        for _ in 0..random.random_range(1..3) {
            stores.apply(&command).await;
        }
    }
}

/// Refunds and merges extend the records, and retries read back the responses that the fast path has saved.
#[tokio::test]
async fn idempotent_checks_and_extended_records_match_memory_store() {
    let s = StoreFixture::redis().await;
    let (mut stores, mut random) = model::StorePair::new(&s).await;
    stores.change(ShardChange::FinishRecovery).await;
    let mut repeated = 0;
    for round in 0..model::random_rounds(2_000) {
        let caller = random.random_range(0..CALLERS);
        let limits: Vec<_> = (0..4).filter(|_| random.random_bool(0.4)).collect();
        let mut charges = Vec::new();
        for limit in limits {
            let mut charge = charge(&s, &mut random, caller, limit, 100 + round / 200);
            charge.demand_cap_duration = Micros([0, 0, 2_000][random.random_range(0..3)]);
            if let LimitKind::Meter(Rule::Bucket(_, bucket)) = &mut charge.limit_kind {
                bucket.shapes = caller % 2 == 0;
            }
            let extension = match random.random_range(0..8) {
                0 => Some(Operation { op_kind: OpKind::refund(2), ..charge.clone() }),
                1 => Some(stores.merging(&mut random, charge.clone())),
                _ => None,
            };
            if let Some(extension) = extension {
                stores.apply(&StoreCommand::new(vec![extension])).await;
            }
            charges.push(charge);
        }

        let mut command = StoreCommand::new(charges);
        if random.random_bool(0.7) {
            let (id, ttl) = (RequestId([1, round]), Micros::from_secs(600));
            command.idempotency =
                Some(Idempotency { id, fingerprint: 7, nonce: round, ttl, denials: false });
            stores.apply(&command).await;
        }
        repeated += u32::from(matches!(stores.apply(&command).await, StoreReply::Repeated { .. }));
    }
    assert!(repeated > 200, "{repeated} retries");
}

/// A merge that falls back to the general step reads its value a second time.
#[tokio::test]
async fn only_unusual_merges_leave_fast_path() {
    let s = StoreFixture::redis().await;
    let redis = s.redis.as_ref().expect("a server");
    let tag = EpochTag::of(s.epoch().await);
    let charges = || (0..8).map(|at| s.charge(at, 5, 1, 9)).collect();
    s.apply(charges()).await;
    // Probes and longer expiries would cause further reads.
    s.keeper.as_ref().expect("a task").abort();
    let reads = async |mut command: StoreCommand| {
        command.operations.iter_mut().for_each(|operation| operation.expires = StoreTime(0));
        let before = calls_of(redis, "hget").await;
        s.store.apply(&command).await.expect("answered");
        calls_of(redis, "hget").await - before
    };

    // The store has lost a part of one caller's own count, which only the general step restores.
    let usual = reads(write_back(1, charges())).await;
    s.apply((1..8).map(|at| s.charge(at, 5, 1, 9)).collect()).await;
    let counts = Counts { used: 3, refunded: 0 };
    let entries = [0, 7].map(|region| Entry::new(RegionNumber(region), tag, WindowId(5), counts));
    let merges = (0..8).map(|caller| s.merge(caller, &entries)).collect();
    assert_eq!(reads(StoreCommand::new(merges)).await, usual + 1);
}

#[tokio::test]
async fn foreign_record_does_not_fail_rest_of_batch() {
    let s = StoreFixture::redis().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 1, 10)]).await));
    let redis = s.redis.as_ref().expect("a server");
    let record = redis.records().await.remove(0);
    let spoil = [&b"HSET"[..], record.hash.as_bytes(), &record.field, b"hello"];
    redis.command::<()>(&spoil).await.expect("set");

    let commands = [4, 1, 7].map(|caller| StoreCommand::new(vec![s.charge(caller, 5, 2, 10)]));
    let replies = join_all(commands.iter().map(|command| s.store.apply(command))).await;
    let failures: Vec<_> =
        replies.into_iter().map(|reply| reply.err().map(|error| error.kind)).collect();
    assert_eq!(failures, [None, Some(StoreFailure::Record), None]);
    assert_eq!((s.used(4, 5).await, s.used(7, 5).await), (2, 2));
}

#[tokio::test]
async fn full_server_still_denies_in_batch_with_failed_write() {
    let s = StoreFixture::redis().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 10, 10)]).await));
    let spent = Operation { expires: StoreTime(0), ..s.charge(1, 5, 1, 10) };
    let redis = s.redis.as_ref().expect("a server");
    redis.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]).await.expect("set");

    let commands =
        [vec![s.charge(2, 5, 1, 10), s.charge(3, 5, 0, 10)], vec![spent]].map(StoreCommand::new);
    let replies = join_all(commands.iter().map(|command| s.store.apply(command))).await;
    assert!(
        replies[0].as_ref().is_err_and(|error| error.detail.contains("maxmemory")),
        "{replies:?}"
    );
    assert!(matches!(replies[1], Ok(StoreReply::Done { admitted: false, .. })), "{replies:?}");
}

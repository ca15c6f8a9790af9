//! Command batching, and the script's fast path for plain records.

use futures_util::future::join_all;
use tidegate_core::{
    algorithm::{Bucket, Level, Rule, WindowBounds},
    store::{AllocationRequest, RecordTable},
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
    limit: u32,
    window_id: u64,
) -> Operation {
    let bounds = WindowBounds {
        starts: s.clock.store_time() - Micros(random.random_range(0..WINDOW.0)),
        length: WINDOW,
    };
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
        key: Key { limit: LimitId(limit), ..charge.key },
        limit_kind,
        quota: QUOTA,
        enforce: random.random_bool(0.9),
        ..charge
    }
}

/// Turns a charge into a merge of one entry from another region or epoch, sometimes in a nearby window.
fn merging(random: &mut Xoshiro256PlusPlus, charge: Operation) -> Operation {
    let window_id =
        WindowId(charge.window_id.0 + [2, 2, 2, 2, 1, 3, 0][random.random_range(0..7)] - 2);
    let counts = Counts { used: random.random_range(1..4), refunded: 0 };
    let entry = Entry::new(RegionNumber(random.random_range(0..4)), EpochTag(1), window_id, counts);
    let Bucket { unit, .. } = bucket();
    let level = Level { units: random.random_range(0..3 * unit), unit, debt: 0 };
    let merge =
        Merge { entries: vec![entry], level: Some(level), is_recent: random.random_bool(0.7) };
    Operation { window_id, ..charge }.merging(merge)
}

async fn script_calls(redis: &RedisServer) -> u64 {
    let stats: String = redis.command(&["INFO", "commandstats"]).await.expect("it answers");
    let calls =
        stats.split("cmdstat_evalsha:calls=").nth(1).and_then(|rest| rest.split(',').next());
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
                if has_merges { merging(&mut random, charge) } else { charge }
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
    let calls = script_calls(redis).await;
    assert!(calls < ROUNDS * CALLERS / 2, "{calls} calls");
    let records = redis.records().await;
    let plain = records.iter().filter(|record| matches!(record.value[0], 9 | 10)).count();
    assert!(plain > records.len() / 2, "{plain} of {} records are plain", records.len());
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

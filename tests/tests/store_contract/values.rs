//! The values that hold all records of a caller under a policy.

use tidegate_store::catalog::CallerSlice;
use tidegate_tests::skewed_redis::SkewedRedis;

use super::*;

/// A charge of 1 under one limit of a policy. Its record is needed for this many seconds.
fn charge(s: &StoreFixture, limit: u32, seconds: u64) -> Operation {
    let charge = s.charge(0, 5, 1, 10);
    let key = Key { limit: LimitId::new(7, limit), ..charge.key };
    let expires = s.clock.store_time() + Micros::from_secs(seconds);
    Operation { key, expires, quota: 10, not_after: StoreTime(u64::MAX), ..charge }
}

#[tokio::test]
async fn the_limits_and_billing_days_of_a_policy_share_a_field_in_a_hashtable() {
    let s = StoreFixture::redis().await;
    let redis = s.redis.as_ref().expect("a server");
    let mut charges = [3, 1, 2, 2].map(|limit| charge(&s, limit, 3_000));
    charges[3].key.caller = on_billing_day(charges[3].key.caller, 17);
    s.apply(charges.to_vec()).await;

    let [StoredRecord { hash, .. }] = &redis.records().await[..] else { panic!("one value") };
    let encoding: String = redis.command(&["OBJECT", "ENCODING", hash]).await.expect("a hash");
    assert_eq!(encoding, "hashtable");

    let (records, _) = s.scan_all().await;
    assert!(
        records.len() == 4 && charges.iter().all(|charge| records[&charge.key].current.used == 1)
    );
    let Key { caller, limit } = charges[2].key;
    let periods = s.store.catalog().records(limit, CallerSlice::of(caller)).await.expect("read");
    assert!(periods.iter().map(|(caller, _)| *caller).eq([caller, charges[3].key.caller]));
}

/// A node that lacks some limits, as during a rollout, must keep their records.
#[tokio::test]
async fn every_write_drops_the_expired_records_and_only_those() {
    let server = SkewedRedis::start().await.expect("redis-server");
    let s = StoreFixture::at(&server.url());
    s.until_reachable().await;
    let size = async || server.server().records().await[0].value.len();

    let own = charge(&s, 3, 9_000);
    let report = Operation { op_kind: OpKind::Report { cost: 1 }, ..own.clone() };
    let refund = Operation { op_kind: OpKind::refund(1), ..own.clone() };
    let merge = Operation { key: own.key, ..s.used_elsewhere(0, 3) };
    for (round, write) in (1..).zip([own.clone(), report, merge, refund]) {
        let short = [1, 5].map(|limit| charge(&s, limit, 100 * round - 50));
        let long = [2, 3, 4].map(|limit| charge(&s, limit, 9_000));
        let all = short.into_iter().chain(long).map(|charge| Operation { max_used: 99, ..charge });
        assert!(admitted(&s.outcome(all.collect()).await));
        let before = size().await;

        server.set_ahead(100 * round as i64).await;
        s.apply(vec![Operation { max_used: 99, not_after: StoreTime(u64::MAX), ..write }]).await;
        assert!(size().await < before, "round {round}");
        let (records, _) = s.scan_all().await;
        assert_eq!(records.len(), 3);
        assert_eq!(records[&charge(&s, 4, 0).key].current.used, round);
    }
}

/// The fast path returns the whole value, which keeps an expired record until the caller's next write.
#[tokio::test]
async fn an_expired_record_with_an_abandoned_reservation_counts_as_absent() {
    let server = SkewedRedis::start().await.expect("redis-server");
    let s = StoreFixture::at(&server.url());
    s.until_reachable().await;

    let later = charge(&s, 3, 9_000);
    let Operation { key, expires, .. } = charge(&s, 4, 9_000);
    let merge = Operation { key, expires, ..s.used_elsewhere(0, 3) };
    let terms = HoldTerms { id: HoldId(1), ttl: Micros::from_secs(1), on_expiry: OnExpiry::Charge };
    let op_kind = OpKind::Charge { cost: 6, hold: Some(terms) };
    for (round, (limit, write, used)) in (1..).zip([(3, later, 1), (4, merge, 0)]) {
        let reservation = Operation { op_kind, ..charge(&s, limit, 100 * round - 50) };
        assert!(admitted(&s.outcome(vec![reservation, charge(&s, 9, 9_000)]).await));

        server.set_ahead(100 * round as i64).await;
        let reply = s.outcome(vec![Operation { not_after: StoreTime(u64::MAX), ..write }]).await;
        assert!(admitted(&reply), "limit {limit}");
        assert_eq!(reply.only().1.used, used, "limit {limit}");
    }
}

//! The hashes that hold records: their TTL, their index, and the purging of expired records.

use tidegate_store::catalog::{Annotation, CallerSlice};
use tidegate_tests::skewed_redis::SkewedRedis;

use super::*;

/// Charges caller `3 * caller`, since multiples of three share a hash.
fn charge_for(s: &StoreFixture, caller: u64, seconds: u64) -> Vec<Operation> {
    let expires = s.clock.store_time() + Micros::from_secs(seconds);
    vec![Operation { expires, quota: 10, ..s.charge(3 * caller, 5, 1, 10) }]
}

#[tokio::test]
async fn writes_purge_expired_records_from_long_lived_hash() {
    let server = SkewedRedis::start().await.expect("redis-server");
    let s = StoreFixture::at(&server.url());
    let redis = server.server();
    s.until_reachable().await;
    // So many that purging takes several steps.
    for caller in 1..=600 {
        s.apply(charge_for(&s, caller, 60)).await;
    }
    s.apply(charge_for(&s, 0, 3_000)).await;
    let hash = redis.records().await.remove(0).hash;
    let life: u64 = redis.command(&["TTL", &hash]).await.expect("it answers");
    assert!((2_990..=3_361).contains(&life), "{life}");

    server.set_ahead(100).await;
    assert_eq!((s.used(3, 5).await, s.used(0, 5).await), (0, 1));
    let write = async |callers| {
        for caller in callers {
            s.apply(charge_for(&s, caller, 200)).await;
        }
        redis.records().await.len()
    };
    // Only a few writes do purge work, so that the end of a window doesn't stall the server.
    let left = write(1_000..1_016).await;
    assert!(left > 300, "{left}");
    assert_eq!(write(1_016..2_500).await, 1_501);

    // Without writes, the anti-entropy scan purges them.
    server.set_ahead(1_000).await;
    s.scan_all().await;
    assert_eq!(redis.records().await.len(), 1);
}

#[tokio::test]
async fn an_export_deletes_expired_names() {
    let server = SkewedRedis::start().await.expect("redis-server");
    let s = StoreFixture::at(&server.url());
    let redis = server.server();
    s.until_reachable().await;
    let (catalog, Key { caller, limit }) = (s.store.catalog(), s.key(0));
    let annotation = |(caller, seconds)| Annotation {
        key: s.key(caller),
        ttl: Micros::from_secs(seconds),
        bytes: (*b"n").into(),
        replaces: Vec::new(),
        is_optional: false,
    };
    catalog.write_annotations(&[(0, 3_000), (3, 60)].map(annotation)).await.expect("written");
    let fields = async || redis.command::<u64>(&["HLEN", "test:{0}00000000000"]).await;
    assert_eq!(fields().await.expect("a hash"), 3, "two notes and the header");
    server.set_ahead(100).await;
    let found = catalog.find_annotations(limit, CallerSlice::of(caller), b"").await.expect("read");
    assert_eq!((found.len(), fields().await.expect("a hash")), (1, 2));
}

#[tokio::test]
async fn scan_unlists_deleted_hashes() {
    let s = StoreFixture::redis().await;
    let redis = s.redis.as_ref().expect("a server");
    let listed = async || redis.command::<u64>(&["ZCARD", "test:{0}parts"]).await.expect("a list");
    s.apply(vec![s.charge(1, 5, 1, 10), s.charge(2, 5, 1, 10)]).await;
    assert_eq!(listed().await, 2);
    let hash = redis.records().await.remove(0).hash;
    redis.command::<()>(&["DEL", &hash]).await.expect("deleted");
    s.scan_all().await;
    assert_eq!(listed().await, 1);
}

#[tokio::test]
async fn scan_finds_new_caller_after_list_eviction() {
    let s = StoreFixture::redis().await;
    let redis = s.redis.as_ref().expect("a server");
    s.apply(charge_for(&s, 1, 86_400)).await;
    redis.command::<()>(&["DEL", "test:{0}parts"]).await.expect("deleted");
    s.apply(charge_for(&s, 2, 3_600)).await;
    assert_eq!(s.scan_all().await.0.len(), 2);
}

//! A shard belongs to the region and cluster secret that first used it.

use tidegate_tests::SOON;

use super::*;

async fn wait_for_rejection(node: &StoreFixture, expected: &str) {
    eventually(SOON, expected, async || {
        let reason = node.store.rejection().map(|error| error.detail).unwrap_or_default();
        ensure(reason.contains(expected), || reason)
    })
    .await;
}

async fn dump(server: &RedisServer, key: &str) -> Vec<u8> {
    server.command(&["DUMP", key]).await.expect("the key exists")
}

async fn restore(server: &RedisServer, key: &str, dump: &[u8]) {
    server
        .command::<()>(&[b"RESTORE", key.as_bytes(), b"0", dump, b"REPLACE"])
        .await
        .expect("a valid dump");
}

/// Dumps a marker that region `us` has written.
async fn foreign_marker() -> Vec<u8> {
    let server = RedisServer::start().await.expect("Redis starts");
    let us = StoreFixture::in_region("us", &server.url());
    us.until_reachable().await;
    dump(&server, &us.marker()).await
}

#[tokio::test]
async fn every_script_rejects_data_swapped_in_under_an_open_connection() {
    let mut eu = StoreFixture::restricted().await;
    // Without probes, only the scripts can notice the swap.
    eu.keeper.take().unwrap().abort();
    let server = eu.redis.as_ref().unwrap();
    restore(server, &eu.marker(), &foreign_marker().await).await;

    let charge = eu.charge(1, 5, 1, 10);
    let errors = [
        eu.store.catalog().annotations(&[charge.key]).await.unwrap_err(),
        eu.store.read_page(PageRequest { cursor: 0, limit: None }).await.unwrap_err(),
        eu.store.apply(&StoreCommand::new(vec![charge])).await.unwrap_err(),
    ];
    for error in errors {
        assert!(error.detail.contains("region `us`") && error.kind.was_not_applied(), "{error}");
    }
    assert!(server.records().await.is_empty());
}

#[tokio::test]
async fn one_foreign_shard_in_a_redis_cluster_is_rejected_until_it_is_replaced() {
    let eu = StoreFixture::cluster().await.in_shard(8);
    let servers = eu.servers();
    let server = servers.server(servers.owner(servers.slot_of_shard(8).await).await);

    restore(server, &eu.marker(), &foreign_marker().await).await;
    wait_for_rejection(&eu, "region `us`").await;

    server.wipe().await;
    eventually(SOON, "the node reclaims its shard", async || {
        eu.store.rejection().map_or(Ok(()), |error| Err(error.detail))
    })
    .await;
}

#[tokio::test]
async fn a_rejected_node_gains_nothing_from_a_deleted_claim_or_a_wipe() {
    let server = RedisServer::start().await.unwrap();
    restore(&server, "test:{0}epoch", &foreign_marker().await).await;
    let eu = StoreFixture::at(&server.url());
    wait_for_rejection(&eu, "region `us`").await;

    server.command::<()>(&["HDEL", &eu.marker(), "claim"]).await.unwrap();
    wait_for_rejection(&eu, "no valid claim").await;

    server.wipe().await;
    wait_for_rejection(&eu, "restart this node").await;
    StoreFixture::in_region("us", &server.url()).until_reachable().await;
}

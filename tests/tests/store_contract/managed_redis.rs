//! Runs the store contract and the differential test on a restricted server and behind proxies.

use super::*;

/// Enough random commands for the differential test to span two epochs.
const ROUNDS: u64 = 1_200;

/// Runs all store contracts behind a proxy, each in its own shard because they reuse the same callers.
async fn behind(program: ProxyProgram) {
    let mut s = StoreFixture::proxy(program).await.in_shard(9);
    escrow::contract(&s).await;
    s = merges::paging_contract(s).await;
    for server in &s.proxy.as_ref().expect("a proxy").servers {
        let markers: Vec<String> = server.command(&["KEYS", "*epoch"]).await.expect("answered");
        assert!(markers.len() >= 5, "the buckets are not spread evenly: {markers:?}");
    }
    s = s.in_shard(14);
    contract(&s).await;
    s = s.in_shard(11);
    holds::contract(&s).await;
    s = s.in_shard(12);
    merges::contract(&s).await;
    s = s.in_shard(13);
    meters::contract(&s).await;
}

/// Runs the differential test on one shard behind a proxy.
async fn matches_memory_store_behind(program: ProxyProgram) {
    let s = StoreFixture::proxy(program).await.in_shard(7);
    let proxy = s.proxy.as_ref().expect("a proxy");
    let server = &proxy.servers[proxy.owner(&s.marker()).await];
    model::matches_memory_store(&s, server, ROUNDS).await;
}

#[tokio::test]
async fn twemproxy_satisfies_contract() {
    behind(ProxyProgram::Twemproxy).await;
    matches_memory_store_behind(ProxyProgram::Twemproxy).await;
    catalog::contract(&StoreFixture::proxy(ProxyProgram::Twemproxy).await).await;
}

#[tokio::test]
async fn envoy_satisfies_contract() {
    behind(ProxyProgram::Envoy).await;
    matches_memory_store_behind(ProxyProgram::Envoy).await;
}

/// The other contracts cover this server through [`StoreFixture::all`].
#[tokio::test]
async fn restricted_server_matches_memory_store() {
    let s = StoreFixture::restricted().await;
    model::matches_memory_store(&s, s.redis.as_ref().expect("a server"), ROUNDS).await;
}

/// The server rolls back to an earlier state with no `run_id` change or dropped connection to reveal it.
#[tokio::test]
async fn probe_starts_new_epoch_after_lost_calls() {
    let s = StoreFixture::restricted().await;
    let server = s.redis.as_ref().expect("a server");
    let marker = s.marker();
    let before = s.epoch().await;
    let earlier: Vec<u8> = server.command(&["DUMP", &marker]).await.expect("dumped");
    assert_eq!(s.epoch().await, before);
    let restore = [b"RESTORE", marker.as_bytes(), b"0", &earlier, b"REPLACE"];
    server.command::<()>(&restore).await.expect("restored");
    let lost = tokio::time::Instant::now();
    let after = eventually(Duration::from_secs(10), "a probe finds the loss", async || {
        s.seen_epoch().filter(|epoch| *epoch > before).ok_or("not yet".into())
    })
    .await;
    eprintln!("an idle store has noticed the loss after {:?}", lost.elapsed());
    assert_eq!(s.epoch().await, after, "it begins once");
}

#[tokio::test]
async fn without_a_run_id_only_replacing_all_nodes_at_once_starts_an_epoch() {
    let managed = RedisServer::start_restricted().await.expect("redis-server");
    let proxy = RedisProxy::start(ProxyProgram::Twemproxy).await;
    for url in [managed.url(), proxy.url()] {
        let mut running = StoreFixture::at(&url);
        let epoch = running.peek_epoch().await;
        for _ in 0..2 {
            let successor = StoreFixture::at(&url);
            assert_eq!(successor.peek_epoch().await, epoch, "{url}");
            running = successor;
        }

        running.stop_probes().await;
        // Let a probe that was already sent arrive.
        running.peek_epoch().await;
        assert!(StoreFixture::at(&url).peek_epoch().await > epoch, "{url}");
    }
}

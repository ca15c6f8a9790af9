//! A check waits on a frozen Redis for exactly `listen.deadline`.
//!
//! Redis is real but time is virtual, so machine speed doesn't matter.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use rand::{SeedableRng as _, rngs::StdRng};
use tidegate_core::{
    engine::{Engine, EngineSettings},
    ids::{Boot, Incarnation, NodeId, Secret},
    policy::PolicySet,
    store_guard::SchedulerSettings,
    time::Micros,
};
use tidegate_limiter::{
    CheckRequest, Limiter, LimiterConfig, RateLimiter as _, internal::LimiterSettings,
    telemetry::Metrics,
};
use tidegate_store::{RedisSettings, RedisUrl, Store};
use tidegate_system::clock::SystemClock;
use tidegate_tests::{SOON, ensure, eventually, redis_server::RedisServer};
use tokio::time::{self, Instant};

const POLICIES: &str = r#"
[[policy]]
name = "api"
key = ["api_key"]
limit = [{ name = "quota", quota = 1_000_000, window = "400d", scope = "region" }]
"#;

/// Sends one check per idempotency key to a frozen Redis and asserts that the last one ends at the deadline.
async fn wait_for_frozen_redis(timeout_ms: u64, deadline_ms: u64, keys: &[Option<&str>]) {
    let redis = RedisServer::start().await.expect("redis-server starts");
    let clock = SystemClock::start();
    let settings = RedisSettings {
        url: RedisUrl::parse(&redis.url()).expect("a URL"),
        tls: None,
        namespace: "tidegate".into(),
        calls: SchedulerSettings { timeout: Micros::from_millis(timeout_ms), ..Default::default() },
    };
    let store = Arc::new(Store::on_redis(settings, LimiterConfig::default().store_claim(), clock));
    let connecting = tokio::spawn({
        let store = Arc::clone(&store);
        async move { store.maintain().await }
    });
    let incarnation = Incarnation { id: NodeId::new("eu", "eu-0").expect("a name"), boot: Boot(1) };
    let random = Box::new(StdRng::seed_from_u64(1));
    let engine =
        Engine::new(EngineSettings::new(incarnation), clock.now(), clock.cluster_guess(), random);
    let settings = LimiterSettings {
        secret: Secret([1; 16]),
        idempotency_ttl: Micros::from_secs(60),
        deadline: Duration::from_millis(deadline_ms),
    };
    let limiter = Limiter::new(
        Arc::new(engine.expect("sound settings")),
        store,
        Arc::new(PolicySet::parse(POLICIES).expect("valid policies")),
        settings,
        Arc::new(Metrics::new()),
        clock,
    );
    limiter.start();
    let check = async |idempotency_key| {
        let request = CheckRequest::new(&[("api_key", "k")], 1).idempotency_key(idempotency_key);
        limiter.check(request).await.expect("a decision")
    };
    eventually(SOON, "the store decides", async || {
        let decision = check(None).await;
        ensure(!decision.degraded, || format!("{decision:?}"))
    })
    .await;

    connecting.abort();
    redis.pause().expect("it runs");
    let paused_at = clock.now();
    time::pause();
    // The signal may reach Redis after a first call.
    loop {
        let sent = Instant::now();
        if join_all(keys.iter().map(|key| check(*key)))
            .await
            .iter()
            .all(|decision| decision.degraded)
        {
            // Deadlines start from the real clock, and Tokio timers round up to the next millisecond.
            let slack = clock.now().since(paused_at).as_millis() + 2;
            let waited = sent.elapsed().as_millis() as u64;
            return assert!((deadline_ms..=deadline_ms + slack).contains(&waited), "{waited} ms");
        }
    }
}

#[tokio::test]
async fn a_check_waits_until_its_deadline() {
    wait_for_frozen_redis(30, 100, &[None]).await;
}

/// Checks for one caller queue behind each other, and two calls would exceed the deadline.
#[tokio::test]
async fn coalesced_checks_respect_deadline() {
    wait_for_frozen_redis(80, 100, &[None; 10]).await;
}

/// A check with an idempotency key is not sent again while its reply may still arrive.
#[tokio::test]
async fn idempotent_check_respects_deadline() {
    wait_for_frozen_redis(30, 100, &[Some("order-1")]).await;
}

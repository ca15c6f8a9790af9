//! Tests for the in-process API, using the memory store.

use std::fmt::Write as _;

use rand::{SeedableRng as _, rngs::StdRng};
use tidegate_core::{
    engine::EngineSettings,
    ids::{Boot, Incarnation, NodeId},
};
use tidegate_store::MemoryStore;

use super::{batch::limits_of_batch, *};

/// A started limiter. Each user may send 3 an hour; 18 limits apply to the route `/crowded`.
fn limiter() -> Limiter {
    let mut policies = String::new();
    let mut add = |name: &str, route: &str, limits: u64| {
        writeln!(policies, "[[policy]]\nname = \"{name}\"\nmatch = {{ route = \"{route}\" }}")
            .unwrap();
        writeln!(policies, "key = [\"user\"]").unwrap();
        for limit in 0..limits {
            let quota = 3 + limit;
            writeln!(policies, "[[policy.limit]]\nname = \"limit-{limit}\"\nquota = {quota}")
                .unwrap();
            writeln!(policies, "window = \"1h\"\nscope = \"region\"").unwrap();
        }
    };
    add("plain", "/plain", 1);
    add("crowded-1", "/crowded", 9);
    add("crowded-2", "/crowded", 9);
    let policies = PolicySet::parse(&policies).unwrap();

    let clock = SystemClock::start();
    let incarnation = Incarnation { id: NodeId::new("eu", "eu-0").unwrap(), boot: Boot(1) };
    let random = Box::new(StdRng::seed_from_u64(1));
    let now = clock.now();
    let guess = clock.cluster_guess();
    let engine =
        Engine::new(EngineSettings::new(incarnation), now, guess, random).expect("sound settings");
    let store = Store::Memory(MemoryStore::new(1_000, clock));
    let settings = LimiterSettings {
        secret: Secret([1; 16]),
        idempotency_ttl: Micros::from_secs(60),
        deadline: Duration::from_millis(100),
    };
    let limiter = Limiter::new(
        Arc::new(engine),
        Arc::new(store),
        Arc::new(policies),
        settings,
        Arc::new(Metrics::new()),
        clock,
    );
    limiter.start();
    limiter
}

async fn used(limiter: &Limiter, user: &str) -> u64 {
    limiter.usage(&[("route", "/plain"), ("user", user)], &[]).await.unwrap().limits[0].used
}

#[tokio::test]
async fn batch_runs_in_order_and_charges_nothing_on_plan_error() {
    let limiter = limiter();
    let a = [("route", "/plain"), ("user", "a")];
    let b = [("route", "/plain"), ("user", "b")];
    let crowded = [("route", "/crowded"), ("user", "a")];
    let batch = [&a, &crowded, &b, &crowded].map(|attributes| CheckRequest::new(attributes, 1));
    let error = limiter.check_batch(&batch).await.unwrap_err();
    assert_eq!(error.failed.iter().map(|check| check.index).collect::<Vec<_>>(), [1, 3]);
    assert_eq!(used(&limiter, "a").await, 0);

    let batch = [(&a, 2), (&b, 3), (&a, 2), (&a, 1)];
    let batch = batch.map(|(attributes, cost)| CheckRequest::new(attributes, cost));
    let decisions = limiter.check_batch(&batch).await.unwrap();
    let allowed: Vec<_> = decisions.iter().map(|decision| decision.allowed).collect();
    assert_eq!(allowed, [true, true, false, true]);
    assert_eq!((used(&limiter, "a").await, used(&limiter, "b").await), (3, 3));
}

#[tokio::test]
async fn a_long_batch_decides_each_check_for_its_own_caller() {
    const USERS: usize = 71;
    let limiter = limiter();
    let users: Vec<_> = (0..USERS).map(|user| user.to_string()).collect();
    let attributes: Vec<_> =
        users.iter().map(|user| [("route", "/plain"), ("user", &**user)]).collect();
    let checks = attributes.iter().map(|attributes| CheckRequest::new(attributes, 1));
    let batch: Vec<_> = checks.cycle().take(4 * USERS).collect();
    let decisions = limiter.check_batch(&batch).await.unwrap();
    assert_eq!(decisions.len(), batch.len());
    for (index, (decision, request)) in decisions.iter().zip(&batch).enumerate() {
        let verdict = &decision.limits[0];
        let round = (index / USERS + 1) as u64;
        assert_eq!((decision.allowed, verdict.used), (round <= 3, round.min(3)), "check {index}");
        assert_eq!(verdict.caller, verdict.policy.caller(&limiter.hash_key(), request.attributes));
    }
}

#[tokio::test]
async fn idempotent_reservation_charges_once_and_settles() {
    let limiter = limiter();
    let attributes = [("route", "/plain"), ("user", "a")];
    let check = CheckRequest {
        idempotency_key: Some("order-1"),
        reserve: Some(Duration::from_secs(60)),
        ..CheckRequest::new(&attributes, 3)
    };
    let first = limiter.check(check).await.unwrap();
    assert!(first.allowed && limiter.check(check).await.unwrap().allowed);
    let other = limiter.check(CheckRequest { cost: 2, ..check }).await;
    assert_eq!(other.unwrap_err(), CheckError::IdempotencyMismatch);
    assert_eq!(used(&limiter, "a").await, 3);

    let token = limiter.reservation_token(&first.reservation.unwrap());
    let settled = limiter
        .settle(SettleRequest {
            token: &token,
            actual: Some(1),
            costs: &[],
            is_final: true,
            is_gateway: false,
        })
        .await;
    assert_eq!(settled.unwrap().charged, 1);
    assert_eq!(used(&limiter, "a").await, 1);
}

#[tokio::test]
async fn other_tasks_run_while_a_batch_is_matched() {
    let policy = |number: usize| {
        format!(
            "[[policy]]\nname = 'p{number}'\nkey = []\nmatch = {{ route = '/api/*/r{number}-*/**' }}\n\
             limit = [{{ name = 'l', quota = 1, window = '1h' }}]\n"
        )
    };
    let policies = PolicySet::parse(&(0..1_000).map(policy).collect::<String>()).unwrap();
    let route = format!("/api/{}/x", "a".repeat(2_000));
    let attributes = [("route", route.as_str())];
    let requests = [CheckRequest::new(&attributes, 1); 8];
    let other = tokio::spawn(async {});
    let limits = limits_of_batch(&policies, &Secret([1; 16]), &requests).await.unwrap();
    assert_eq!(limits.len(), 8);
    assert!(other.is_finished());
}

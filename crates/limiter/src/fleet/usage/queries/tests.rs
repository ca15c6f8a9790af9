//! Tests for caller tracking and queries, using the memory store.

use std::time::Duration;

use tidegate_core::{ids::Caller, policy::PolicySet};
use tidegate_store::catalog::{CallerSlice, MAX_RANKED};

use crate::{
    CheckRequest, Decision, Limiter, LimiterTasks, RateLimiter as _, SettleRequest,
    callers::{CallerId, RankBy, ThresholdEvent, names_of},
    fleet::{ExportOptions, LimitChoice, QueryError, TopCallers},
    service::ReportRequest,
};

const POLICIES: &str = r#"
[[policy]]
name = "plan"
key = ["api_key"]
labels = ["customer"]
limit = [
  { name = "quota", quota = 1_000, window = "400d", notify = ["50%"] },
  { name = "burst", quota = 1, burst = 5_000, window = "1h", algorithm = "token-bucket" },
  { name = "parallel", quota = 900, window = "1m", algorithm = "concurrency" },
]
tier.large.quota = { quota = 10_000, parallel = "unlimited" }
tier.free.quota = { quota = "unlimited", burst = "unlimited", parallel = "unlimited" }
tier.blocked.quota.quota = 0
"#;

async fn start() -> (Limiter, LimiterTasks) {
    Limiter::builder().policies(PolicySet::parse(POLICIES).unwrap()).start().await.unwrap()
}

async fn check(limiter: &Limiter, customer: &str, tier: &str, cost: u64) -> Decision {
    let attributes = [("api_key", customer), ("customer", customer), ("tier", tier)];
    limiter.check(CheckRequest::new(&attributes, cost)).await.unwrap()
}

/// Waits until `first` tops the ranking.
async fn top(tasks: &LimiterTasks, limit: &str, by: RankBy, first: &str) -> TopCallers {
    let choice = LimitChoice { policy: None, limit: Some(limit) };
    for _ in 0..3_000 {
        let top = tasks.fleet().rankings.top(choice, by, 3).await.unwrap();
        let labels = top.callers.first().and_then(|caller| caller.labels.as_ref());
        if labels.is_some_and(|labels| labels["customer"] == first) {
            return top;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{first} is never the first by {by:?}");
}

async fn names(limiter: &Limiter) -> usize {
    let mut count = 0;
    for slice in (0..CallerSlice::COUNT).map(CallerSlice::new) {
        count += limiter
            .store()
            .catalog()
            .find_annotations(names_of("plan"), slice, b"")
            .await
            .unwrap()
            .len();
    }
    count
}

#[tokio::test]
async fn unlimited_caller_is_counted_but_shows_no_limit() {
    let (limiter, tasks) = start().await;
    let decision = check(&limiter, "friend", "free", 1 << 39).await;
    assert!(decision.allowed && decision.limits.is_empty() && decision.binding.is_none());
    // It keeps this count when it gets a limit, and a settlement corrects it.
    let attributes = [("api_key", "friend"), ("customer", "friend"), ("tier", "free")];
    let request = CheckRequest {
        reserve: Some(Duration::from_secs(60)),
        ..CheckRequest::new(&attributes, 90)
    };
    let token =
        limiter.reservation_token(&limiter.check(request).await.unwrap().reservation.unwrap());
    limiter
        .settle(SettleRequest {
            token: &token,
            actual: Some(20),
            costs: &[],
            is_final: true,
            is_gateway: true,
        })
        .await
        .unwrap();
    let first = &top(&tasks, "quota", RankBy::Used, "friend").await.callers[0].usage;
    assert_eq!((first.used, first.quota, first.share), ((1 << 39) + 20, None, None));
    let limited = check(&limiter, "friend", "large", 3).await;
    assert_eq!((limited.allowed, limited.limits[0].used), (false, (1 << 39) + 20));

    let fleet = tasks.fleet();
    let choice = |limit| LimitChoice { policy: None, limit: Some(limit) };
    let mut export = fleet.exports.start(choice("quota"), ExportOptions::default()).await.unwrap();
    assert_eq!(export.next_rows().await.unwrap().unwrap()[0].used, (1 << 39) + 20);
    assert_eq!(export.next_rows().await, Ok(None));
    let concurrency = fleet.exports.start(choice("parallel"), ExportOptions::default()).await;
    assert!(matches!(concurrency, Err(QueryError::Unsupported(_))));
}

#[tokio::test]
async fn exports_the_billing_period_of_an_unlabeled_caller() {
    let policies = POLICIES.replace(r#"window = "400d""#, r#"window = "month", anchor = "date""#);
    let builder = Limiter::builder().policies(PolicySet::parse(&policies).unwrap());
    let (limiter, tasks) = builder.start().await.unwrap();
    let attributes = [("api_key", "k"), ("date", "2026-01-31")];
    assert!(limiter.check(CheckRequest::new(&attributes, 7)).await.unwrap().allowed);
    let choice = LimitChoice { policy: None, limit: Some("quota") };
    let mut export = tasks.fleet().exports.start(choice, ExportOptions::default()).await.unwrap();
    let row = &export.next_rows().await.unwrap().unwrap()[0];
    // A short month ends on its last day.
    assert!(row.used == 7 && row.window_id % 100 >= 28, "{row:?}");
}

#[tokio::test]
async fn report_that_omits_a_label_stores_the_others() {
    let policies = POLICIES
        .replace(r#"window = "400d""#, r#"window = "month", anchor = "date""#)
        .replace(r#", algorithm = "concurrency""#, "")
        .replace(r#"["customer"]"#, r#"["customer", "tier"]"#);
    let builder = Limiter::builder().policies(PolicySet::parse(&policies).unwrap());
    let (limiter, tasks) = builder.start().await.unwrap();
    let attributes = [("api_key", "k"), ("customer", "acme"), ("date", "2026-01-31")];
    limiter.report(ReportRequest::new(&attributes, 7)).await.unwrap();

    let choice = LimitChoice { policy: None, limit: Some("quota") };
    let mut export = tasks.fleet().exports.start(choice, ExportOptions::default()).await.unwrap();
    let row = &export.next_rows().await.unwrap().unwrap()[0];
    assert_eq!(row.labels.as_ref().unwrap()["customer"], "acme");
}

#[tokio::test]
async fn an_export_does_not_bill_expired_reservations() {
    let (limiter, tasks) = start().await;
    check(&limiter, "gone", "large", 3).await;
    let attributes = [("api_key", "gone"), ("customer", "gone"), ("tier", "large")];
    let ttl = Duration::from_millis(500);
    // More holds than one transaction can release.
    for _ in 0..100 {
        let request = CheckRequest { reserve: Some(ttl), ..CheckRequest::new(&attributes, 2) };
        assert!(limiter.check(request).await.unwrap().allowed);
    }
    tokio::time::sleep(2 * ttl).await;
    let choice = LimitChoice { policy: None, limit: Some("quota") };
    let mut export = tasks.fleet().exports.start(choice, ExportOptions::default()).await.unwrap();
    assert_eq!(export.next_rows().await.unwrap().unwrap()[0].used, 3);
}

#[tokio::test]
async fn finds_heavy_caller_when_tables_overflow() {
    let (limiter, tasks) = start().await;
    check(&limiter, "early", "", 800).await;
    for number in 0..40 * MAX_RANKED as u64 {
        check(&limiter, &format!("c{number}"), "", 1 + number % 50).await;
    }
    let list = top(&tasks, "quota", RankBy::Share, "early").await;
    assert_eq!(list.callers.iter().map(|one| one.usage.used).collect::<Vec<_>>(), [800, 50, 50]);
    // A bucket's share is relative to its burst.
    let level = &top(&tasks, "burst", RankBy::Used, "early").await.callers[0].usage;
    assert_eq!((level.used, level.quota, level.share), (800, Some(5_000), Some(0.16)));

    check(&limiter, "early", "large", 1).await;
    check(&limiter, "late", "", 90).await;
    top(&tasks, "quota", RankBy::Share, "late").await;
}

#[tokio::test]
async fn rate_limits_profiles_of_denied_callers() {
    let (limiter, tasks) = start().await;
    let began = limiter.clock().now();
    for number in 0..5_000 {
        assert!(!check(&limiter, &format!("c{number}"), "blocked", 1).await.allowed);
    }
    check(&limiter, "c0", "blocked", 1).await;
    assert!(top(&tasks, "quota", RankBy::Denied, "c0").await.estimate);
    let seconds = limiter.clock().now().since(began).as_secs_ceil() as usize;
    assert!(names(&limiter).await <= 16 * (seconds + 1));
}

#[tokio::test]
async fn denial_history_keeps_each_reason() {
    let (limiter, tasks) = start().await;
    let id = CallerId(check(&limiter, "acme", "large", 1).await.limits[0].caller);
    check(&limiter, "other", "blocked", 1).await;
    check(&limiter, "acme", "blocked", 1).await;
    check(&limiter, "acme", "blocked", 1).await;
    check(&limiter, "acme", "large", 20_000).await;

    for _ in 0..3_000 {
        let history = tasks.fleet().callers.caller("plan", id).await.unwrap().denials;
        let counts = ["blocked", "cost_exceeds_limit"].map(|reason| {
            let entries = history.entries.iter().filter(|entry| entry.reason == reason);
            entries.map(|entry| entry.count).sum::<u64>()
        });
        if counts == [2, 1] {
            assert!(!history.incomplete);
            assert!(limiter.cluster_time().0 / 1_000 - history.entries[0].at_ms < 360_000);
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("the denials never appeared in the history");
}

#[tokio::test]
async fn scan_raises_missed_events() {
    let (limiter, tasks) = start().await;
    let silent = PolicySet::parse(&POLICIES.replace(", notify = [\"50%\"]", "")).unwrap();
    tasks.control().change_policies(|_| silent);
    let caller = check(&limiter, "quiet", "large", 5_000).await.limits[0].caller;
    check(&limiter, "below", "large", 4_999).await;
    top(&tasks, "quota", RankBy::Used, "quiet").await;

    tasks.control().change_policies(|_| PolicySet::parse(POLICIES).unwrap());
    let policy = &limiter.policies().policies[0];
    for slice in (0..CallerSlice::COUNT).map(CallerSlice::new) {
        tasks.fleet().review.review(policy, &policy.limits[0], slice).await.unwrap();
    }
    limiter.events_queued().await;
    let (events, _) = limiter.store().catalog().lease_events(9, Default::default()).await.unwrap();
    let [event] = &*events else { panic!("{events:?}") };
    let data = ThresholdEvent::read(&event.bytes).unwrap().data;
    assert_eq!(
        (data.id, &*data.labels["customer"], data.quota),
        (caller.to_bytes(), "quiet", 10_000)
    );
}

#[tokio::test]
async fn drained_bucket_still_raises_its_event() {
    let policies = r#"
        [[policy]]
        name = "plan"
        key = ["api_key"]
        [[policy.limit]]
        name = "tokens"
        algorithm = "token-bucket"
        quota = 600_000_000
        window = "1m"
        notify = ["100%"]
    "#;
    let builder = Limiter::builder().policies(PolicySet::parse(policies).unwrap());
    let (limiter, _tasks) = builder.start().await.unwrap();

    assert!(check(&limiter, "acme", "", 600_000_000).await.allowed);
    tokio::time::timeout(Duration::from_secs(60), limiter.events_queued()).await.unwrap();
}

#[test]
fn caller_id_round_trips() {
    let id = CallerId(Caller([0x12, u64::MAX - 7]));
    assert_eq!(id.to_string().parse(), Ok(id));
    assert!("12".parse::<CallerId>().is_err());
}

//! `GET /v1/usage`.

use tidegate_core::{check::RegionalUsage, store::Counts};

use super::*;

fn region_usage(
    region: &str,
    used: u64,
    refunded: u64,
    staleness: Option<Micros>,
) -> RegionalUsage {
    let region = RegionName::new(region).unwrap();
    RegionalUsage { region, counts: Counts { used, refunded }, staleness }
}

#[tokio::test]
async fn reports_usage_by_policy_limit_and_region() {
    let mut decision = admitted();
    decision.limits[0].regions = vec![region_usage("eu", 1, 0, Some(Micros::ZERO))];
    decision.limits[1].regions = vec![
        region_usage("eu", 505, 5, Some(Micros::ZERO)),
        region_usage("us", 313, 0, Some(Micros::from_millis(140))),
        region_usage("ap", 0, 0, None),
    ];
    decision.limits[1].worst_over_admission = Some(18);
    let other = policy("other", vec![limit("daily", 7, Micros::from_secs(86_400), Scope::Region)]);
    decision.limits.push(verdict(&other, 0, 7, Micros::from_secs(1)));
    let mut fake = FakeLimiter::deciding(unmatched());
    fake.usage = Ok(decision);
    let (limiter, front) = fake.into_service();
    let reply = get(&front, "/v1/usage?route=/x&api_key=k").await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("content-type"), Some("application/json"));
    let hourly = concat!(
        r#"{"name":"hourly","quota":5000,"window_ms":3600000,"window_id":480211,"#,
        r#""algorithm":"fixed-window","scope":"global","consistency":"eventual","#,
        r#""allowed":true,"retry_after_ms":null,"used":813,"remaining":4187,"reset_after_ms":123000,"#,
        r#""regions":{"eu":{"used":505,"refunded":5,"staleness_ms":0},"#,
        r#""us":{"used":313,"refunded":0,"staleness_ms":140},"#,
        r#""ap":{"used":0,"refunded":0,"staleness_ms":null}},"#,
        r#""staleness_ms":140,"worst_over_admission":18,"allocation":null}]}"#
    );
    assert!(reply.body.contains(hourly), "{}", reply.body);
    let start = r#"{"region":"eu","policies":[{"policy":"public-api","key":{"api_key":"k"},"limits":[{"name":"burst","#;
    assert!(reply.body.starts_with(start), "{}", reply.body);
    let usage = reply.json();
    assert_eq!(usage["policies"].as_array().unwrap().len(), 2);
    assert_eq!(usage["policies"][1]["limits"][0]["remaining"], 0);
    let asked = vec![("route".into(), "/x".into()), ("api_key".into(), "k".into())];
    assert_eq!(*limiter.asked.lock(), [(asked, 0)]);
}

#[tokio::test]
async fn usage_is_empty_without_matching_policy() {
    let mut fake = FakeLimiter::deciding(unmatched());
    fake.usage = Ok(unmatched());
    let (_, front) = fake.into_service();
    assert_eq!(get(&front, "/v1/usage").await.body, r#"{"region":"eu","policies":[]}"#);
}

#[tokio::test]
async fn usage_errors_return_problems() {
    let mut fake = FakeLimiter::deciding(unmatched());
    fake.usage =
        Err(UsageError::StoreUnavailable { store: "redis", reason: "did not respond in time" });
    let (_, front) = fake.into_service();
    let reply = get(&front, "/v1/usage?api_key=k").await;
    assert_eq!(reply.problem(), (503, vec![]));
    let detail = "usage is not available now, because the redis store of this region did not respond in time. Try \
                  again in a moment; checks are still served. For details, see `/readyz` and the node's \
                  log";
    assert_eq!(reply.json()["detail"], detail);
    let reply = get(&front, "/v1/usage?api_key=k&cost=1").await;
    assert_eq!(reply.problem(), (400, vec!["cost".into()]));

    let mut fake = FakeLimiter::deciding(unmatched());
    fake.usage = Err(PlanError::TooManyLimits { found: 20 }.into());
    let (_, front) = fake.into_service();
    assert_eq!(get(&front, "/v1/usage").await.problem(), (400, vec!["attributes".into()]));
}

//! Ties the fast path's parser and writer to the types that the OpenAPI document is generated from.

use serde_json::json;
use tidegate_core::{algorithm::Bucket, check::MAX_LIMITS, store::HoldId, time::StoreTime};
use tidegate_limiter::bounds::{MAX_CHECKS, MAX_COST, RESERVE_MILLIS};

use super::*;
use crate::api::http::{response::CheckResponse, schemas::BatchResponse};

fn with_every_optional_field(mut decision: Decision) -> Decision {
    let mut shaper = limit("a \"shaper\"", 10, Micros::from_secs(1), Scope::Region);
    shaper.algorithm =
        Algorithm::LeakyBucket(Bucket::new(10, shaper.window, 10).unwrap().shaping());
    shaper.unit = Some("tokens".into());
    let mut delayed = verdict(&policy("smooth", vec![shaper.clone()]), 0, 1, Micros(1_500));
    delayed.delay = Some(Micros(2_500));

    let mut trial = tidegate_core::policy::PolicyDefinition::new("trial", vec![shaper]);
    trial.shadow = true;
    let mut shadowed = verdict(&Arc::new(trial.into()), 0, 10, Micros(1_500));
    shadowed.allowed = false;
    shadowed.delay = Some(Micros(9_500));

    decision.limits.extend([delayed, shadowed]);
    decision.shadow = true;
    decision.degraded = true;
    decision.reservation =
        Some(Box::new(Reservation::new(HoldId(7), StoreTime(1), Micros::ZERO, Vec::new())));
    decision
}

#[tokio::test]
async fn the_fast_writer_matches_serde_byte_for_byte() {
    let full = [admitted(), denied()].map(with_every_optional_field);
    for decision in [admitted(), denied(), unmatched()].into_iter().chain(full) {
        let (_, front) = FakeLimiter::deciding(decision.clone()).into_service();
        let mut expected = CheckResponse::new(&decision, 3);
        expected.reservation = decision.reservation.is_some().then_some(Some("token-7"));

        let check = r#"{"attributes":{},"cost":3}"#;
        let single = post(&front, "/v1/check", check).await;
        assert_eq!(single.body, serde_json::to_string(&expected).unwrap());

        let batch = post(&front, "/v1/check/batch", format!(r#"{{"checks":[{check}]}}"#)).await;
        let expected = BatchResponse { results: vec![expected] };
        assert_eq!(batch.body, serde_json::to_string(&expected).unwrap());
    }
}

#[tokio::test]
async fn the_parser_has_the_documented_fields_and_bounds() {
    let (_, front) = FakeLimiter::deciding(admitted()).into_service();
    let document = get(&front, "/openapi.json").await.json();
    let schemas = &document["components"]["schemas"];

    let values = json!({
        "attributes": {}, "cost": 2, "costs": {"tokens": 1}, "limits": [], "ttl_ms": 1, "on_expiry": "charge",
        "window_id": 1, "slot_ttl_ms": 1000, "checks": [{"attributes": {}}],
    });
    for (path, name) in [
        ("/v1/check", "Check"),
        ("/v1/check/batch", "Batch"),
        ("/v1/reserve", "Reserve"),
        ("/v1/refund", "CheckRefund"),
    ] {
        let fields = schemas[name]["properties"].as_object().unwrap().keys();
        let body: Value = fields.map(|field| (field, values[field].clone())).collect();
        let reply = post(&front, path, body.to_string()).await;
        assert_eq!(reply.status, 200, "{name}: {}", reply.body);
    }

    for (pointer, bound) in [
        ("/Batch/properties/checks/maxItems", json!(MAX_CHECKS)),
        ("/Check/properties/cost/maximum", json!(MAX_COST)),
        ("/Check/properties/limits/maxItems", json!(MAX_LIMITS)),
        ("/Reserve/properties/ttl_ms/maximum", json!(RESERVE_MILLIS.end())),
    ] {
        assert_eq!(schemas.pointer(pointer), Some(&bound));
    }
}

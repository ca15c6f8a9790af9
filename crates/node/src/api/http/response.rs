//! The response to a check, a reservation, a settlement or a report.
//!
//! In an `Option<Option<_>>`, the outer `None` omits the field and the inner one is `null`.

use serde::{Serialize, Serializer};
use tidegate_core::{
    check::{self, Decision, LimitVerdict},
    time::Micros,
};
use utoipa::ToSchema;

use super::{
    encode,
    json::UnitCosts,
    keywords::{Algorithm, Consistency, Reason, Scope},
};

/// The decision on a request.
#[derive(Serialize, ToSchema)]
pub(super) struct CheckResponse<'a> {
    /// Whether the request is allowed.
    allowed: bool,
    /// The policy that `limit` belongs to.
    #[schema(required)]
    policy: Option<&'a str>,
    /// The limit that this response describes: the one with the longest wait, or else the smallest share left. Null if
    /// no policy matches.
    #[schema(required)]
    limit: Option<&'a str>,
    /// That limit's quota per window.
    #[schema(required)]
    quota: Option<u64>,
    /// The cost of the request.
    cost: u64,
    /// The units available now.
    #[schema(required)]
    remaining: Option<u64>,
    /// The time until the window ends.
    #[schema(required)]
    reset_after_ms: Option<u64>,
    /// The time [until a denied request can pass](http-behaviour.md#when-to-retry).
    #[schema(required)]
    retry_after_ms: Option<u64>,
    #[schema(value_type = Option<Reason>, required)]
    reason: Option<&'static str>,
    /// Whether the request passed only because a limit is in shadow mode.
    shadow: bool,
    /// The shadow limit that would have denied the request. Present only if `shadow` is true.
    #[serde(skip_serializing_if = "Option::is_none")]
    would_deny: Option<ShadowDenial<'a>>,
    /// Whether `on_store_failure` decided instead of the store.
    degraded: bool,
    #[schema(value_type = Option<Consistency>, required)]
    consistency: Option<&'static str>,
    /// The age of the oldest counts from another region.
    #[schema(required)]
    staleness_ms: Option<u64>,
    /// How long the request must wait. Present only with `shaper = true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_ms: Option<Option<u64>>,
    /// Every limit that applies.
    #[serde(rename = "limits", serialize_with = "serialize_limits")]
    #[schema(value_type = Vec<LimitResponse>)]
    decision: &'a Decision,
    /// The amount that a reservation holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reserved: Option<Option<u64>>,
    /// Present after a settlement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) settled: Option<bool>,
    /// The amount that stays charged after a settlement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) charged: Option<u64>,
    /// The amounts held or charged, by unit.
    #[serde(serialize_with = "as_object", skip_serializing_if = "<[_]>::is_empty")]
    #[schema(value_type = UnitCosts)]
    pub(super) costs: &'a [(String, u64)],
    /// The token that settles a reservation, or null if nothing is held. A check has one only if it took a
    /// `concurrency` slot: send it to `/v1/refund` when the request ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reservation: Option<Option<&'a str>>,
    /// Refunds the check if its request ends with a [free status](http-behaviour.md#free-statuses). Present only under a
    /// limit that has any. Never show it to the caller.
    #[serde(skip_serializing_if = "Option::is_none")]
    receipt: Option<&'a str>,
}

/// The limit in shadow mode that would have denied the request.
#[derive(Serialize, ToSchema)]
#[schema(as = ShadowDenial)]
struct ShadowDenial<'a> {
    policy: &'a str,
    limit: &'a str,
}

/// The state of one limit.
#[derive(Serialize, ToSchema)]
struct LimitResponse<'a> {
    policy: &'a str,
    name: &'a str,
    quota: u64,
    window_ms: u64,
    /// Identifies the window, for refunds.
    window_id: u64,
    #[schema(value_type = Algorithm)]
    algorithm: &'static str,
    #[schema(value_type = Scope)]
    scope: &'static str,
    #[schema(value_type = Option<Consistency>, required)]
    consistency: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unit: Option<&'a str>,
    /// Whether this limit allowed the request.
    allowed: bool,
    /// The usage after this check.
    used: u64,
    remaining: u64,
    /// Present, and true, only if the caller's tier may exceed the quota. `remaining` then counts the included units.
    #[serde(skip_serializing_if = "Option::is_none")]
    overage: Option<bool>,
    reset_after_ms: u64,
    #[schema(required)]
    retry_after_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_ms: Option<Option<u64>>,
    #[schema(required)]
    staleness_ms: Option<u64>,
}

impl<'a> CheckResponse<'a> {
    pub(super) fn new(decision: &'a Decision, cost: u64) -> Self {
        let binding =
            encode::binding(decision).map(|verdict| LimitResponse::new(verdict, decision));
        let binding = binding.as_ref();

        let has_shaper = decision.limits.iter().any(|verdict| verdict.limit().shapes());
        let enforced = decision.limits.iter().filter(|verdict| !verdict.policy.shadow);
        let delay = enforced.filter_map(|verdict| verdict.delay).max().filter(|_| decision.allowed);

        Self {
            allowed: decision.allowed,
            policy: binding.map(|limit| limit.policy),
            limit: binding.map(|limit| limit.name),
            quota: binding.map(|limit| limit.quota),
            cost,
            remaining: binding.map(|limit| limit.remaining),
            reset_after_ms: binding.map(|limit| limit.reset_after_ms),
            retry_after_ms: decision.retry_after().map(Micros::as_millis_ceil),
            reason: decision.reason.map(check::Reason::as_str),
            shadow: decision.shadow,
            would_deny: decision.shadow_denial().map(|verdict| ShadowDenial {
                policy: &verdict.policy.name,
                limit: &verdict.limit().name,
            }),
            degraded: decision.degraded,
            consistency: binding.and_then(|limit| limit.consistency),
            staleness_ms: binding.and_then(|limit| limit.staleness_ms),
            delay_ms: has_shaper.then(|| delay.map(Micros::as_millis_ceil)),
            decision,
            reserved: None,
            settled: None,
            charged: None,
            costs: &[],
            reservation: None,
            receipt: None,
        }
    }

    pub(super) fn to_json(&self) -> Vec<u8> {
        let mut json = Vec::with_capacity(encode::estimated_bytes(self.decision));
        serde_json::to_writer(&mut json, self).expect("all map keys are strings");
        json
    }
}

impl<'a> LimitResponse<'a> {
    fn new(verdict: &'a LimitVerdict, decision: &Decision) -> Self {
        let limit = verdict.limit();
        let delay = verdict.delay.filter(|_| decision.allowed);
        Self {
            policy: &verdict.policy.name,
            name: &limit.name,
            quota: limit.quota,
            window_ms: verdict.window_length().as_millis(),
            window_id: verdict.public_window_id(),
            algorithm: limit.algorithm.as_str(),
            scope: limit.scope.as_str(),
            consistency: encode::consistency(limit),
            unit: limit.unit.as_deref(),
            allowed: verdict.allowed,
            used: verdict.used,
            remaining: verdict.remaining,
            overage: limit.allows_overage().then_some(true),
            reset_after_ms: verdict.reset_after.as_millis_ceil(),
            retry_after_ms: verdict.retry_after.map(Micros::as_millis_ceil),
            delay_ms: limit.shapes().then(|| delay.map(Micros::as_millis_ceil)),
            staleness_ms: verdict.staleness.map(Micros::as_millis),
        }
    }
}

fn serialize_limits<S: Serializer>(decision: &Decision, serializer: S) -> Result<S::Ok, S::Error> {
    serializer
        .collect_seq(decision.limits.iter().map(|verdict| LimitResponse::new(verdict, decision)))
}

/// Serializes pairs as an object, preserving their order.
pub(super) fn as_object<S: Serializer>(
    pairs: &[(impl Serialize, impl Serialize)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(pairs.iter().map(|(name, value)| (name, value)))
}

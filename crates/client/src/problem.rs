//! Error bodies for end users, in `application/problem+json` format (RFC 9457).

use hyper::{StatusCode, header::RETRY_AFTER};
use serde_json::{Value, json};

use crate::response::{Decision, LimitStatus, Response};

pub(crate) const PROBLEM_JSON: &str = "application/problem+json";
const LIMITER_FAILED: &str = "The rate limiter failed, please try again later.";
const UNKNOWN_KEY: &str = "The API key is unknown, or has been revoked.";
/// The problem type for denials, from the IETF draft "`RateLimit` header fields for HTTP".
const QUOTA_EXCEEDED: &str = "https://iana.org/assignments/http-problem-types#quota-exceeded";

/// The longest retry delay of a denial that may end as soon as the store is back.
const MAX_OUTAGE_RETRY_AFTER_MS: u64 = 5_000;

/// Builds a generic problem for `status`.
pub(crate) fn of_status(status: StatusCode) -> Value {
    let title = status.canonical_reason();
    let mut problem = json!({ "type": "about:blank", "title": title, "status": status.as_u16() });
    if status == StatusCode::SERVICE_UNAVAILABLE {
        problem["detail"] = LIMITER_FAILED.into();
    } else if status == StatusCode::UNAUTHORIZED {
        problem["detail"] = UNKNOWN_KEY.into();
    }
    problem
}

/// Everything that a customer is told about a denial.
#[derive(Debug, Clone, Copy)]
pub struct Denial<'a> {
    /// The name of the binding limit, or an empty one.
    pub limit: &'a str,
    /// As in [`Decision::reason`].
    pub reason: &'a str,
    /// The units that the limit has left.
    pub remaining: u64,
    /// The value of `Retry-After`.
    pub retry_after: Option<u64>,
    /// The `reset_after_ms` and `retry_after_ms` of the limit, if it is a fixed window and has both.
    pub window_ms: Option<(u64, u64)>,
}

impl Denial<'_> {
    /// Builds the problem, which names the limit and says when to retry.
    pub fn to_problem(self) -> Value {
        let Self { limit, reason, remaining, .. } = self;
        let mut detail = match reason {
            "store_unavailable" | "store_recovering" | "overload" => {
                return of_status(StatusCode::SERVICE_UNAVAILABLE);
            }
            "unknown_key" => return of_status(StatusCode::UNAUTHORIZED),
            "quota_elsewhere" | "max_reserve" | "too_many_reservations" => {
                format!(r#"The limit "{limit}" has no capacity at the moment."#)
            }
            "banned" => format!(r#"You have exceeded the limit "{limit}", and are locked out."#),
            "blocked" if limit.is_empty() => "Your requests are blocked.".into(),
            "blocked" => format!(r#"The limit "{limit}" blocks all your requests."#),
            "cost_exceeds_limit" => {
                format!(r#"This request needs more than the limit "{limit}" allows."#)
            }
            _ if remaining > 0 => format!(r#"The limit "{limit}" has only {remaining} left."#),
            _ => format!(r#"The limit "{limit}" is used up."#),
        };

        let mut problem = of_status(StatusCode::TOO_MANY_REQUESTS);
        if let Some(seconds) = self.retry_after {
            detail = match self.window_ms {
                // A retry is advised before the window ends, because reservations may be refunded.
                Some((end, retry)) if reason == "limit" && end > retry + 1_000 => format!(
                    "{detail} It resets in {}, but quota may free up sooner as in-flight requests finish.",
                    format_wait(end.div_ceil(1_000))
                ),
                _ => format!("{detail} Try again in {}.", format_wait(seconds)),
            };
            problem["retry_after"] = seconds.into();
        }
        problem["type"] = QUOTA_EXCEEDED.into();
        problem["detail"] = detail.into();
        if !limit.is_empty() {
            problem["violated-policies"] = json!([limit]);
        }
        problem
    }
}

/// Builds the problem for a node's denial.
pub(crate) fn of_denial(Response { decision, headers, .. }: &Response) -> Value {
    let Decision { policy, limit, limits, .. } = decision;
    let is_binding =
        |it: &&LimitStatus| (Some(&it.policy), Some(&it.name)) == (policy.as_ref(), limit.as_ref());
    // If only the node's share is exhausted, the quota returns with the store, whenever its window ends.
    let awaits_store =
        decision.degraded && decision.retry_after_ms <= Some(MAX_OUTAGE_RETRY_AFTER_MS);
    let window =
        limits.iter().find(is_binding).filter(|it| it.algorithm == "fixed-window" && !awaits_store);
    let denial = Denial {
        limit: limit.as_deref().unwrap_or_default(),
        reason: decision.reason.as_deref().unwrap_or_default(),
        remaining: decision.remaining.unwrap_or(0),
        retry_after: headers.get(RETRY_AFTER).and_then(|wait| wait.to_str().ok()?.parse().ok()),
        window_ms: window.and_then(|it| Some((it.reset_after_ms, it.retry_after_ms?))),
    };
    denial.to_problem()
}

/// Formats a wait in a human-friendly unit, rounding up.
fn format_wait(seconds: u64) -> String {
    match seconds {
        1 => "1 second".into(),
        0..120 => format!("{seconds} seconds"),
        120..7_200 => format!("{} minutes", seconds.div_ceil(60)),
        7_200..172_800 => format!("{} hours", seconds.div_ceil(3_600)),
        _ => format!("{} days", seconds.div_ceil(86_400)),
    }
}

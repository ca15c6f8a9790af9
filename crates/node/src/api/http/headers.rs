//! Rate limit response headers.

use std::time::Duration;

use tidegate_core::{
    check::{Decision, LimitVerdict, Reason},
    policy::Algorithm,
    time::Micros,
};
use tidegate_listener::response::HeaderLines;

use super::encode::binding;

/// The largest integer that a structured field may hold.
const MAX_INTEGER: u64 = 999_999_999_999_999;

/// Builds the headers for a decision: the state of its limits and the reason for any denial. `unix_now` is only called
/// if needed.
pub(crate) fn of(decision: &Decision, unix_now: impl FnOnce() -> Duration) -> HeaderLines {
    let mut lines = without_legacy(decision);
    if let Some(binding) = decision.advertised_binding(None) {
        lines.field("x-ratelimit-limit").number(binding.limit().quota);
        lines.field("x-ratelimit-remaining").number(binding.remaining);
        let reset = match decision.outage_retry_after(binding) {
            Some(delay) => Micros::new(unix_now().as_micros() as u64) + delay,
            None => reset_at(binding, unix_now),
        };
        lines.field("x-ratelimit-reset").number(reset.as_secs_ceil());
    }
    lines
}

/// Builds all headers except `X-RateLimit-*`.
pub(crate) fn without_legacy(decision: &Decision) -> HeaderLines {
    let mut lines = HeaderLines::with_capacity(256 + 120 * decision.limits.len());
    let items = advertised(decision);
    if !items.is_empty() {
        write_policies(lines.field("ratelimit-policy"), &items);
        write_states(lines.field("ratelimit"), &items, decision);
    }
    if let Some(seconds) = retry_after(decision) {
        lines.field("retry-after").number(seconds);
    }
    // Expose the reason for a denial to gateway access logs.
    if !decision.allowed {
        if let Some(binding) = binding(decision) {
            lines.field("tidegate-policy").text(&binding.policy.name);
            lines.field("tidegate-limit").text(&binding.limit().name);
        }
        if let Some(reason) = decision.reason {
            lines.field("tidegate-reason").raw(reason.as_str());
        }
    } else if let Some(verdict) = decision.shadow_denial() {
        let shadow = lines.field("tidegate-shadow");
        shadow.text(&verdict.policy.name);
        shadow.raw("/").text(&verdict.limit().name);
    }
    lines
}

/// The seconds that a denied client should wait, unless a retry cannot succeed.
pub(super) fn retry_after(decision: &Decision) -> Option<u64> {
    if decision.allowed {
        return None;
    }
    let may_pass = !matches!(
        decision.reason,
        Some(Reason::CostExceedsLimit | Reason::Blocked | Reason::UnknownKey)
    );
    decision.retry_after().map(|wait| wait.as_secs_ceil().max(1)).or(may_pass.then_some(1))
}

/// Returns the Unix time at which [`reset_after`](LimitVerdict::reset_after) elapses.
///
/// This is derived from the window ID where possible. The local clock has advanced since the decision and may differ
/// from the store's, so using it would make the same window's reset time vary by a second.
fn reset_at(verdict: &LimitVerdict, unix_now: impl FnOnce() -> Duration) -> Micros {
    let window = verdict.window();
    let end = match verdict.limit().algorithm {
        Algorithm::FixedWindow => window.end(verdict.window_id),
        // Usage in a sliding window counts until the next window ends.
        Algorithm::SlidingWindow if verdict.reset_after > verdict.window_length() => {
            window.end(verdict.window_id.next())
        }
        Algorithm::SlidingWindow => window.end(verdict.window_id),
        Algorithm::SlidingLog
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_)
        | Algorithm::Concurrency => {
            return Micros::new(unix_now().as_micros() as u64) + verdict.reset_after;
        }
    };
    Micros(end.0)
}

/// Returns each item of `RateLimit`, and whether it needs its policy's name to tell it from another one.
///
/// The draft requires names that differ by more than their case.
fn advertised(decision: &Decision) -> Vec<(&LimitVerdict, bool)> {
    let all = || decision.limits.iter().enumerate();
    let items =
        all().filter(|(_, verdict)| verdict.is_advertised()).filter_map(|(index, verdict)| {
            let mut is_ambiguous = false;
            let name = &verdict.limit().name;
            let namesakes = all().filter(|(at, other)| {
                *at != index
                    && other.limit().name.eq_ignore_ascii_case(name)
                    && other.is_advertised()
            });
            for (at, other) in namesakes {
                if !other.policy.name.eq_ignore_ascii_case(&verdict.policy.name) {
                    is_ambiguous = true;
                } else if (other.remaining, at) < (verdict.remaining, index) {
                    // The names differ only by case, or Envoy's descriptors have named several callers under one limit. The
                    // tightest one stands for all.
                    return None;
                }
            }
            Some((verdict, is_ambiguous))
        });
    items.collect()
}

/// Begins an item of a list.
fn write_name(out: &mut HeaderLines, index: usize, verdict: &LimitVerdict, is_ambiguous: bool) {
    if index > 0 {
        out.raw(", ");
    }
    if is_ambiguous {
        out.quoted(&format!("{}/{}", verdict.policy.name, verdict.limit().name));
    } else {
        out.quoted(&verdict.limit().name);
    }
}

/// `"burst";q=10;w=1, "hourly";q=5000;w=3600`
fn write_policies(out: &mut HeaderLines, items: &[(&LimitVerdict, bool)]) {
    for (index, &(verdict, is_ambiguous)) in items.iter().enumerate() {
        write_name(out, index, verdict, is_ambiguous);
        let limit = verdict.limit();
        out.raw(";q=").number(limit.quota.min(MAX_INTEGER));
        let window = verdict.window_length();
        // `w` is in whole seconds, so omit it for sub-second windows.
        if window >= Micros::from_secs(1) {
            out.raw(";w=").number(window.as_secs_ceil());
        }
    }
}

/// `"burst";r=9;t=1;a=9;w=1, "hourly";r=4187;t=123;a=4187;w=123`
///
/// Revision 12 of the draft has renamed `r` and `t` to `a` and `w`. Clients ignore the pair that they do not know.
fn write_states(out: &mut HeaderLines, items: &[(&LimitVerdict, bool)], decision: &Decision) {
    for (index, &(verdict, is_ambiguous)) in items.iter().enumerate() {
        write_name(out, index, verdict, is_ambiguous);
        let remaining = verdict.remaining.min(MAX_INTEGER);
        let reset = decision.advertised_reset(verdict).as_secs_ceil();
        out.raw(";r=").number(remaining).raw(";t=").number(reset);
        out.raw(";a=").number(remaining).raw(";w=").number(reset);
    }
}

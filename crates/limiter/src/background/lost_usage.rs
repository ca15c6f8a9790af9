//! Logs and counts usage that will never reach the store.

use std::{cmp::Reverse, collections::BTreeMap};

use tidegate_core::engine::{PendingUsage, PendingWrite};
use tracing::{error, warn};

use crate::{callers::CallerId, service::Limiter};

/// The most lines that itemize one loss.
const MAX_LINES: usize = 1_000;

/// Removes the writes that wait for the store, and reports them as lost.
pub(crate) fn discard_pending(limiter: &Limiter, reason: &str) {
    let writes = limiter.engine().take_pending(&limiter.secret(), limiter.clock().now());
    report(limiter, writes.iter().flat_map(PendingWrite::usage), reason);
}

/// Logs the total, and then a line for each caller, limit and window, largest first.
pub(crate) fn report(
    limiter: &Limiter,
    lost: impl IntoIterator<Item = PendingUsage>,
    reason: &str,
) {
    let mut totals = BTreeMap::new();
    for usage in lost.into_iter().filter(|usage| usage.units > 0) {
        let total = totals.entry((usage.key, usage.window_id, usage.in_doubt)).or_insert(0);
        *total = usage.units.saturating_add(*total);
    }
    if totals.is_empty() {
        return;
    }

    let units = totals.values().copied().fold(0, u64::saturating_add);
    let unlisted = totals.len().saturating_sub(MAX_LINES);
    limiter.engine().count_lost(units);
    error!(units, records = totals.len(), unlisted, "pending usage was lost: {reason}");

    let policies = limiter.policies();
    let mut totals: Vec<_> = totals.into_iter().collect();
    totals.sort_by_key(|(_, units)| Reverse(*units));
    for ((key, window_id, in_doubt), units) in totals.into_iter().take(MAX_LINES) {
        let limit = policies.limit(key.limit).map_or_else(
            || format!("{:08x}", key.limit.0),
            |(policy, limit)| format!("{}/{}", policy.name, limit.name),
        );
        let caller = CallerId(key.caller);
        warn!(%limit, window_id = window_id.0, %caller, units, in_doubt, "usage lost");
    }
}

//! Keeps the engine's copy of the unlimited usage that release 0.5 stored up to date.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tidegate_core::{
    check::MatchedLimit,
    gcounter::Entries,
    ids::{Caller, LimitId},
    policy::{Algorithm, Limit, Policy},
    store::{Hold, OnExpiry, Record},
    time::{Micros, MonoTime},
};
use tidegate_store::{StoreError, catalog::CallerSlice};
use tidegate_system::clock;

use crate::{
    service::Limiter,
    telemetry::{ProblemBoard, ProblemKind},
};

/// How soon a new limit is read, and a failed read repeated.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Usage in a shorter window is gone by the time an upgrade is complete.
const MIN_WINDOW: Micros = Micros::from_secs(600);
/// The pause while a limit has such usage. Resets, settlements and nodes that still run 0.5 change it.
const BUSY_PAUSE: Micros = Micros::from_secs(2);
/// The pause while a limit has none. Another region, or a node that was rolled back, may still add some.
const IDLE_PAUSE: Micros = Micros::from_secs(60);
/// The least ratio of pause time to read time.
const PAUSE_FACTOR: u64 = 25;
/// The most callers of one limit that a node keeps.
const MAX_CALLERS: usize = 250_000;

/// Never returns.
pub(crate) async fn keep_reading(limiter: &Limiter) {
    let copy = limiter.engine().legacy_usage();
    let mut ticks = clock::ticks(POLL_INTERVAL);
    let mut next_reads = BTreeMap::<LimitId, MonoTime>::new();
    loop {
        ticks.tick().await;
        let (policies, now) = (limiter.policies(), limiter.clock().now());
        let labeled = policies.policies.iter().filter(|policy| !policy.labels.is_empty());
        let limits: Vec<_> = labeled
            .flat_map(|policy| policy.limits.iter().map(move |limit| (policy, limit)))
            .filter(|(_, limit)| {
                limit.can_exceed_quota() && limit.window.nominal_length() >= MIN_WINDOW
            })
            .filter(|(_, limit)| next_reads.get(&limit.id).is_none_or(|next| *next <= now))
            .collect();
        next_reads.retain(|id, _| {
            let is_loaded = policies.limit(*id).is_some();
            if !is_loaded {
                copy.replace(*id, Vec::new());
            }
            is_loaded
        });

        // After a failure, the last copy stays in use, and other tasks report it.
        let groups = limits.iter().map(|(_, limit)| limit.id.unlimited().group()).collect();
        let Ok(slices) = slices_by_group(limiter, &groups).await else { continue };
        for (policy, limit) in limits {
            let began = limiter.clock().now();
            let slices = slices.get(&limit.id.unlimited().group()).map_or(&[][..], Vec::as_slice);
            let Ok(callers) = read(limiter, policy, limit, slices).await else { continue };

            let now = limiter.clock().now();
            let pause = if callers.is_empty() { IDLE_PAUSE } else { BUSY_PAUSE };
            next_reads.insert(limit.id, now + pause.max(now.since(began).times(PAUSE_FACTOR)));
            copy.replace(limit.id, callers);
        }
    }
}

/// The slices in which each group may have records. Most have none, and finding that out takes one call for all.
async fn slices_by_group(
    limiter: &Limiter,
    groups: &BTreeSet<u32>,
) -> Result<BTreeMap<u32, Vec<CallerSlice>>, StoreError> {
    let mut slices = BTreeMap::<u32, Vec<CallerSlice>>::new();
    if groups.is_empty() {
        return Ok(slices);
    }
    for slice in (0..CallerSlice::COUNT).map(CallerSlice::new) {
        for group in limiter.store().catalog().find_groups(slice, groups).await? {
            slices.entry(group).or_default().push(slice);
        }
    }
    Ok(slices)
}

/// Reads the callers whose second counter has usage that still counts.
async fn read(
    limiter: &Limiter,
    policy: &Policy,
    limit: &Limit,
    slices: &[CallerSlice],
) -> Result<Vec<(Caller, Entries)>, StoreError> {
    let catalog = limiter.store().catalog();
    let now = limiter.cluster_time();
    let still_counts = |(caller, entries): &(Caller, Entries)| {
        let current = caller.align(limit.window).id_at(now);
        let slides = limit.algorithm == Algorithm::SlidingWindow;
        let oldest = if slides { current.previous() } else { current };
        entries.all().iter().any(|entry| entry.window_id >= oldest)
    };

    let mut callers = Vec::new();
    for &slice in slices {
        let records = catalog.readable_records(limit.id.unlimited(), slice).await?.readable;
        release_expired_holds(limiter, policy, limit, &records).await;
        let all = records.iter().map(|(caller, record)| (*caller, record.legacy_entries()));
        callers.extend(all.filter(still_counts));
        if callers.len() > MAX_CALLERS {
            let text = format!(
                "more than {MAX_CALLERS} callers have unlimited usage of limit {} from 0.5, and checks omit it for the \
                 others. Exports are complete: wait for the window to end",
                limit.name
            );
            limiter.metrics().problems.raise(ProblemKind::LostUsage, text, ProblemBoard::ONE_OFF);
            callers.truncate(MAX_CALLERS);
            break;
        }
    }
    Ok(callers)
}

/// Has the store refund expired reservations, which it does only when their record is touched. No check touches these
/// records. The next read shows the result, and continues if a caller has more holds than one transaction releases.
async fn release_expired_holds(
    limiter: &Limiter,
    policy: &Policy,
    limit: &Limit,
    records: &[(Caller, Record)],
) {
    let now = limiter.cluster_time();
    let is_due = |hold: &Hold| hold.on_expiry == OnExpiry::Refund && hold.ends.0 <= now.0;
    for (caller, record) in records {
        if !record.holds.as_ref().is_some_and(|holds| holds.all().iter().any(is_due)) {
            continue;
        }
        let policy = Arc::new(policy.derive(vec![limit.second_counter()]));
        if limiter.peek(&[MatchedLimit { policy, caller: *caller, cost: 1 }]).await.is_err() {
            return;
        }
    }
}

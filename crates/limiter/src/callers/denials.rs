//! The layout of the denial history, which is stored in rankings so that a flood cannot grow it.
//!
//! A member is a caller ID with one byte replaced by a reason, and another by a five-minute interval. Its score is the
//! number of denials. A full ranking drops its lowest counts.

use tidegate_core::{
    check::Reason,
    ids::Caller,
    time::{ClusterTime, Micros},
};
use tidegate_store::catalog::CallerSlice;

use super::scores::Ranking;

/// The resolution of the history.
const INTERVAL: Micros = Micros::from_secs(300);
/// The number of rankings per limit and period. A lookup reads only one of them.
const PARTITIONS: usize = 16;
/// The indices are stored, so only append. `None` is a denial in shadow mode.
const REASONS: [Option<Reason>; 11] = [
    Some(Reason::Limit),
    None,
    Some(Reason::QuotaElsewhere),
    Some(Reason::CostExceedsLimit),
    Some(Reason::MaxReserve),
    Some(Reason::TooManyReservations),
    Some(Reason::Blocked),
    Some(Reason::Banned),
    Some(Reason::StoreUnavailable),
    Some(Reason::Overload),
    Some(Reason::StoreRecovering),
];

/// Returns a member without an interval, which is added when it is flushed.
pub(super) fn with_reason(Caller([low, high]): Caller, reason: Option<Reason>) -> Caller {
    let index = REASONS.iter().position(|known| *known == reason).unwrap_or(0);
    Caller([low, (high & !0xffff) | index as u64])
}

/// Adds the interval of `period` that contains `now` to a member.
pub(crate) fn with_time(Caller([low, high]): Caller, period: &Ranking, now: ClusterTime) -> Caller {
    Caller([low, high | ((now.since(period.begins).0 / INTERVAL.0) << 8)])
}

/// Returns the start of a member's interval and its reason, if it belongs to `caller`.
pub(crate) fn decode(
    member: Caller,
    caller: Caller,
    period: &Ranking,
) -> Option<(ClusterTime, &'static str)> {
    let [reason, interval, ..] = member.0[1].to_le_bytes();
    let reason = REASONS.get(usize::from(reason))?.map_or("shadow", Reason::as_str);
    let start = period.begins + INTERVAL.times(u64::from(interval));
    (with_reason(member, None) == with_reason(caller, None)).then_some((start, reason))
}

/// Returns the name of the ranking that holds a caller's history in a period.
pub(crate) fn partition(caller: Caller, period: &Ranking) -> String {
    format!("{}:{}", period.name, CallerSlice::of(caller).index() % PARTITIONS)
}

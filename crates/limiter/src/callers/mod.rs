//! Tracks callers' labels, rankings and threshold crossings.
//!
//! Checks only write to bounded in-memory tables. `background/catalog/` flushes those to the store's
//! [catalog](tidegate_store::catalog), where [`fleet`](crate::fleet) reads them.

use std::{
    fmt,
    str::FromStr,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use bincode::{Decode, Encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use tidegate_core::{
    check::{CheckSubject, Decision, LimitVerdict},
    finality::Incidents,
    ids::{Caller, LimitId, RegionNumber},
    policy::Policy,
    time::{ClusterTime, MonoTime},
};
use tidegate_store::catalog::CallerSlice;

pub use directory::CustomerDirectory;
pub(crate) use directory::borrowed;
pub(crate) use history::{
    HistoryUpdate, MAX_HISTORY_BYTES, MAX_UPDATES, Origin, ProfileHistory, store_histories,
};
pub(crate) use names::NameCache;
pub(crate) use profile::{Profile, Version, name_key, names_of};
pub use resolved::ResolvedCaller;
pub use scores::RankBy;
pub(crate) use scores::{LimitScores, Score, Scoreboard};
pub(crate) use statement::date_of;
pub use statement::{DayUsage, UsageSource};
pub(crate) use thresholds::{Crossing, Thresholds, reached};
pub use thresholds::{EventData, ThresholdEvent};
pub(crate) use tidegate_core::billing::Period;

mod carrier;
pub(crate) mod denials;
mod directory;
mod history;
mod names;
mod open_runs;
mod profile;
mod resolved;
pub(crate) mod scores;
mod statement;
mod thresholds;

/// An opaque caller ID of 32 hex digits. It is the same in all regions and reveals none of the caller's attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String))]
pub struct CallerId(pub Caller);

impl CallerId {
    /// Returns the fraction of an export, from 0 to 1, that is complete on reaching this caller.
    pub fn export_progress(self) -> f64 {
        CallerSlice::of(self.0).index() as f64 / CallerSlice::COUNT as f64
    }
}

impl fmt::Display for CallerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

/// The text is not a valid [`CallerId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the id of a caller is 32 hex digits")]
pub struct ParseCallerIdError;

impl FromStr for CallerId {
    type Err = ParseCallerIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
        let number = number.ok_or(ParseCallerIdError)?;
        Ok(Self(Caller::from_bytes(number.to_le_bytes())))
    }
}

impl Serialize for CallerId {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for CallerId {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        String::deserialize(from)?.parse().map_err(de::Error::custom)
    }
}

/// A UTC timestamp with microsecond precision. In JSON, an RFC 3339 string such as `2027-03-01T00:00:00Z`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String, format = DateTime))]
pub struct UtcTime(pub u64);

impl From<ClusterTime> for UtcTime {
    fn from(time: ClusterTime) -> Self {
        Self(time.0)
    }
}

impl fmt::Display for UtcTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = jiff::Timestamp::from_millisecond((self.0 / 1_000) as i64);
        time.unwrap_or(jiff::Timestamp::MAX).fmt(f)
    }
}

impl Serialize for UtcTime {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

/// The tables that checks write into.
#[derive(Default)]
pub(crate) struct CallerTables {
    pub(crate) names: NameCache,
    pub(crate) scores: Scoreboard,
    /// Denial counts, keyed by [`denials::with_reason`].
    pub(crate) denials: Scoreboard,
    pub(crate) thresholds: Thresholds,
    /// The losses that this node has caused or noticed, until its reporter takes them.
    pub(crate) incidents: parking_lot::Mutex<Incidents>,
    /// Whether it has decided a request that can be exported, since its reporter last looked.
    pub(crate) has_served: AtomicBool,
    /// Cluster time at which this node last saw the store lose its rankings, or 0 if never.
    pub(crate) rankings_lost_at: AtomicU64,
}

/// A decision and the context of its request.
pub(crate) struct DecidedRequest<'a, F> {
    pub(crate) decision: &'a Decision,
    /// Empty for a settlement, which has no attributes.
    pub(crate) subjects: &'a [CheckSubject<'a>],
    /// False for reports and settlements, which are never denied.
    pub(crate) is_check: bool,
    pub(crate) now: MonoTime,
    pub(crate) region: RegionNumber,
    /// Reads the cluster time. That takes a lock, so it is called only when needed.
    pub(crate) cluster: F,
}

impl<F: Fn() -> ClusterTime> DecidedRequest<'_, F> {
    fn verdicts(&self) -> impl Iterator<Item = &LimitVerdict> + Clone {
        self.decision.limits.iter().chain(&self.decision.hidden)
    }

    fn subject_of(&self, verdict: &LimitVerdict) -> Option<&CheckSubject<'_>> {
        self.subjects.get(verdict.subjects.first().copied().unwrap_or(0))
    }

    /// Whether a limit denied the request, or would have outside shadow mode.
    fn is_denial(&self, verdict: &LimitVerdict) -> bool {
        self.is_check && !verdict.allowed && !verdict.limit().is_unlimited()
    }
}

/// Returns the ID of the verdict's limit, even if the caller is unlimited.
pub(crate) fn limit_of(verdict: &LimitVerdict) -> LimitId {
    verdict.limit().configured_id()
}

fn is_in_key(policy: &Policy, attribute: &str) -> bool {
    policy.key.iter().flatten().any(|name| **name == *attribute)
}

impl CallerTables {
    /// Adds a denial to the history, under the limit that the response names.
    fn record_denial(&self, decision: &Decision) {
        let (verdict, reason) = if decision.allowed {
            (decision.shadow_denial(), None)
        } else {
            (decision.binding.and_then(|index| decision.limits.get(index)), decision.reason)
        };
        if let Some(verdict) = verdict.filter(|verdict| !verdict.policy.labels.is_empty()) {
            let member = denials::with_reason(verdict.caller, reason);
            let score = Score { denied: 1, ..Score::default() };
            self.denials.note(limit_of(verdict), member, verdict.window_id, score);
        }
    }

    /// Records a decision. Nearly free for policies without `labels` or `notify`.
    #[inline]
    pub(crate) fn observe(&self, request: &DecidedRequest<'_, impl Fn() -> ClusterTime>) {
        let decision = request.decision;
        if request.is_check && (!decision.allowed || decision.shadow) {
            self.record_denial(decision);
        }
        for (index, verdict) in request.verdicts().enumerate() {
            if !verdict.policy.labels.is_empty() {
                // Reading first keeps the cores from contending for it.
                if !self.has_served.load(Ordering::Relaxed) {
                    self.has_served.store(true, Ordering::Relaxed);
                }
                self.scores.observe(limit_of(verdict), verdict, request.is_denial(verdict));
                if request.verdicts().take(index).all(|earlier| earlier.caller != verdict.caller) {
                    self.names.observe(request, verdict);
                }
            }
            // Usage is only an estimate while degraded, so leave the event to a later check.
            if !verdict.limit().notify.is_empty() && !request.decision.degraded {
                self.thresholds.observe(request, verdict);
            }
        }
    }
}

//! Recent checks by caller, to help operators see why a request was denied.
//!
//! All denials are recorded, including shadow denials, along with a sample of allowed requests. Repeats are folded into
//! one record. Storage is sharded by caller, so a flood from one caller leaves most other records intact.

use std::{
    collections::VecDeque,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tidegate_core::{
    check::{Decision, LimitVerdict, Reason},
    ids::{Caller, LimitId},
    policy::Attributes,
};

const SHARDS: usize = 64;
/// Records per shard. The oldest is evicted first.
const MAX_RECORDS: usize = 256;
/// One admitted request in this many is recorded.
const ADMITTED_SAMPLE: u32 = 64;
/// Number of recent records searched for a repeat.
const LOOK_BACK: usize = 8;
/// Maximum gap between requests that are folded into one record.
const REPEATED_WITHIN: Duration = Duration::from_secs(10);
/// Attributes are not recorded if their total size exceeds this.
const MAX_ATTRIBUTE_BYTES: usize = 512;
const SEPARATOR: &str = "\0";

/// Recent checks of one caller with the same result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecentCheck {
    /// The caller that was checked.
    pub caller: Caller,
    /// The limit that denied the request, or came closest to denying it.
    pub limit: LimitId,
    /// Whether the request was admitted.
    pub allowed: bool,
    /// Whether it was admitted only because the limit is in shadow mode.
    pub shadow: bool,
    /// Why the request was denied or decided without the store.
    pub reason: Option<Reason>,
    /// The Unix time of the latest check.
    pub at: Duration,
    /// The cost of the latest check.
    pub cost: u64,
    /// The number of checks recorded, saturating at `u32::MAX`.
    pub times: u32,
    /// The request that needed the most quota, or `None` if its attributes are unknown or too long.
    pub peak: Option<Arc<RecordedRequest>>,
}

/// A request and the quota it needed under each limit, used to test whether other quotas would admit it.
#[derive(Clone, PartialEq, Eq)]
pub struct RecordedRequest {
    /// Alternating names and values, each followed by [`SEPARATOR`].
    attributes: Box<str>,
    needed: Vec<(LimitId, Caller, u64)>,
}

impl RecordedRequest {
    fn new(attributes: &Attributes<'_>, decision: &Decision) -> Option<Self> {
        let texts = || attributes.iter().flat_map(|(name, value)| [*name, *value]);
        let bytes = texts().map(|text| text.len() + 1).sum();
        if bytes > MAX_ATTRIBUTE_BYTES || texts().any(|text| text.contains(SEPARATOR)) {
            return None;
        }
        let mut joined = String::with_capacity(bytes);
        joined.extend(texts().flat_map(|text| [text, SEPARATOR]));
        let needed =
            decision.limits.iter().map(|one| (one.limit().id, one.caller, needed(decision, one)));
        Some(Self { attributes: joined.into(), needed: needed.collect() })
    }

    /// Returns the heap size, including the `Arc` reference counts.
    fn memory_bytes(&self) -> usize {
        let needed = self.needed.capacity() * size_of::<(LimitId, Caller, u64)>();
        2 * size_of::<usize>() + size_of::<Self>() + self.attributes.len() + needed
    }

    /// Merges in a later usage reading, keeping the higher value for each limit.
    pub fn raise_to(&mut self, usage: &Decision) {
        for verdict in &usage.limits {
            let key = (verdict.limit().id, verdict.caller);
            match self.needed.iter_mut().find(|known| (known.0, known.1) == key) {
                Some(known) => known.2 = known.2.max(verdict.used),
                None => self.needed.push((key.0, key.1, verdict.used)),
            }
        }
    }

    /// The attributes of the request.
    pub fn attributes(&self) -> Vec<(&str, &str)> {
        let mut texts = self.attributes.split_terminator(SEPARATOR);
        std::iter::from_fn(|| texts.next().zip(texts.next())).collect()
    }

    /// Returns the caller's prior usage plus the request's cost, or `None` if the limit did not apply.
    pub fn needed(&self, limit: LimitId, caller: Caller) -> Option<u64> {
        self.needed.iter().find(|found| (found.0, found.1) == (limit, caller)).map(|found| found.2)
    }
}

/// Returns the quota that a request needed. Shadow denials are adjusted because a bucket never reports usage above its
/// capacity.
fn needed(decision: &Decision, verdict: &LimitVerdict) -> u64 {
    let min =
        if verdict.policy.shadow && !verdict.allowed { verdict.limit().capacity() + 1 } else { 0 };
    decision.needed(verdict).max(min)
}

impl fmt::Debug for RecordedRequest {
    /// Omits the attributes, which may include API keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordedRequest")
    }
}

/// The recorded checks.
#[derive(Debug)]
pub(super) struct RecentChecks {
    shards: [Mutex<VecDeque<RecentCheck>>; SHARDS],
    admitted: AtomicU32,
}

impl Default for RecentChecks {
    fn default() -> Self {
        Self { shards: std::array::from_fn(|_| Mutex::default()), admitted: AtomicU32::new(0) }
    }
}

impl RecentChecks {
    /// Records a decision if it is sampled, calling `unix_now` only in that case. `attributes` is given for
    /// single-subject checks without inline limits.
    pub(super) fn note(
        &self,
        decision: &Decision,
        attributes: Option<&Attributes<'_>>,
        unix_now: impl FnOnce() -> Duration,
    ) {
        let binding = || decision.limits.get(decision.binding?);
        let Some(verdict) = decision.shadow_denial().or_else(binding) else { return };
        let is_sampled = !decision.allowed
            || decision.shadow
            || self.admitted.fetch_add(1, Ordering::Relaxed).is_multiple_of(ADMITTED_SAMPLE);
        if !is_sampled {
            return;
        }
        let new = RecentCheck {
            caller: verdict.caller,
            limit: verdict.limit().id,
            allowed: decision.allowed,
            shadow: decision.shadow,
            reason: decision.reason,
            at: unix_now(),
            cost: verdict.cost,
            times: 1,
            peak: None,
        };
        let record = || RecordedRequest::new(attributes?, decision).map(Arc::new);
        let mut records = self.shard(new.caller).lock();
        let same = records.iter_mut().rev().take(LOOK_BACK).find(|known| {
            (known.caller, known.limit, known.allowed, known.shadow, known.reason)
                == (new.caller, new.limit, new.allowed, new.shadow, new.reason)
                && new.at.saturating_sub(known.at) < REPEATED_WITHIN
        });
        if let Some(known) = same {
            let is_peak = |peak: &Arc<RecordedRequest>| {
                peak.needed(new.limit, new.caller) >= Some(needed(decision, verdict))
            };
            let peak = known.peak.take().filter(is_peak).or_else(record);
            *known = RecentCheck { times: known.times.saturating_add(1), peak, ..new };
            return;
        }
        if records.len() >= MAX_RECORDS {
            records.pop_front();
        }
        records.push_back(RecentCheck { peak: record(), ..new });
    }

    /// The bytes of all records.
    pub(super) fn memory_bytes(&self) -> usize {
        let shard_bytes = |shard: &Mutex<VecDeque<RecentCheck>>| {
            let records = shard.lock();
            let requests = records.iter().filter_map(|check| check.peak.as_deref());
            records.capacity() * size_of::<RecentCheck>()
                + requests.map(RecordedRequest::memory_bytes).sum::<usize>()
        };
        self.shards.iter().map(shard_bytes).sum()
    }

    /// Returns a caller's records, newest first.
    pub(super) fn of(&self, caller: Caller) -> Vec<RecentCheck> {
        let records = self.shard(caller).lock();
        let mut of_caller: Vec<_> =
            records.iter().filter(|check| check.caller == caller).cloned().collect();
        of_caller.sort_by_key(|check| std::cmp::Reverse(check.at));
        of_caller
    }

    /// The records of all callers.
    pub(super) fn all(&self) -> Vec<RecentCheck> {
        self.shards.iter().flat_map(|shard| shard.lock().clone()).collect()
    }

    fn shard(&self, caller: Caller) -> &Mutex<VecDeque<RecentCheck>> {
        // Callers are keyed hashes, so their bits are evenly spread.
        &self.shards[caller.0[0] as usize % SHARDS]
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::{
        policy::PolicySet,
        time::{Micros, WindowId},
    };

    use super::*;

    fn decision(caller: u64, allowed: bool) -> Decision {
        let text = "[[policy]]\nname = 'p'\nkey = []\n[[policy.limit]]\nname = 'l'\nquota = 1\nwindow = '1s'";
        let policy = Arc::clone(&PolicySet::parse(text).unwrap().policies[0]);
        let mut verdict = LimitVerdict::new(policy, 0, Caller([caller, 0]));
        verdict.cost = 1;
        verdict.window_id = WindowId(1);
        verdict.allowed = allowed;
        verdict.used = 1;
        verdict.reset_after = Micros::ZERO;
        let reason = (!allowed).then_some(Reason::Limit);
        let mut decision = Decision::unlimited();
        decision.allowed = allowed;
        decision.reason = reason;
        decision.binding = Some(0);
        decision.limits = vec![verdict];
        decision
    }

    #[test]
    fn folds_repeated_denials() {
        let recent = RecentChecks::default();
        for second in [1, 2, 30] {
            recent.note(&decision(7, false), None, || Duration::from_secs(second));
        }
        let found = recent.of(Caller([7, 0]));
        let shown: Vec<_> = found.iter().map(|check| (check.at.as_secs(), check.times)).collect();
        assert_eq!(shown, [(30, 1), (2, 2)]);
        assert_eq!(recent.of(Caller([8, 0])), []);
    }

    #[test]
    fn flood_is_confined_to_one_shard() {
        let recent = RecentChecks::default();
        recent.note(&decision(1, false), None, || Duration::ZERO);
        for caller in (0..10_000).map(|n| n * SHARDS as u64) {
            recent.note(&decision(caller, false), None, || Duration::from_secs(1));
        }
        assert_eq!(recent.of(Caller([1, 0])).len(), 1);
        assert_eq!(recent.shards[0].lock().len(), MAX_RECORDS);
        assert_eq!(recent.memory_bytes() / (MAX_RECORDS * size_of::<RecentCheck>()), 1);
    }

    #[test]
    fn samples_allowed_checks() {
        let recent = RecentChecks::default();
        for second in 0..ADMITTED_SAMPLE {
            recent.note(&decision(1, true), None, || Duration::from_secs(second.into()));
        }
        assert_eq!(recent.of(Caller([1, 0])).len(), 1);
    }
}

//! A sample of the recent checks, by caller. It shows operators why a request was refused.
//!
//! All refusals are recorded, also those in shadow mode, and a part of the admitted requests. Repeated ones of a caller are counted in one record.
//! The memory is divided by callers, so that a flood of one of them leaves most of the others' records alone.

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

/// Into how many parts the callers are divided.
const SHARDS: usize = 64;
/// How many records each part has; the oldest makes room.
const MAX_RECORDS: usize = 256;
/// One admitted request in this many is recorded.
const ADMITTED_SAMPLE: u32 = 64;
/// Among how many of the newest records a repeated one is looked for.
const LOOK_BACK: usize = 8;
/// Later than this, a repeated request gets a record of its own.
const REPEATED_WITHIN: Duration = Duration::from_secs(10);
/// Longer attributes of a request are not recorded, in bytes.
const MAX_ATTRIBUTE_BYTES: usize = 512;
const SEPARATOR: &str = "\0";

/// Recent checks of one caller with the same result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecentCheck {
    /// Whom it was counted for.
    pub caller: Caller,
    /// The limit that decided, or that was nearest to refusing.
    pub limit: LimitId,
    /// Whether the request was admitted.
    pub allowed: bool,
    /// Whether it was admitted only because the limit is in shadow mode.
    pub shadow: bool,
    /// Why it was refused, or decided without the store.
    pub reason: Option<Reason>,
    /// When the last one was decided, as the time since 1970.
    pub at: Duration,
    /// The cost of the last one.
    pub cost: u64,
    /// How many were recorded, up to 4,294,967,295.
    pub times: u32,
    /// The one that has needed the most of the limit; `None` if its attributes are too long or not known.
    pub peak: Option<Arc<RecordedRequest>>,
}

/// A request, and what it has needed of each limit. It shows whether other quotas would admit it.
#[derive(Clone, PartialEq, Eq)]
pub struct RecordedRequest {
    /// Names and values in turn, each followed by [`SEPARATOR`].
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

    /// Its bytes, with the two counters of its `Arc`.
    fn memory_bytes(&self) -> usize {
        let needed = self.needed.capacity() * size_of::<(LimitId, Caller, u64)>();
        2 * size_of::<usize>() + size_of::<Self>() + self.attributes.len() + needed
    }

    /// Takes the use in a later reading, where that is higher or the limit is new.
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

    /// The caller's use of a limit before the request, and its cost. `None` if the limit did not apply.
    pub fn needed(&self, limit: LimitId, caller: Caller) -> Option<u64> {
        self.needed.iter().find(|found| (found.0, found.1) == (limit, caller)).map(|found| found.2)
    }
}

/// What a request has needed of a limit. A bucket in shadow mode never shows more than its capacity as used.
fn needed(decision: &Decision, verdict: &LimitVerdict) -> u64 {
    let min =
        if verdict.policy.shadow && !verdict.allowed { verdict.limit().capacity() + 1 } else { 0 };
    decision.needed(verdict).max(min)
}

impl fmt::Debug for RecordedRequest {
    /// Attributes may be API keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordedRequest")
    }
}

/// The recorded checks.
#[derive(Debug)]
pub(super) struct RecentChecks {
    parts: [Mutex<VecDeque<RecentCheck>>; SHARDS],
    admitted: AtomicU32,
}

impl Default for RecentChecks {
    fn default() -> Self {
        Self { parts: std::array::from_fn(|_| Mutex::default()), admitted: AtomicU32::new(0) }
    }
}

impl RecentChecks {
    /// Records a decision, if it is in the sample. `unix_now` is called only then. `attributes` are those of
    /// the check, if it has one subject and only the limits of policies.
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
        let mut records = self.part(new.caller).lock();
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
        let of_part = |part: &Mutex<VecDeque<RecentCheck>>| {
            let records = part.lock();
            let requests = records.iter().filter_map(|check| check.peak.as_deref());
            records.capacity() * size_of::<RecentCheck>()
                + requests.map(RecordedRequest::memory_bytes).sum::<usize>()
        };
        self.parts.iter().map(of_part).sum()
    }

    /// The records of a caller, the newest first.
    pub(super) fn of(&self, caller: Caller) -> Vec<RecentCheck> {
        let records = self.part(caller).lock();
        let mut of_caller: Vec<_> =
            records.iter().filter(|check| check.caller == caller).cloned().collect();
        of_caller.sort_by_key(|check| std::cmp::Reverse(check.at));
        of_caller
    }

    /// The records of all callers.
    pub(super) fn all(&self) -> Vec<RecentCheck> {
        self.parts.iter().flat_map(|part| part.lock().clone()).collect()
    }

    fn part(&self, caller: Caller) -> &Mutex<VecDeque<RecentCheck>> {
        // Callers are keyed hashes, so their bits are evenly spread.
        &self.parts[caller.0[0] as usize % SHARDS]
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
    fn refusals_of_a_caller_are_counted_and_found_again() {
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
    fn a_flood_takes_no_more_than_its_part() {
        let recent = RecentChecks::default();
        recent.note(&decision(1, false), None, || Duration::ZERO);
        for caller in (0..10_000).map(|n| n * SHARDS as u64) {
            recent.note(&decision(caller, false), None, || Duration::from_secs(1));
        }
        assert_eq!(recent.of(Caller([1, 0])).len(), 1);
        assert_eq!(recent.parts[0].lock().len(), MAX_RECORDS);
        assert_eq!(recent.memory_bytes() / (MAX_RECORDS * size_of::<RecentCheck>()), 1);
    }

    #[test]
    fn few_of_the_admitted_are_recorded() {
        let recent = RecentChecks::default();
        for second in 0..ADMITTED_SAMPLE {
            recent.note(&decision(1, true), None, || Duration::from_secs(second.into()));
        }
        assert_eq!(recent.of(Caller([1, 0])).len(), 1);
    }
}

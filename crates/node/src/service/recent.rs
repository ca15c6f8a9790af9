//! A sample of the recent checks, by caller. It shows operators why a request was refused.
//!
//! All refusals are recorded, and a part of the admitted requests. Repeated ones of a caller are counted in one record.
//! The memory is divided by callers, so that a flood of one of them leaves most of the others' records alone.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tidegate_core::{
    check::{Decision, Reason},
    ids::{Caller, LimitId},
};

/// Into how many parts the callers are divided.
const PARTS: usize = 64;
/// How many records each part has; the oldest makes room.
const RECORDS_MAX: usize = 256;
/// One of so many admitted requests is recorded.
const ADMITTED_SAMPLE: u32 = 64;
/// Among how many of the newest records a repeated one is looked for.
const LOOK_BACK: usize = 8;
/// Later than this, a repeated request gets a record of its own.
const REPEATED_WITHIN: Duration = Duration::from_secs(10);

/// Recent checks of one caller with the same result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecentCheck {
    /// Whom it was counted for.
    pub caller: Caller,
    /// The limit that decided, or that was nearest to refusing.
    pub limit: LimitId,
    /// Whether the request was admitted.
    pub allowed: bool,
    /// Why it was refused, or decided without the store.
    pub reason: Option<Reason>,
    /// When the last one was decided, as the time since 1970.
    pub at: Duration,
    /// The cost of the last one.
    pub cost: u64,
    /// How many were recorded, up to 4,294,967,295.
    pub times: u32,
}

/// The recorded checks.
#[derive(Debug)]
pub(super) struct RecentChecks {
    parts: [Mutex<VecDeque<RecentCheck>>; PARTS],
    admitted: AtomicU32,
}

impl Default for RecentChecks {
    fn default() -> Self {
        Self { parts: std::array::from_fn(|_| Mutex::default()), admitted: AtomicU32::new(0) }
    }
}

impl RecentChecks {
    /// Records a decision, if it is in the sample. `unix_now` is called only then.
    pub(super) fn note(&self, decision: &Decision, unix_now: impl FnOnce() -> Duration) {
        let Some(verdict) = decision.binding.and_then(|place| decision.limits.get(place)) else {
            return;
        };
        let is_sampled = !decision.allowed
            || self.admitted.fetch_add(1, Ordering::Relaxed).is_multiple_of(ADMITTED_SAMPLE);
        if !is_sampled {
            return;
        }
        let new = RecentCheck {
            caller: verdict.caller,
            limit: verdict.limit().id,
            allowed: decision.allowed,
            reason: decision.reason,
            at: unix_now(),
            cost: verdict.cost,
            times: 1,
        };
        let mut records = self.part(new.caller).lock();
        let same = records.iter_mut().rev().take(LOOK_BACK).find(|known| {
            (known.caller, known.limit, known.allowed, known.reason)
                == (new.caller, new.limit, new.allowed, new.reason)
                && new.at.saturating_sub(known.at) < REPEATED_WITHIN
        });
        if let Some(known) = same {
            *known = RecentCheck { times: known.times.saturating_add(1), ..new };
            return;
        }
        if records.len() >= RECORDS_MAX {
            records.pop_front();
        }
        records.push_back(new);
    }

    /// The records of a caller, the newest first.
    pub(super) fn of(&self, caller: Caller) -> Vec<RecentCheck> {
        let records = self.part(caller).lock();
        let mut of_caller: Vec<_> =
            records.iter().filter(|check| check.caller == caller).copied().collect();
        of_caller.sort_by_key(|check| std::cmp::Reverse(check.at));
        of_caller
    }

    fn part(&self, caller: Caller) -> &Mutex<VecDeque<RecentCheck>> {
        // Callers are keyed hashes, so their bits are evenly spread.
        &self.parts[caller.0[0] as usize % PARTS]
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tidegate_core::{
        check::LimitVerdict,
        policy::PolicySet,
        time::{Micros, WindowId},
    };

    use super::*;

    fn decision(caller: u64, allowed: bool) -> Decision {
        let text = "[[policy]]\nname = 'p'\nkey = []\n[[policy.limit]]\nname = 'l'\nquantity = 1\nwindow = '1s'";
        let policy = Arc::clone(&PolicySet::parse(text).unwrap().policies[0]);
        let verdict = LimitVerdict {
            subjects: Vec::new(),
            policy,
            index: 0,
            caller: Caller([caller, 0]),
            is_anonymous: false,
            cost: 1,
            label: WindowId(1),
            allowed,
            used: 1,
            remaining: 0,
            reset_after: Micros::ZERO,
            retry_after: None,
            delay: None,
            staleness: None,
            regions: Vec::new(),
            worst_over_admission: None,
            rights: None,
        };
        let reason = (!allowed).then_some(Reason::Limit);
        Decision {
            allowed,
            reason,
            shadow: false,
            degraded: false,
            binding: Some(0),
            limits: vec![verdict],
            reservation: None,
        }
    }

    #[test]
    fn refusals_of_a_caller_are_counted_and_found_again() {
        let recent = RecentChecks::default();
        for second in [1, 2, 30] {
            recent.note(&decision(7, false), || Duration::from_secs(second));
        }
        let found = recent.of(Caller([7, 0]));
        let shown: Vec<_> = found.iter().map(|check| (check.at.as_secs(), check.times)).collect();
        assert_eq!(shown, [(30, 1), (2, 2)]);
        assert_eq!(recent.of(Caller([8, 0])), []);
    }

    #[test]
    fn a_flood_takes_no_more_than_its_part() {
        let recent = RecentChecks::default();
        recent.note(&decision(1, false), || Duration::ZERO);
        for caller in (0..10_000).map(|n| n * PARTS as u64) {
            recent.note(&decision(caller, false), || Duration::from_secs(1));
        }
        assert_eq!(recent.of(Caller([1, 0])).len(), 1);
        assert_eq!(recent.parts[0].lock().len(), RECORDS_MAX);
    }

    #[test]
    fn few_of_the_admitted_are_recorded() {
        let recent = RecentChecks::default();
        for second in 0..ADMITTED_SAMPLE {
            recent.note(&decision(1, true), || Duration::from_secs(second.into()));
        }
        assert_eq!(recent.of(Caller([1, 0])).len(), 1);
    }
}

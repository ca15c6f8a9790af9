//! A limit's `wait`: a check whose units are on their way from another region is decided again, and not refused.
//!
//! A waiting check holds nothing but its place in a [`WaitQueue`]. Its driver sleeps, and then plans it anew.

use alloc::collections::BTreeMap;

use super::{Decision, LimitVerdict, Reason, UnitsElsewhere};
use crate::{
    ids::Key,
    time::{Micros, MonoTime},
};

/// The most checks that wait in a node.
const MAX_WAITING: usize = 8_192;
/// The shortest time between two decisions of a check.
const MIN_PAUSE: Micros = Micros::from_millis(20);

/// The checks that wait in a node.
#[derive(Debug, Default)]
pub struct WaitQueue {
    by_key: BTreeMap<Key, KeyWaiters>,
    len: usize,
}

#[derive(Debug, Clone, Copy, Default)]
struct KeyWaiters {
    checks: usize,
    units: u64,
}

/// A check's place in a [`WaitQueue`]. Return it by [`WaitQueue::leave`].
#[derive(Debug)]
pub struct Waiter {
    key: Key,
    units: u64,
    until: MonoTime,
}

impl WaitQueue {
    /// Lets a check [that may wait](Decision::may_wait) do so, for `within` at most. Returns its place and the time
    /// until its next decision, or `None` if the refusal is final.
    pub fn enter(
        &mut self,
        decision: &Decision,
        now: MonoTime,
        within: Micros,
    ) -> Option<(Waiter, Micros)> {
        let (verdict, wait) = awaited(decision)?;
        let wait = wait.min(within);
        let arrival = verdict.retry_after?;
        let key = Key { caller: verdict.caller, limit: verdict.limit().id };
        let known = self.by_key.get(&key).copied().unwrap_or_default();
        let units = verdict.cost;
        // The estimate has a margin, but not one of half.
        let is_in_time = wait >= arrival.divided_by(2);
        // A caller gets a quarter of the free places (dynamic thresholds; Choudhury and Hahne, 1998). So floods leave
        // places for others.
        let can_hold = 4 * known.checks < MAX_WAITING - self.len;
        if !is_in_time || !can_hold || known.units + units > verdict.remaining {
            return None;
        }
        self.by_key
            .insert(key, KeyWaiters { checks: known.checks + 1, units: known.units + units });
        self.len += 1;
        Some((Waiter { key, units, until: now + wait }, arrival.min(wait)))
    }

    /// Frees the place of a check that is answered or cancelled.
    pub fn leave(&mut self, Waiter { key, units, .. }: Waiter) {
        let Some(known) = self.by_key.get_mut(&key) else { return };
        (known.checks, known.units, self.len) =
            (known.checks - 1, known.units - units, self.len - 1);
        if known.checks == 0 {
            self.by_key.remove(&key);
        }
    }
}

impl Waiter {
    /// The time until the check is decided once more, or `None` if this decision is final.
    pub fn pause(&self, decision: &Decision, now: MonoTime) -> Option<Micros> {
        let (verdict, _) = awaited(decision).filter(|_| now < self.until)?;
        // The units were requested a round trip ago, so they are probably nearer than the verdict assumes.
        Some(verdict.retry_after?.divided_by(3).max(MIN_PAUSE).min(self.until.since(now)))
    }
}

impl Decision {
    /// Whether every limit that refuses has a `wait`, and units on their way.
    #[inline]
    pub fn may_wait(&self) -> bool {
        self.reason == Some(Reason::QuotaElsewhere) && awaited(self).is_some()
    }
}

/// The verdict whose units arrive last, and how long the check may wait.
fn awaited(decision: &Decision) -> Option<(&LimitVerdict, Micros)> {
    let denying = decision.limits.iter().filter(|one| !one.allowed && !one.policy.shadow);
    let wait_of = |verdict: &LimitVerdict| match verdict.elsewhere {
        Some(UnitsElsewhere::Requested) => verdict.limit().wait,
        Some(UnitsElsewhere::Withheld) | None => Micros::ZERO,
    };
    let wait = denying.map(wait_of).min().filter(|wait| *wait > Micros::ZERO)?;
    Some((decision.limits.get(decision.binding?)?, wait))
}

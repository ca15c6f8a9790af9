//! Keeps idempotency keys from filling the store, by shortening their lifetime.
//!
//! Once the store is half full, each [scope](SCOPES) of a key has a share of what is free. A key keeps its full lifetime
//! while all its scopes are within their shares. Otherwise it gets the lifetime at which a scope's further keys, at their
//! current rate, take another eighth of that share.
//!
//! A store does not know whose keys it has, so each node counts those that it sends, and assumes that its siblings send
//! as many.

use parking_lot::Mutex;
use tidegate_core::{
    check::PendingCheck,
    store::StoreCommand,
    time::{Micros, MonoTime},
};
use tidegate_system::clock;

use super::LimiterInner;

/// A key's scopes are its combination of callers, its first caller, whose server stores it, and its combination of
/// policies. The first has the smallest share, so a busy caller stops long before its policy does.
const SCOPES: usize = 3;
/// The counters for each kind of scope. Scopes that collide share one. A prime, so that all bits of an ID count.
const COUNTERS: u64 = 2_039;
/// A scope's shortened keys may take its share divided by this.
const SHORTENED_DIVISOR: u64 = 8;
/// The period over which the rate of shortened keys is measured.
const RATE_PERIOD: Micros = Micros::from_secs(10);
const MIN_TTL: Micros = Micros::from_secs(1);

/// Counts this node's idempotency keys by scope. Empty until the first key.
#[derive(Default)]
pub(super) struct KeyCounts(Mutex<Vec<[ScopeCount; SCOPES]>>);

#[derive(Default, Clone, Copy)]
struct ScopeCount {
    /// The keys that were within their shares, over their lifetime.
    full: SlidingCount,
    /// The other keys, over [`RATE_PERIOD`].
    shortened: SlidingCount,
}

/// A sliding window counter.
#[derive(Default, Clone, Copy)]
struct SlidingCount {
    period: u64,
    current: u64,
    previous: u64,
}

impl SlidingCount {
    /// Advances to `now`, and estimates the count within the last `length`.
    fn read(&mut self, now: MonoTime, length: Micros) -> u64 {
        let length = length.0.max(1);
        let period = now.0 / length;
        if self.period < period {
            let previous = if self.period + 1 == period { self.current } else { 0 };
            *self = Self { period, current: 0, previous };
        }
        self.current + self.previous.saturating_mul(length - now.0 % length) / length
    }
}

impl KeyCounts {
    /// Counts a key under its scopes, given as their IDs and how many keys each may have. Returns its lifetime.
    fn add(&self, now: MonoTime, full_ttl: Micros, scopes: [(u64, u64); SCOPES]) -> Micros {
        let mut counts = self.0.lock();
        counts.resize(COUNTERS as usize, [ScopeCount::default(); SCOPES]);

        let (mut ttl, mut is_over_share) = (full_ttl, false);
        for (kind, (id, share)) in scopes.into_iter().enumerate() {
            let count = &mut counts[(id % COUNTERS) as usize][kind];
            let recent = count.shortened.read(now, RATE_PERIOD) + 1;
            if count.full.read(now, full_ttl) >= share {
                is_over_share = true;
                ttl = ttl.min(Micros(RATE_PERIOD.times(share / SHORTENED_DIVISOR).0 / recent));
            }
        }
        for (kind, (id, _)) in scopes.into_iter().enumerate() {
            let ScopeCount { full, shortened } = &mut counts[(id % COUNTERS) as usize][kind];
            let count = if is_over_share { shortened } else { full };
            count.current += 1;
        }
        ttl
    }
}

impl LimiterInner {
    /// Shortens the lifetime of a check's idempotency key, if the store has no space to keep it for longer.
    pub(super) fn budget_key(
        &self,
        now: MonoTime,
        command: &mut StoreCommand,
        pending: &mut PendingCheck,
    ) {
        let Some(first) = command.operations.first().map(|operation| operation.key.caller) else {
            return;
        };
        let keys = command.operations.iter().map(|operation| operation.key);
        let combine = |all: u64, one: u64| all.wrapping_mul(31).wrapping_add(one);
        let callers = keys.clone().map(|key| key.caller.0[0]).fold(0, combine);
        let groups = keys.map(|key| key.limit.group().into()).fold(0, combine);

        let shares = self.store.key_shares(first);
        let nodes = self.engine.live_nodes().max(1);
        let scopes = [
            (callers, shares.caller / nodes),
            (first.0[0], shares.server / nodes),
            (groups, shares.policy / nodes),
        ];
        // The node may send the command again until the deadline, and relies on the key for that.
        let min_ttl = MIN_TTL.max(clock::span(self.deadline));
        let ttl = self.key_counts.add(now, self.idempotency_ttl, scopes).max(min_ttl);
        if ttl < self.idempotency_ttl {
            pending.shorten_key(command, ttl);
            self.metrics.events.shortened_keys.inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cmp::Reverse, collections::BinaryHeap};

    use super::*;

    const HOUR: Micros = Micros::from_secs(3_600);
    const CAPACITY: u64 = 100_000;
    const QUIET: u64 = 7;

    /// Sends 100 keys a second for three hours under policy 1, and one a minute for the quiet caller. Returns the most
    /// keys that were stored, and the shortest lifetimes of the flood and of the quiet caller.
    fn flood(caller_of: impl Fn(u64) -> u64, quiet_policy: u64) -> (u64, Micros, Micros) {
        let counts = KeyCounts::default();
        let mut stored = BinaryHeap::new();
        let (mut most, mut shortest) = (0, [HOUR; 2]);
        for n in 0..3 * 360_000 {
            let now = MonoTime(n * 10_000);
            while stored.peek().is_some_and(|Reverse(expiry)| *expiry <= now) {
                stored.pop();
            }
            let is_quiet = n % 6_000 == 0;
            let (caller, policy) = if is_quiet { (QUIET, quiet_policy) } else { (caller_of(n), 1) };
            let free = CAPACITY - stored.len() as u64;
            let ttl =
                counts.add(now, HOUR, [(caller, free), (caller, 3 * free), (policy, 3 * free)]);

            stored.push(Reverse(now + ttl));
            most = most.max(stored.len() as u64);
            shortest[usize::from(is_quiet)] = shortest[usize::from(is_quiet)].min(ttl);
        }
        (most, shortest[0], shortest[1])
    }

    #[test]
    fn a_busy_caller_shortens_only_its_own_keys() {
        let (most, busy, quiet) = flood(|_| 1, 1);
        assert!(most < CAPACITY * 3 / 4, "{most}");
        assert!((Micros::from_secs(30)..HOUR).contains(&busy), "{busy:?}");
        assert_eq!(quiet, HOUR);
    }

    #[test]
    fn a_flood_of_callers_shortens_only_the_keys_of_its_policy() {
        let (most, busy, quiet) = flood(|n| n, 2);
        assert!(most < CAPACITY * 9 / 10, "{most}");
        assert!((Micros::from_secs(30)..HOUR).contains(&busy), "{busy:?}");
        assert_eq!(quiet, HOUR);
    }
}

//! Degraded mode: while the store is unavailable, each node admits its share of a key's remaining quota.
//!
//! Every live node in the region takes an equal share of what its cache shows as remaining at the key's first request.
//! Shares are rounded up, since a limit below the node count would otherwise admit nothing. With current caches,
//! over-admission is therefore less than one unit per node.
//!
//! A share of a token bucket is itself a bucket. It starts at the known level and charges each admission once per node.
//! It also charges any usage learned later, such as requests that the store admits between two failures.
//!
//! A share ends only once the store has replied for the key and the nodes have had time to write their usage. Otherwise
//! a flapping store would hand every node a fresh share each time.

use super::{FairTable, RecordWindow, ReplySource, Standing, UnwrittenSum};
use crate::{
    algorithm::{Bucket, Level, LimitStatus},
    ids::Key,
    policy::Counting,
    time::{ClusterTime, Micros, MonoTime, StoreTime, WindowId},
};

/// The slots of a full table that are searched for expired shares before a live one is evicted.
const EVICTION_SWEEP_SLOTS: u32 = 8;
/// How often expired shares are removed otherwise. They are also kept this long past expiry, for checks that time out
/// late.
const SWEEP_INTERVAL: Micros = Micros::from_secs(60);

/// A node's share of a key in one window, and how much of it is taken.
#[derive(Debug, Clone, Copy)]
struct FallbackShare {
    /// The region's known usage when the first unit was taken.
    base: u64,
    taken: u64,
    /// Admitted units that could not be queued, or that the store rejected.
    lost: u64,
    /// The estimates of open reservations, which are part of `taken` but are never written.
    reserved: u64,
    /// The units of refunds that wait for the store.
    refunded: u64,
    /// When the share was last charged.
    at: MonoTime,
    /// When its usage stops counting.
    ends: ClusterTime,
    /// The state of a token bucket as of `at`.
    bucket: Option<BucketShare>,
}

/// A node's estimate of its region's token bucket.
#[derive(Debug, Clone, Copy)]
struct BucketShare {
    /// The level, as if every node of the region had admitted as much as this one.
    level: Level,
    /// The newest window seen in a request.
    window: WindowId,
    /// The region's known usage in that window that the level includes.
    counted: u64,
    /// Units charged to the level on behalf of other nodes, and not yet seen in the known usage.
    assumed: u64,
}

impl BucketShare {
    /// Updates the known usage of `window` and the one before it, and returns the units missing from the level.
    /// `undrained` is the part of this node's admissions that is still in the level.
    fn count(&mut self, window: WindowId, used: u64, before: u64, undrained: u64) -> u64 {
        let growth = if window < self.window {
            0
        } else if window == self.window {
            let growth = used.saturating_sub(self.counted);
            self.counted += growth;
            growth
        } else {
            // This node's unwritten usage appears in every window's known usage, so avoid counting it twice.
            let counted = if window == self.window.next() { self.counted } else { undrained };
            (self.window, self.counted) = (window, used);
            before.saturating_add(used).saturating_sub(counted)
        };
        // The other nodes' admissions are in the level already.
        let foreseen = growth.min(self.assumed);
        self.assumed -= foreseen;
        growth - foreseen
    }

    /// Records that a request's cost was charged to the level once per node.
    fn track_charge(&mut self, request: &FallbackRequest) {
        self.counted = self.counted.saturating_add(request.cost);
        self.assumed = self.assumed.saturating_add(request.cost_for_all() - request.cost);
    }
}

/// A request to be decided without the store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FallbackRequest {
    pub(crate) key: Key,
    pub(crate) window_id: WindowId,
    pub(crate) ends: ClusterTime,
    pub(crate) cost: u64,
    /// The region's maximum usage.
    pub(crate) ceiling: u64,
    /// Number of nodes that share the ceiling.
    pub(crate) nodes: u64,
    /// For a token bucket: the bucket, and the region's known usage in the window before.
    pub(crate) bucket: Option<(Bucket, u64)>,
    /// For a token bucket: its level in tokens, as far as it is known.
    pub(crate) level: u64,
}

impl FallbackShare {
    const fn new(base: u64, at: MonoTime, ends: ClusterTime) -> Self {
        Self { base, taken: 0, lost: 0, reserved: 0, refunded: 0, at, ends, bucket: None }
    }

    /// Undoes the charge of a request.
    fn give_back(&mut self, request: &FallbackRequest) {
        self.taken = self.taken.saturating_sub(request.cost);
        if let (Some(state), Some((bucket, _))) = (&mut self.bucket, &request.bucket) {
            let cost = request.cost_for_all();
            state.level.refund(bucket, cost, node_time(self.at), node_time(self.at));
            state.counted = state.counted.saturating_sub(request.cost);
            state.assumed = state.assumed.saturating_sub(cost - request.cost);
        }
    }

    /// Returns the bucket's state at `at`. `used` and `before` are the known usage in `window` and the previous one.
    fn bucket_at(
        &self,
        at: MonoTime,
        bucket: Bucket,
        before: u64,
        window: WindowId,
        known_level: u64,
        used: u64,
    ) -> BucketShare {
        let (mut state, unseen) = match self.bucket {
            Some(mut state) => {
                state.level.drain(&bucket, node_time(self.at), node_time(at));
                // Assumed units that have drained must not hide new usage.
                state.assumed = state.assumed.min(state.level.used(&bucket));
                let undrained = self.taken.min(state.level.used(&bucket));
                let unseen = state.count(window, used, before, undrained);
                (state, unseen)
            }
            None => {
                let level = Level::empty(&bucket);
                let state = BucketShare { level, window, counted: used, assumed: 0 };
                (state, known_level)
            }
        };
        // Assume that none of the new usage has drained yet.
        state.level.add_past_usage(&bucket, unseen, node_time(at), node_time(at));
        state
    }
}

/// Substitutes the node's clock for the unavailable store clock.
const fn node_time(at: MonoTime) -> StoreTime {
    StoreTime(at.0)
}

impl FallbackRequest {
    /// Returns the cost multiplied by the node count.
    fn cost_for_all(&self) -> u64 {
        self.cost.saturating_mul(self.nodes.max(1))
    }

    /// Returns the headroom that the request needs. A cost that fits the share only due to rounding needs the whole
    /// bucket, and leaves a debt.
    fn headroom_in(&self, bucket: &Bucket) -> u64 {
        let fits = self.cost <= bucket.capacity.div_ceil(self.nodes.max(1));
        if fits { self.cost_for_all().min(bucket.capacity) } else { self.cost_for_all() }.max(1)
    }

    /// The key of its share; a token bucket has one share for all windows.
    fn share_key(&self) -> (Key, WindowId) {
        share_key(self.key, self.window_id, self.bucket.is_some())
    }
}

fn share_key(key: Key, window_id: WindowId, has_bucket: bool) -> (Key, WindowId) {
    (key, if has_bucket { WindowId(0) } else { window_id })
}

fn share_of(record: &RecordWindow) -> (Key, WindowId) {
    share_key(record.key, record.window_id, matches!(record.spec.counting, Counting::Bucket { .. }))
}

/// The node's shares of keys for which the store did not reply.
#[derive(Debug, Default)]
pub(crate) struct FallbackShares {
    shares: FairTable<(Key, WindowId), FallbackShare>,
    max_shares: usize,
    sweep_at: MonoTime,
}

impl FallbackShares {
    /// An empty table for `max_shares` keys and windows at a time.
    pub(crate) fn new(max_shares: usize) -> Self {
        Self { max_shares, ..Self::default() }
    }

    /// Charges a request to the node's share, if it fits. `used` is the region's known usage. The charge must be
    /// released if the request ends up being denied.
    pub(crate) fn take(
        &mut self,
        at: MonoTime,
        now: ClusterTime,
        wanted: &FallbackRequest,
        used: u64,
    ) -> bool {
        let FallbackRequest { ends, cost, ceiling, nodes, bucket, .. } = *wanted;
        let known = self.shares.get(&wanted.share_key()).copied();
        let mut share = known.unwrap_or(FallbackShare::new(used, at, ends));
        let mut has_capacity = true;
        if let Some((bucket, before)) = bucket {
            let mut state =
                share.bucket_at(at, bucket, before, wanted.window_id, wanted.level, used);
            let is_same =
                |old: BucketShare| (old.window, old.counted) == (state.window, state.counted);
            let is_unchanged = share.bucket.is_some_and(is_same);
            has_capacity = state.level.has_capacity(&bucket, wanted.headroom_in(&bucket));
            if has_capacity {
                state.level.report(&bucket, wanted.cost_for_all());
                state.track_charge(wanted);
            } else if is_unchanged || state.level.units == 0 {
                return false;
            }
            // Save the level even after a denial, so that newly learned usage starts draining.
            share.bucket = Some(state);
            share.ends = ends.max(now + state.level.reset(&bucket, node_time(at)));
        } else {
            if share.taken == 0 {
                share.base = used;
            }
            let part = ceiling.saturating_sub(share.base).div_ceil(nodes.max(1));
            let needed = cost.max(1);
            if share.taken.saturating_add(needed) > part || used.saturating_add(needed) > ceiling {
                return false;
            }
        }
        if has_capacity {
            share.taken = share.taken.saturating_add(cost);
        }
        self.save(wanted, FallbackShare { at, ..share }, now);
        has_capacity
    }

    fn save(&mut self, wanted: &FallbackRequest, share: FallbackShare, now: ClusterTime) {
        if let Some(known) = self.shares.mark(&wanted.share_key(), Standing::Returning) {
            *known = share;
            return;
        }

        if self.shares.len() >= self.max_shares {
            self.shares.sweep_slots(EVICTION_SWEEP_SLOTS, |_, share| share.ends <= now);
        }
        if self.shares.len() >= self.max_shares {
            // The evicted caller's unwritten usage still counts against its next share, but its lost usage does not.
            self.shares.evict(|_| 0);
        }
        let standing = if share.base > 0 { Standing::Returning } else { Standing::New };
        self.shares.insert_unique(&wanted.share_key(), wanted.key.limit, standing, share);
    }

    /// Charges a queued report to the node's share, even if it does not fit.
    pub(crate) fn report(
        &mut self,
        at: MonoTime,
        now: ClusterTime,
        report: &FallbackRequest,
        used: u64,
    ) {
        // Create the share, unless nothing remains.
        self.take(at, now, &FallbackRequest { cost: 0, ..*report }, used);
        let Some(share) = self.shares.get_mut(&report.share_key()) else { return };
        if let Some((bucket, before)) = report.bucket {
            let mut state =
                share.bucket_at(at, bucket, before, report.window_id, report.level, used);
            state.level.report(&bucket, report.cost_for_all());
            state.track_charge(report);
            share.bucket = Some(state);
            share.ends = report.ends.max(now + state.level.reset(&bucket, node_time(at)));
        }
        (share.taken, share.at) = (share.taken.saturating_add(report.cost), at);
    }

    /// Returns a token bucket's estimated level and the wait until the cost fits the node's share, or `None` for other
    /// algorithms. `used` is the region's known usage.
    pub(crate) fn bucket_status(
        &self,
        at: MonoTime,
        wanted: &FallbackRequest,
        used: u64,
    ) -> Option<LimitStatus> {
        let (bucket, before) = wanted.bucket?;
        let unknown = FallbackShare::new(used, at, wanted.ends);
        let share = self.shares.get(&wanted.share_key()).unwrap_or(&unknown);
        let level = share.bucket_at(at, bucket, before, wanted.window_id, wanted.level, used).level;
        Some(LimitStatus {
            used: level.used(&bucket),
            wait: level.wait(&bucket, node_time(at), wanted.headroom_in(&bucket)),
            reset: level.reset(&bucket, node_time(at)),
        })
    }

    /// Keeps counting admitted units that will never reach the store.
    pub(crate) fn track_lost(&mut self, sum: &UnwrittenSum) {
        let key = share_key(sum.key, sum.window_id, sum.is_bucket());
        let Some(share) = self.shares.get_mut(&key) else { return };
        share.lost = share.lost.saturating_add(sum.units);
        if matches!(sum.spec.counting, Counting::SlidingWindow | Counting::SlidingLog) {
            share.ends = sum.spec.window.end(sum.window_id.next());
        }
    }

    /// [Tracks](Self::track_lost) units that the store rejected. Their share may have ended while they waited, and is
    /// then recreated if there is room.
    pub(crate) fn track_rejected(&mut self, at: MonoTime, sum: &UnwrittenSum) {
        let key = (sum.key, sum.window_id);
        let has_ended = !sum.is_bucket() && self.shares.get(&key).is_none();
        if has_ended && self.shares.len() < self.max_shares {
            let ends = sum.spec.window.end(sum.window_id);
            let share = FallbackShare::new(0, at, ends);
            self.shares.insert_unique(&key, sum.key.limit, Standing::New, share);
        }
        self.track_lost(sum);
    }

    /// Corrects a key's cached and unwritten `usage` by what only its share knows.
    pub(crate) fn corrected(
        &self,
        key: Key,
        window_id: WindowId,
        has_bucket: bool,
        usage: u64,
    ) -> u64 {
        self.shares.get(&share_key(key, window_id, has_bucket)).map_or(usage, |share| {
            // A token bucket has its lost units in its level, where they drain.
            let lost = if has_bucket { 0 } else { share.lost };
            usage.saturating_add(lost).saturating_add(share.reserved).saturating_sub(share.refunded)
        })
    }

    /// Adds a record's lost units to its `unwritten` ones, and deducts its queued refunds.
    pub(super) fn unstored(&self, record: &RecordWindow, unwritten: u64) -> u64 {
        self.shares.get(&share_of(record)).map_or(unwritten, |share| {
            unwritten.saturating_add(share.lost).saturating_sub(share.refunded)
        })
    }

    /// Deducts up to `units` from a record's lost units, and returns how many it has deducted.
    pub(super) fn cancel_lost(&mut self, record: &RecordWindow, units: u64) -> u64 {
        let Some(share) = self.shares.get_mut(&share_of(record)) else { return 0 };
        let cancelled = units.min(share.lost);
        share.lost -= cancelled;
        cancelled
    }

    /// Returns the units that a reset has cancelled to the share. A token bucket starts again at the known level.
    pub(crate) fn reset(&mut self, record: &RecordWindow, cancelled: u64) {
        if let Some(share) = self.shares.get_mut(&share_of(record)).filter(|_| cancelled > 0) {
            share.base = share.base.saturating_sub(cancelled.saturating_sub(share.taken));
            share.taken = share.taken.saturating_sub(cancelled);
            share.bucket = None;
        }
    }

    /// The usage that a window's share began with, plus what it has admitted. Returns 0 if there is no share.
    pub(crate) fn usage(&self, key: Key, window_id: WindowId) -> u64 {
        self.shares.get(&(key, window_id)).map_or(0, |share| share.base.saturating_add(share.taken))
    }

    /// Marks a request that has taken its share as the estimate of a reservation.
    pub(crate) fn track_estimate(&mut self, estimate: &FallbackRequest) {
        if let Some(share) = self.shares.get_mut(&estimate.share_key()) {
            share.reserved = share.reserved.saturating_add(estimate.cost);
        }
    }

    /// Returns an estimate to the share. If another node has made the reservation, there may be less to return.
    pub(crate) fn release_estimate(&mut self, estimate: &FallbackRequest) {
        if let Some(share) = self.shares.get_mut(&estimate.share_key()) {
            let cost = estimate.cost.min(share.reserved);
            share.reserved -= cost;
            share.give_back(&FallbackRequest { cost, ..*estimate });
        }
    }

    /// Returns a refund to the share. `used` is the known usage before it, and `queued` the part of it that waits for the
    /// store, until [`end_refund`](Self::end_refund).
    pub(crate) fn refund(
        &mut self,
        at: MonoTime,
        now: ClusterTime,
        refund: &FallbackRequest,
        used: u64,
        queued: u64,
    ) {
        let known = self.shares.get(&refund.share_key()).copied();
        let mut share = known.unwrap_or(FallbackShare::new(used, at, refund.ends));
        // Whatever the share has not admitted was used before it began.
        share.base = share.base.saturating_sub(refund.cost.saturating_sub(share.taken));
        share.give_back(refund);
        share.refunded = share.refunded.saturating_add(queued);
        self.save(refund, share, now);
    }

    /// Records that a queued refund no longer waits for the store.
    pub(crate) fn end_refund(&mut self, refund: &FallbackRequest) {
        if let Some(share) = self.shares.get_mut(&refund.share_key()) {
            share.refunded = share.refunded.saturating_sub(refund.cost);
        }
    }

    /// The units of a key's refunds that wait for the store, in the windows that can affect `window_id`.
    pub(crate) fn queued_refunds(&self, key: Key, window_id: WindowId) -> u64 {
        let keys = [(key, window_id), (key, window_id.previous()), share_key(key, window_id, true)];
        let shares = keys.iter().filter_map(|key| self.shares.get(key));
        shares.map(|share| share.refunded).fold(0, u64::saturating_add)
    }

    /// Ends a key's shares after a store reply, except those that were used within the last `settle` or have queued
    /// refunds. A share with lost usage ends only after a charge.
    pub(crate) fn handle_reply(
        &mut self,
        now: MonoTime,
        source: ReplySource,
        key: Key,
        window_id: WindowId,
        has_bucket: bool,
        settle: Micros,
    ) {
        if self.shares.is_empty() {
            return;
        }

        // A full store still replies to checks that charge nothing, so only a charge shows that it has space again.
        let has_space = matches!(source, ReplySource::Change(_));
        let is_over = |share: &FallbackShare| {
            now.since(share.at) >= settle && share.refunded == 0 && (share.lost == 0 || has_space)
        };
        for window_id in [window_id.previous(), window_id] {
            let record = share_key(key, window_id, has_bucket);
            if self.shares.get(&record).is_some_and(is_over) {
                self.shares.remove(&record);
            }
        }
    }

    /// Returns a request's charge to the share.
    pub(crate) fn release(&mut self, wanted: &FallbackRequest) {
        if let Some(share) = self.shares.get_mut(&wanted.share_key()) {
            share.give_back(wanted);
            // Don't spend a slot on a new caller whose request was denied.
            let is_empty = share.bucket.is_none_or(|state| state.level.units == 0);
            if is_empty && share.taken == 0 && share.base == 0 && share.refunded == 0 {
                self.shares.remove(&wanted.share_key());
            }
        }
    }

    /// Periodically frees expired shares, which would otherwise leak for callers that never return.
    pub(crate) fn sweep(&mut self, at: MonoTime, now: ClusterTime) {
        if at >= self.sweep_at {
            self.shares.sweep_all(|_, share| share.ends + SWEEP_INTERVAL <= now);
            self.sweep_at = at + SWEEP_INTERVAL;
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.shares.allocation_size()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Caller, LimitId};

    fn wanted(caller: u64, cost: u64, nodes: u64) -> FallbackRequest {
        FallbackRequest {
            key: Key { caller: Caller([caller, 0]), limit: LimitId(1) },
            window_id: WindowId(7),
            ends: ClusterTime(100),
            cost,
            ceiling: 10,
            nodes,
            bucket: None,
            level: 0,
        }
    }

    const KEY: u64 = 1;

    /// Charges `KEY` at `at` seconds.
    fn take(degraded: &mut FallbackShares, at: u64, used: u64, cost: u64, nodes: u64) -> bool {
        let at = at * 1_000_000;
        degraded.take(MonoTime(at), ClusterTime(0), &wanted(KEY, cost, nodes), used)
    }

    fn respond(degraded: &mut FallbackShares, at: u64) {
        let key = wanted(KEY, 1, 1).key;
        degraded.handle_reply(
            MonoTime(at * 1_000_000),
            ReplySource::Denial,
            key,
            WindowId(7),
            false,
            Micros::from_secs(2),
        );
    }

    #[test]
    fn admits_only_its_share_of_the_remaining_quota() {
        let mut degraded = FallbackShares::new(8);
        assert!(take(&mut degraded, 0, 2, 3, 2));
        assert!(take(&mut degraded, 0, 5, 1, 2));
        assert!(!take(&mut degraded, 0, 6, 1, 2), "4 of 8 are its share");
        // One of two nodes has gone; the known usage still counts.
        assert!(!take(&mut degraded, 0, 9, 2, 1));
        assert!(take(&mut degraded, 0, 6, 2, 1));
    }

    #[test]
    fn share_ends_after_a_store_reply_and_the_settle_time() {
        let mut degraded = FallbackShares::new(8);
        assert!(take(&mut degraded, 0, 2, 4, 2));
        for at in [0, 1] {
            respond(&mut degraded, at);
            assert!(!take(&mut degraded, at, 6, 1, 2), "after {at} s");
        }
        respond(&mut degraded, 2);
        assert!(take(&mut degraded, 2, 6, 2, 2), "the remainder is split again");
        assert!(!take(&mut degraded, 2, 8, 1, 2));
    }

    #[test]
    fn rounds_shares_up_to_one_unit() {
        let mut degraded = FallbackShares::new(8);
        assert!(take(&mut degraded, 0, 0, 1, 12) && !take(&mut degraded, 0, 1, 1, 12));

        // The twelve shares add up to the bucket's rate.
        let window = crate::time::Window::new(Micros::from_secs(1)).expect("in range");
        let bucket = Some((Bucket::new(10, window, 10).expect("it fits"), 0));
        let mut take = |millis: u64, cost| {
            let wanted = FallbackRequest { bucket, ..wanted(KEY, cost, 12) };
            degraded.take(MonoTime(millis * 1_000), ClusterTime(0), &wanted, 0)
        };
        assert!(!take(0, 2) && take(0, 1));
        assert!(!take(1_199, 1) && take(1_200, 1));
    }

    #[test]
    fn bucket_share_drains_continuously() {
        let window = crate::time::Window::new(Micros::from_secs(1)).expect("in range");
        let bucket = Bucket::new(10, window, 10).expect("it fits");
        let mut degraded = FallbackShares::new(8);
        let mut take = |millis: u64, used| {
            let wanted =
                FallbackRequest { bucket: Some((bucket, 2)), level: 6, ..wanted(KEY, 1, 2) };
            let window_id = WindowId(millis / 1_000);
            degraded.take(
                MonoTime(millis * 1_000),
                ClusterTime(0),
                &FallbackRequest { window_id, ..wanted },
                used,
            )
        };
        // Six of ten are known to be used: two are left to each of two nodes.
        assert!(take(0, 4) && take(0, 5));
        assert!(!take(0, 6));
        // The bucket drains at ten per second, five per node, regardless of windows.
        assert!(!take(199, 6) && take(200, 6) && !take(201, 7));
        assert!((0..5).all(|_| take(1_200, 0)) && !take(1_200, 0));
    }

    #[test]
    fn bucket_share_includes_sibling_usage() {
        let window = crate::time::Window::new(Micros::from_secs(1)).expect("in range");
        let bucket = Bucket::new(10, window, 10).expect("it fits");
        let mut degraded = FallbackShares::new(8);
        let wanted = FallbackRequest { bucket: Some((bucket, 0)), ..wanted(KEY, 1, 2) };
        let mut take = |millis: u64, used| {
            degraded.take(MonoTime(millis * 1_000), ClusterTime(0), &wanted, used)
        };
        assert!(take(0, 0));
        assert!(!take(0, 10), "the sibling has used the other nine");
        assert!(!take(199, 10) && take(200, 10), "they are counted once, and drain");
    }

    #[test]
    fn bucket_share_reports_usage_and_wait() {
        let window = crate::time::Window::new(Micros::from_secs(1)).expect("in range");
        let bucket = Bucket::new(10, window, 10).expect("it fits");
        let mut degraded = FallbackShares::new(8);
        let wanted = FallbackRequest { bucket: Some((bucket, 0)), level: 4, ..wanted(KEY, 1, 2) };
        let stands = |degraded: &FallbackShares, used| {
            let weighed =
                degraded.bucket_status(MonoTime(0), &wanted, used).expect("it is a bucket");
            (weighed.used, weighed.wait)
        };
        assert_eq!(stands(&degraded, 4), (4, Micros::ZERO), "nothing was taken yet");
        for _ in 0..3 {
            assert!(degraded.take(MonoTime(0), ClusterTime(0), &wanted, 4));
        }
        // The other node is assumed to have admitted as much.
        assert_eq!(stands(&degraded, 7), (10, Micros::from_millis(200)));
        assert!(!degraded.take(MonoTime(0), ClusterTime(0), &wanted, 7));
        assert!(degraded.take(MonoTime(200_000), ClusterTime(0), &wanted, 7));
    }

    #[test]
    fn released_units_can_be_taken_again() {
        let mut degraded = FallbackShares::new(8);
        assert!(take(&mut degraded, 0, 0, 5, 2));
        assert!(!take(&mut degraded, 0, 0, 1, 2));
        degraded.release(&wanted(KEY, 5, 2));
        assert!(take(&mut degraded, 0, 0, 1, 2));
    }

    #[test]
    fn releasing_the_only_charge_removes_the_share() {
        let mut degraded = FallbackShares::new(2);
        for caller in 0..10 {
            assert!(degraded.take(MonoTime(0), ClusterTime(0), &wanted(caller, 1, 1), 0));
            degraded.release(&wanted(caller, 1, 1));
        }
        assert!(degraded.shares.is_empty());
    }

    #[test]
    fn frees_shares_a_minute_after_expiry() {
        let window = crate::time::Window::new(Micros::from_secs(100)).expect("in range");
        let bucket = Some((Bucket::new(1, window, 10).expect("it fits"), 0));
        let mut degraded = FallbackShares::new(8);
        let at = MonoTime(0);
        let now = ClusterTime(0);
        assert!(degraded.take(at, now, &wanted(1, 1, 1), 0));
        assert!(degraded.take(at, now, &FallbackRequest { bucket, ..wanted(2, 2, 1) }, 0));
        degraded.report(at, now, &FallbackRequest { bucket, ..wanted(3, 4, 1) }, 0);
        for (seconds, shares) in [(59, 3), (259, 2), (459, 1), (520, 0)] {
            degraded.sweep(at + Micros::from_secs(seconds), now + Micros::from_secs(seconds));
            assert_eq!(degraded.shares.len(), shares, "after {seconds} s");
        }
        assert_eq!(degraded.memory_bytes(), 0);
    }

    #[test]
    fn full_table_drops_expired_shares() {
        let mut degraded = FallbackShares::new(2);
        for (caller, now, shares) in [(1, 0, 1), (2, 0, 2), (3, 100, 1)] {
            assert!(degraded.take(MonoTime(0), ClusterTime(now), &wanted(caller, 1, 1), 0));
            assert_eq!(degraded.shares.len(), shares);
        }
    }

    #[test]
    fn shares_are_enforced_during_a_flood() {
        let mut degraded = FallbackShares::new(8);
        let mut take = |wanted, used| degraded.take(MonoTime(0), ClusterTime(0), &wanted, used);
        let regular = wanted(KEY, 4, 2);
        let other = FallbackRequest { key: Key { limit: LimitId(2), ..regular.key }, ..regular };

        assert!((100..200).all(|caller| take(wanted(caller, 1, 2), 0)));
        assert!(take(regular, 2) && take(other, 0));
        assert!((200..300).all(|caller| take(wanted(caller, 1, 2), 0)));

        assert!(!take(FallbackRequest { cost: 2, ..regular }, 6));
        assert!(!take(FallbackRequest { cost: 2, ..other }, 4));
        assert_eq!(degraded.shares.len(), 8);
    }
}

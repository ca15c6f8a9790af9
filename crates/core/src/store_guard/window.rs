//! Bounds the work that a node keeps in one store server.
//!
//! Redis serves calls in arrival order, so work that has been sent can no longer be prioritized or shed. A node sends
//! just enough to keep the server busy, and less if replies show that other nodes are doing that already.

use alloc::vec::Vec;

use crate::{
    store::{MAX_CALL_COST, StoreShard},
    time::{Micros, MonoTime},
};

/// The smallest window, in units of cost. Those of twenty nodes together take Redis less than 10 ms.
const MIN_SIZE: u32 = 16;
/// The calls in flight if the round trip is negligible. The second keeps the server busy while a reply is in transit,
/// and holding back further ones lets batches fill.
const MIN_CALLS: u64 = 2;
/// The further calls that may be in flight if they are full. Redis replies to all that it has read at once, and would
/// idle while the node handles those replies.
const EXTRA_FULL_CALLS: u64 = 2;
/// Each multiple of this in the round-trip time allows one more call in flight.
const ROUND_TRIP_PER_CALL: Micros = Micros(250);
/// The longest pause of a background flow, which leaves replication several turns a second.
const MAX_PAUSE: Micros = Micros::from_millis(250);

#[derive(Debug)]
struct SentCall {
    id: u64,
    shard: StoreShard,
    /// Zero while it waits for a migrating shard.
    cost: u32,
}

/// A delay-based congestion window, and the calls that occupy it.
#[derive(Debug)]
pub(super) struct SendWindow {
    calls: Vec<SentCall>,
    last_id: u64,
    /// No call is sent while this much cost is in flight.
    size: u32,
    /// The time that the server is allowed for a call.
    timeout: Micros,
    /// The latency of an idle server; `None` before the first probe.
    round_trip: Option<Micros>,
    /// The last reply, or the first call after an idle period.
    last_progress: MonoTime,
}

impl SendWindow {
    pub(super) const fn new(timeout: Micros) -> Self {
        Self {
            calls: Vec::new(),
            last_id: 0,
            size: MAX_CALL_COST,
            timeout,
            round_trip: None,
            last_progress: MonoTime(0),
        }
    }

    pub(super) const fn size(&self) -> u32 {
        self.size
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.calls.is_empty()
    }

    fn cost_in_flight(&self) -> u32 {
        self.calls.iter().map(|call| call.cost).sum()
    }

    /// Whether a call to this shard may be sent now. Calls that wait for a migration hold back only their own shard.
    pub(super) fn is_open(&self, now: MonoTime, shard: StoreShard, has_full_batch: bool) -> bool {
        // Checks that are sent to a stalled server may be charged without a reply.
        let is_responsive = now.since(self.last_progress) < self.timeout.divided_by(3);
        let extra = if has_full_batch && is_responsive { EXTRA_FULL_CALLS } else { 0 };
        let in_transit = self.round_trip.unwrap_or_default().0 / ROUND_TRIP_PER_CALL.0;
        let calls = self.calls.iter().filter(|call| call.cost > 0 || call.shard == shard);
        (calls.count() as u64) < MIN_CALLS + extra + in_transit && self.cost_in_flight() < self.size
    }

    /// The cost at which a batch is full. A job may have to wait for one call to every shard that has a queue, so
    /// those calls together should not exceed two windows.
    pub(super) fn max_batch_cost(&self, waiting_shards: usize) -> u32 {
        let share = 2 * self.size / waiting_shards.max(1) as u32;
        share.min(self.size).clamp(MIN_SIZE, MAX_CALL_COST)
    }

    /// Since when the server has owed a reply without sending any.
    pub(super) fn silent_since(&self) -> Option<MonoTime> {
        (self.cost_in_flight() > 0).then_some(self.last_progress)
    }

    /// Records a probe's latency.
    pub(super) fn handle_probe(&mut self, latency: Micros) {
        let Some(known) = self.round_trip else {
            // A burst to a distant server could not wait for the window to grow.
            self.size = MAX_CALL_COST * latency.as_millis().clamp(1, 4) as u32;
            self.round_trip = Some(latency);
            return;
        };
        self.round_trip = Some(if self.size == MIN_SIZE {
            // Shrinking the window has not helped, so the delay is not of this node's making.
            latency
        } else if self.is_idle() {
            latency.min(known + Micros(known.0.div_ceil(256)))
        } else {
            // The probe queued behind this node's calls. Following it upwards would allow more of them, and so on.
            latency.min(known)
        });
    }

    /// Frees the capacity of a shard's calls, which are waiting in the node.
    pub(super) fn suspend(&mut self, shard: StoreShard) {
        self.calls.iter_mut().filter(|call| call.shard == shard).for_each(|call| call.cost = 0);
    }

    /// Records a call and returns its ID.
    pub(super) fn send(&mut self, now: MonoTime, shard: StoreShard, cost: u32) -> u64 {
        if self.cost_in_flight() == 0 {
            self.last_progress = now;
        }
        self.last_id += 1;
        self.calls.push(SentCall { id: self.last_id, shard, cost });
        self.last_id
    }

    /// Frees a call's capacity. A full window of slow replies shrinks the window by a quarter, and one of timely replies
    /// grows it by as much. `time_reserved` is the part of its clients' deadline that was left for the server.
    pub(super) fn complete(
        &mut self,
        now: MonoTime,
        id: u64,
        latency: Micros,
        time_reserved: Micros,
    ) {
        let Some(at) = self.calls.iter().position(|call| call.id == id) else { return };
        let in_flight = self.cost_in_flight();
        let was_needed = 2 * in_flight >= self.size;
        let step = self.calls.swap_remove(at).cost.min(self.size).div_ceil(4);
        self.last_progress = now;
        if step == 0 {
            return;
        }

        if latency > self.target_latency(time_reserved) {
            // The unused part goes at once. Otherwise all nodes would fill theirs at the start of a flood.
            self.size = (self.size.min(in_flight) - step).max(MIN_SIZE);
        } else if was_needed || self.size < MAX_CALL_COST {
            self.size += step;
        }
    }

    /// How long a background flow must pause after a call.
    ///
    /// A command is sent whole even if it exceeds the window, and one from each of many nodes makes a long queue in the
    /// server. Since they cannot shrink, they are spaced out instead.
    pub(super) fn pause_after(&self, cost: u32, latency: Micros) -> Option<Micros> {
        let factor = cost.min(MAX_CALL_COST) / MIN_SIZE;
        // A pause wastes capacity, so it only begins where the latency endangers checks.
        let excess = Micros(latency.0.saturating_sub(max_latency(self.timeout).0));
        let pause = excess.times(factor.into()).min(MAX_PAUSE);
        (cost > self.size && pause > Micros::ZERO).then_some(pause)
    }

    fn target_latency(&self, time_reserved: Micros) -> Micros {
        // The floor keeps one client's tiny deadline from throttling everyone.
        let allowed = time_reserved.max(self.timeout.divided_by(3));
        // The ceiling holds even if other nodes' load has inflated the round trip.
        let target = self.round_trip.unwrap_or_default() + allowed.divided_by(5);
        target.clamp(allowed.divided_by(3), max_latency(allowed))
    }

    /// Forgets the calls and the round trip of a lost connection, since the next one may lead to another server.
    pub(super) fn reset(&mut self) {
        self.calls.clear();
        self.round_trip = None;
    }
}

/// The highest latency that leaves a safe margin within the `allowed` time.
fn max_latency(allowed: Micros) -> Micros {
    allowed.times(3).divided_by(4)
}

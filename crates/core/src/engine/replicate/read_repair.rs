//! Read repair. Each change carries the weight of the sender's record over the relevant windows. If the local record
//! weighs more, it is sent back in full, since the sender cannot detect entries lost to eviction or a stale snapshot.
//! If the difference may be usage that this region has [held back](QuietRule), the record goes to all regions.

use alloc::{boxed::Box, vec::Vec};

use super::{StoreSync, merge_queue::MergeReason};
use crate::{
    guard::{Guard, GuardFamily},
    ids::Key,
    node_tables::{CallTime, Change, ChangeKind, QuietRule, entries_of, local_entries},
    sharding::key_hash,
    store::{Entry, OperationReply},
    time::{ClusterTime, Micros, MonoTime, WindowId},
};

/// A region that lacks a change this old has missed it. Newer changes may still be in flight.
const SETTLED_AFTER: Micros = Micros::from_secs(1);
/// The number of weight samples kept for read repair.
const WEIGHTS: usize = 4_096;

/// A key's weight in the local store at a point in time.
#[derive(Debug, Clone, Copy)]
struct WeightSample {
    key: Key,
    window_id: WindowId,
    weight: u64,
    at: MonoTime,
}

/// Recent weights, which tell a lost change from one that is still in flight.
#[derive(Debug, Default)]
pub(crate) struct WeightSamples {
    weights: Box<[Option<WeightSample>]>,
}

impl WeightSamples {
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.weights)
    }

    /// Whether the sender of a change has missed something, if this store now has `weight`.
    /// `is_held` means that the local usage in the change's window may never have been sent.
    fn has_missed(&mut self, change: &Change, weight: u64, is_held: bool, now: MonoTime) -> bool {
        if weight <= change.weight {
            return false;
        }
        if self.weights.is_empty() {
            self.weights = alloc::vec![None; WEIGHTS].into();
        }
        let key = change.key();
        let window_id = change.window_id;
        let slot = &mut self.weights[key_hash(&key) as usize % WEIGHTS];
        // A caller that is busy in several regions always has changes on the way.
        let earlier = slot
            .filter(|sample| sample.key == key && now.since(sample.at) < SETTLED_AFTER.times(3));
        // A caller can be quiet again in each window, so a recent repair of an earlier one must not delay the release.
        let earlier = earlier.filter(|sample| !is_held || sample.window_id >= window_id);
        if earlier.is_some_and(|sample| now.since(sample.at) < SETTLED_AFTER) {
            return false;
        }
        *slot = Some(WeightSample { key, window_id, weight, at: now });
        earlier.is_none_or(|sample| sample.window_id == window_id && change.weight < sample.weight)
    }
}

impl<G: GuardFamily> StoreSync<G> {
    /// Sends back any record for which this store is ahead of the sender. This also releases held-back usage.
    pub(super) fn read_repair(
        &self,
        time: CallTime,
        merges: &[(Change, MergeReason)],
        replies: &[OperationReply],
    ) {
        let CallTime { now, cluster, .. } = time;
        let rule = self.peers.replication.with(|replication| replication.region_quiet_rule(now));

        for ((change, reason), reply) in merges.iter().zip(replies) {
            let MergeReason::Received { from, .. } = *reason else { continue };
            let is_release = may_have_held(rule, change, reply);
            if change.kind == ChangeKind::Copy && !is_release {
                continue;
            }

            let weight = weigh(change, reply, cluster);
            let is_held =
                is_release && (1..=rule.threshold(&change.spec)).contains(&reply.counts.used);
            if !self.samples.with(|samples| samples.has_missed(change, weight, is_held, now)) {
                continue;
            }

            self.merges.with(|queue| queue.stats.repairs += 1);
            self.peers.replication.with(|replication| {
                let regions = if is_release { replication.other_regions() } else { [from].into() };
                replication.queue_for(&regions, repair(change, reply, cluster));
                replication.send_soon_to(now, &[from]);
            });
            self.peers.pacing.want_frames();
        }
    }
}

/// Whether the record in the reply to a change has local usage that may never have been sent.
fn may_have_held(rule: QuietRule, change: &Change, reply: &OperationReply) -> bool {
    let has_local_usage = reply.counts.used > 0
        || reply.previous.used > 0
        || reply.entries.all().iter().any(Entry::is_local);
    has_local_usage && rule.may_have_held(&change.spec)
}

/// The weight of the record in the reply to a change.
fn weigh(change: &Change, reply: &OperationReply, now: ClusterTime) -> u64 {
    let Change { spec, window_id, .. } = change;
    // The sender of a change in an ended window may have dropped the one before.
    let windows = if *window_id < spec.window.id_at(now) {
        *window_id..=*window_id
    } else {
        Change::weighed(spec, *window_id)
    };
    Change::weigh(windows, reply.entries.all().iter().chain(&local_entries(*window_id, reply)))
}

/// Copies the live entries of the record in a merge reply.
fn repair(change: &Change, reply: &OperationReply, now: ClusterTime) -> Vec<Change> {
    let entries = entries_of(change.window_id, reply);
    let empty_at = reply.status.map_or(ClusterTime(0), |status| now + status.reset);
    Change::copies(change.caller, change.spec, &entries, empty_at, now).collect()
}

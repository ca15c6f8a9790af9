//! Read repair. Each change carries the [`Weight`] of the sender's record. If the local record weighs more in any
//! window, it is sent back in full, since the sender cannot detect entries lost to eviction or a stale snapshot.
//! If the difference may be usage that this region has [held back](QuietRule), the record goes to all regions.

use alloc::vec::Vec;

use super::{StoreSync, merge_queue::MergeReason};
use crate::{
    fair_table::{FairTable, Standing},
    ids::Key,
    lock::{Lock, LockFamily},
    node_tables::{CallTime, Change, ChangeKind, QuietRule, Weight, entries_of, local_entries},
    store::{Entry, OperationReply},
    time::{ClusterTime, Micros, MonoTime, WindowId},
};

/// A region that lacks a change this old has missed it. Newer changes may still be in flight.
const SETTLED_AFTER: Micros = Micros::from_secs(1);
/// How long a sample is compared with later changes.
const SAMPLE_TTL: Micros = Micros::from_secs(3);
/// The maximum number of keys with a sample.
const MAX_SAMPLES: usize = 16_384;
/// The slots that each insertion searches for expired samples.
const SWEEP_SLOTS: u32 = 4;

/// A key's weight in the local store at a point in time.
#[derive(Debug, Clone, Copy)]
struct WeightSample {
    window_id: WindowId,
    weight: Weight,
    at: MonoTime,
}

impl WeightSample {
    fn is_expired(&self, now: MonoTime) -> bool {
        now.since(self.at) >= SAMPLE_TTL
    }
}

/// Recent weights, which tell a lost change from one that is still in flight.
///
/// A busy key must keep its sample, or each of its changes triggers a repair. Repairs can overtake fresh changes, and
/// a bucket does not add repaired usage to its level.
#[derive(Debug, Default)]
pub(crate) struct WeightSamples {
    samples: FairTable<Key, WeightSample>,
}

impl WeightSamples {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.samples.allocation_size()
    }

    /// Whether the sender of a change has missed something, if this store now has `weight`.
    /// `is_held` means that the local usage in the change's window may never have been sent.
    fn has_missed(
        &mut self,
        change: &Change,
        weight: Weight,
        is_held: bool,
        now: MonoTime,
    ) -> bool {
        if !weight.is_ahead_of(change.weight) {
            return false;
        }

        let window_id = change.window_id;
        let latest = WeightSample { window_id, weight, at: now };
        let Some(slot) = self.samples.mark(&change.key(), Standing::Returning) else {
            self.insert(change.key(), latest);
            return true;
        };

        // A caller that is busy in several regions always has changes on the way.
        let earlier = Some(*slot).filter(|sample| !sample.is_expired(now));
        // A caller can be quiet again in each window, so a recent repair of an earlier one must not delay the release.
        let earlier = earlier.filter(|sample| !is_held || sample.window_id >= window_id);
        if earlier.is_some_and(|sample| now.since(sample.at) < SETTLED_AFTER) {
            return false;
        }
        *slot = latest;
        earlier.is_none_or(|sample| {
            sample.window_id == window_id && sample.weight.is_ahead_of(change.weight)
        })
    }

    fn insert(&mut self, key: Key, sample: WeightSample) {
        self.samples.sweep_slots(SWEEP_SLOTS, |_, other| other.is_expired(sample.at));
        if self.samples.len() >= MAX_SAMPLES {
            self.samples.evict(|_| 0);
        }
        self.samples.insert_unique(&key, key.limit, Standing::New, sample);
    }
}

impl<L: LockFamily> StoreSync<L> {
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
fn weigh(change: &Change, reply: &OperationReply, now: ClusterTime) -> Weight {
    let Change { spec, window_id, .. } = change;
    let local = local_entries(*window_id, reply);
    let weight = Weight::of(spec, *window_id, reply.entries.all().iter().chain(&local));

    // The sender of a change in an ended window may have dropped the one before.
    let has_ended = *window_id < spec.window.id_at(now);
    if has_ended { Weight { previous: 0, ..weight } } else { weight }
}

/// Copies the live entries of the record in a merge reply.
fn repair(change: &Change, reply: &OperationReply, now: ClusterTime) -> Vec<Change> {
    let entries = entries_of(change.window_id, reply);
    let empty_at = reply.status.map_or(ClusterTime(0), |status| now + status.reset);
    Change::copies(change.caller, change.spec, &entries, empty_at, now).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::{Caller, LimitId},
        policy::{Counting, LimitSpec, Scope},
        store::Entries,
        time::Window,
    };

    /// Whether a change triggers a repair, if its sender is one unit behind.
    fn repairs(samples: &mut WeightSamples, caller: u64, limit: u64) -> bool {
        let spec = LimitSpec {
            limit: LimitId(limit),
            window: Window::new(Micros::from_secs(60)).expect("in range"),
            scope: Scope::Global,
            quota: 9,
            counting: Counting::FixedWindow,
        };
        let change = Change::copy(Caller([caller, 0]), spec, WindowId(1), &Entries::new());
        samples.has_missed(&change, Weight { current: 1, previous: 0 }, false, MonoTime(0))
    }

    #[test]
    fn busy_keys_do_not_displace_each_other() {
        let mut samples = WeightSamples::default();
        let keys = || (0..1_000).flat_map(|caller| (10..20).map(move |limit| (caller, limit)));

        assert!(keys().all(|(caller, limit)| repairs(&mut samples, caller, limit)));
        assert!(!keys().any(|(caller, limit)| repairs(&mut samples, caller, limit)));
    }

    #[test]
    fn busy_key_keeps_its_sample_during_a_flood() {
        let mut samples = WeightSamples::default();
        assert!(repairs(&mut samples, 0, 10) && !repairs(&mut samples, 0, 10));

        assert!((1..40_000).all(|caller| repairs(&mut samples, caller, 10)));

        assert!(!repairs(&mut samples, 0, 10));
        assert_eq!(samples.samples.len(), MAX_SAMPLES);
    }
}

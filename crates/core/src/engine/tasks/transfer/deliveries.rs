//! Deliveries: a transfer that another region has sent is written into the own store, so that all nodes can spend it.
//!
//! Its frame is acknowledged before that. So this node repeats a delivery until its store has it, or its window is over.
//! Without room here, or if this node dies, the giver's sweep sends the transfer again.

use alloc::{collections::BTreeMap, vec::Vec};

use crate::{
    counts::Change,
    engine::Engine,
    guard::{Guard, GuardFamily},
    ids::{Key, RegionNumber},
    memory,
    policy::LimitShape,
    replication::TransferRequest,
    rights::{RegionTotals, RightsAccount},
    store::Counts,
    time::{Micros, MonoTime, WindowId},
};

/// The most deliveries that a node repeats.
const DELIVERIES_MAX: usize = 4_096;
/// The time until a delivery is repeated. It doubles each time, from the first value up to the second.
const PAUSE_MIN: Micros = Micros::from_millis(500);
const PAUSE_MAX: Micros = Micros::from_secs(60);

/// What other regions have given of one key in one window.
#[derive(Debug, Clone)]
struct Delivery {
    shape: LimitShape,
    received: RegionTotals,
    due: MonoTime,
    pause: Micros,
}

/// The deliveries that the store has not confirmed.
#[derive(Debug, Default)]
pub(in crate::engine) struct Deliveries {
    open: BTreeMap<(Key, WindowId), Delivery>,
    /// When they are examined again.
    round_at: MonoTime,
}

impl Deliveries {
    pub(in crate::engine) fn memory_bytes(&self) -> usize {
        memory::of_tree(&self.open)
            + self.open.values().map(|open| open.received.memory_bytes()).sum::<usize>()
    }

    /// When some may have to be repeated; `None` without any.
    pub(in crate::engine) fn next_round(&self) -> Option<MonoTime> {
        (!self.open.is_empty()).then_some(self.round_at)
    }

    /// Ends a delivery, if the store's account has all of it.
    pub(super) fn confirm(&mut self, place: (Key, WindowId), stored: &RightsAccount) {
        let is_stored = |(from, units)| stored.received.of(from) >= units;
        if self.open.get(&place).is_some_and(|open| open.received.iter().all(is_stored)) {
            self.open.remove(&place);
        }
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Takes what the region `from` has given to this one, by one of its changes. Returns the request that delivers
    /// it, if the store lacks it.
    pub(in crate::engine) fn receive_rights(
        &self,
        now: MonoTime,
        change: &Change,
        from: RegionNumber,
    ) -> Option<TransferRequest> {
        let (key, shape, label) = (change.key(), change.shape, change.label);
        let units = change.given.of(self.own_region);
        if units == 0
            || !shape.has_rights()
            || !self.regions.has(from)
            || label < shape.window.id_at(self.cluster_time(now))
        {
            return None;
        }
        let received = RegionTotals::from_iter([(from, units)]);
        let known = self.note_received((key, label), shape, &received);
        let stored =
            self.with_shard(key, |shard| shard.rights_entry(&key, RegionNumber::OWN, label));
        if known.is_some_and(|known| known <= stored.received) {
            return None;
        }
        self.deliveries.with(|deliveries| {
            let new = Delivery { shape, received, due: now + PAUSE_MIN, pause: PAUSE_MIN };
            if let Some(open) = deliveries.open.get_mut(&(key, label)) {
                open.received.merge(&new.received);
            } else if deliveries.open.len() < DELIVERIES_MAX {
                deliveries.open.insert((key, label), new);
            }
        });
        Some(self.empty_request(key, shape, label))
    }

    /// Notes received units in this node's account. Returns all that it has received; `None` without room for it.
    fn note_received(
        &self,
        (key, label): (Key, WindowId),
        shape: LimitShape,
        received: &RegionTotals,
    ) -> Option<u64> {
        let account = RightsAccount { received: received.clone(), ..RightsAccount::default() };
        self.with_shard(key, |shard| {
            shard.accounts.has_room(&key, label).then(|| {
                shard.accounts.merge(key, (shape.window, label), Counts::default(), &account)
            })?;
            Some(shard.accounts.transfers(&key, label)?.received.sum())
        })
    }

    /// A request for no units. Its operation writes this node's account into the store, and the node sends the reply
    /// and its transfers to all regions.
    pub(in crate::engine) const fn empty_request(
        &self,
        key: Key,
        shape: LimitShape,
        label: WindowId,
    ) -> TransferRequest {
        let from = self.own_region;
        TransferRequest { from, key, shape, label, total: 0, unit: 1, refused: false }
    }

    /// Queues requests of this node itself.
    pub(in crate::engine) fn queue_requests(&self, requests: Vec<TransferRequest>) {
        if !requests.is_empty() {
            self.exchange.with(|exchange| exchange.receive_requests(requests));
            self.pace.want_transfers();
        }
    }

    /// Repeats the deliveries that are due.
    pub(super) fn repeat_deliveries(&self, now: MonoTime) {
        let mut due = Vec::new();
        self.deliveries.with(|deliveries| {
            if deliveries.next_round().is_none_or(|at| now < at) {
                return;
            }
            deliveries.round_at = now + PAUSE_MIN;
            let cluster = self.cluster_time(now);
            deliveries.open.retain(|(_, label), open| *label >= open.shape.window.id_at(cluster));
            for (place, open) in deliveries.open.iter_mut().filter(|(_, open)| open.due <= now) {
                open.pause = open.pause.times(2).min(PAUSE_MAX);
                open.due = now + open.pause;
                due.push((*place, open.clone()));
            }
        });
        let requests = due.into_iter().filter_map(|((key, label), open)| {
            self.note_received((key, label), open.shape, &open.received)?;
            Some(self.empty_request(key, open.shape, label))
        });
        self.queue_requests(requests.collect());
    }
}

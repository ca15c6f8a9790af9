//! Deliveries: a transfer that another region has sent is written into the own store, so that all nodes can spend it.
//!
//! Its frame is acknowledged before that. So this node repeats a delivery until its store has it, or its window is over.
//! Without room here, or if this node dies, the giver's sweep sends the transfer again.

use alloc::{collections::BTreeMap, vec::Vec};

use super::Transfers;
use crate::{
    counts::{Change, RecordWindow, Shard},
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
pub(crate) struct Deliveries {
    open: BTreeMap<(Key, WindowId), Delivery>,
    /// When they are examined again.
    round_at: MonoTime,
}

impl Deliveries {
    pub(crate) fn memory_bytes(&self) -> usize {
        memory::of_tree(&self.open)
            + self.open.values().map(|open| open.received.memory_bytes()).sum::<usize>()
    }

    /// When some may have to be repeated; `None` without any.
    pub(crate) fn next_round(&self) -> Option<MonoTime> {
        (!self.open.is_empty()).then_some(self.round_at)
    }

    /// Adds a delivery, if there is room. One without units makes this node report the account.
    pub(super) fn add(&mut self, now: MonoTime, record: RecordWindow, received: RegionTotals) {
        let RecordWindow { key, shape, window_id } = record;
        if let Some(open) = self.open.get_mut(&(key, window_id)) {
            open.received.merge(&received);
        } else if self.open.len() < DELIVERIES_MAX {
            let new = Delivery { shape, received, due: now + PAUSE_MIN, pause: PAUSE_MIN };
            self.open.insert((key, window_id), new);
        }
    }

    /// Ends a delivery, if the store's account has all of it.
    pub(super) fn confirm(&mut self, record: (Key, WindowId), stored: &RightsAccount) {
        let is_stored = |(from, units)| stored.received.of(from) >= units;
        if self.open.get(&record).is_some_and(|open| open.received.iter().all(is_stored)) {
            self.open.remove(&record);
        }
    }
}

impl<G: GuardFamily> Transfers<G> {
    /// Takes what the region `from` has given to this one, by one of its changes. Returns the request that delivers
    /// it, if the store lacks it.
    pub(crate) fn receive_rights(
        &self,
        now: MonoTime,
        change: &Change,
        from: RegionNumber,
    ) -> Option<TransferRequest> {
        let record @ RecordWindow { key, shape, window_id } = change.record();
        let units = change.given.of(self.node.own_region);
        if units == 0
            || !shape.has_rights()
            || !self.node.regions.get().has(from)
            || window_id < shape.window.id_at(self.node.cluster_time(now))
        {
            return None;
        }
        let received = RegionTotals::from_iter([(from, units)]);
        let known = self.note_received(record, &received);
        let own = |shard: &mut Shard| shard.rights_entry(&key, RegionNumber::OWN, window_id);
        let stored = self.node.with_shard(key, own);
        if known.is_some_and(|known| known <= stored.received) {
            return None;
        }
        self.deliveries.with(|deliveries| deliveries.add(now, record, received));
        Some(self.empty_request(record))
    }

    /// Notes received units in this node's account. Returns all that it has received; `None` without room for it.
    fn note_received(&self, record: RecordWindow, received: &RegionTotals) -> Option<u64> {
        let RecordWindow { key, shape, window_id } = record;
        let account = RightsAccount { received: received.clone(), ..RightsAccount::default() };
        self.node.with_shard(key, |shard| {
            shard.accounts.has_room(&key, window_id).then(|| {
                shard.accounts.merge(key, shape.window, window_id, Counts::default(), &account)
            })?;
            Some(shard.accounts.transfers(&key, window_id)?.received.sum())
        })
    }

    /// A request for no units. Its operation writes this node's account into the store, and the node sends the reply
    /// and its transfers to all regions.
    pub(crate) fn empty_request(&self, record: RecordWindow) -> TransferRequest {
        let (RecordWindow { key, shape, window_id }, from) = (record, self.node.own_region);
        TransferRequest { from, key, shape, window_id, total: 0, unit: 1, refused: false }
    }

    /// Queues requests of this node itself.
    pub(crate) fn queue_requests(&self, requests: Vec<TransferRequest>) {
        if !requests.is_empty() {
            self.peers.replication.with(|replication| replication.receive_requests(requests));
            self.peers.pacing.want_transfers();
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
            let cluster = self.node.cluster_time(now);
            deliveries.open.retain(|(_, id), open| *id >= open.shape.window.id_at(cluster));
            for (record, open) in deliveries.open.iter_mut().filter(|(_, open)| open.due <= now) {
                open.pause = open.pause.times(2).min(PAUSE_MAX);
                open.due = now + open.pause;
                due.push((*record, open.clone()));
            }
        });
        let requests = due.into_iter().filter_map(|((key, window_id), open)| {
            let record = RecordWindow { key, shape: open.shape, window_id };
            self.note_received(record, &open.received).map(|_| self.empty_request(record))
        });
        self.queue_requests(requests.collect());
    }
}

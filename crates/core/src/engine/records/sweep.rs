//! The sweep's reads: a page of the store's records becomes changes. Replication has its schedule.

use alloc::vec::Vec;

use super::Records;
use crate::{
    algorithm::MeterReading,
    counts::{Change, RecordWindow},
    engine::reservations::LOOK_AFTER,
    guard::{Guard, GuardFamily},
    ids::Key,
    policy::{LimitShape, PolicySet},
    store::{Entries, Entry, EpochTag, OnExpiry, Record, RecordPage},
    time::{ClusterTime, Micros, MonoTime, StoreTime},
};

/// Use that counts for less time than this is over before a sweep could bring it.
const LASTS_MIN: Micros = Micros::from_secs(5);

impl<G: GuardFamily> Records<G> {
    /// Handles a page of the pass `pass`; `None` if it could not be read. Limits that no policy has are left out, such as
    /// those that come with requests: a record does not have its window.
    pub(crate) fn handle_page(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        pass: u64,
        page: Option<RecordPage>,
    ) {
        let (cluster, clock) =
            self.node.clock.with(|clock| (clock.cluster_time(now), clock.store_offset(now)));
        let changes = page.map(|RecordPage { records, next }| {
            let mut changes = Vec::new();
            for (key, record) in records {
                let Some((_, usual)) = policies.limit(key.limit) else { continue };
                let Ok(limit) = usual.with_quantity(record.quantity) else { continue };
                let lasts = limit.refill_time().max(limit.term().usual_length());
                if lasts >= LASTS_MIN
                    && let Some(shape) = self.node.shape_of(&limit).filter(LimitShape::is_global)
                {
                    let shows = clock.store_time_of(cluster);
                    changes.extend(self.sweep_record(key, &shape, record, now, cluster, shows));
                }
            }
            (changes, next)
        });
        let has_changes = changes.as_ref().is_some_and(|(changes, _)| !changes.is_empty());
        self.peers.replication.with(|replication| replication.handle_page(now, pass, changes));
        if has_changes {
            self.peers.note_change(now);
        }
    }

    fn sweep_record(
        &self,
        key: Key,
        shape: &LimitShape,
        mut record: Record,
        now: MonoTime,
        cluster: ClusterTime,
        shows: StoreTime,
    ) -> Vec<Change> {
        let in_window = |window_id| RecordWindow { key, shape: *shape, window_id };
        // A caller that is quiet has no step that ends its holds, and the node that made them may be gone.
        let holds = record.holds.iter().flat_map(|holds| holds.all());
        for hold in holds.filter(|hold| hold.ends <= shows || hold.on_expiry != OnExpiry::Charge) {
            let at =
                if hold.ends <= shows { now } else { now + hold.ends.since(shows) + LOOK_AFTER };
            self.refresh_at(at, in_window(hold.window_id));
        }
        // Entries of all regions are sent, so that counts survive a region that is gone for good.
        let [mut current, mut previous] = record.own_entries();
        if shape.has_rights() {
            let account = record.account.take().unwrap_or_default();
            let mark = record.mark().unwrap_or_default();
            let (given, received) = (account.given.sum(), account.received.sum());
            // Units that no region has reported as received may have been lost on the way.
            let balance = |entry: &Entry| entry.received as i64 - entry.given as i64;
            let others = record.entries.of(record.window_id).map(balance);
            if given > 0 && others.fold(account.balance(), i64::saturating_add) < 0 {
                let request = self.transfers.empty_request(in_window(record.window_id));
                self.transfers.queue_requests([request].into());
            }
            let (epoch, at, rest) = (EpochTag::ALL, mark.at, mark.rest);
            current = Entry { epoch, given, received, at, rest, ..current };
            // The record no longer has the transfers and the mark that go with these counts.
            previous = Entry::default();
        }
        let entries: Entries =
            record.entries.all().iter().copied().chain([current, previous]).collect();
        let rule = shape.meter_rule(StoreTime(0)).filter(|_| record.meter.is_some());
        let empty_at = rule.map_or(ClusterTime(0), |rule| {
            let at = record.meter.as_ref().map_or(shows, |meter| shows.max(meter.at));
            cluster + MeterReading::new(&rule, at, record.meter.as_deref_mut(), [0; 2]).reset()
        });
        // The region's clock may have been ahead. Other regions take the next window, but no later one.
        let ahead = Change::copy(key.caller, *shape, shape.window.id_at(cluster).next(), &entries);
        let ahead = Some(ahead).filter(|change| !change.entries.is_empty());
        Change::copies(key.caller, *shape, &entries, empty_at, cluster).chain(ahead).collect()
    }
}

//! Executes store commands and reports the resulting charges and records to the checkers.

use tidegate_core::{
    ids::{Key, RegionNumber},
    store::{
        Counts, Entry, EpochTag, OpKind, Operation, Records, StoreCommand, StoreReply, TableFull,
    },
    time::WindowId,
};

use super::Simulation;
use crate::{
    checker::{EntryId, IncarnationMetadata, Observation, StepOperation, StoredEntry},
    queue::SimTime,
    store::ServerChoice,
};

impl Simulation<'_> {
    /// Executes a command that has reached the store.
    pub(super) fn run_step(
        &mut self,
        now: SimTime,
        incarnation: usize,
        command: &StoreCommand,
    ) -> Result<StoreReply, TableFull> {
        let IncarnationMetadata { node, region, .. } =
            self.checkers.history.incarnations[incarnation];
        // A zero-latency store executes within the same event that may have moved the node's clock into a new window.
        if let Some(incarnation) = &self.nodes[node].incarnation {
            let shows = incarnation.engine.cluster_time(incarnation.mono(now));
            self.checkers
                .observe(now, &Observation::Clock { incarnation: incarnation.number, shows });
        }
        let server = self.server_of(now, node);
        let time = self.store_time(region, now);
        self.by_replaced += u64::from(server == ServerChoice::Replaced);
        self.count_store_call(now, &command.operations);
        let transfers = self.pending_transfers(now, node, command);
        let reply = self.stores[region].table(server).apply(command, time)?;
        self.steps.clear();
        let StoreReply::Done { admitted, operations, .. } = &reply else { return Ok(reply) };

        let mut records = std::mem::take(&mut self.records);
        for (operation, reply) in command.operations.iter().zip(operations) {
            let key = self.subjects.key_index(&operation.key, region);
            let Some(key) = key.filter(|key| self.subjects.keys[*key].has_counts()) else {
                continue;
            };
            let window_id = operation.window_id;
            let mut spent_in = None;
            if let OpKind::Charge { cost: cost @ 1.., .. } | OpKind::Report { cost: cost @ 1.. } =
                operation.op_kind
                && *admitted
                && reply.passes
            {
                let id = EntryId::usage(region, reply.epoch);
                self.steps.push(StepOperation { key, window_id, id, cost });
                spent_in = matches!(operation.op_kind, OpKind::Charge { .. }).then_some(window_id);
            }
            records.push((key, spent_in));
        }
        for (operation, before) in transfers {
            if let Some(after) = self.transferred(now, node, operation)
                && after.cost > before.cost
            {
                self.steps.push(StepOperation { cost: after.cost - before.cost, ..after });
                records.push((after.key, Some(after.window_id)));
            }
        }
        if !self.steps.is_empty() {
            self.checkers.observe(
                now,
                &Observation::StoreExecuted { incarnation, server, steps: &self.steps },
            );
        }
        for (key, spent_in) in records.drain(..) {
            self.show_record(now, region, server, key, spent_in);
        }
        self.records = records;
        Ok(reply)
    }

    /// The transfers of a command, once for each entry, with the units that the entry holds beforehand.
    fn pending_transfers<'c>(
        &mut self,
        now: SimTime,
        node: usize,
        command: &'c StoreCommand,
    ) -> Vec<(&'c Operation, StepOperation)> {
        let mut transfers = Vec::new();
        for operation in &command.operations {
            if let Some(before) = self.transferred(now, node, operation)
                && transfers.iter().all(|(_, known)| *known != before)
            {
                transfers.push((operation, before));
            }
        }
        transfers
    }

    /// The entry that a transfer raises in a node's store, with its units so far. `None` for other operations.
    fn transferred(
        &mut self,
        now: SimTime,
        node: usize,
        operation: &Operation,
    ) -> Option<StepOperation> {
        let OpKind::Transfer { to, .. } = operation.op_kind else { return None };
        let region = self.nodes[node].region;
        let key = self.subjects.key_index(&operation.key, region)?;
        let window_id = operation.window_id;

        let server = self.server_of(now, node);
        let epoch = EpochTag::of(self.stores[region].table(server).epoch());
        let recipient = self.region_numbers.iter().position(|number| *number == to);
        let id = EntryId { region, epoch, recipient };

        self.read_entries(now, region, server, key);
        let entry =
            self.entries.iter().find(|entry| entry.id == id && entry.window_id == window_id);
        Some(StepOperation { key, window_id, id, cost: entry.map_or(0, |entry| entry.counts.used) })
    }

    /// The tracked entries that the last transaction's transfers raised, with their keys.
    pub(super) fn transferred_entries(&self) -> Vec<(usize, StoredEntry)> {
        let transfers = self.steps.iter().filter(|step| step.id.recipient.is_some());
        let stored = |&StepOperation { key, window_id, id, .. }| {
            let known = self.checkers.history.window(key, window_id)?.entry(id)?;
            Some((key, StoredEntry { window_id, id, counts: known.stored[id.region] }))
        };
        transfers.filter_map(stored).collect()
    }

    /// Reports all tracked records in a region's store to the checkers.
    pub(super) fn show_store(&mut self, now: SimTime, region: usize) {
        for key in 0..self.checkers.history.followed() {
            self.show_record(now, region, ServerChoice::Current, key, None);
        }
    }

    /// Reports a server's record to the checkers if they track `key`.
    pub(super) fn show_record(
        &mut self,
        now: SimTime,
        region: usize,
        server: ServerChoice,
        key: usize,
        spent_in: Option<WindowId>,
    ) {
        let metadata = &self.subjects.keys[key];
        if key >= self.checkers.history.followed()
            || !metadata.has_counts()
            || metadata.region.is_some_and(|only| only != region)
        {
            return;
        }
        self.read_entries(now, region, server, key);
        let late_refunds: &Vec<_> =
            &self.entries.extract_if(.., |entry| entry.id.is_late_refund()).collect();
        let entries = &self.entries;
        let time = self.store_time(region, now);
        self.checkers.observe(
            now,
            &Observation::Stored { region, server, key, entries, spent_in, late_refunds, time },
        );
    }

    /// Reads the usage and transfers in a server's record into `self.entries`.
    pub(super) fn read_entries(
        &mut self,
        now: SimTime,
        region: usize,
        server: ServerChoice,
        key: usize,
    ) {
        let time = self.store_time(region, now);
        let Self { stores, entries, region_numbers, subjects, .. } = self;
        let index_of = |number: RegionNumber| {
            let index = region_numbers.iter().position(|known| *known == number);
            let index = index.or((number == RegionNumber::LOCAL).then_some(region));
            index.expect("only regions of the scenario count")
        };
        let convert = |entry: &Entry| {
            let recipient = entry.is_transfer().then(|| index_of(entry.recipient));
            let id = EntryId { region: index_of(entry.region), epoch: entry.epoch, recipient };
            let counts = if entry.is_transfer() {
                Counts { used: entry.given, refunded: 0 }
            } else {
                entry.counts
            };
            StoredEntry { window_id: entry.window_id, id, counts }
        };

        entries.clear();
        stores[region].read(server, &subjects.keys[key].key, time, |record| {
            let local = record.local_entries();
            let all = local.iter().chain(record.entries.all()).filter(|entry| entry.has_region());
            entries.extend(all.map(convert).filter(|entry| entry.counts.used > 0));
        });
    }

    /// Returns the local refunds that a node's store holds for each key and window.
    pub(super) fn stored_refunds(
        &mut self,
        now: SimTime,
        node: usize,
        records: &[(Key, WindowId)],
    ) -> Vec<u64> {
        let region = self.nodes[node].region;
        let server = self.server_of(now, node);
        let time = self.store_time(region, now);
        let refunded = |(key, window_id): &(Key, WindowId)| {
            self.stores[region].read(server, key, time, |record| {
                let own = record.local_entries();
                let entries = own.iter().chain(record.entries.all());
                entries
                    .filter(|entry| {
                        entry.is_local() && !entry.is_late_refund() && entry.window_id == *window_id
                    })
                    .map(|entry| entry.counts.refunded)
                    .sum()
            })
        };
        records.iter().map(refunded).map(Option::unwrap_or_default).collect()
    }
}

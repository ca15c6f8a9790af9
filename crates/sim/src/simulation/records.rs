//! Carries out commands on stores, and shows the checkers their charges and records.

use tidegate_core::{
    ids::{Key, RegionNumber},
    store::{Access, Basis, StoreCommand, StoreReply, TableFull, Work},
    time::WindowId,
};

use super::Simulation;
use crate::{
    checker::{LifeFacts, Observation, StepOperation, StoredEntry},
    queue::SimTime,
    store::ServerChoice,
};

impl Simulation<'_> {
    /// Carries out a command of a life that has arrived at its store. `request` is the number of its check, or 0.
    pub(super) fn run_step(
        &mut self,
        now: SimTime,
        life: usize,
        command: &StoreCommand,
        request: u64,
    ) -> Result<StoreReply, TableFull> {
        let LifeFacts { node, region, .. } = self.panel.book.lives[life];
        // A store without a delay works within the event that may have stepped the node's clock into a new window.
        if let Some(life) = &self.nodes[node].life {
            let shows = life.engine.cluster_time(life.mono(now));
            self.panel.observe(now, &Observation::Clock { life: life.number, shows });
        }
        let (server, time) = (self.server_of(now, node), self.store_time(region, now));
        self.by_replaced += u64::from(server == ServerChoice::Replaced);
        let reply = self.stores[region].table(server).apply(command, time)?;
        self.steps.clear();
        let StoreReply::Done { admitted, operations, .. } = &reply else { return Ok(reply) };

        let mut records = std::mem::take(&mut self.records);
        for (operation, reply) in command.operations.iter().zip(operations) {
            let key = self.subjects.key_index(&operation.key, region);
            let Some(key) = key.filter(|key| self.subjects.keys[*key].has_counts()) else {
                continue;
            };
            let (window_id, mut admitted_in) = (operation.window_id, None);
            if let Work::Charge { cost: cost @ 1.., .. } | Work::Report { cost: cost @ 1.. } =
                operation.work
                && *admitted
                && reply.passes
            {
                self.steps.push(StepOperation { key, window_id, epoch: reply.epoch, cost });
                admitted_in = matches!(operation.work, Work::Charge { .. }).then_some(window_id);
            }
            records.push((key, admitted_in));
            if let Basis::Rights(rights) = &operation.basis
                && let Some(renewal) = rights.renewal
                && reply.rights.as_ref().is_some_and(|state| state.access == Access::Open)
                && operation.work != Work::Lift
            {
                self.panel.observe(now, &Observation::Renewed { key, shows: renewal.at, request });
            }
        }
        if !self.steps.is_empty() {
            self.panel
                .observe(now, &Observation::StoreExecuted { life, server, steps: &self.steps });
        }
        for (key, admitted_in) in records.drain(..) {
            self.show_record(now, region, server, key, admitted_in);
        }
        self.records = records;
        Ok(reply)
    }

    /// Shows the checkers all records of a region's store that they follow.
    pub(super) fn show_store(&mut self, now: SimTime, region: usize) {
        for key in 0..self.panel.book.followed() {
            self.show_record(now, region, ServerChoice::Current, key, None);
        }
    }

    /// Shows the checkers a server's record of a key, if they follow it.
    pub(super) fn show_record(
        &mut self,
        now: SimTime,
        region: usize,
        server: ServerChoice,
        key: usize,
        admitted_in: Option<WindowId>,
    ) {
        let facts = &self.subjects.keys[key];
        if key >= self.panel.book.followed()
            || !facts.has_counts()
            || facts.region.is_some_and(|only| only != region)
        {
            return;
        }
        let time = self.store_time(region, now);
        let Self { stores, entries, region_numbers, panel, .. } = self;
        entries.clear();
        stores[region].read(server, &facts.key, time, |record| {
            let own = record.own_entries();
            for entry in own
                .iter()
                .chain(record.entries.all())
                .filter(|entry| entry.counts.used > 0 && entry.has_region())
            {
                let origin = region_numbers.iter().position(|number| *number == entry.region);
                let origin = origin.or((entry.region == RegionNumber::OWN).then_some(region));
                let region = origin.expect("only regions of the scenario count");
                let (window_id, epoch) = (entry.window_id, entry.epoch);
                entries.push(StoredEntry { window_id, region, epoch, counts: entry.counts });
            }
        });
        panel.observe(now, &Observation::Stored { region, server, key, entries, admitted_in });
    }

    /// What the store of a node has refunded of its own region's use, of each key in a window.
    pub(super) fn stored_refunds(
        &mut self,
        now: SimTime,
        node: usize,
        records: &[(Key, WindowId)],
    ) -> Vec<u64> {
        let (region, server) = (self.nodes[node].region, self.server_of(now, node));
        let time = self.store_time(region, now);
        let refunded = |(key, window_id): &(Key, WindowId)| {
            self.stores[region].read(server, key, time, |record| {
                let own = record.own_entries();
                let entries = own.iter().chain(record.entries.all());
                entries
                    .filter(|entry| entry.is_own() && entry.window_id == *window_id)
                    .map(|entry| entry.counts.refunded)
                    .sum()
            })
        };
        records.iter().map(refunded).map(Option::unwrap_or_default).collect()
    }
}

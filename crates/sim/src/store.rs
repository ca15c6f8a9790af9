//! A simulated regional store: the core record table, plus latency, call faults and data loss.

use std::collections::BTreeMap;

use tidegate_core::{
    ids::{Key, StoreEpoch},
    store::{Record, RecordTable, Records},
    store_guard::StoreFailure,
    time::{Micros, StoreTime},
};

use crate::{
    queue::SimTime,
    rng::RandomStream,
    scenario::{StoreFault, StoreSettings},
};

/// The timing of one call, relative to when it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CallTiming {
    /// When the transaction executes, if at all.
    pub step: Option<Micros>,
    /// When replies arrive. A call that is not executed has none.
    pub responses: [Option<Micros>; 2],
    /// When the node receives a rejection, in which case nothing is executed.
    pub rejected: Option<Micros>,
}

impl CallTiming {
    /// When and how the call ends for a node that waits up to `timeout`.
    pub(crate) fn result_within(self, timeout: Micros) -> (Micros, Result<(), StoreFailure>) {
        match (self.responses[0], self.rejected) {
            (Some(after), _) if after <= timeout => (after, Ok(())),
            (_, Some(Micros::ZERO)) => (Micros::ZERO, Err(StoreFailure::Unreachable)),
            (_, Some(after)) => (after, Err(StoreFailure::Rejected)),
            _ => (timeout, Err(StoreFailure::Timeout)),
        }
    }
}

/// Which of a region's servers a node uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerChoice {
    /// The current primary.
    Current,
    /// The former primary, which keeps serving for a while.
    Replaced,
}

/// One region's store, shared by its nodes.
#[derive(Debug)]
pub(crate) struct SimStore {
    table: RecordTable,
    /// A replaced server that is still running, and when it stops.
    replaced: Option<(RecordTable, SimTime)>,
    settings: StoreSettings,
    faults: Vec<StoreFault>,
    /// Snapshots for later rollbacks.
    saved: BTreeMap<usize, RecordTable>,
    /// When queued calls finish, if throughput is limited.
    busy_until: SimTime,
    random: RandomStream,
}

impl SimStore {
    /// An empty store with the faults of its region.
    ///
    /// Its epoch is the time of its creation, `now`.
    pub(crate) fn new(
        settings: StoreSettings,
        faults: Vec<StoreFault>,
        now: StoreTime,
        random: RandomStream,
    ) -> Self {
        let epoch = StoreEpoch(now.0);
        let mut table = RecordTable::new(settings.records, epoch);
        // A new store cannot be told from a wiped one, so it starts by recovering.
        table.begin_epoch(epoch, now);
        let saved = BTreeMap::new();
        let busy_until = SimTime(0);
        Self { table, replaced: None, settings, faults, saved, busy_until, random }
    }

    fn fault(&self, now: SimTime) -> Option<&StoreFault> {
        self.faults.iter().find(|fault| fault.start <= now && now < fault.end)
    }

    /// Whether the store is connected, which it is unless every send fails.
    pub(crate) fn is_reachable(&self, now: SimTime) -> bool {
        self.fault(now).is_none_or(|fault| fault.gone < 1.0)
    }

    /// Whether every call succeeds instantly. Nothing would ever wait in a scheduler, so calls can skip it.
    pub(crate) fn is_ideal(&self) -> bool {
        let StoreSettings { delay, per_second, .. } = self.settings;
        delay == Micros::ZERO && per_second.is_none() && self.faults.is_empty()
    }

    /// Queues a call behind those of all the region's nodes, and returns its timing. `cost` is in plain charges.
    pub(crate) fn enqueue(&mut self, now: SimTime, cost: u32) -> CallTiming {
        let fate = self.draw_timing(now);
        let (Some(step), Some(per_second)) = (fate.step, self.settings.per_second) else {
            return fate;
        };
        let service_time = Micros(u64::from(cost) * 1_000_000 / u64::from(per_second));
        self.busy_until = self.busy_until.max(now + step) + service_time;
        let longer = self.busy_until.since(now + step);
        let responses = fate.responses.map(|after| Some(after? + longer));
        CallTiming { step: Some(step + longer), responses, ..fate }
    }

    /// Samples the timing of a call made now, without queueing or service time.
    pub(crate) fn draw_timing(&mut self, now: SimTime) -> CallTiming {
        let StoreSettings { delay, .. } = self.settings;
        let half = delay.divided_by(2);
        let good = CallTiming { step: Some(half), responses: [Some(delay), None], rejected: None };
        let none = CallTiming { step: None, responses: [None, None], rejected: None };
        let Some(fault) = self.fault(now).copied() else { return good };
        // Always draw the same number of values, so that changing a rate does not perturb later calls.
        let mut drawn = self.random.fraction();
        let stepped = self.random.fraction() < 0.5;
        let longer = Micros(self.random.exponential(fault.slow_by.0 as f64) as u64);
        let mut is = |share: f64| {
            drawn -= share;
            drawn < 0.0
        };
        if is(fault.never) {
            CallTiming { step: stepped.then_some(half), ..none }
        } else if is(fault.late) {
            CallTiming { responses: [Some(delay + fault.late_by), None], ..good }
        } else if is(fault.twice) {
            CallTiming {
                responses: [Some(delay), Some(delay + delay + Micros::from_millis(1))],
                ..good
            }
        } else if is(fault.slow) {
            let step = half + longer.divided_by(2);
            CallTiming { step: Some(step), responses: [Some(delay + longer), None], ..none }
        } else if is(fault.gone) {
            CallTiming { rejected: Some(Micros::ZERO), ..none }
        } else if is(fault.reject) {
            CallTiming { rejected: Some(delay), ..none }
        } else {
            good
        }
    }

    /// Returns the server that a node uses. `is_slow` says whether it is the last to notice a failover.
    pub(crate) fn server(&self, now: SimTime, is_slow: impl FnOnce() -> bool) -> ServerChoice {
        match &self.replaced {
            Some((_, until)) if now < *until && is_slow() => ServerChoice::Replaced,
            _ => ServerChoice::Current,
        }
    }

    /// The records of a server.
    pub(crate) fn table(&mut self, server: ServerChoice) -> &mut RecordTable {
        match (&mut self.replaced, server) {
            (Some((replaced, _)), ServerChoice::Replaced) => replaced,
            _ => &mut self.table,
        }
    }

    /// Reads a server's record of a key, unless it has expired.
    pub(crate) fn read<T>(
        &mut self,
        server: ServerChoice,
        key: &Key,
        now: StoreTime,
        read: impl FnOnce(&Record) -> T,
    ) -> Option<T> {
        self.table(server).change(key, now, |record| read(record))
    }

    /// Copies all records, for a failover to a replica of that age.
    pub(crate) fn save(&mut self, loss: usize) {
        self.saved.insert(loss, self.table.clone());
    }

    /// Rolls back to the snapshot for `loss`, or wipes the store, and begins a new epoch.
    ///
    /// The old server keeps running until `lingers`, if given. Any server still lingering from an earlier loss stops.
    pub(crate) fn lose_data(
        &mut self,
        loss: Option<usize>,
        now: StoreTime,
        lingers: Option<SimTime>,
    ) {
        let next = self.table.epoch().next_at(now);
        let saved = loss.and_then(|loss| self.saved.remove(&loss));
        let mut table = saved.unwrap_or_else(|| RecordTable::new(self.settings.records, next));
        table.begin_epoch(next, now);
        let replaced = std::mem::replace(&mut self.table, table);
        self.replaced = lingers.map(|until| (replaced, until));
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::store::{StoreCommand, StoreReply};

    use super::*;

    const FAULT: StoreFault = StoreFault {
        region: 0,
        start: SimTime(100),
        end: SimTime(200),
        late: 0.0,
        late_by: Micros::from_millis(50),
        twice: 0.0,
        never: 0.0,
        slow: 0.0,
        slow_by: Micros::from_millis(20),
        gone: 0.0,
        reject: 0.0,
    };

    fn store(fault: StoreFault) -> SimStore {
        let delay = Micros::from_millis(2);
        let settings = StoreSettings { delay, records: 10, ..StoreSettings::default() };
        SimStore::new(settings, vec![fault], StoreTime(1), RandomStream::new(7, "store", 0))
    }

    const GOOD: CallTiming = CallTiming {
        step: Some(Micros::from_millis(1)),
        responses: [Some(Micros::from_millis(2)), None],
        rejected: None,
    };

    #[test]
    fn calls_succeed_outside_fault_period() {
        let mut store = store(StoreFault { never: 1.0, ..FAULT });
        assert_eq!(store.draw_timing(SimTime(99)), GOOD);
        assert_eq!(store.draw_timing(SimTime(200)), GOOD);
    }

    #[test]
    fn faults_produce_expected_timing() {
        let fate = |fault| store(fault).draw_timing(SimTime(100));
        let late = fate(StoreFault { late: 1.0, ..FAULT });
        assert_eq!(late, CallTiming { responses: [Some(Micros::from_millis(52)), None], ..GOOD });
        let twice = fate(StoreFault { twice: 1.0, ..FAULT });
        assert_eq!(twice.responses, [Some(Micros::from_millis(2)), Some(Micros::from_millis(5))]);
        let none = CallTiming { step: None, responses: [None, None], rejected: None };
        let gone = fate(StoreFault { gone: 1.0, ..FAULT });
        assert_eq!(gone, CallTiming { rejected: Some(Micros::ZERO), ..none });
        let rejecting = fate(StoreFault { reject: 1.0, ..FAULT });
        assert_eq!(rejecting, CallTiming { rejected: Some(Micros::from_millis(2)), ..none });

        let mut never = store(StoreFault { never: 1.0, ..FAULT });
        let fates: Vec<_> = (0..1_000).map(|_| never.draw_timing(SimTime(100))).collect();
        assert!(fates.iter().all(|fate| fate.responses == [None, None]));
        let stepped = fates.iter().filter(|fate| fate.step.is_some()).count();
        assert!((430..570).contains(&stepped), "{stepped}");

        let mut slow = store(StoreFault { slow: 1.0, ..FAULT });
        let fates: Vec<_> = (0..1_000).map(|_| slow.draw_timing(SimTime(100))).collect();
        assert!(fates.iter().all(|fate| fate.step < fate.responses[0]));
        let too_slow =
            fates.iter().filter(|f| f.responses[0] > Some(Micros::from_millis(30))).count();
        assert!((180..320).contains(&too_slow), "a quarter is beyond the deadline: {too_slow}");
    }

    #[test]
    fn limited_throughput_queues_calls() {
        let mut store = store(StoreFault { never: 1.0, ..FAULT });
        store.settings.per_second = Some(1_000);
        let waits = |store: &mut SimStore, now| {
            store.enqueue(SimTime(now), 1).responses[0].map(|after| after.as_millis())
        };
        let first: Vec<_> = (0..3).map(|_| waits(&mut store, 300)).collect();
        assert_eq!(first, [Some(3), Some(4), Some(5)]);
        assert_eq!(waits(&mut store, 2_300), Some(4), "two of them are over");
        assert_eq!(waits(&mut store, 60_000), Some(3));

        store.enqueue(SimTime(90_000), 20);
        assert_eq!(waits(&mut store, 90_000), Some(23), "service time grows with cost");
    }

    #[test]
    fn replaced_server_lingers() {
        let mut store = store(FAULT);
        let epoch = |store: &mut SimStore, server| match store
            .table(server)
            .apply(&StoreCommand::new(Vec::new()), StoreTime(5))
        {
            Ok(StoreReply::Done { epoch, .. }) => epoch,
            other => panic!("{other:?}"),
        };
        assert_eq!(store.server(SimTime(0), || true), ServerChoice::Current);
        store.lose_data(None, StoreTime(7), Some(SimTime(1_000)));
        assert_eq!(store.server(SimTime(999), || true), ServerChoice::Replaced);
        assert_eq!(store.server(SimTime(999), || false), ServerChoice::Current);
        assert_eq!(store.server(SimTime(1_000), || true), ServerChoice::Current);
        assert_eq!(epoch(&mut store, ServerChoice::Replaced), StoreEpoch(1));
        assert_eq!(epoch(&mut store, ServerChoice::Current), StoreEpoch(1).next_at(StoreTime(7)));
        store.lose_data(None, StoreTime(9), None);
        assert_eq!(store.server(SimTime(999), || true), ServerChoice::Current);
    }

    #[test]
    fn unreachable_only_when_all_sends_fail() {
        let reachable = |gone, at| store(StoreFault { gone, ..FAULT }).is_reachable(SimTime(at));
        assert_eq!([99, 100, 199, 200].map(|at| reachable(1.0, at)), [true, false, false, true]);
        assert!(reachable(0.9, 100), "some calls pass");
    }

    #[test]
    fn faults_occur_at_configured_rates() {
        let mut store = store(StoreFault { late: 0.2, twice: 0.3, never: 0.1, ..FAULT });
        let fates: Vec<_> = (0..10_000).map(|_| store.draw_timing(SimTime(150))).collect();
        let share = |test: fn(&CallTiming) -> bool| fates.iter().filter(|f| test(f)).count();
        assert!(
            (1_850..2_150).contains(&share(|f| f.responses[0] == Some(Micros::from_millis(52))))
        );
        assert!((2_850..3_150).contains(&share(|f| f.responses[1].is_some())));
        assert!((900..1_100).contains(&share(|f| f.responses == [None, None])));
    }
}

//! A small world for the checkers' own tests: two regions, one node each, one global limit of 10 a second.

use tidegate_core::{
    counts::Tally,
    ids::{Caller, Key, LimitId},
    policy::{Consistency, OnStoreFailure},
    store::Counts,
    time::{ClusterTime, Micros, Window, WindowId},
};

use super::{Book, Charge, Checker, LifeFacts, Observation, RunFacts, SentSlot, StepOperation};
use crate::{
    queue::SimTime,
    scenario::{RunSchedule, StoreSettings},
    store::ServerChoice,
    subjects::CountedKey,
};

pub(super) const AT: SimTime = SimTime(2_500_000);
pub(super) const QUANTITY: u64 = 10;

/// The window that is current at [`AT`].
pub(super) const LABEL: WindowId = WindowId(102);

pub(super) fn book() -> Book {
    let window = Window::new(Micros::from_secs(1)).expect("in range");
    let key = CountedKey {
        key: Key { caller: Caller([1, 2]), limit: LimitId(3) },
        limit: "api/second".into(),
        caller: "everyone".into(),
        quantity: QUANTITY,
        later: Vec::new(),
        window,
        meters: Vec::new(),
        region: None,
        consistency: Consistency::Plain,
        enforced: true,
        on_store_failure: OnStoreFailure::Degrade,
    };
    let schedule = RunSchedule {
        window,
        load_start: SimTime(2_000_000),
        measured_from: SimTime(2_000_000),
        measured_to: SimTime(3_000_000),
        load_end: SimTime(3_500_000),
        end: SimTime(3_900_000),
        epoch: ClusterTime(100_000_000),
    };
    let facts = RunFacts {
        schedule,
        disturbed: Vec::new(),
        faulty: false,
        healed: schedule.load_start,
        recover_within: Micros::from_secs(8),
        roomy: true,
        store: StoreSettings::default(),
        steady: true,
        followed: usize::MAX,
        weights: vec![vec![1; 2]],
        reclaim_after: Micros::from_secs(30),
    };
    Book::new(vec![key], 2, facts)
}

/// Feeds a checker as in a real run, from two lives that have started.
pub(super) struct CheckerBench<C> {
    pub(super) book: Book,
    pub(super) checker: C,
    charged: [u64; 2],
}

impl<C: Checker> CheckerBench<C> {
    pub(super) fn new(book: Book, checker: C) -> Self {
        let mut bench = Self { book, checker, charged: [0; 2] };
        bench.observe(Observation::Started(LifeFacts { node: 0, region: 0, since: SimTime(0) }));
        bench.observe(Observation::Started(LifeFacts { node: 1, region: 1, since: SimTime(0) }));
        bench
    }

    pub(super) fn observe(&mut self, seen: Observation<'_>) {
        self.observe_at(AT, seen);
    }

    pub(super) fn observe_at(&mut self, at: SimTime, seen: Observation<'_>) {
        for window in self.book.record(at, &seen) {
            self.checker.close(&self.book, at, &window);
        }
        self.checker.observe(&self.book, at, &seen);
    }

    /// A node admits by its store's decision.
    pub(super) fn admit(&mut self, life: usize, cost: u64) {
        let charges = [Charge { key: 0, window_id: LABEL, cost }];
        let planned = self.book.mark();
        self.step(life, planned, cost);
        let store = Some(true);
        self.observe(Observation::Answered {
            life,
            planned,
            store,
            allowed: true,
            charges: &charges,
        });
    }

    /// A node admits without its store.
    pub(super) fn admit_without_store(&mut self, life: usize, cost: u64) {
        let charges = [Charge { key: 0, window_id: LABEL, cost }];
        let planned = self.book.mark();
        self.observe(Observation::Answered {
            life,
            planned,
            store: None,
            allowed: true,
            charges: &charges,
        });
    }

    /// A store charges, and its record has only its own charges.
    pub(super) fn step(&mut self, life: usize, planned: u64, cost: u64) {
        let region = self.book.lives[life].region;
        self.charged[region] += cost;
        self.step_at(ServerChoice::Current, life, planned, (cost, self.charged[region]));
    }

    /// A server charges, and its record then holds this much.
    pub(super) fn step_at(
        &mut self,
        server: ServerChoice,
        life: usize,
        planned: u64,
        (cost, holds): (u64, u64),
    ) {
        let steps = [StepOperation { key: 0, window_id: LABEL, cost, holds }];
        self.observe(Observation::StoreExecuted { life, planned, server, steps: &steps });
    }

    /// A node replicates its own count to the other.
    pub(super) fn replicate(&mut self, from: usize, to: usize, used: u64) {
        self.replicate_life(from, from, to, used);
    }

    /// A node replicates a life's count to the other.
    pub(super) fn replicate_life(&mut self, of: usize, from: usize, to: usize, used: u64) {
        let slots = [slot(of, used)];
        self.observe(Observation::Sent { from, to, slots: &slots });
        self.observe(Observation::Delivered { from, to, slots: &slots });
    }

    pub(super) fn view(&mut self, at: SimTime, life: usize, used: [u64; 2]) {
        let regions = used.map(|used| Counts { used, refunded: 0 });
        self.observe_at(
            at,
            Observation::Viewed { life, key: 0, window_id: LABEL, regions: &regions },
        );
    }

    /// Ends the run and counts the violations.
    pub(super) fn finish(mut self) -> u64 {
        let end = self.book.facts.schedule.end;
        self.checker.finish(&self.book, end);
        for window in self.book.close_all() {
            self.checker.close(&self.book, end, &window);
        }
        self.checker.violations().count
    }
}

pub(super) fn slot(life: usize, used: u64) -> SentSlot {
    let counts = Counts { used, refunded: 0 };
    SentSlot {
        life,
        key: 0,
        window_id: LABEL,
        tally: Tally { counts, offered: used },
        third_party: false,
    }
}

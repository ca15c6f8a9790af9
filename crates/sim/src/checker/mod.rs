//! Checkers: the properties of every run, one in each file.
//!
//! A checker watches and never drives: it receives what the world observed, keeps its own books, and records
//! violations. None of them queries an engine.

use std::fmt::Display;

use tidegate_core::{
    breaker::{BreakerTransition, CallOutcome},
    invariants::Invariant,
    store::{Counts, EpochTag},
    time::{ClusterTime, Micros, WindowId},
};

pub use availability::Availability;
pub use book::{Book, EntryBook, FallenEntry, LifeBook, LifeFacts, RunFacts, WindowBook};
pub use breaker::BreakerChecker;
pub use budget::BudgetChecker;
pub use clocks::ObservedClocks;
pub use conservation::Conservation;
pub use convergence::{Convergence, Losses};
pub use durability::Durability;
pub use gate::GateChecker;
pub use heal_time::HealTime;
pub use invariants::Invariants;
pub use liveness::Liveness;
pub use meter_bound::MeterBound;
pub use rights_bound::RightsBound;

use crate::{queue::SimTime, store::ServerChoice};

mod availability;
mod book;
mod breaker;
mod budget;
mod clocks;
mod conservation;
mod convergence;
mod durability;
mod gate;
mod heal_time;
mod invariants;
mod liveness;
mod meter_bound;
mod rights_bound;
#[cfg(test)]
mod testing;

/// Violations that are described; all are counted.
const VIOLATIONS_SHOWN_MAX: usize = 5;

/// Units of one key taken in one window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Charge {
    /// Which key.
    pub key: usize,
    /// In which window.
    pub window_id: WindowId,
    /// How much.
    pub cost: u64,
}

/// A charge that a store carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepOperation {
    /// Which key.
    pub key: usize,
    /// In which window.
    pub window_id: WindowId,
    /// The epoch of the entry that it has raised.
    pub epoch: EpochTag,
    /// The amount charged.
    pub cost: u64,
}

/// One entry of a store's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredEntry {
    /// In which window.
    pub window_id: WindowId,
    /// The region whose store has counted it.
    pub region: usize,
    /// The epoch of that store.
    pub epoch: EpochTag,
    /// How much.
    pub counts: Counts,
}

/// Something that the world observed. A *life* is one run of one node, numbered from 0.
#[derive(Debug, Clone, Copy)]
pub enum Observation<'a> {
    /// A node started. Lives start in the order of their numbers.
    Started(LifeFacts),
    /// A node died.
    Stopped {
        /// The life that ended.
        life: usize,
    },
    /// A store lost its memory, or a part of it. Its records are read next.
    StoreLost {
        /// The region.
        region: usize,
    },
    /// A store's clock was set forward: any of its records may expire early.
    StoreExpired,
    /// A store's record was read, after a step or as a sample.
    Stored {
        /// The region of the store.
        region: usize,
        /// Which of the region's servers.
        server: ServerChoice,
        /// Which key.
        key: usize,
        /// All entries of the record; none if there is no record.
        entries: &'a [StoredEntry],
        /// The window in which the step has admitted a request, if it has.
        admitted_in: Option<WindowId>,
    },
    /// A node received a reply that admitted a request.
    Cached {
        /// The life.
        life: usize,
        /// Which key.
        key: usize,
        /// The store's own entry in the reply.
        entry: StoredEntry,
        /// The net use of all entries in the reply.
        total: u64,
    },
    /// A store charged a sum that a node had admitted without it.
    SumWritten {
        /// The life.
        life: usize,
        /// The sum.
        charge: Charge,
        /// Whether the reply has reached the node.
        is_answered: bool,
    },
    /// A node sent false counts.
    Lied {
        /// The key of these counts.
        key: usize,
        /// In which window.
        window_id: WindowId,
    },
    /// A node received a frame with changes.
    Delivered {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
    },
    /// A node quarantined an honest peer.
    Quarantined {
        /// The life.
        life: usize,
        /// The peer.
        peer: usize,
    },
    /// A node accepted a frame whose bytes had changed on the way.
    CorruptFrameAccepted {
        /// The receiver.
        to: usize,
    },
    /// A store carried out a command.
    StoreExecuted {
        /// The life that sent it.
        life: usize,
        /// Which of the region's servers.
        server: ServerChoice,
        /// Its charges.
        steps: &'a [StepOperation],
    },
    /// An open store carried out an operation on rights that renew.
    Renewed {
        /// Which key.
        key: usize,
        /// The time in the command.
        shows: ClusterTime,
        /// The number of the request that it charged; 0: none.
        request: u64,
    },
    /// A client was admitted.
    Admitted {
        /// The number of its request.
        request: u64,
        /// What the request is charged.
        charges: &'a [Charge],
    },
    /// A request was answered.
    Answered {
        /// The life that answered.
        life: usize,
        /// The store's decision, if it was queried and answered in time.
        store: Option<bool>,
        /// Whether it may pass.
        allowed: bool,
        /// Whether it has an idempotency key.
        is_named: bool,
        /// What the request is charged.
        charges: &'a [Charge],
    },
    /// A request was refused although all regions together had enough quota for it.
    NeedlessRefusal {
        /// The life that refused it.
        life: usize,
        /// What the limits without room would have charged, as far as they are under rights.
        charges: &'a [Charge],
    },
    /// A client's refund was carried out, or may have been.
    Refunded {
        /// What.
        charges: &'a [Charge],
    },
    /// A region admitted a request whose cost is not known yet.
    StreamAdmitted {
        /// The region.
        region: usize,
        /// One of its keys.
        key: usize,
        /// In which window.
        window_id: WindowId,
    },
    /// A node answered a gateway that further use of a stream is written.
    UseConfirmed {
        /// The region.
        region: usize,
        /// That use.
        charge: Charge,
    },
    /// All streams of a key have ended, and no store or node has lost anything.
    StreamsEnded {
        /// What they have used.
        used: Charge,
        /// What all stores have counted.
        stored: u64,
    },
    /// A node's cluster time.
    Clock {
        /// The life.
        life: usize,
        /// The time that determines its windows.
        shows: ClusterTime,
    },
    /// A node's guard admitted a call to the store. A life's calls are numbered from 1.
    CallStarted {
        /// The life.
        life: usize,
    },
    /// A node's guard shed a call, because too many were waiting.
    Shed {
        /// The life.
        life: usize,
    },
    /// An admitted call has ended.
    CallEnded {
        /// The life.
        life: usize,
        /// Which of its calls.
        call: u64,
        /// The outcome that the breaker received.
        outcome: CallOutcome,
    },
    /// A node gained or lost its connection to the store.
    Connection {
        /// The life.
        life: usize,
        /// Whether there is one.
        reachable: bool,
    },
    /// A node's breaker opened or closed.
    BreakerChanged {
        /// The life.
        life: usize,
        /// What it did.
        change: BreakerTransition,
    },
    /// Two nodes are connected, perhaps again.
    PeersConnected {
        /// Their lives.
        lives: [usize; 2],
    },
    /// A request came to a region without a living node.
    Unanswered {
        /// Where it came.
        region: usize,
    },
    /// A broken invariant of an engine, as counted by the end of its life.
    InvariantBroken {
        /// The life.
        life: usize,
        /// Which.
        invariant: Invariant,
        /// How often.
        times: u64,
    },
    /// The last fault has ended.
    Healed,
    /// The load has ended, and no fault is active.
    Quiet,
    /// All nodes' clocks were sampled once more.
    Sampled {
        /// Nodes that are down, paused or not ready, and links that are down.
        unfit: usize,
    },
}

/// The violations that a checker found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Violations {
    /// How often.
    pub count: u64,
    /// Descriptions of the first few.
    pub messages: Vec<String>,
}

impl Violations {
    fn record(&mut self, at: SimTime, what: impl Display) {
        self.count += 1;
        if self.messages.len() < VIOLATIONS_SHOWN_MAX {
            self.messages.push(format!("at {:.3} s: {what}", at.0 as f64 / 1e6));
        }
    }
}

/// Checks one property.
pub trait Checker {
    /// Its name in reports.
    fn name(&self) -> &'static str;

    /// Handles an observation; `book` includes it already.
    fn observe(&mut self, book: &Book, at: SimTime, seen: &Observation<'_>);

    /// A window is over for good: nothing more will be admitted in it.
    fn close(&mut self, _book: &Book, _at: SimTime, _window: &WindowBook) {}

    /// The run is over; windows are closed after this.
    fn finish(&mut self, _book: &Book, _at: SimTime) {}

    /// The violations so far.
    fn violations(&self) -> &Violations;
}

/// All checkers of a run, and the book that they share.
pub struct Checkers {
    book: Book,
    durability: Durability,
    conservation: Conservation,
    gate: GateChecker,
    rights_bound: RightsBound,
    meter_bound: MeterBound,
    availability: Availability,
    liveness: Liveness,
    convergence: Convergence,
    invariants: Invariants,
    breaker: BreakerChecker,
    budget: BudgetChecker,
    reunion: HealTime,
}

impl Checkers {
    /// All checkers, with an empty book.
    pub fn new(book: Book) -> Self {
        Self {
            book,
            durability: Durability::default(),
            conservation: Conservation::default(),
            gate: GateChecker::default(),
            rights_bound: RightsBound::default(),
            meter_bound: MeterBound::default(),
            availability: Availability::default(),
            liveness: Liveness::default(),
            convergence: Convergence::default(),
            invariants: Invariants::default(),
            breaker: BreakerChecker::default(),
            budget: BudgetChecker::default(),
            reunion: HealTime::default(),
        }
    }

    /// The shared book.
    pub const fn book(&self) -> &Book {
        &self.book
    }

    /// From the end of the load until all stores had equal totals; `None` if they never did.
    pub fn converged_after(&self) -> Option<Micros> {
        self.convergence.after()
    }

    /// From the end of the last fault until everything was normal; `None` if there was no fault, or that never came.
    pub fn normal_after(&self) -> Option<Micros> {
        self.liveness.normal_after(&self.book)
    }

    /// Admissions that some store lacks at the end, and which of them another store has.
    pub const fn losses(&self) -> Losses {
        self.convergence.losses()
    }

    /// From the end of the last fault until every region had received changes of every other again; `None` if there was no
    /// fault, or some had not.
    pub fn heal_time(&self) -> Option<Micros> {
        self.reunion.after(&self.book)
    }

    /// Units admitted beyond what the limit's mode allows.
    pub const fn wrongly_admitted(&self) -> u64 {
        self.gate.excess() + self.rights_bound.excess() + self.meter_bound.excess()
    }

    /// The checker of buckets and sliding windows, which also measures them.
    pub const fn meter_bound(&self) -> &MeterBound {
        &self.meter_bound
    }

    /// The book, and every checker.
    fn parts(&mut self) -> (&mut Book, [&mut dyn Checker; 11]) {
        let Self {
            book,
            durability,
            conservation,
            gate,
            rights_bound,
            meter_bound,
            availability,
            liveness,
            convergence,
            invariants,
            breaker,
            budget,
            reunion: _,
        } = self;
        let checkers: [&mut dyn Checker; 11] = [
            durability,
            conservation,
            gate,
            rights_bound,
            meter_bound,
            availability,
            liveness,
            convergence,
            invariants,
            breaker,
            budget,
        ];
        (book, checkers)
    }

    /// Records an observation and passes it to every checker.
    pub fn observe(&mut self, at: SimTime, seen: &Observation<'_>) {
        let (book, checkers) = self.parts();
        let closed = book.record(at, seen);
        if !closed.is_empty() {
            for checker in checkers {
                closed.iter().for_each(|window| checker.close(book, at, window));
            }
        }
        // Frequent observations are passed only to the checkers that use them.
        let book = &self.book;
        match seen {
            Observation::Clock { .. } | Observation::Cached { .. } => return,
            Observation::StreamAdmitted { .. } | Observation::UseConfirmed { .. } => {
                return self.budget.observe(book, at, seen);
            }
            Observation::Refunded { .. } => {
                self.rights_bound.observe(book, at, seen);
                return self.meter_bound.observe(book, at, seen);
            }
            Observation::Renewed { .. } | Observation::Admitted { .. } => {
                return self.meter_bound.observe(book, at, seen);
            }
            Observation::Delivered { .. } => return self.reunion.observe(book, at, seen),
            Observation::StoreExecuted { .. } => {
                self.meter_bound.observe(book, at, seen);
                self.budget.observe(book, at, seen);
                return self.rights_bound.observe(book, at, seen);
            }
            Observation::Stored { .. } => {
                self.durability.observe(book, at, seen);
                self.conservation.observe(book, at, seen);
                return self.gate.observe(book, at, seen);
            }
            Observation::CallStarted { .. } | Observation::CallEnded { .. } => {
                return self.breaker.observe(book, at, seen);
            }
            Observation::NeedlessRefusal { .. } => {
                return self.availability.observe(book, at, seen);
            }
            Observation::Answered { .. } => {
                self.availability.observe(book, at, seen);
                self.conservation.observe(book, at, seen);
                self.gate.observe(book, at, seen);
                self.meter_bound.observe(book, at, seen);
                self.rights_bound.observe(book, at, seen);
                return self.liveness.observe(book, at, seen);
            }
            _ => {}
        }
        self.conservation.observe(book, at, seen);
        self.gate.observe(book, at, seen);
        self.meter_bound.observe(book, at, seen);
        self.rights_bound.observe(book, at, seen);
        self.availability.observe(book, at, seen);
        self.liveness.observe(book, at, seen);
        self.convergence.observe(book, at, seen);
        self.invariants.observe(book, at, seen);
        self.budget.observe(book, at, seen);
        self.breaker.observe(book, at, seen);
        self.reunion.observe(book, at, seen);
    }

    /// Ends the run: finishes every checker and closes every window.
    pub fn finish(&mut self, at: SimTime) {
        let (book, mut checkers) = self.parts();
        checkers.iter_mut().for_each(|checker| checker.finish(book, at));
        let closed = book.close_all();
        for checker in checkers {
            closed.iter().for_each(|window| checker.close(book, at, window));
        }
    }

    /// Every checker's name and its violations.
    pub fn results(&mut self) -> Vec<(&'static str, Violations)> {
        let (_, checkers) = self.parts();
        checkers.iter().map(|checker| (checker.name(), checker.violations().clone())).collect()
    }
}

//! The record that all checkers share: which node admitted what, and which counts each node received.
//!
//! It is filled from the answers to clients and from the frames on the wire, never from an engine. A key's newest few
//! windows are open; an older one is closed and judged.

use std::collections::VecDeque;

use tidegate_core::{
    policy::Consistency,
    store::Counts,
    time::{Micros, WindowId},
};

use super::{Charge, Observation, StepOperation, clocks::ObservedClocks};
use crate::{
    queue::SimTime,
    scenario::{RunSchedule, StoreSettings},
    store::ServerChoice,
    subjects::CountedKey,
};

/// A window stays open until every node's clock is this many windows further: all of its counts should have arrived by
/// then.
const OPEN_MAX: u64 = 3;
/// How long a record outlives its last step at least, besides a window. A step is carried out at most half a second
/// after its window's end, and a record is kept for a window and a second after that end.
const RECORD_AFTER: Micros = Micros::from_millis(500);
/// Open windows per key, at most, whatever the clocks show.
const WINDOWS_MAX: usize = 256;
/// Recent changes that are kept per window and receiver. A store call lasts some hundred milliseconds, in which no node
/// receives as many.
const NEWS_MAX: usize = 4_096;

/// One life: one run of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LifeFacts {
    /// Which node.
    pub node: usize,
    /// Its region.
    pub region: usize,
    /// When it began.
    pub since: SimTime,
}

/// Facts about a run that are known beforehand.
#[derive(Debug, Clone)]
pub struct RunFacts {
    /// The times of the run.
    pub schedule: RunSchedule,
    /// Times in which counts may not be replicated as usual, with the time to recover from that.
    pub disturbed: Vec<(SimTime, SimTime)>,
    /// Whether there are faults that end again.
    pub faulty: bool,
    /// When the last fault has ended; not before the load begins.
    pub healed: SimTime,
    /// How soon after that everything must be normal.
    pub recover_within: Micros,
    /// Whether stores have room for every key.
    pub roomy: bool,
    /// Settings of the stores and their guards.
    pub store: StoreSettings,
    /// Whether clocks and configurations never change, and stores carry out every command, if they lose nothing.
    pub steady: bool,
    /// How many keys, from the first on, are followed through every frame. The book has no windows of others.
    pub followed: usize,
    /// Each region's weight for limits under rights, by configuration.
    pub weights: Vec<Vec<u32>>,
    /// How long a node waits after its start for regions without any counts from them.
    pub reclaim_after: Micros,
}

impl RunFacts {
    /// When everything must be normal again.
    pub fn recovered(&self) -> SimTime {
        self.healed + self.recover_within
    }

    /// The quota of an `eventual` limit that a life must leave to regions that have not sent it any counts themselves.
    /// `received` are their counts as others sent them.
    fn kept(
        &self,
        (key, window_id): (&CountedKey, WindowId),
        age: Micros,
        met: &[bool],
        received: &[u64],
    ) -> u64 {
        // The node's own clock may run fast.
        let waits = age + age.divided_by(100) < self.reclaim_after;
        if key.consistency != Consistency::Eventual || key.region.is_some() || !waits {
            return 0;
        }
        self.left_to(key.min_quantity(window_id), received, |region| !met[region])
    }

    /// The least quota to be left to some regions, whatever configuration is in force: their shares by weight, less the
    /// use `known` of them.
    fn left_to(&self, quantity: u64, known: &[u64], is_one: impl Fn(usize) -> bool) -> u64 {
        let of = |weights: &Vec<u32>| -> u64 {
            let total: u128 = weights.iter().map(|weight| u128::from(*weight)).sum();
            let part =
                |weight: u32| (u128::from(quantity) * u128::from(weight) / total.max(1)) as u64;
            let theirs = weights.iter().zip(known).enumerate().filter(|(at, _)| is_one(*at));
            theirs.map(|(_, (weight, known))| part(*weight).saturating_sub(*known)).sum()
        };
        self.weights.iter().map(of).min().unwrap_or_default()
    }
}

/// A life received newer counts.
#[derive(Debug, Clone, Copy)]
struct KnowledgeChange {
    mark: u64,
    /// The life that they are of.
    life: usize,
    /// By how much its known net use grew.
    grew: i64,
}

/// One life's view of a window: the counts that it received, and its own.
#[derive(Debug, Clone, Default)]
struct WindowKnowledge {
    /// By life.
    counts: Vec<Counts>,
    recent: VecDeque<KnowledgeChange>,
}

/// One operation of a step that a store carried out, with what the book derives from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepAudit {
    /// The operation.
    pub step: StepOperation,
    /// The counts of all other relevant regions that the node had received.
    pub others: u64,
    /// The least that the record must have had before the charge: all charges since the store was last empty, and all
    /// use of its region that any requesting node had known.
    pub record: u64,
    /// Whether there were refunds in the window.
    pub refunds: bool,
    /// The quota that the node must leave to regions that have not sent it anything since it started.
    pub kept: u64,
}

/// The last step that admitted something in a window, of one region.
#[derive(Debug, Clone, Default)]
pub struct LastStep {
    /// The counts that the node had received, by region.
    pub received: Vec<u64>,
    /// Charges that the region's stores had accepted and its record had lost.
    pub forgotten: u64,
}

/// The book of one window of one key.
#[derive(Debug, Clone)]
pub struct WindowBook {
    /// Which key.
    pub key: usize,
    /// Which window.
    pub window_id: WindowId,
    /// The admissions and refunds of each life.
    pub counts: Vec<Counts>,
    /// The part of it that was admitted without a store.
    pub without_store: u64,
    /// Refunds that the store may have made, and that no life has counted.
    pub uncounted: u64,
    /// Units that late settlements charged without an admission.
    pub charged_late: u64,
    /// When something was first and last charged or admitted in it.
    pub used: Option<(SimTime, SimTime)>,
    /// By region.
    pub last_step: Vec<Option<LastStep>>,
    /// Charges that stores accepted, less refunds, by region.
    agreed: Vec<u64>,
    /// Units admitted to clients, less their refunds; and the peak of that.
    now: u64,
    peak: u64,
    /// Refunds, by region.
    given_back: Vec<u64>,
    /// The least that the stores' records hold, by region.
    record: Vec<u64>,
    /// The least that the records of replaced but running servers hold, by region.
    replaced: Vec<u64>,
    /// When a store last carried out a step in it, by region.
    touched: Vec<SimTime>,
    /// Copies of the record, by the loss that will restore them: what the store will hold again, and the region's
    /// refunds until then.
    saved: Vec<(usize, u64, u64)>,
    heard: Vec<WindowKnowledge>,
}

fn at_least<T: Default + Clone>(list: &mut Vec<T>, place: usize) -> &mut T {
    if list.len() <= place {
        list.resize(place + 1, T::default());
    }
    &mut list[place]
}

impl WindowBook {
    fn new(key: usize, window_id: WindowId, regions: usize) -> Self {
        Self {
            key,
            window_id,
            counts: Vec::new(),
            without_store: 0,
            uncounted: 0,
            charged_late: 0,
            used: None,
            last_step: vec![None; regions],
            agreed: vec![0; regions],
            now: 0,
            peak: 0,
            given_back: vec![0; regions],
            record: vec![0; regions],
            replaced: vec![0; regions],
            touched: vec![SimTime(0); regions],
            saved: Vec::new(),
            heard: Vec::new(),
        }
    }

    /// A life's admissions and refunds.
    pub fn counts_of(&self, life: usize) -> Counts {
        self.counts.get(life).copied().unwrap_or_default()
    }

    /// The admissions of all lives, less their refunds.
    pub fn net(&self) -> u64 {
        self.counts.iter().map(|counts| counts.net()).sum()
    }

    /// The most that clients ever had at a time: admitted and not refunded.
    pub const fn most(&self) -> u64 {
        self.peak
    }

    fn has_refunds(&self) -> bool {
        self.given_back.iter().any(|given_back| *given_back > 0)
    }

    fn use_at(&mut self, at: SimTime) {
        let first = self.used.map_or(at, |(first, _)| first);
        self.used = Some((first, at));
    }

    /// The counts of one life that another one has received.
    pub fn counts_known_to(&self, listener: usize, of: usize) -> Counts {
        let heard = self.heard.get(listener).and_then(|heard| heard.counts.get(of));
        heard.copied().unwrap_or_default()
    }

    /// `listener` receives the counts of life `of`.
    fn learn(&mut self, mark: u64, listener: usize, of: usize, counts: Counts) {
        let heard = at_least(&mut self.heard, listener);
        let known = at_least(&mut heard.counts, of);
        let before = std::mem::replace(known, known.max(counts));
        if *known != before {
            let grew = known.net().cast_signed() - before.net().cast_signed();
            heard.recent.push_back(KnowledgeChange { mark, life: of, grew });
            if heard.recent.len() > NEWS_MAX {
                heard.recent.pop_front();
            }
        }
    }

    /// Writes to `received` the use of each region that `knower` had received when the book stood at `mark`.
    fn known_at(
        &self,
        lives: &[LifeFacts],
        regions: usize,
        knower: usize,
        mark: u64,
        received: &mut Vec<u64>,
    ) {
        received.clear();
        received.resize(regions, 0);
        let Some(heard) = self.heard.get(knower) else { return };
        for (life, counts) in heard.counts.iter().enumerate() {
            received[lives[life].region] += counts.net();
        }
        // Subtracts the changes since then, the newest first.
        for news in heard.recent.iter().rev().take_while(|news| news.mark > mark) {
            let received = &mut received[lives[news.life].region];
            *received = received.saturating_add_signed(-news.grew);
        }
    }
}

/// The record that all checkers share.
#[derive(Debug)]
pub struct Book {
    /// The keys that are counted.
    pub keys: Vec<CountedKey>,
    /// How many regions there are.
    pub regions: usize,
    /// Facts that are known beforehand.
    pub facts: RunFacts,
    /// Every life so far.
    pub lives: Vec<LifeFacts>,
    /// Whether it is running, by life.
    pub alive: Vec<bool>,
    /// The operations of the last step, or of the last answer without the store.
    pub step_audits: Vec<StepAudit>,
    /// The clocks of the nodes.
    pub clocks: ObservedClocks,
    /// The regions from which a life has received counts, by life.
    met: Vec<Vec<bool>>,
    /// Open windows by key, oldest first.
    open: Vec<Vec<WindowBook>>,
    /// Windows before this one are closed for good, by key. Counts in them, of a node whose clock is further behind,
    /// are not judged.
    closed_below: Vec<WindowId>,
    mark: u64,
    /// The counts that the last requesting node had received, by region: a buffer that is reused.
    received: Vec<u64>,
}

impl Book {
    /// An empty book.
    pub fn new(keys: Vec<CountedKey>, regions: usize, facts: RunFacts) -> Self {
        let open = vec![Vec::new(); keys.len()];
        let closed_below = vec![WindowId(0); keys.len()];
        let (lives, alive, weighed, received) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let clocks = ObservedClocks::default();
        Self {
            keys,
            regions,
            facts,
            lives,
            alive,
            step_audits: weighed,
            clocks,
            met: Vec::new(),
            open,
            closed_below,
            mark: 0,
            received,
        }
    }

    /// The number of changes that lives have received: it dates what each knew.
    pub const fn mark(&self) -> u64 {
        self.mark
    }

    /// An open window.
    pub fn window(&self, key: usize, window_id: WindowId) -> Option<&WindowBook> {
        self.open[key].iter().rev().find(|window| window.window_id == window_id)
    }

    /// All open windows.
    pub fn windows(&self) -> impl Iterator<Item = &WindowBook> {
        self.open.iter().flatten()
    }

    /// The lives of a region.
    pub fn lives_of(&self, region: usize) -> impl Iterator<Item = usize> {
        self.lives.iter().enumerate().filter(move |(_, l)| l.region == region).map(|(n, _)| n)
    }

    /// A region's admissions and refunds in a window.
    pub fn counts_in(&self, window: &WindowBook, region: usize) -> Counts {
        let lives = self.lives_of(region).map(|life| window.counts_of(life));
        lives.fold(Counts::default(), Counts::plus)
    }

    /// The counts of a life that any living node has: what none has is lost.
    pub fn known_of(&self, window: &WindowBook, life: usize) -> Counts {
        if self.alive[life] {
            return window.counts_of(life);
        }
        let living = (0..self.lives.len()).filter(|n| self.alive[*n]);
        living.map(|n| window.counts_known_to(n, life)).fold(Counts::default(), Counts::max)
    }

    /// Whether a life receives another's counts of a key at all.
    pub fn receives_counts(&self, key: usize, listener: usize, of: usize) -> bool {
        let same_region = self.lives[listener].region == self.lives[of].region;
        listener != of && self.alive[listener] && (same_region || self.keys[key].region.is_none())
    }

    /// Whether a life must receive another's counts of a window: it must have run for all of it.
    pub fn must_receive(&self, window: &WindowBook, listener: usize, of: usize) -> bool {
        let first = window.used.map_or(SimTime(0), |(first, _)| first);
        self.receives_counts(window.key, listener, of) && self.lives[listener].since <= first
    }

    /// Whether no fault was active from a window's first use until its counts had to have arrived, and nodes' clocks
    /// agreed on windows.
    pub fn undisturbed(&self, window: &WindowBook) -> bool {
        let Some((start, last)) = window.used else { return true };
        let end = last + self.facts.schedule.converge_within();
        self.facts.disturbed.iter().all(|(from, to)| *to <= start || end <= *from)
            && self.clocks.agree(self.keys[window.key].window, start, end)
    }

    /// Whether a window is the current or the next one by a life's clock; true if the clock is not known.
    pub fn is_live(&self, key: usize, window_id: WindowId, life: usize, at: SimTime) -> bool {
        let Some(time) = self.clocks.time_of(life, &self.facts.schedule, at) else { return true };
        let current = self.keys[key].window.id_at(time);
        window_id == current || window_id == current.next()
    }

    /// The oldest window of a key that is not over for every node.
    fn oldest(&self, key: usize, window_id: WindowId) -> WindowId {
        let open = &self.open[key];
        let newest = open.last().map_or(window_id, |window| window.window_id.max(window_id));
        // Where clocks differ, a window is over when it is over by the slowest one.
        let behind = self.clocks.earliest(&self.alive, &self.facts.schedule);
        let behind = behind.map_or(newest, |time| self.keys[key].window.id_at(time).min(newest));
        let too_many =
            open.len().checked_sub(WINDOWS_MAX).map_or(WindowId(0), |n| open[n].window_id);
        WindowId(behind.0.saturating_sub(OPEN_MAX)).max(too_many).max(self.closed_below[key])
    }

    /// Whether a window may still be recorded in.
    pub fn is_open(&self, key: usize, window_id: WindowId) -> bool {
        window_id >= self.oldest(key, window_id)
    }

    fn window_mut(
        &mut self,
        key: usize,
        window_id: WindowId,
        closed: &mut Vec<WindowBook>,
    ) -> Option<&mut WindowBook> {
        if key >= self.facts.followed {
            return None;
        }
        // The newest window is never closed; almost everything is about it.
        if self.open[key].last().is_some_and(|newest| newest.window_id == window_id) {
            return self.open[key].last_mut();
        }
        let oldest = self.oldest(key, window_id);
        let open = &mut self.open[key];
        let place = open.binary_search_by_key(&window_id, |window| window.window_id);
        if window_id >= oldest
            && let Ok(place) = place
        {
            return open.get_mut(place);
        }
        // For good: a clock that falls further behind reopens none of them, since charges in the meantime were not
        // recorded.
        let old = open.partition_point(|window| window.window_id < oldest);
        self.closed_below[key] = oldest;
        closed.extend(open.drain(..old));
        if window_id < oldest {
            return None;
        }
        let place = open.partition_point(|window| window.window_id < window_id);
        open.insert(place, WindowBook::new(key, window_id, self.regions));
        open.get_mut(place)
    }

    /// Records an observation. Returns the windows that it closes.
    pub(super) fn record(&mut self, at: SimTime, seen: &Observation<'_>) -> Vec<WindowBook> {
        let mut closed = Vec::new();
        match *seen {
            Observation::Started(life) => {
                self.lives.push(life);
                self.alive.push(true);
                let met = (0..self.regions).map(|region| region == life.region);
                self.met.push(met.collect());
            }
            Observation::Stopped { life } => self.alive[life] = false,
            Observation::Clock { life, shows } => {
                self.clocks.note(life, &self.facts.schedule, at, shows);
            }
            Observation::Sampled { .. } => self.clocks.compare(&self.alive, at),
            Observation::Delivered { from, to, slots } => {
                self.mark += 1;
                self.met[to][self.lives[from].region] = true;
                let mark = self.mark;
                for slot in slots {
                    if let Some(window) = self.window_mut(slot.key, slot.window_id, &mut closed) {
                        window.learn(mark, to, slot.life, slot.tally.counts);
                    }
                }
            }
            Observation::StoreExecuted { life, planned, server, steps } => {
                self.step(at, (life, planned), server, steps, &mut closed);
            }
            Observation::Answered { life, planned, store, allowed: true, charges } => {
                self.step_audits.clear();
                if store.is_none() {
                    charges.iter().for_each(|charge| self.audit_answer(at, life, planned, charge));
                }
                self.mark += 1;
                let mark = self.mark;
                for charge in charges {
                    if let Some(window) = self.window_mut(charge.key, charge.window_id, &mut closed)
                    {
                        let counts = at_least(&mut window.counts, life);
                        counts.used += charge.cost;
                        let counts = *counts;
                        window.use_at(at);
                        window.now += charge.cost;
                        window.peak = window.peak.max(window.now);
                        window.without_store += if store.is_none() { charge.cost } else { 0 };
                        window.learn(mark, life, life, counts);
                    }
                }
            }
            Observation::Refunded { life, charges, counted } => {
                self.mark += 1;
                let (mark, region) = (self.mark, self.lives[life].region);
                for charge in charges {
                    if let Some(window) = self.window_mut(charge.key, charge.window_id, &mut closed)
                    {
                        let counts = at_least(&mut window.counts, life);
                        counts.refunded += if counted { charge.cost } else { 0 };
                        let counts = *counts;
                        window.uncounted += if counted { 0 } else { charge.cost };
                        window.use_at(at);
                        window.now = window.now.saturating_sub(charge.cost);
                        window.given_back[region] += charge.cost;
                        // The store may include the refund from now on.
                        let (agreed, record) = (&mut window.agreed, &mut window.record);
                        for held in [agreed, record, &mut window.replaced] {
                            held[region] = held[region].saturating_sub(charge.cost);
                        }
                        window.learn(mark, life, life, counts);
                    }
                }
            }
            Observation::RefundCounted { life, charges } => {
                self.mark += 1;
                let mark = self.mark;
                for charge in charges {
                    if let Some(window) = self.window_mut(charge.key, charge.window_id, &mut closed)
                    {
                        let counts = at_least(&mut window.counts, life);
                        counts.refunded += charge.cost;
                        let counts = *counts;
                        window.uncounted = window.uncounted.saturating_sub(charge.cost);
                        window.use_at(at);
                        window.learn(mark, life, life, counts);
                    }
                }
            }
            Observation::ChargedLate { life, charge } => {
                self.mark += 1;
                let mark = self.mark;
                if let Some(window) = self.window_mut(charge.key, charge.window_id, &mut closed) {
                    let counts = at_least(&mut window.counts, life);
                    counts.used += charge.cost;
                    let counts = *counts;
                    window.charged_late += charge.cost;
                    window.use_at(at);
                    window.learn(mark, life, life, counts);
                }
            }
            Observation::StoreSaved { region, loss } => {
                for window in self.open.iter_mut().flatten() {
                    let record = window.record[region];
                    window.saved.push((loss, record, window.given_back[region]));
                }
            }
            Observation::StoreExpired { region } => {
                for window in self.open.iter_mut().flatten() {
                    (window.record[region], window.replaced[region]) = (0, 0);
                }
            }
            Observation::StoreLost { region, kept } => {
                for window in self.open.iter_mut().flatten() {
                    let held = window.saved.iter().find(|(loss, ..)| Some(*loss) == kept);
                    // Nodes remember the refunds since then.
                    let left = |(_, record, given_back): &(usize, u64, u64)| {
                        record.saturating_sub(window.given_back[region] - given_back)
                    };
                    let left = held.map_or(0, left);
                    window.replaced[region] = std::mem::replace(&mut window.record[region], left);
                }
            }
            _ => {}
        }
        closed
    }

    /// Audits an admission without the store. It must respect what the node knows now of its own region, and what it
    /// knew of the others when it planned.
    fn audit_answer(&mut self, at: SimTime, life: usize, planned: u64, charge: &Charge) {
        let Some(window) = self.window(charge.key, charge.window_id) else { return };
        let region = self.lives[life].region;
        let known = |mark: u64| {
            let mut received = Vec::new();
            window.known_at(&self.lives, self.regions, life, mark, &mut received);
            received
        };
        let (record, received) = (known(self.mark)[region], known(planned));
        let regional = self.keys[charge.key].region.is_some();
        let others = if regional { 0 } else { received.iter().sum::<u64>() - received[region] };
        let Charge { key, window_id, cost } = *charge;
        let step = StepOperation { key, window_id, cost, holds: record + cost };
        let refunds = window.has_refunds();
        let age = at.since(self.lives[life].since);
        let kept = self.facts.kept((&self.keys[key], window_id), age, &self.met[life], &received);
        self.step_audits.push(StepAudit { step, others, record, refunds, kept });
    }

    fn step(
        &mut self,
        at: SimTime,
        (life, planned): (usize, u64),
        server: ServerChoice,
        steps: &[StepOperation],
        closed: &mut Vec<WindowBook>,
    ) {
        self.step_audits.clear();
        let (region, regions) = (self.lives[life].region, self.regions);
        let followed = self.facts.followed;
        for step in steps.iter().filter(|step| step.key < followed) {
            self.window_mut(step.key, step.window_id, closed);
            let facts = &self.keys[step.key];
            let (regional, quantity) = (facts.region.is_some(), facts.min_quantity(step.window_id));
            let ends = facts.window.end(step.window_id);
            let length = facts.window.kept_until(ends).since(ends) + RECORD_AFTER;
            let Self { lives, open, step_audits: weighed, received, met, facts: all, .. } = self;
            let Some(window) =
                open[step.key].iter_mut().rev().find(|w| w.window_id == step.window_id)
            else {
                continue;
            };
            window.known_at(lives, regions, life, planned, received);
            let age = at.since(lives[life].since);
            let kept = all.kept((facts, step.window_id), age, &met[life], received);
            // A record outlives the last step by a window at least, but not for ever. A region that restarts as a
            // whole, with a clock that is behind, may return to a window whose record the store has removed.
            let touched = std::mem::replace(&mut window.touched[region], at);
            if at.since(touched) > length {
                (window.record[region], window.replaced[region]) = (0, 0);
            }
            let held = match server {
                ServerChoice::Current => &mut window.record[region],
                ServerChoice::Replaced => &mut window.replaced[region],
            };
            // Counts of the region that others sent weigh no more than the quantity: that refuses as surely. What was
            // known at planning may have been refunded.
            let known = received[region].min(quantity).saturating_sub(window.given_back[region]);
            let record = (*held).max(known);
            *held = record + step.cost;
            let held = *held;
            let all: u64 = received.iter().sum();
            let others = if regional { 0 } else { all - received[region] };
            let refunds = window.has_refunds();
            weighed.push(StepAudit { step: *step, others, record, refunds, kept });
            window.agreed[region] += step.cost;
            if step.cost > 0 {
                window.use_at(at);
                let forgotten = window.agreed[region].saturating_sub(held);
                // Reuses the previous entry: there is one for every admission.
                let last = window.last_step[region].get_or_insert_default();
                last.received.clone_from(received);
                last.forgotten = forgotten;
            }
        }
    }

    /// Closes every window.
    pub(super) fn close_all(&mut self) -> Vec<WindowBook> {
        self.open.iter_mut().flat_map(std::mem::take).collect()
    }
}

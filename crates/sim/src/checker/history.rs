//! The record that all checkers share: what clients were admitted for, and what each store has counted.
//!
//! It is filled from the answers to clients and from the stores' records, never from an engine. A key's newest few
//! windows are open; an older one is closed and judged.

use tidegate_core::{
    store::Counts,
    time::{Micros, WindowId},
};

use super::{
    EntryId, Observation, StoredEntry,
    clocks::ObservedClocks,
    losses::{self, RegionLosses},
    quiet::BusyRegions,
};
use crate::{
    meter::MeterKind,
    queue::SimTime,
    scenario::{RunSchedule, StoreSettings},
    store::ServerChoice,
    subjects::CountedKey,
};

/// A window stays open until every node's clock is this many windows further: all of its counts should have arrived by
/// then.
const MAX_OPEN: u64 = 3;
/// The shortest window that the sweep reads.
const MIN_SWEPT: Micros = Micros::from_secs(5);
/// Open windows per key, at most, whatever the clocks show.
const MAX_WINDOWS: usize = 256;

/// One life: one run of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IncarnationMetadata {
    pub node: usize,
    pub region: usize,
}

/// Facts about a run that are known beforehand.
#[derive(Debug, Clone, Default)]
pub(crate) struct RunMetadata {
    /// The times of the run.
    pub schedule: RunSchedule,
    /// Times in which counts may not be replicated as usual, with the time to recover from that.
    pub disturbed: Vec<(SimTime, SimTime)>,
    /// Times in which a store fails or has just lost its memory, with the time to recover from that.
    pub store_failures: Vec<(SimTime, SimTime)>,
    /// Whether there are faults that end again.
    pub faulty: bool,
    /// When the last fault has ended; not before the load begins.
    pub healed: SimTime,
    /// How soon after that everything must be normal.
    pub recover_within: Micros,
    /// Whether stores have room for every key.
    pub roomy: bool,
    /// Whether the nodes' caches have room for every key.
    pub caches_all: bool,
    /// Whether caches or outboxes may drop changes, even without a fault.
    pub may_overflow: bool,
    /// Settings of the stores and their guards.
    pub store: StoreSettings,
    /// Whether clocks and configurations never change, and stores carry out every command, if they lose nothing.
    pub steady: bool,
    /// How many keys, from the first on, are followed through every step. The book has no windows of others.
    pub followed: usize,
    /// Each region's weight for `strict` limits, by configuration.
    pub weights: Vec<Vec<u32>>,
    /// The start and end of every fault, and the time of every change of weights.
    pub fault_periods: Vec<(SimTime, SimTime)>,
    /// Whether a store's clock is ever set, or is wrong by enough to suspend `strict` limits.
    pub has_wrong_clocks: bool,
}

impl RunMetadata {
    /// Whether a region has a share of `strict` limits in every configuration.
    pub(crate) fn is_permanent(&self, region: usize) -> bool {
        self.weights.iter().all(|weights| weights[region] > 0)
    }

    /// When everything must be normal again.
    pub(crate) fn recovered(&self) -> SimTime {
        self.healed + self.recover_within
    }
}

/// The book of one entry: the counts of one region's store in one epoch.
#[derive(Debug, Clone)]
pub(crate) struct EntryHistory {
    pub id: EntryId,
    /// Units that the store has charged to it.
    pub charged: u64,
    /// Each store's copy, by region.
    pub stored: Vec<Counts>,
    /// The most use that a reply has shown to a life, by life.
    pub cached: Vec<u64>,
}

/// What one life has of a window.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct IncarnationHistory {
    /// The largest total in a reply that admitted a request.
    pub total: u64,
    /// Units that it has admitted without its store.
    pub without_store: u64,
    /// The part of them under idempotency keys. The store may have charged these already.
    pub named: u64,
    /// The part of them that it must not write, because the store has charged them or never replied.
    pub charged_late: u64,
    /// Units that it must refund, because the store charged them after it had denied the client.
    pub overcharged: u64,
    /// Units that the store has charged for its sums.
    pub written: u64,
    /// The part of them whose reply was lost.
    pub unanswered: u64,
}

impl IncarnationHistory {
    /// Units that it has admitted and that its store certainly lacks.
    pub(crate) const fn unwritten(&self) -> u64 {
        self.without_store.saturating_sub(self.named + self.charged_late + self.written)
    }
}

/// A store's copy of an entry has fallen.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FallenEntry {
    /// The entry, as the store has it now.
    pub entry: StoredEntry,
    /// What the store had before.
    pub before: Counts,
}

/// The book of one window of one key.
#[derive(Debug, Clone, Default)]
pub(crate) struct WindowHistory {
    pub key: usize,
    pub window_id: WindowId,
    /// The entries of all regions and epochs.
    pub entries: Vec<EntryHistory>,
    /// By life.
    pub incarnations: Vec<IncarnationHistory>,
    /// When something was first and last charged, admitted or carried into it.
    pub used: Option<(SimTime, SimTime)>,
    /// Whether any unit was refunded.
    pub has_refunds: bool,
    /// Whether a node has sent false counts of it.
    pub has_lies: bool,
    /// Whether a store's clock was set forward. Its record may then expire early, which is like an eviction.
    pub may_expire: bool,
    /// Whether a store has lost its memory since the first use.
    pub has_lost: bool,
    /// Units admitted to clients, less their refunds.
    pub net_admitted: u64,
}

pub(super) fn get_or_grow<T: Default + Clone>(list: &mut Vec<T>, index: usize) -> &mut T {
    if list.len() <= index {
        list.resize(index + 1, T::default());
    }
    &mut list[index]
}

impl WindowHistory {
    /// Units that all lives have admitted without their stores.
    pub(crate) fn without_store(&self) -> u64 {
        self.incarnations.iter().map(|incarnation| incarnation.without_store).sum()
    }

    /// The sum of the entries in a region's store.
    pub(crate) fn stored_in(&self, region: usize) -> Counts {
        self.entries.iter().map(|entry| entry.stored[region]).fold(Counts::default(), Counts::plus)
    }

    /// The book of an entry.
    pub(crate) fn entry(&self, id: EntryId) -> Option<&EntryHistory> {
        self.entries.iter().find(|entry| entry.id == id)
    }

    fn entry_mut(&mut self, id: EntryId, regions: usize) -> &mut EntryHistory {
        let known = self.entries.iter().position(|entry| entry.id == id);
        let at = known.unwrap_or_else(|| {
            let stored = vec![Counts::default(); regions];
            self.entries.push(EntryHistory { id, charged: 0, stored, cached: Vec::new() });
            self.entries.len() - 1
        });
        &mut self.entries[at]
    }

    fn record_late_charge(&mut self, at: SimTime, incarnation: usize, allowed: bool, cost: u64) {
        self.use_at(at);
        let known = get_or_grow(&mut self.incarnations, incarnation);
        if allowed {
            known.charged_late += cost;
        } else {
            known.overcharged += cost;
            self.has_refunds = true;
        }
    }

    fn use_at(&mut self, at: SimTime) {
        let first = self.used.map_or(at, |(first, _)| first);
        self.used = Some((first, at));
    }
}

/// The record that all checkers share.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The keys that are counted.
    pub keys: Vec<CountedKey>,
    /// How many regions there are.
    pub regions: usize,
    /// Facts that are known beforehand.
    pub metadata: RunMetadata,
    /// Every life so far.
    pub incarnations: Vec<IncarnationMetadata>,
    /// Whether it is running, by life.
    pub alive: Vec<bool>,
    /// The loss history of each region.
    pub losses: Vec<RegionLosses>,
    pub(super) busy: BusyRegions,
    /// When a node last failed to use its store. Open circuit breakers outlast the fault that caused them.
    last_store_failure: SimTime,
    /// Windows whose use begins before this may expire early too.
    expires_until: SimTime,
    /// The entries that had fallen in the last record that was read, although they still count.
    pub fallen: Vec<FallenEntry>,
    /// The clocks of the nodes.
    pub clocks: ObservedClocks,
    /// Open windows by key, oldest first.
    open: Vec<Vec<WindowHistory>>,
    /// Windows before this one are closed for good, by key. Counts in them, of a node whose clock is further behind,
    /// are not judged.
    closed_below: Vec<WindowId>,
}

impl History {
    /// An empty book.
    pub(crate) fn new(keys: Vec<CountedKey>, regions: usize, metadata: RunMetadata) -> Self {
        let followed = keys.len().min(metadata.followed);
        Self {
            keys,
            regions,
            metadata,
            losses: vec![RegionLosses::default(); regions],
            open: vec![Vec::new(); followed],
            closed_below: vec![WindowId(0); followed],
            ..Self::default()
        }
    }

    /// The number of keys that it follows, from the first on.
    pub(crate) const fn followed(&self) -> usize {
        self.open.len()
    }

    /// An open window.
    pub(crate) fn window(&self, key: usize, window_id: WindowId) -> Option<&WindowHistory> {
        self.open.get(key)?.iter().rev().find(|window| window.window_id == window_id)
    }

    /// All open windows.
    pub(crate) fn windows(&self) -> impl Iterator<Item = &WindowHistory> {
        self.open.iter().flatten()
    }

    /// The region of each living node.
    pub(super) fn living_regions(&self) -> impl Iterator<Item = usize> {
        self.incarnations
            .iter()
            .zip(&self.alive)
            .filter(|(_, alive)| **alive)
            .map(|(incarnation, _)| incarnation.region)
    }

    /// The regions whose stores must have the counts of a key: those that share it, and have a living node.
    pub(crate) fn stores_of(&self, key: usize) -> impl Iterator<Item = usize> + Clone {
        let has_node = |region| self.living_regions().any(|other| other == region);
        (0..self.regions).filter(move |region| {
            self.keys[key].region.is_none_or(|only| only == *region) && has_node(*region)
        })
    }

    /// Whether no fault of a link or a node was active from a window's first use until its counts had to have arrived,
    /// and nodes' clocks agreed on windows.
    pub(crate) fn undisturbed(&self, window: &WindowHistory) -> bool {
        let Some((start, last)) = window.used else { return true };
        let end = last + self.metadata.schedule.converge_within();
        self.is_outside(window, &self.metadata.disturbed)
            && self.clocks.agree(self.keys[window.key].window, start, end)
    }

    /// Whether none of some times falls between a window's first use and when its counts had to have arrived.
    pub(crate) fn is_outside(&self, window: &WindowHistory, times: &[(SimTime, SimTime)]) -> bool {
        let Some((start, last)) = window.used else { return true };
        let end = last + self.metadata.schedule.converge_within();
        times.iter().all(|(from, to)| *to <= start || end <= *from)
    }

    /// Whether stores must have the counts of a window at a time. It has not ended by any node's clock, the clocks have
    /// agreed since its first use, and stores have had no reason to drop it.
    pub(crate) fn is_live(&self, window: &WindowHistory, at: SimTime) -> bool {
        self.outlasts(window, window.window_id, at)
    }

    /// Like [`is_live`](Self::is_live), for counts that last until the window `last` ends.
    fn outlasts(&self, window: &WindowHistory, last: WindowId, at: SimTime) -> bool {
        let windows = self.keys[window.key].window;
        let latest = self.clocks.latest(&self.alive, &self.metadata.schedule, at);
        let first = window.used.map_or(at, |(first, _)| first);
        self.metadata.roomy
            && !window.may_expire
            && first >= self.expires_until
            && windows.id_at(latest) <= last
            && self.clocks.agree(windows, first, at)
    }

    /// Whether stores must receive all counts of a live window. What a node drops of a short one is not swept, and false
    /// counts reach only some stores.
    pub(crate) fn must_converge(&self, window: &WindowHistory, at: SimTime) -> bool {
        let is_swept = self.keys[window.key].window.nominal_length() >= MIN_SWEPT;
        (is_swept || !self.metadata.may_overflow) && !window.has_lies && self.is_live(window, at)
    }

    /// Whether a step of a store's clock may have expired a window's records early.
    pub(super) fn may_expire_early(&self, window: &WindowHistory) -> bool {
        window.may_expire || window.used.is_some_and(|(first, _)| first < self.expires_until)
    }

    /// Whether any region may be serving without some of its acknowledged writes.
    pub(super) fn may_lack_writes(&self) -> bool {
        self.expires_until > SimTime(0) || self.losses.iter().any(|losses| losses.may_lack_writes())
    }

    /// How long the cluster has been free of faults, with a running node in every region.
    pub(super) fn healthy_for(&self, at: SimTime) -> Micros {
        let has_node = |region| self.living_regions().any(|other| other == region);
        if !(self.metadata.roomy && (0..self.regions).all(has_node)) {
            return Micros::ZERO;
        }
        let started = self.metadata.fault_periods.iter().filter(|(start, _)| *start <= at);
        let healed = started.map(|(_, end)| *end).fold(self.last_store_failure, SimTime::max);
        at.since(healed.min(at))
    }

    /// The oldest window of a key that is not over for every node.
    fn oldest(&self, key: usize, window_id: WindowId) -> WindowId {
        let open = &self.open[key];
        let newest = open.last().map_or(window_id, |window| window.window_id.max(window_id));
        // Where clocks differ, a window is over when it is over by the slowest one.
        let behind = self.clocks.earliest(&self.alive, &self.metadata.schedule);
        let behind = behind.map_or(newest, |time| self.keys[key].window.id_at(time).min(newest));
        let too_many =
            open.len().checked_sub(MAX_WINDOWS).map_or(WindowId(0), |n| open[n].window_id);
        WindowId(behind.0.saturating_sub(MAX_OPEN)).max(too_many).max(self.closed_below[key])
    }

    fn window_mut(
        &mut self,
        key: usize,
        window_id: WindowId,
        closed: &mut Vec<WindowHistory>,
    ) -> Option<&mut WindowHistory> {
        // The newest window is never closed; almost everything is about it.
        if self.open.get(key)?.last().is_some_and(|newest| newest.window_id == window_id) {
            return self.open[key].last_mut();
        }
        let oldest = self.oldest(key, window_id);
        let open = &mut self.open[key];
        let index = open.binary_search_by_key(&window_id, |window| window.window_id);
        if window_id >= oldest
            && let Ok(index) = index
        {
            return open.get_mut(index);
        }
        // For good: a clock that falls further behind reopens none of them, since charges in the meantime were not
        // recorded.
        let old = open.partition_point(|window| window.window_id < oldest);
        self.closed_below[key] = oldest;
        closed.extend(open.drain(..old));
        if window_id < oldest {
            return None;
        }
        let index = open.partition_point(|window| window.window_id < window_id);
        open.insert(index, WindowHistory { key, window_id, ..WindowHistory::default() });
        open.get_mut(index)
    }

    /// Records an observation. Returns the windows that it closes.
    pub(super) fn record(&mut self, at: SimTime, seen: &Observation<'_>) -> Vec<WindowHistory> {
        losses::track(&mut self.losses, &self.incarnations, &self.metadata, at, seen);
        if let Observation::BreakerChanged { .. } | Observation::Answered { store: None, .. } = seen
        {
            self.last_store_failure = at;
        }

        let mut closed = Vec::new();
        let regions = self.regions;
        match *seen {
            Observation::Started(incarnation) => {
                self.incarnations.push(incarnation);
                self.alive.push(true);
            }
            Observation::Stopped { incarnation } => self.alive[incarnation] = false,
            Observation::Clock { incarnation, shows } => {
                self.clocks.note(incarnation, &self.metadata.schedule, at, shows);
            }
            Observation::Sampled { .. } => self.clocks.compare(&self.alive, at),
            Observation::StoreExecuted { steps, .. } => {
                for step in steps {
                    let Some(window) = self.window_mut(step.key, step.window_id, &mut closed)
                    else {
                        continue;
                    };
                    window.entry_mut(step.id, regions).charged += step.cost;
                    window.use_at(at);
                }
            }
            Observation::Stored { region, server: ServerChoice::Current, key, entries, .. } => {
                self.read_record(at, region, key, entries, &mut closed);
            }
            Observation::Cached { incarnation, key, entry, total } => {
                if let Some(window) = self.window_mut(key, entry.window_id, &mut closed) {
                    let known = window.entry_mut(entry.id, regions);
                    let cached = get_or_grow(&mut known.cached, incarnation);
                    *cached = entry.counts.used.max(*cached);
                    let known = get_or_grow(&mut window.incarnations, incarnation);
                    known.total = known.total.max(total);
                }
            }
            Observation::Answered { incarnation, store, allowed: true, is_named, charges } => {
                for charge in charges {
                    self.busy.record_charge(at, incarnation, self.incarnations[incarnation].region);
                    let Some(window) = self.window_mut(charge.key, charge.window_id, &mut closed)
                    else {
                        continue;
                    };
                    window.use_at(at);
                    window.net_admitted += charge.cost;
                    if store.is_none() {
                        let known = get_or_grow(&mut window.incarnations, incarnation);
                        known.without_store += charge.cost;
                        known.named += if is_named { charge.cost } else { 0 };
                    }
                }
            }
            Observation::ChargedLate { incarnation, allowed, charge } => {
                if let Some(window) = self.window_mut(charge.key, charge.window_id, &mut closed) {
                    window.record_late_charge(at, incarnation, allowed, charge.cost);
                }
            }
            Observation::SumWritten { incarnation, charge, is_answered } => {
                if let Some(window) = self.window_mut(charge.key, charge.window_id, &mut closed) {
                    let known = get_or_grow(&mut window.incarnations, incarnation);
                    known.written += charge.cost;
                    known.unanswered += if is_answered { 0 } else { charge.cost };
                }
            }
            Observation::Refunded { charges } => {
                for charge in charges {
                    let Some(window) = self.window_mut(charge.key, charge.window_id, &mut closed)
                    else {
                        continue;
                    };
                    window.use_at(at);
                    window.net_admitted = window.net_admitted.saturating_sub(charge.cost);
                    window.has_refunds = true;
                }
            }
            Observation::Lied { key, window_id } => {
                if let Some(window) = self.window_mut(key, window_id, &mut closed) {
                    window.has_lies = true;
                }
            }
            Observation::StoreExpired { until } => {
                self.expires_until = self.expires_until.max(until);
                self.open.iter_mut().flatten().for_each(|window| window.may_expire = true);
            }
            Observation::StoreLost { region } => self.clear_store(region),
            _ => {}
        }
        closed
    }

    fn clear_store(&mut self, region: usize) {
        for window in self.open.iter_mut().flatten() {
            window.has_lost = true;
            for entry in &mut window.entries {
                entry.stored[region] = Counts::default();
            }
        }
    }

    /// Notes a key's entries in a region's store. For an ended window, the book keeps the highest counts.
    fn read_record(
        &mut self,
        at: SimTime,
        store: usize,
        key: usize,
        entries: &[StoredEntry],
        closed: &mut Vec<WindowHistory>,
    ) {
        let regions = self.regions;
        let metadata = &self.keys[key];
        let is_sliding =
            metadata.meters.first().is_some_and(|meter| meter.kind == MeterKind::SlidingWindow);
        for entry in entries {
            if let Some(window) = self.window_mut(key, entry.window_id, closed) {
                let stored = &mut window.entry_mut(entry.id, regions).stored[store];
                *stored = stored.max(entry.counts);
            }
        }
        self.fallen.clear();
        // A record has the newest three windows at most.
        for index in (0..self.open[key].len()).rev().take(3) {
            let window_id = self.open[key][index].window_id;
            let last = if is_sliding { window_id.next() } else { window_id };
            for n in 0..self.open[key][index].entries.len() {
                let window = &self.open[key][index];
                let EntryHistory { id, .. } = window.entries[n];
                let is_it = |entry: &&StoredEntry| entry.window_id == window_id && entry.id == id;
                let counts =
                    entries.iter().find(is_it).map_or_else(Counts::default, |entry| entry.counts);
                let before = window.entries[n].stored[store];
                if counts != before && self.outlasts(window, last, at) {
                    self.fallen
                        .push(FallenEntry { entry: StoredEntry { window_id, id, counts }, before });
                    self.open[key][index].entries[n].stored[store] = counts;
                }
            }
        }
    }

    /// Closes every window.
    pub(super) fn close_all(&mut self) -> Vec<WindowHistory> {
        self.open.iter_mut().flat_map(std::mem::take).collect()
    }
}

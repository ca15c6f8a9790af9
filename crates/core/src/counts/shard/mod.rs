//! One shard of the counts: a bounded table of cells, its change log, and their collection by window.

use alloc::{collections::BTreeMap, vec::Vec};

use super::{
    accounts::Accounts,
    audit::{CellGroup, WindowAudit},
    cells::{Cells, CountCell, SessionSlot},
    digest::Tick,
    fallback::FallbackShares,
    levels::RegionLevels,
    log::{ChangeLog, Item},
    mirror::BucketMirror,
    tally::Tally,
};
use crate::{
    amount::COUNT_MAX,
    forecast::{DemandNote, DemandReport, HotKeys},
    ids::{Caller, Key, LimitId, RegionIndex, RegionNumber, SessionIndex},
    index::Index,
    key_table::KeyTable,
    memory,
    partition::mix,
    policy::Scope,
    prefetch::PrefetchStep,
    time::{ClusterTime, Micros, MonoTime, Window, WindowId},
};

pub(crate) use live::LiveUsage;

mod live;
#[cfg(test)]
mod tests;

/// Slots of one cell, this node's own included: the most sessions that may count one caller in one window.
pub(super) const SLOTS_PER_CELL_MAX: usize = 4_096;
/// Average number of slots per cell that a shard has room for; one is reserved for this node's own.
pub(super) const SLOTS_PER_CELL: usize = 8;
/// A shard tracks one hot key for this many cells.
const CELLS_PER_HOT_KEY: usize = 16;
/// Distinct limit shapes that one shard can hold at a time.
pub(super) const SHAPES_MAX: usize = 4_096;

/// The properties of a limit that its counts need, so that they are kept without the policy file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LimitShape {
    /// Which limit.
    pub(crate) limit: LimitId,
    /// How its time is divided into windows.
    pub(crate) window: Window,
    /// Which regions receive its counts.
    pub(crate) scope: Scope,
}

/// No room for another cell, shape or slot; nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShardFull;

/// The known usage of a key in one window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct KnownUsage {
    /// This node's own.
    pub(crate) own_session: u64,
    /// The sum over this region's other sessions, departed ones included, as received from peers.
    pub(crate) siblings: u64,
    /// The sum of all other regions.
    pub(crate) others: u64,
}

impl KnownUsage {
    /// Sums each session's net usage, so that one session's refunds never offset another's usage.
    fn of<'a>(slots: impl Iterator<Item = &'a SessionSlot>) -> Self {
        slots.fold(Self::default(), |mut known, slot| {
            let sum = if slot.session == SessionIndex::OWN {
                &mut known.own_session
            } else if slot.region == RegionIndex::OWN {
                &mut known.siblings
            } else {
                &mut known.others
            };
            *sum = sum.saturating_add(slot.tally().counts.net()).min(COUNT_MAX);
            known
        })
    }

    /// This region's sum over all its sessions.
    pub(crate) fn own_region(&self) -> u64 {
        self.own_session.saturating_add(self.siblings).min(COUNT_MAX)
    }
}

/// What this node was offered and has admitted of one key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnUsage {
    pub(crate) caller: Caller,
    pub(crate) shape: LimitShape,
    pub(crate) label: WindowId,
    /// The limit's quantity.
    pub(crate) quantity: u64,
    pub(crate) add: Tally,
    /// Whether to replicate it now; otherwise it is sent with the slot's next change.
    pub(crate) replicate: bool,
}

/// One session's tally, on its way to or from a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TallyEntry {
    pub(crate) caller: Caller,
    pub(crate) shape: LimitShape,
    pub(crate) label: WindowId,
    pub(crate) session: SessionIndex,
    pub(crate) tally: Tally,
    /// What the session reports of its demand.
    pub(crate) note: DemandNote,
}

/// The result of merging a peer's tally.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct MergeResult {
    /// Whether anything grew.
    pub(crate) changed: bool,
    /// By how much `offered` grew.
    pub(crate) offered: u64,
}

impl TallyEntry {
    pub(crate) const fn key(&self) -> Key {
        Key { caller: self.caller, limit: self.shape.limit }
    }
}

/// A peer's replication progress: first the initial sync over all cells, then the change log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Cursor {
    /// The next place of the initial sync; `None` when it is over.
    pub(crate) walk: Option<u32>,
    /// The last sequence number sent.
    pub(crate) log: u64,
}

/// Which slots an initial sync sends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InitialSyncFilter<'a> {
    /// The region of the receiving peer.
    pub(crate) region: RegionIndex,
    /// The peer's own session, whose slots it has itself.
    pub(crate) peer: SessionIndex,
    /// Connected peers, which send their own slots.
    pub(crate) live: &'a [SessionIndex],
}

impl InitialSyncFilter<'_> {
    /// An initial sync sends this session's slots and those of disconnected sessions of this region. It returns to the
    /// peer the slots of earlier sessions of the peer's region.
    fn includes(&self, slot: &SessionSlot) -> bool {
        let ours = slot.region == RegionIndex::OWN
            && (slot.session == SessionIndex::OWN || !self.live.contains(&slot.session));
        let theirs = slot.region == self.region && slot.session != self.peer;
        ours || theirs
    }
}

/// A shape in use.
#[derive(Debug)]
struct ShapeInUse {
    shape: LimitShape,
    cells: usize,
}

/// One shard of the counts.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(super) cells: Cells,
    index: Index,
    shapes: Vec<Option<ShapeInUse>>,
    pub(super) by_limit: BTreeMap<LimitId, u16>,
    /// Cells by the end of their window, since they are collected together.
    pub(super) by_end: BTreeMap<(ClusterTime, u16), CellGroup>,
    pub(super) audit: WindowAudit,
    log: ChangeLog,
    pub(super) cells_max: usize,
    slots: usize,
    /// Keys whose demand is tracked.
    pub(crate) hot_keys: HotKeys,
    /// The region's rights accounts.
    pub(crate) accounts: Accounts,
    /// Copies of `plain` and `eventual` global buckets.
    pub(crate) mirrors: KeyTable<BucketMirror>,
    /// The regions' levels of keys whose rights renew.
    pub(crate) levels: KeyTable<RegionLevels>,
    /// Shares of limits while the store is unavailable.
    pub(crate) degraded: FallbackShares,
}

/// Successive windows are mostly neighbours in the index, since a decision looks up two.
fn hash_of(caller: Caller, shape: u16, label: WindowId) -> u32 {
    let salt = (u64::from(shape) << 48) ^ (label.0 / Index::NEIGHBOURS);
    let mixed = caller.0[1] ^ mix(salt);
    Index::neighbour(mixed >> 32, label.0)
}

impl Shard {
    /// An empty shard for at most `cells_max` cells.
    pub(crate) fn new(cells_max: usize) -> Self {
        Self {
            cells: Cells::new(),
            index: Index::new(),
            shapes: Vec::new(),
            by_limit: BTreeMap::new(),
            by_end: BTreeMap::new(),
            audit: WindowAudit::default(),
            log: ChangeLog::paused(),
            cells_max,
            slots: 0,
            hot_keys: HotKeys::new(cells_max.div_ceil(CELLS_PER_HOT_KEY)),
            accounts: Accounts::new(cells_max),
            mirrors: KeyTable::new(cells_max),
            levels: KeyTable::new(cells_max),
            degraded: FallbackShares::new(cells_max),
        }
    }

    // -- getters

    pub(crate) fn len(&self) -> usize {
        self.cells.len()
    }

    /// One past the last place ever used: scans go from 0 to here.
    pub(crate) fn places(&self) -> u32 {
        self.cells.places()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.cells.memory_bytes()
            + self.index.memory_bytes()
            + memory::of_vec(&self.shapes)
            + memory::of_tree(&self.by_limit)
            + self.log.memory_bytes()
            + self.closing_bytes()
            + self.hot_keys.memory_bytes()
            + self.accounts.memory_bytes()
            + self.mirrors.memory_bytes(|_| 0)
            + self.levels.memory_bytes(RegionLevels::memory_bytes)
            + self.degraded.memory_bytes()
    }

    pub(crate) const fn log_head(&self) -> u64 {
        self.log.head()
    }

    /// The cursor of a new peer. Its initial sync has all changes until now, and the log those from now on.
    pub(crate) fn new_cursor(&mut self) -> Cursor {
        self.log.resume();
        Cursor { walk: Some(0), log: self.log.head() }
    }

    /// Whether this node's own usage of a caller in one window has a cell, or would get one. `is_ad_hoc`: no file has
    /// the limit.
    pub(crate) fn has_room(
        &self,
        caller: Caller,
        shape: LimitShape,
        label: WindowId,
        is_ad_hoc: bool,
    ) -> bool {
        // Clients can invent any number of limits, so the last quarter is for those of the files.
        let usable = |max: usize| if is_ad_hoc { max - max / 4 } else { max };
        let fits = match self.by_limit.get(&shape.limit) {
            Some(index) => self.is_shape(*index, shape),
            None => self.by_limit.len() < usable(SHAPES_MAX),
        };
        let key = Key { caller, limit: shape.limit };
        fits && (self.cells.len() < usable(self.cells_max) || self.find(key, label).is_some())
    }

    /// Whether a key has a cell in a window, or usage in the window before.
    pub(crate) fn has_counts(&self, key: Key, label: WindowId) -> bool {
        self.find(key, label).is_some()
            || self.known(key, label.previous()) != KnownUsage::default()
    }

    pub(super) fn find(&self, key: Key, label: WindowId) -> Option<u32> {
        let shape = *self.by_limit.get(&key.limit)?;
        let same = |at: u32| {
            self.cells.get(at).is_some_and(|cell| {
                cell.caller == key.caller && cell.label == label && cell.shape() == shape
            })
        };
        self.index.find(hash_of(key.caller, shape, label), same)
    }

    /// Prefetches the cell of a key in one window.
    pub(crate) fn prefetch(&self, key: Key, label: WindowId, step: PrefetchStep) {
        let Some(shape) = self.by_limit.get(&key.limit) else { return };
        self.index.prefetch(hash_of(key.caller, *shape, label), step, |at| self.cells.prefetch(at));
    }

    /// The slots of a key in one window, if there are any.
    pub(super) fn slots_of(
        &self,
        key: Key,
        label: WindowId,
    ) -> impl Iterator<Item = &SessionSlot> + Clone {
        let cell = self.find(key, label).and_then(|at| self.cells.get(at));
        cell.into_iter().flat_map(|cell| self.cells.slots(cell))
    }

    /// The known usage of a key in one window.
    pub(crate) fn known(&self, key: Key, label: WindowId) -> KnownUsage {
        let cell = self.find(key, label).and_then(|at| self.cells.get(at));
        cell.map_or_else(KnownUsage::default, |cell| KnownUsage::of(self.cells.slots(cell)))
    }

    /// The tallies of a key in one window, summed by region, in no order.
    pub(crate) fn by_region(&self, key: Key, label: WindowId) -> Vec<(RegionIndex, Tally)> {
        let mut regions: Vec<(RegionIndex, Tally)> = Vec::new();
        for slot in self.slots_of(key, label) {
            match regions.iter_mut().find(|(region, _)| *region == slot.region) {
                Some((_, tally)) => *tally = tally.plus(slot.tally()),
                None => regions.push((slot.region, slot.tally())),
            }
        }
        regions
    }

    // -- inputs

    /// Adds to this session's own slot, and creates a cell even beyond the bound. The caller has checked
    /// [`has_room`](Self::has_room) before, and what the store has charged must be counted (INV-1).
    pub(crate) fn add_own(&mut self, asked: &OwnUsage, tick: Tick) {
        let OwnUsage { caller, shape, label, quantity, add, replicate: tell } = *asked;
        let found = self.find(Key { caller, limit: shape.limit }, label);
        let own = SessionSlot::new(SessionIndex::OWN, RegionIndex::OWN);
        let at = found.map_or_else(|| self.new_cell(caller, shape, label, own, usize::MAX), Ok);
        let Ok(at) = at else { return };
        self.set_audit_quantity(at, quantity);
        self.change_tally(at, own, tick, |tally| (tally.plus(add), tell));
    }

    /// Refunds up to `cost` of this session's admissions in a window, and returns how much.
    pub(crate) fn refund_own(&mut self, key: Key, label: WindowId, cost: u64, tick: Tick) -> u64 {
        let Some(at) = self.find(key, label) else { return 0 };
        let over = self.over_admission_at(at);
        let Some(slot) = self.cells.slot_mut(at, SessionIndex::OWN) else { return 0 };
        let mut tally = slot.tally();
        let amount = cost.min(tally.counts.net());
        tally.counts.refunded += amount;
        slot.set(tally);
        if amount > 0 {
            self.note_over_admission(at, over);
            self.changed(at, tick);
            self.touch(at, SessionIndex::OWN);
        }
        amount
    }

    /// Refunds all that this region's sessions have admitted in a window, without this one and those in `live`. Nodes
    /// that do the same at the same time agree, since these sessions count no more.
    pub(crate) fn refund_departed(
        &mut self,
        key: Key,
        label: WindowId,
        live: &[SessionIndex],
        tick: Tick,
    ) {
        let Some(at) = self.find(key, label) else { return };
        let is_departed =
            |slot: &&SessionSlot| slot.region == RegionIndex::OWN && !live.contains(&slot.session);
        let departed: Vec<_> =
            self.slots_of(key, label).filter(is_departed).map(|slot| slot.session).collect();
        for session in departed {
            let over = self.over_admission_at(at);
            let Some(slot) = self.cells.slot_mut(at, session) else { continue };
            let mut tally = slot.tally();
            tally.counts.refunded = tally.counts.used;
            slot.set(tally);
            self.note_over_admission(at, over);
            self.changed(at, tick);
            self.touch(at, session);
        }
    }

    /// Merges a peer's tally (INV-2). With `tell`, this node forwards the change. Returns what grew.
    pub(crate) fn merge(
        &mut self,
        entry: &TallyEntry,
        region: RegionIndex,
        tell: bool,
        tick: Tick,
    ) -> Result<MergeResult, ShardFull> {
        let found = self.find(entry.key(), entry.label);
        if !self.has_room_for_slot(found, entry.session) {
            return Err(ShardFull);
        }
        // The last sixteenth is reserved for this node's own admissions.
        let bound = self.cells_max - self.cells_max / 16;
        if self.by_limit.len() >= SHAPES_MAX - SHAPES_MAX / 16
            && !self.by_limit.contains_key(&entry.shape.limit)
        {
            return Err(ShardFull);
        }
        let empty = SessionSlot::new(entry.session, region);
        let new = || self.new_cell(entry.caller, entry.shape, entry.label, empty, bound);
        let at = found.map_or_else(new, Ok)?;
        let (before, tally) = self.change_tally(at, empty, tick, |before| {
            let tally = before.merge(entry.tally);
            (tally, tell && tally != before)
        });
        Ok(MergeResult { changed: tally != before, offered: tally.offered - before.offered })
    }

    /// Records a session's reported demand, if the key is tracked: `units` more were offered to it between `since` and
    /// `told`.
    pub(crate) fn record_demand(
        &mut self,
        entry: &TallyEntry,
        units: u64,
        (since, told): (MonoTime, MonoTime),
    ) {
        if let Some(forecast) = self.hot_keys.touch(&entry.key(), told) {
            let TallyEntry { session, label, note, .. } = *entry;
            forecast.handle_report(&DemandReport { session, label, units, note, since, told });
        }
    }

    /// Starts to track a key's demand, from the slots of other sessions in its cells. `now` is `elapsed` after `label`
    /// began.
    pub(crate) fn watch(
        &mut self,
        key: &Key,
        window: Window,
        label: WindowId,
        now: MonoTime,
        elapsed: Micros,
    ) {
        let of = |label: WindowId| {
            let slots = self.slots_of(*key, label);
            slots.filter(|slot| slot.session != SessionIndex::OWN).copied().collect::<Vec<_>>()
        };
        let (before, current) = (of(label.previous()), of(label));
        let Some(forecast) = self.hot_keys.watch(key, window, label, now) else { return };
        let (began, took) = (now - elapsed, window.length_of(label.previous()));
        let told = [(label.previous(), before, began - took, began)]
            .into_iter()
            .chain([(label, current, began, now)]);
        for (label, slots, since, told) in told {
            for slot in slots {
                let (session, units) = (slot.session, slot.tally().offered);
                let note = DemandNote { weight: 1, stopped: false };
                forecast.handle_report(&DemandReport { session, label, units, note, since, told });
            }
        }
    }

    /// Records a region's balance of a key: rights received less rights transferred away. After any transfer the key is
    /// tracked, since this node may have to request rights to it later.
    pub(crate) fn note_balance(
        &mut self,
        key: &Key,
        (window, label): (Window, WindowId),
        (now, elapsed): (MonoTime, Micros),
        (region, balance): (RegionNumber, i64),
    ) {
        if balance != 0 && self.hot_keys.get(key).is_none() {
            self.watch(key, window, label, now, elapsed);
        }
        if let Some(forecast) = self.hot_keys.touch(key, now) {
            forecast.note_balance(region, label, balance);
        }
    }

    /// Whether another session has a slot in a cell, or may get one. Slots are bounded because a peer may invent
    /// sessions.
    fn has_room_for_slot(&self, at: Option<u32>, session: SessionIndex) -> bool {
        let cell = at.and_then(|at| self.cells.get(at));
        let has = cell.map_or(0, |cell| self.cells.slots_len(cell));
        let fits =
            has < SLOTS_PER_CELL_MAX - 1 && self.slots < self.cells_max * (SLOTS_PER_CELL - 1);
        let is_its = |slot: &SessionSlot| slot.session == session;
        fits || cell.is_some_and(|cell| self.cells.slots(cell).any(is_its))
    }

    fn changed(&mut self, at: u32, tick: Tick) {
        if let Some(cell) = self.cells.get_mut(at) {
            cell.touched = tick;
        }
    }

    /// Creates a cell with its first slot, if there are fewer than `cells_max`.
    fn new_cell(
        &mut self,
        caller: Caller,
        shape: LimitShape,
        label: WindowId,
        first: SessionSlot,
        cells_max: usize,
    ) -> Result<u32, ShardFull> {
        if self.cells.len() >= cells_max {
            return Err(ShardFull);
        }
        let shape_index = self.shape_index(shape)?;
        if let Some(in_use) = &mut self.shapes[usize::from(shape_index)] {
            in_use.cells += 1;
        }
        let at = self.cells.insert(CountCell::new(caller, shape_index, label, first));
        self.slots += 1;
        self.index.insert(hash_of(caller, shape_index, label), at);
        self.by_end.entry((shape.window.end(label), shape_index)).or_default().places.push(at);
        Ok(at)
    }

    fn is_shape(&self, index: u16, shape: LimitShape) -> bool {
        matches!(&self.shapes[usize::from(index)], Some(in_use) if in_use.shape == shape)
    }

    /// The index of a shape; a second window or scope under one limit's number is refused.
    fn shape_index(&mut self, shape: LimitShape) -> Result<u16, ShardFull> {
        if let Some(index) = self.by_limit.get(&shape.limit) {
            return if self.is_shape(*index, shape) { Ok(*index) } else { Err(ShardFull) };
        }
        let free = self.shapes.iter().position(Option::is_none);
        if free.is_none() && self.shapes.len() == SHAPES_MAX {
            return Err(ShardFull);
        }
        let index = free.unwrap_or_else(|| {
            self.shapes.push(None);
            self.shapes.len() - 1
        });
        self.shapes[index] = Some(ShapeInUse { shape, cells: 0 });
        self.by_limit.insert(shape.limit, index as u16);
        Ok(index as u16)
    }

    /// Changes a session's tally in the cell at a place, and returns it as it was and as it is. `empty` becomes its slot
    /// if it has none. `change` also decides whether to replicate the tally.
    fn change_tally(
        &mut self,
        at: u32,
        empty: SessionSlot,
        tick: Tick,
        change: impl FnOnce(Tally) -> (Tally, bool),
    ) -> (Tally, Tally) {
        let over = self.over_admission_at(at);
        let log = &mut self.log;
        let change_slot = |slot: &mut SessionSlot| {
            let before = slot.tally();
            let (tally, replicate) = change(before);
            slot.set(tally);
            if replicate {
                slot.mark = log.push(at, slot.session, slot.mark != 0);
            }
            (before, tally)
        };
        let (before, tally) = if let Some(slot) = self.cells.slot_mut(at, empty.session) {
            change_slot(slot)
        } else {
            let mut slot = empty;
            let changed = change_slot(&mut slot);
            self.cells.add_slot(at, slot);
            self.slots += 1;
            changed
        };
        if tally.counts != before.counts {
            self.changed(at, tick);
            self.note_over_admission(at, over);
        }
        self.compact_log();
        (before, tally)
    }

    /// Moves every slot of `session` to the log's end, in the places from `from` on, at most `budget` of
    /// them. Returns where to go on, or `None` when all places were looked at.
    pub(crate) fn touch_all(
        &mut self,
        session: SessionIndex,
        from: u32,
        budget: usize,
    ) -> Option<u32> {
        let end = self.cells.places().min(from.saturating_add(budget as u32));
        for at in from..end {
            self.touch(at, session);
        }
        (end < self.cells.places()).then_some(end)
    }

    /// Moves a slot to the log's end.
    fn touch(&mut self, at: u32, session: SessionIndex) {
        let Some(slot) = self.cells.slot_mut(at, session) else { return };
        slot.mark = self.log.push(at, session, slot.mark != 0);
        self.compact_log();
    }

    /// Drops stale items of the log, if they are many.
    fn compact_log(&mut self) {
        if self.log.wants_compaction() {
            let cells = &self.cells;
            self.log.compact(|item| live_slot(cells, item).is_some());
        }
    }

    // -- outputs

    /// Appends up to `budget` entries that a peer has not been sent yet to `out`, and returns the cursor behind them.
    /// `wanted` selects by shape what the peer receives.
    pub(crate) fn collect(
        &self,
        mut cursor: Cursor,
        filter: InitialSyncFilter<'_>,
        wanted: impl Fn(&LimitShape) -> bool,
        budget: usize,
        out: &mut Vec<TallyEntry>,
    ) -> Cursor {
        let full = out.len() + budget;
        // Looking at a cell or an item costs less than sending it, but not nothing.
        let looks_max = budget.saturating_mul(8);
        if let Some(from) = cursor.walk {
            let mut place = from;
            let end = self.cells.places().min(from.saturating_add(looks_max as u32));
            while place < end && out.len() < full {
                if let Some(cell) = self.cells.get(place) {
                    let told = self.cells.slots(cell).filter(|slot| filter.includes(slot));
                    out.extend(
                        told.filter_map(|slot| self.entry(cell, slot)).filter(|e| wanted(&e.shape)),
                    );
                }
                place += 1;
            }
            let done = place >= self.cells.places();
            cursor.walk = (!done).then_some(place);
            if !done {
                return cursor;
            }
        }
        for item in self.log.after(cursor.log).take(looks_max) {
            if out.len() >= full {
                return cursor;
            }
            // Counts of other regions are forwarded within this region only.
            if let Some((cell, slot)) = live_slot(&self.cells, item)
                && (slot.region == RegionIndex::OWN || filter.region == RegionIndex::OWN)
            {
                out.extend(self.entry(cell, slot).filter(|e| wanted(&e.shape)));
            }
            cursor.log = item.sequence;
        }
        cursor
    }

    /// Marks the sessions that have slots in the cells at `budget` places from `from` on. Returns where to continue.
    pub(crate) fn mark_sessions(&self, from: u32, budget: u32, seen: &mut [bool]) -> Option<u32> {
        self.each_cell(from, budget, |cell| {
            for slot in self.cells.slots(cell) {
                if let Some(seen) = seen.get_mut(usize::from(slot.session.0)) {
                    *seen = true;
                }
            }
            true
        })
    }

    /// The shape that a cell is of.
    pub(super) fn shape_of(&self, cell: &CountCell) -> Option<LimitShape> {
        self.in_use(cell.shape())
    }

    /// The shape with this index.
    pub(super) fn in_use(&self, index: u16) -> Option<LimitShape> {
        self.shapes.get(usize::from(index))?.as_ref().map(|in_use| in_use.shape)
    }

    /// Looks at the cells from place `from` on, at `budget` places, until `look` returns false. Returns
    /// where to go on, `None` when all places were looked at.
    pub(super) fn each_cell(
        &self,
        from: u32,
        budget: u32,
        mut look: impl FnMut(&CountCell) -> bool,
    ) -> Option<u32> {
        let end = self.cells.places().min(from.saturating_add(budget));
        for at in from..end {
            if let Some(cell) = self.cells.get(at)
                && !look(cell)
            {
                return Some(at + 1);
            }
        }
        (end < self.cells.places()).then_some(end)
    }

    pub(super) fn entry(&self, cell: &CountCell, slot: &SessionSlot) -> Option<TallyEntry> {
        let shape = self.shape_of(cell)?;
        let watched = self.hot_keys.get(&Key { caller: cell.caller, limit: shape.limit });
        let note = watched.map_or(DemandNote::default(), |f| f.note(slot.session, cell.label));
        let CountCell { caller, label, .. } = *cell;
        let (session, tally) = (slot.session, slot.tally());
        Some(TallyEntry { caller, shape, label, session, tally, note })
    }

    // -- upkeep

    /// Drops log items that every cursor has passed, at most `budget`.
    pub(crate) fn trim(&mut self, through: u64, budget: usize) {
        for _ in 0..budget {
            let Some(item) = self.log.pop_through(through) else { return };
            match live_slot_mut(&mut self.cells, &item) {
                Some(slot) => slot.mark = 0,
                None => self.log.forget_stale(),
            }
        }
    }

    /// Removes a cell.
    pub(super) fn remove(&mut self, at: u32) {
        let Some(cell) = self.cells.get(at) else { return };
        self.slots -= self.cells.slots_len(cell);
        for _ in self.cells.slots(cell).filter(|slot| slot.mark != 0) {
            self.log.note_stale();
        }
        let Some(cell) = self.cells.remove(at) else { return };
        self.index.remove(hash_of(cell.caller, cell.shape(), cell.label), at);
        self.release_quantity(cell.audit_mark);
        let place = &mut self.shapes[usize::from(cell.shape())];
        if let Some(in_use) = place {
            in_use.cells -= 1;
            if in_use.cells == 0 {
                self.by_limit.remove(&in_use.shape.limit);
                *place = None;
            }
        }
    }
}

/// The slot of a log item, unless the item is stale.
fn live_slot<'a>(cells: &'a Cells, item: &Item) -> Option<(&'a CountCell, &'a SessionSlot)> {
    let cell = cells.get(item.cell)?;
    let mark = Item::mark_of(item.sequence);
    let slot = cells.slots(cell).find(|s| s.session == item.session && s.mark == mark)?;
    Some((cell, slot))
}

fn live_slot_mut<'a>(cells: &'a mut Cells, item: &Item) -> Option<&'a mut SessionSlot> {
    let mark = Item::mark_of(item.sequence);
    cells.slot_mut(item.cell, item.session).filter(|slot| slot.mark == mark)
}

//! The audit of ended windows: it measures by how much global limits were exceeded, and collects the cells.
//!
//! A cell is kept for one window after its own, for late counts. While a region is unreachable, cells of global limits
//! are *held* longer, within a bound, since no node knows their sums yet. Both sides of a partition hold them, and
//! replicate them when it heals.

use alloc::{collections::BTreeMap, vec::Vec};

use super::{
    cells::CountCell,
    digest::Tick,
    quantities::Quantities,
    shard::{LimitShape, MergeResult, SHAPES_MAX, Shard, ShardFull, TallyEntry},
};
use crate::{
    ids::{Key, LimitId, RegionIndex},
    memory,
    policy::Scope,
    time::{ClusterTime, Micros, WindowId},
};

/// By how much a global limit was exceeded in ended windows, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OverAdmission {
    /// Units admitted in all regions above the quantity, summed over callers and windows.
    pub admitted: u64,
    /// Windows of a caller in which the limit was exceeded.
    pub labels: u64,
    /// Windows of a caller, or late slots of one, that could not be measured.
    pub unmeasured: u64,
}

impl OverAdmission {
    pub(crate) fn add(&mut self, other: Self) {
        self.admitted = self.admitted.saturating_add(other.admitted);
        self.labels = self.labels.saturating_add(other.labels);
        self.unmeasured = self.unmeasured.saturating_add(other.unmeasured);
    }
}

/// The largest quantity that this node applied to a cell, as a place in a table of the shard; and whether the cell has
/// been measured, or cannot be.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct AuditMark(u16);

const MEASURED: u16 = 1 << 15;
/// There was no room for its quantity.
const UNKNOWN: u16 = 1 << 14;

impl AuditMark {
    /// The place of its quantity, if it has one.
    const fn place(self) -> Option<u16> {
        (self.0 & !(MEASURED | UNKNOWN)).checked_sub(1)
    }

    const fn is_unknown(self) -> bool {
        self.0 & UNKNOWN != 0
    }

    const fn is_measured(self) -> bool {
        self.0 & MEASURED != 0
    }
}

/// Cells of one shape whose window ends at one instant.
#[derive(Debug, Default)]
pub(super) struct CellGroup {
    pub(super) places: Vec<u32>,
    /// How many of them, from the first on, were measured.
    measured: usize,
}

/// Limits whose over-admission is kept. At this number, limits without a cell are dropped, at least half of them.
const OVER_MAX: usize = 2 * SHAPES_MAX;

/// A shard's audit of ended windows.
#[derive(Debug, Default)]
pub(super) struct WindowAudit {
    /// Quantities in use; a cell refers to one by its place plus one.
    quantities: Quantities,
    /// Over-admission of the limits that this node has applied.
    over: BTreeMap<LimitId, OverAdmission>,
    /// Cells that are held, by the end of the window after their own. Until then their counts could change.
    held: BTreeMap<(ClusterTime, u16), CellGroup>,
    held_cells: usize,
}

impl Shard {
    /// By how much each limit was exceeded.
    pub(crate) const fn over_admitted(&self) -> &BTreeMap<LimitId, OverAdmission> {
        &self.audit.over
    }

    /// Records the quantity that this node applies to a cell; the largest one counts. Without room for it the cell
    /// counts as unmeasured.
    pub(super) fn set_audit_quantity(&mut self, at: u32, quantity: u64) {
        let Some(cell) = self.cells.get(at) else { return };
        let known = self.audit_quantity(cell).is_some_and(|known| known >= quantity);
        if known || cell.audit_mark.is_unknown() {
            return;
        }
        let (shape, before) = (self.shape_of(cell), self.over_admission_at(at));
        if let Some(shape) = shape {
            self.over_of_limit(shape.limit);
        }
        let place = self.audit.quantities.take(quantity);
        if let Some(cell) = self.cells.get_mut(at) {
            let (earlier, measured) = (cell.audit_mark, cell.audit_mark.0 & MEASURED);
            cell.audit_mark = AuditMark(measured | place.map_or(UNKNOWN, |place| place + 1));
            self.release_quantity(earlier);
        }
        if let (None, Some(shape)) = (place, shape) {
            self.note_unmeasured(shape);
        }
        self.note_over_admission(at, before);
    }

    /// The largest quantity that this node has applied to a key in a window, if it has decided about it.
    pub(crate) fn quantity_of(&self, key: Key, label: WindowId) -> Option<u64> {
        self.audit_quantity(self.cells.get(self.find(key, label)?)?)
    }

    /// The quantity that a cell is audited by; `None` if this node never decided about it.
    pub(super) fn audit_quantity(&self, cell: &CountCell) -> Option<u64> {
        self.audit.quantities.get(cell.audit_mark.place()?)
    }

    /// Releases the quantity of a cell that was removed or has another quantity now.
    pub(super) fn release_quantity(&mut self, weighed: AuditMark) {
        if let Some(place) = weighed.place() {
            self.audit.quantities.give_back(place);
        }
    }

    /// The known over-admission of a cell that has been measured.
    pub(super) fn over_admission_at(&self, at: u32) -> u64 {
        let cell = self.cells.get(at).filter(|cell| cell.audit_mark.is_measured());
        cell.map_or(0, |cell| self.over_admission_of(cell))
    }

    fn over_admission_of(&self, cell: &CountCell) -> u64 {
        let Some(quantity) = self.audit_quantity(cell) else { return 0 };
        let admitted = self.cells.slots(cell).map(|slot| slot.tally().counts.net());
        admitted.fold(0, u64::saturating_add).saturating_sub(quantity)
    }

    /// Updates a limit's over-admission after a measured cell changed; `before` is what the cell had.
    pub(super) fn note_over_admission(&mut self, at: u32, before: u64) {
        let now = self.over_admission_at(at);
        if now == before {
            return;
        }
        let Some(limit) = self.cells.get(at).and_then(|cell| self.shape_of(cell)).map(|s| s.limit)
        else {
            return;
        };
        let over = self.over_of_limit(limit);
        // A larger quantity may be recorded too late: then too much was counted before.
        over.admitted = over.admitted.saturating_add(now).saturating_sub(before);
        if before == 0 {
            over.labels += 1;
        } else if now == 0 {
            // All of it was refunded, or it is within a larger quantity.
            over.labels = over.labels.saturating_sub(1);
        }
    }

    /// A limit's over-admission. Policies may come and go for ever, so the table of limits is kept within its bound.
    fn over_of_limit(&mut self, limit: LimitId) -> &mut OverAdmission {
        let Self { audit: closing, by_limit, .. } = self;
        if closing.over.len() >= OVER_MAX {
            closing.over.retain(|limit, _| by_limit.contains_key(limit));
        }
        closing.over.entry(limit).or_default()
    }

    /// Merges a slot of a window before the previous one, if its cell still exists. Returns what grew, or `None`
    /// without a cell. Without a cell, or without room, the slot counts as unmeasured.
    pub(crate) fn merge_closed(
        &mut self,
        entry: &TallyEntry,
        region: RegionIndex,
        tell: bool,
        tick: Tick,
    ) -> Result<Option<MergeResult>, ShardFull> {
        if self.find(entry.key(), entry.label).is_none() {
            self.note_unmeasured(entry.shape);
            return Ok(None);
        }
        let merged = self.merge(entry, region, tell, tick);
        if merged.is_err() {
            self.note_unmeasured(entry.shape);
        }
        merged.map(Some)
    }

    fn note_unmeasured(&mut self, shape: LimitShape) {
        // Peers may report any number of limits that are not in use here.
        if shape.scope == Scope::Global
            && let Some(over) = self.audit.over.get_mut(&shape.limit)
        {
            over.unmeasured += 1;
        }
    }

    /// Audits up to `budget` cells of ended windows. A cell is measured when its window ended `grace` before `now`. It
    /// is collected when the next window did so too (INV-5). A cell of a global limit is held instead, if it could
    /// change within the last `gap`. Returns how many were measured or collected, whichever is more.
    pub(crate) fn sweep(
        &mut self,
        now: ClusterTime,
        grace: Micros,
        gap: Option<Micros>,
        budget: usize,
    ) -> usize {
        let measured = self.measure(now, grace, budget);
        let is_incomplete = |kept_until| gap.is_some_and(|gap| now.since(kept_until) < gap);
        let mut collected = 0;
        while collected < budget {
            let mut ended = self.by_end.keys().copied().take_while(|(end, _)| *end + grace <= now);
            let Some(due) = ended.find(|group| self.kept_until(*group) + grace <= now) else {
                break;
            };
            let global = self.in_use(due.1).is_some_and(|shape| shape.scope == Scope::Global);
            if global && is_incomplete(self.kept_until(due)) {
                self.hold(due);
                continue;
            }
            let Some(group) = self.by_end.get_mut(&due) else { break };
            let gone = take(&mut group.places, budget - collected);
            if group.places.is_empty() {
                self.by_end.remove(&due);
            }
            collected += gone.len();
            gone.into_iter().for_each(|at| self.measure_and_remove(at));
        }
        let held_max = self.cells_max / 8;
        while collected < budget {
            let Some(mut oldest) = self.audit.held.first_entry() else { break };
            let (kept_until, limit) = *oldest.key();
            let is_needed = is_incomplete(kept_until);
            if is_needed && self.audit.held_cells <= held_max {
                break;
            }
            let gone = take(&mut oldest.get_mut().places, budget - collected);
            if oldest.get().places.is_empty() {
                oldest.remove();
            }
            if is_needed
                && let Some(shape) = self.in_use(limit)
                && let Some(over) = self.audit.over.get_mut(&shape.limit)
            {
                over.unmeasured += gone.len() as u64;
            }
            self.audit.held_cells -= gone.len();
            collected += gone.len();
            gone.into_iter().for_each(|at| self.measure_and_remove(at));
        }
        collected.max(measured)
    }

    /// The end of the window after that of a group.
    fn kept_until(&self, (end, shape): (ClusterTime, u16)) -> ClusterTime {
        self.in_use(shape).map_or(end, |shape| shape.window.kept_until(end))
    }

    fn hold(&mut self, due: (ClusterTime, u16)) {
        let held_as = (self.kept_until(due), due.1);
        if let Some(mut group) = self.by_end.remove(&due) {
            self.audit.held_cells += group.places.len();
            self.audit.held.entry(held_as).or_default().places.append(&mut group.places);
        }
    }

    /// Measures up to `budget` cells, and returns how many.
    fn measure(&mut self, now: ClusterTime, grace: Micros, budget: usize) -> usize {
        let mut left = budget;
        let ended = |key: &(ClusterTime, u16)| key.0 + grace <= now;
        let keys: Vec<_> = self
            .by_end
            .iter()
            .take_while(|(key, _)| ended(key))
            .filter(|(_, group)| group.measured < group.places.len())
            .map(|(key, _)| *key)
            .collect();
        for key in keys {
            let Some(group) = self.by_end.get_mut(&key) else { continue };
            let until = group.places.len().min(group.measured + left);
            let places = group.places[group.measured..until].to_vec();
            left -= places.len();
            group.measured = until;
            places.into_iter().for_each(|at| self.measure_cell(at));
        }
        budget - left
    }

    fn measure_cell(&mut self, at: u32) {
        if let Some(cell) = self.cells.get_mut(at).filter(|cell| !cell.audit_mark.is_measured()) {
            cell.audit_mark.0 |= MEASURED;
            self.note_over_admission(at, 0);
        }
    }

    /// Removes a cell of an ended window, and measures it first if no sweep has.
    fn measure_and_remove(&mut self, at: u32) {
        self.measure_cell(at);
        self.remove(at);
    }

    pub(super) fn closing_bytes(&self) -> usize {
        let groups = |groups: &BTreeMap<_, CellGroup>| {
            let places = groups.values().map(|group| memory::of_vec(&group.places));
            memory::of_tree(groups) + places.sum::<usize>()
        };
        groups(&self.by_end)
            + groups(&self.audit.held)
            + memory::of_tree(&self.audit.over)
            + self.audit.quantities.memory_bytes()
    }
}

fn take(places: &mut Vec<u32>, at_most: usize) -> Vec<u32> {
    places.split_off(places.len() - places.len().min(at_most))
}

#[cfg(test)]
mod tests;

//! What each region has last reported of a key whose rights renew. It decides about transfers, overdrafts and the
//! numbers in answers. No bound depends on it.

use alloc::vec::Vec;

use super::shard::Shard;
use crate::{
    algorithm::renewal::RenewingUse,
    ids::{Key, RegionNumber},
    memory,
    time::{ClusterTime, Window, WindowId},
};

/// The state of one region's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RegionLevel {
    pub(crate) region: RegionNumber,
    /// Its term.
    pub(crate) window_id: WindowId,
    /// Units received less units given in that term.
    pub(crate) balance: i64,
    pub(crate) level: RenewingUse,
}

/// The regions' levels of one key.
#[derive(Debug, Default)]
pub(crate) struct RegionLevels {
    levels: Vec<RegionLevel>,
    /// When none of them counts any more.
    pub(crate) ends: ClusterTime,
    /// The limit's quantity for this caller at the last check; `None` before the first.
    pub(crate) quantity: Option<u64>,
    /// Units of the own share that checks leave unused, so that they can be given to a region that has too few.
    pub(crate) kept: u64,
}

impl RegionLevels {
    pub(crate) fn of(&self, region: RegionNumber) -> Option<RegionLevel> {
        self.levels.iter().find(|level| level.region == region).copied()
    }

    /// Heap bytes that it owns.
    pub(super) fn memory_bytes(&self) -> usize {
        memory::of_vec(&self.levels)
    }
}

impl Shard {
    /// Whether a region's last known level has a debt. Only replies of the own store show debts.
    pub(crate) fn is_in_debt(&self, key: &Key, region: RegionNumber) -> bool {
        let known = self.levels.get(key).and_then(|known| known.of(region));
        known.is_some_and(|known| known.level.mark.in_debt)
    }

    /// Notes a region's level, unless a later one is known or there is no room.
    pub(crate) fn note_level(&mut self, key: &Key, term: Window, new: RegionLevel) {
        let Some(known) = self.levels.entry(key, RegionLevels::default) else { return };
        known.ends = known.ends.max(term.end(new.window_id.next()));
        let time = |of: &RegionLevel| (of.window_id, of.level.mark.at);
        match known.levels.iter_mut().find(|level| level.region == new.region) {
            Some(level) if time(&new) >= time(level) => *level = new,
            Some(_) => {}
            None => known.levels.push(new),
        }
    }
}

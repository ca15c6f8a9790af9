//! Messages about global buckets and sliding windows: the levels that are sent beside the sender's slots.

use alloc::vec::Vec;

use super::{Replication, ShardAccess, send::FramePacker};
use crate::{
    algorithm::{RenewalMark, renewal::RenewingUse},
    amount::COUNT_MAX,
    counts::{BucketSize, CountSource, RegionLevel, Shard, TallyEntry},
    ids::{Caller, Key, LimitId, RegionNumber, SessionIndex},
    partition::shard_of,
    policy::Scope,
    time::{ClusterTime, Micros, MonoTime, Window, WindowId},
    wire::{FrameError, LevelEntry, LevelReport, Section, micros_of},
};

/// The most bytes of a section without its entries, and of an entry.
const SECTION_BYTES_MAX: usize = 48;
const ENTRY_BYTES_MAX: usize = 16 + 1 + 4 * 9;

/// Adds a section with the levels of some slots, if they have any. All slots are of one session, limit and window.
pub(super) fn pack<S: ShardAccess>(
    now: MonoTime,
    own: RegionNumber,
    slots: &[TallyEntry],
    shards: &S,
    packer: &mut FramePacker,
) {
    let Some(TallyEntry { shape, label, .. }) =
        slots.first().filter(|slot| slot.shape.scope == Scope::Global)
    else {
        return;
    };
    let entry = |slot: &TallyEntry| {
        let level = shards
            .with(shard_of(slot.caller, shards.count()), |shard| level_of(shard, now, own, slot))?;
        Some((slot.caller.to_bytes(), level))
    };
    let entries: Vec<_> = slots.iter().filter_map(entry).collect();
    if !entries.is_empty() {
        let needs = SECTION_BYTES_MAX + ENTRY_BYTES_MAX * entries.len();
        let (limit, window, label) = (shape.limit.0, micros_of(shape.window), label.0);
        packer.push(Section::Levels(LevelReport { limit, window, label, entries }), needs);
    }
}

fn level_of(
    shard: &Shard,
    now: MonoTime,
    own: RegionNumber,
    slot: &TallyEntry,
) -> Option<LevelEntry> {
    // Also beside slots of other sessions: a node that has restarted receives its region's earlier use that way.
    if let Some(mirror) = shard.mirrors.get(&slot.key()) {
        let BucketSize { quantity, burst, .. } = mirror.size;
        let used = (libm::round(mirror.level(now)) as u64).min(COUNT_MAX);
        return Some(LevelEntry::Mirror { quantity, burst, used });
    }
    let RegionLevel { label, balance, level, .. } = shard.levels.get(&slot.key())?.of(own)?;
    let RenewingUse { used, mark: RenewalMark { at, rest, .. } } = level;
    let elapsed = at.since(slot.shape.window.start(label)).0;
    (slot.session == SessionIndex::OWN && label == slot.label).then_some(LevelEntry::Region {
        used,
        balance,
        elapsed,
        rest,
    })
}

/// Checks a report, and returns the term of its limit.
pub(super) fn validate(report: &LevelReport) -> Result<Window, FrameError> {
    let is_sound = |(_, entry): &(_, LevelEntry)| match *entry {
        LevelEntry::Mirror { quantity, burst, used } => {
            quantity > 0 && quantity.max(burst).max(used) <= COUNT_MAX
        }
        LevelEntry::Region { used, balance, elapsed, rest } => {
            elapsed <= report.window && used.max(rest).max(balance.unsigned_abs()) <= COUNT_MAX
        }
    };
    let term = Window::new(Micros(report.window));
    term.filter(|_| report.entries.iter().all(is_sound)).ok_or(FrameError::Unsound)
}

/// The frame that has brought some levels.
#[derive(Debug, Clone, Copy)]
pub(super) struct LevelOrigin {
    pub(super) now: MonoTime,
    pub(super) cluster: ClusterTime,
    pub(super) region: RegionNumber,
    pub(super) source: CountSource,
}

impl Replication {
    /// Stores a peer's levels. Call it before the frame's slots are merged, so that new mirrors count them.
    pub(super) fn receive_levels<S: ShardAccess>(
        &self,
        origin: LevelOrigin,
        (term, report): &(Window, LevelReport),
        shards: &S,
    ) {
        let LevelOrigin { now, cluster, region, source } = origin;
        let (label, current) = (WindowId(report.label), term.id_at(cluster));
        if !(current.previous()..=current.next()).contains(&label) {
            return;
        }
        for (caller, entry) in &report.entries {
            let key = Key { caller: Caller::from_bytes(*caller), limit: LimitId(report.limit) };
            shards.with(shard_of(key.caller, shards.count()), |shard| match *entry {
                LevelEntry::Mirror { quantity, burst, used } => {
                    let reported = BucketSize { quantity, window: term.usual_length(), burst };
                    let own = shard.mirrors.get(&key).filter(|mirror| now < mirror.sized_until);
                    let size = own.map_or(reported, |mirror| mirror.size);
                    let mirror = shard.mirror(now, (key, current), size);
                    if let Some(mirror) = mirror.filter(|_| source == CountSource::Backlog) {
                        mirror.set_level(now, mirror.level(now).max(used as f64));
                    }
                }
                LevelEntry::Region { used, balance, elapsed, rest } if self.regions.has(region) => {
                    // A sibling's report does not show a debt, and must not erase it.
                    let in_debt = used > 0 && shard.is_in_debt(&key, region);
                    let mark =
                        RenewalMark { at: term.start(label) + Micros(elapsed), rest, in_debt };
                    let level = RenewingUse { used, mark };
                    shard.note_level(&key, *term, RegionLevel { region, label, balance, level });
                }
                LevelEntry::Region { .. } => {}
            });
        }
    }
}

//! The mirrored bucket of a `plain` or `eventual` global limit: each node keeps a copy of the whole bucket.
//!
//! Use in any region raises the level when its count arrives here. Regions may spend the same tokens at the same time,
//! so the level may rise above the burst. That *debt* drains before the node admits again, which keeps the rate right
//! in the long run.

use super::shard::Shard;
use crate::{
    algorithm::LimitStatus,
    amount::Counts,
    ids::{Key, RegionIndex},
    policy::Limit,
    rights::REGIONS_MAX,
    time::{Micros, MonoTime, WindowId},
};

/// The longest time whose use one report can bring in normal operation.
const REPORT_SPAN_MAX: Micros = Micros::from_secs(2);

/// Counts take no longer than this to arrive.
const OVERFLOW_KEPT: Micros = Micros::from_millis(200);

/// The rate and the size of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BucketSize {
    /// Tokens per window, 1 or more.
    pub(crate) quantity: u64,
    pub(crate) window: Micros,
    pub(crate) burst: u64,
}

impl BucketSize {
    /// The size of a limit's bucket.
    pub(crate) fn of(limit: &Limit) -> Self {
        Self {
            quantity: limit.quantity,
            window: limit.window.usual_length(),
            burst: limit.capacity(),
        }
    }

    /// Tokens that come back in a time.
    pub(crate) fn refill(self, time: Micros) -> f64 {
        self.quantity as f64 * time.0 as f64 / self.window.0 as f64
    }

    /// The most that one region can have admitted by checks since its last frame.
    fn report_max(self) -> f64 {
        self.burst as f64 + self.refill(REPORT_SPAN_MAX)
    }
}

/// The counts of one window that a level includes.
#[derive(Debug, Clone, Copy, Default)]
struct MirroredCounts {
    own_region: Counts,
    others: u64,
}

impl MirroredCounts {
    const fn net(self) -> u64 {
        self.own_region.net().saturating_add(self.others)
    }
}

/// A node's copy of a global bucket.
#[derive(Debug, Clone)]
pub(crate) struct BucketMirror {
    pub(crate) size: BucketSize,
    /// Until then the size is that of this node's last check, whatever peers report.
    pub(crate) sized_until: MonoTime,
    /// Tokens that are used, as of `at`.
    level: f64,
    at: MonoTime,
    /// Tokens that came back while none were used, as of `at`, and when the last of them did. Use whose counts were
    /// under way then has taken these.
    overflow: f64,
    overflowed_at: MonoTime,
    /// The part of the rate that is not left to unreachable regions: above 0, and up to 1.
    pub(crate) pace: f64,
    /// Whether the store has answered since the mirror was made.
    has_store_counts: bool,
    /// The newest window.
    label: WindowId,
    /// Of that window, and of the one before.
    counts: [MirroredCounts; 2],
}

impl BucketMirror {
    /// Tokens that are used at a time.
    pub(crate) fn level(&self, now: MonoTime) -> f64 {
        (self.level - self.pace * self.size.refill(now.since(self.at))).max(0.0)
    }

    pub(crate) fn set_level(&mut self, now: MonoTime, level: f64) {
        let overflow = self.pace * self.size.refill(now.since(self.at)) - self.level;
        if overflow > 0.0 {
            let is_recent = self.at.since(self.overflowed_at) < OVERFLOW_KEPT;
            self.overflow = overflow + if is_recent { self.overflow } else { 0.0 };
            self.overflowed_at = now;
        }
        self.level = level.clamp(0.0, REGIONS_MAX as f64 * self.size.report_max());
        self.at = self.at.max(now);
    }

    /// Adds use that happened `age` ago, or takes back a refund.
    fn add(&mut self, now: MonoTime, mut change: f64, age: Micros) {
        self.set_level(now, self.level(now));
        let since_use = self.size.refill(self.overflowed_at.since(now - age));
        if change > 0.0 && since_use > 0.0 {
            self.overflow = self.overflow.min(since_use);
            let taken = change.min(self.overflow);
            (change, self.overflow) = (change - taken, self.overflow - taken);
        }
        self.set_level(now, self.level + change);
    }

    /// The most tokens that a refund returns of a charge that is at least `age` old. As in a store, that is any debt,
    /// and what is left of a bucket that was full then.
    fn refundable(&self, now: MonoTime, age: Micros) -> f64 {
        let burst = self.size.burst as f64;
        (self.level(now) - burst).max(0.0) + (burst - self.size.refill(age)).max(0.0)
    }

    /// Whether it has drained, and its counts belong to windows that are over.
    pub(crate) fn is_over(&self, now: MonoTime) -> bool {
        now.since(self.at) > self.size.window && self.level(now) == 0.0
    }

    /// The most that the own region may have used in a window after a request, with `kept` tokens left in the bucket.
    pub(crate) fn ceiling(&self, now: MonoTime, label: WindowId, kept: f64) -> u64 {
        let tokens = self.size.burst as f64 - self.level(now) - kept;
        self.counts[usize::from(label < self.label)].own_region.net().saturating_add(tokens as u64)
    }

    /// The state of the bucket, and the wait until `cost` tokens are in it.
    pub(crate) fn status(&self, now: MonoTime, cost: u64) -> LimitStatus {
        let level = self.level(now);
        let time_for = |tokens: f64| {
            Micros(libm::ceil(tokens / (self.pace * self.size.refill(Micros(1)))) as u64)
        };
        let missing = level + cost as f64 - self.size.burst as f64;
        LimitStatus {
            used: libm::ceil(level) as u64,
            wait: time_for(missing),
            reset: time_for(level),
        }
    }

    fn resize(&mut self, now: MonoTime, size: BucketSize) {
        // As in a store: the caller does not wait for the old burst to drain at the new rate.
        let most = if size.burst < self.size.burst { size.burst as f64 } else { f64::MAX };
        self.set_level(now, self.level(now).min(most));
        self.size = size;
    }

    /// Takes newer counts of a window, and returns by how much the net use has changed.
    fn count(&mut self, label: WindowId, newer: MirroredCounts) -> f64 {
        let Some(age) = self.label.0.checked_sub(label.0) else { return 0.0 };
        let Some(counts) = self.counts.get_mut(age as usize) else { return 0.0 };
        let before = counts.net();
        *counts = MirroredCounts { own_region: counts.own_region.max(newer.own_region), ..newer };
        counts.net() as f64 - before as f64
    }

    fn enter_window(&mut self, label: WindowId) {
        if label > self.label {
            let previous =
                if label == self.label.next() { self.counts[0] } else { MirroredCounts::default() };
            (self.label, self.counts) = (label, [MirroredCounts::default(), previous]);
        }
    }
}

/// Where newer counts of a mirrored bucket come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CountSource {
    /// The slots have use of about this age.
    Recent(Micros),
    /// The slots have use of unknown age, from an initial sync or after a cut. Its sender's level counts instead.
    Backlog,
    /// The store has these counts of the own region, which may include use that siblings have not reported yet.
    Store(Counts),
}

impl CountSource {
    /// This node has just changed its own slot.
    pub(crate) const OWN: Self = Self::Recent(Micros::ZERO);
}

impl Shard {
    fn mirrored_counts(&self, key: Key, label: WindowId) -> MirroredCounts {
        self.slots_of(key, label).fold(MirroredCounts::default(), |sum, slot| {
            let counts = slot.tally().counts;
            if slot.region == RegionIndex::OWN {
                MirroredCounts { own_region: sum.own_region.plus(counts), ..sum }
            } else {
                MirroredCounts { others: sum.others.saturating_add(counts.net()), ..sum }
            }
        })
    }

    /// The mirror of a key, with this size from now on. A new one is empty. `None` if there is no room for it.
    pub(crate) fn mirror(
        &mut self,
        now: MonoTime,
        (key, label): (Key, WindowId),
        size: BucketSize,
    ) -> Option<&mut BucketMirror> {
        if self.mirrors.get(&key).is_none() {
            let counts = [label, label.previous()].map(|label| self.mirrored_counts(key, label));
            let new = || BucketMirror {
                size,
                sized_until: now,
                level: 0.0,
                at: now,
                overflow: size.refill(OVERFLOW_KEPT),
                overflowed_at: now,
                pace: 1.0,
                has_store_counts: false,
                label,
                counts,
            };
            return self.mirrors.entry(&key, new);
        }
        let mirror = self.mirrors.get_mut(&key)?;
        mirror.resize(now, size);
        mirror.enter_window(label);
        Some(mirror)
    }

    /// Brings a key's mirror, if it has one, up to date with the counts of a window. Refunds in them are of
    /// charges that are at least `charge_age` old.
    pub(crate) fn update_mirror(
        &mut self,
        now: MonoTime,
        (key, label): (Key, WindowId),
        source: CountSource,
        charge_age: Micros,
    ) {
        if self.mirrors.get(&key).is_none() {
            return;
        }
        let mut counts = self.mirrored_counts(key, label);
        if let CountSource::Store(own_region) = source {
            counts.own_region = counts.own_region.max(own_region);
        }
        let Some(mirror) = self.mirrors.get_mut(&key) else { return };
        mirror.enter_window(label);
        let change = mirror.count(label, counts).max(-mirror.refundable(now, charge_age));
        match source {
            CountSource::Recent(age) => mirror.add(now, change, age),
            CountSource::Store(_) => {
                // The first answer may bring use of the whole window, most of which has drained.
                let most =
                    if mirror.has_store_counts { f64::MAX } else { mirror.size.report_max() };
                mirror.has_store_counts = true;
                mirror.add(now, change.min(most), Micros::ZERO);
            }
            CountSource::Backlog => {}
        }
    }
}

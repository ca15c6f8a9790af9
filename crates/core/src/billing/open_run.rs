//! A node's side of the readings: the run that its latest checks of one caller's window belong to.

use alloc::vec;

use super::{
    Mark, Period, Readings, Stream, Terms,
    readings::{Run, Unplaced},
};
use crate::{
    check::{LimitVerdict, Position},
    gcounter::Counts,
    ids::RegionNumber,
    policy::Enforcement,
    time::ClusterTime,
};

/// A run that needs no further reading until the terms, the day or the epoch change.
#[derive(Debug, Clone, Copy)]
pub struct OpenRun {
    /// The window that it is in.
    pub period: Period,
    day_ends: ClusterTime,
    /// `None` if it began without a reply from the store.
    extent: Option<Extent>,
}

/// The counts before this node's first check of a run, and the gross count after its last.
#[derive(Debug, Clone, Copy)]
struct Extent {
    stream: Stream,
    from: Counts,
    through: u64,
    last_at: ClusterTime,
}

impl Period {
    /// The window that a verdict counts in.
    #[inline]
    pub fn of(verdict: &LimitVerdict) -> Self {
        let LimitVerdict { anchor, window_id, .. } = *verdict;
        Self { limit: verdict.limit().configured_id(), anchor, window_id }
    }
}

impl Stream {
    pub(super) fn of(verdict: &LimitVerdict, region: RegionNumber, position: Position) -> Self {
        let is_apart = verdict.limit().enforcement == Enforcement::UnlimitedApart;
        Self { region, epoch: position.epoch, is_apart }
    }
}

impl Terms {
    /// The terms under which a verdict has admitted a caller with this tier.
    pub fn of(verdict: &LimitVerdict, tier: &str) -> Self {
        let (policy, index) = verdict.policy.without_credit(verdict.index);
        let limit = policy.limit(index);
        let has_overage = limit.allows_overage() && !policy.shadow;
        Self { tier: tier.into(), included: has_overage.then_some(limit.quota) }
    }
}

impl OpenRun {
    /// Takes a reading of an admitted request. `terms` is `None` if it does not state them.
    pub fn begin(
        verdict: &LimitVerdict,
        region: RegionNumber,
        terms: Option<Terms>,
        now: ClusterTime,
    ) -> (Self, Readings) {
        let now = verdict.position.map_or(now, |position| position.at);
        let day = verdict.limit().days().map(|days| (days, days.id_at(now)));
        let mut open = Self {
            period: Period::of(verdict),
            day_ends: day.map_or(ClusterTime(u64::MAX), |(days, day)| days.end(day)),
            extent: None,
        };
        let mark = Mark { day: day.map(|(_, day)| day.0 as u32), terms };
        let at = now.0 / 1_000;

        let mut readings = Readings::default();
        let Some(position @ Position { counts, .. }) = verdict.position else {
            readings.unplaced.push(Unplaced { region, at, until: at, mark });
            return (open, readings);
        };
        let stream = Stream::of(verdict, region, position);
        let from = Counts { used: counts.used.saturating_sub(verdict.cost), ..counts };
        let known = verdict.window_total.saturating_sub(verdict.cost);
        let through = Some((counts.used, at));
        readings.runs.insert(stream, vec![Run { from, at, known, through, mark }]);
        open.extent = Some(Extent { stream, from, through: counts.used, last_at: now });
        (open, readings)
    }

    /// Adds a request with the same window and terms. Returns false if it needs a reading of its own.
    #[inline]
    pub fn extend(&mut self, verdict: &LimitVerdict, now: impl FnOnce() -> ClusterTime) -> bool {
        let Some(Position { epoch, counts, at }) = verdict.position else {
            return now() < self.day_ends;
        };
        let Some(extent) = &mut self.extent else { return false };

        // Replies arrive in any order, so this one may precede the reading.
        let follows = extent.stream.epoch == epoch && counts.used > extent.from.used;
        // Otherwise refunds have reached into earlier runs, which this check must not fill up again.
        let is_above = counts.net() >= extent.from.net().saturating_add(verdict.cost);
        let belongs = follows && is_above && at < self.day_ends;
        if belongs {
            (extent.through, extent.last_at) = (extent.through.max(counts.used), at);
        }
        belongs
    }

    /// Notes in the window's readings how far this node has taken the run.
    pub fn close(self, readings: &mut Readings) {
        let Some(Extent { stream, from, through, last_at }) = self.extent else { return };
        let runs = readings.runs.get_mut(&stream).into_iter().flatten();
        if let Some(run) = runs.rev().find(|run| run.from.used <= from.used) {
            run.through = run.through.max(Some((through, last_at.0 / 1_000)));
        }
        readings.normalize();
    }
}

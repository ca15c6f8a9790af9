//! Decides when a node takes a [reading](tidegate_core::billing) of a caller's counts.
//!
//! A cached profile has the caller's open runs. Unlike labels, readings cannot be sampled when that cache overflows, so an
//! evicted profile leaves a stamp of nine bytes, which says that its runs are stored.

use std::hash::{BuildHasher, Hash as _, Hasher as _};

use hashbrown::HashMap;
use tidegate_core::{
    billing::{OpenRun, Period, Terms},
    check::LimitVerdict,
    ids::{Caller, RegionNumber},
    time::ClusterTime,
};

use super::ProfileHistory;

/// The stamps of one of the cache's 64 shards. Together they cover 14 million callers.
const MAX_STAMPS: usize = 229_376;

/// A caller's open runs, one for each limit that takes readings.
#[derive(Default)]
pub(super) struct OpenRuns(Box<[OpenRun]>);

impl OpenRuns {
    /// Adds a reading of each verdict to a history. `tier` is `None` if the request does not state its terms.
    pub(super) fn begin<'a>(
        history: &mut ProfileHistory,
        verdicts: impl Iterator<Item = &'a LimitVerdict>,
        region: RegionNumber,
        tier: Option<&str>,
        now: ClusterTime,
    ) -> Self {
        let begin = |verdict| {
            let terms = tier.map(|tier| Terms::of(verdict, tier));
            let (run, readings) = OpenRun::begin(verdict, region, terms, now);
            history.readings.entry(run.period).or_default().merge(readings);
            run
        };
        Self(verdicts.map(begin).collect())
    }

    /// Adds a request with the same terms. Returns false if one of its verdicts needs a reading.
    #[inline]
    pub(super) fn extend<'a>(
        &mut self,
        mut verdicts: impl Iterator<Item = &'a LimitVerdict>,
        now: impl Fn() -> ClusterTime,
    ) -> bool {
        verdicts.all(|verdict| {
            let run = self.0.iter_mut().find(|run| run.period == Period::of(verdict));
            run.is_some_and(|run| run.extend(verdict, &now))
        })
    }

    /// Notes in a history how far this node has taken the runs.
    pub(super) fn close(&self, history: &mut ProfileHistory) {
        for run in &self.0 {
            history.readings.get_mut(&run.period).into_iter().for_each(|it| run.close(it));
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.0)
    }
}

/// Changes whenever a request with this `content` would need another reading.
pub(super) fn stamp_of<'a>(
    hashes: &impl BuildHasher,
    content: u64,
    verdicts: impl Iterator<Item = &'a LimitVerdict>,
    now: impl Fn() -> ClusterTime,
) -> u32 {
    let mut hasher = hashes.build_hasher();
    content.hash(&mut hasher);
    for verdict in verdicts {
        let time = || verdict.position.map_or_else(&now, |position| position.at);
        let day = verdict.limit().days().map(|days| days.id_at(time()));
        (verdict.window_id, day, verdict.position.map(|position| position.epoch)).hash(&mut hasher);
    }
    hasher.finish() as u32
}

/// The stamps of callers whose profiles were stored and then evicted.
#[derive(Default)]
pub(super) struct Stamps(HashMap<u32, u32>);

impl Stamps {
    pub(super) fn insert(&mut self, caller: Caller, stamp: u32) {
        // Most of them must be from callers that have left. Each of the others takes one more reading.
        if self.0.len() >= MAX_STAMPS {
            self.0.clear();
        }
        self.0.insert(short_id(caller), stamp);
    }

    pub(super) fn get(&self, caller: Caller) -> Option<u32> {
        self.0.get(&short_id(caller)).copied()
    }

    pub(super) fn remove(&mut self, caller: Caller) {
        self.0.remove(&short_id(caller));
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.allocation_size()
    }
}

const fn short_id(caller: Caller) -> u32 {
    (caller.0[0] >> 24) as u32
}

//! Schedules anti-entropy: one node per region, the scanner, reads its store at a bounded rate and sends the entries of
//! all regions.
//!
//! A slow pass runs continuously. A fast pass targets regions known to have missed updates, because a node died, an
//! outbox overflowed, or a store started a new epoch or was full. Every node tracks those regions and the slow pass's
//! cursor, so that any of them can take over as scanner.

use alloc::{collections::BTreeMap, vec::Vec};

use super::LOST_TOGETHER;
use crate::{
    ids::RegionNumber,
    time::{Micros, MonoTime},
};

/// Interval between pages: about 60,000 keys per second in a fast pass, and about 200 in a slow one.
const FAST_PAGE: Micros = Micros::from_millis(4);
const SLOW_PAGE: Micros = Micros::from_millis(1_250);
/// Minimum pause between the end of a pass and the next slow one.
const SLOW_PAUSE: Micros = Micros::from_secs(60);
/// All nodes of a region learn of a loss within this time.
const NOTICE: Micros = Micros::from_secs(3);
/// Time after a loss by which nodes have usually restored their caches.
const HEALED_AFTER: Micros = Micros::from_secs(4);

/// How long a store must go without rejecting a merge before a fast pass is requested. Doubles from the minimum to the
/// maximum with each pass that the store rejects.
const MIN_CAPACITY_BACKOFF: Micros = Micros::from_secs(5);
const MAX_CAPACITY_BACKOFF: Micros = Micros::from_secs(320);
/// A store that is still full rejects a requested pass within this time. A later rejection counts as a new fault.
const REJECTS_WITHIN: Micros = Micros::from_secs(15);

/// Requests fast passes from other regions after the local store has rejected their changes.
#[derive(Debug, Default)]
pub(super) struct AntiEntropyRequests {
    count: u32,
    /// Time of the last rejection that has not yet triggered a request.
    rejected_at: Option<MonoTime>,
    requested_at: Option<MonoTime>,
    pause: Micros,
}

impl AntiEntropyRequests {
    /// Returns the number of requests made so far.
    pub(super) const fn count(&self) -> u32 {
        self.count
    }

    /// Records that the store rejected a merge.
    pub(super) fn handle_rejection(&mut self, now: MonoTime) {
        if self.rejected_at.replace(now).is_none() {
            // Back off if the store is still full, or each rejected pass would trigger another.
            let is_same = self.requested_at.is_some_and(|at| now.since(at) <= REJECTS_WITHIN);
            self.pause = if is_same {
                self.pause.times(2).min(MAX_CAPACITY_BACKOFF)
            } else {
                MIN_CAPACITY_BACKOFF
            };
        }
    }

    /// Makes a request if one is due, and returns whether it did.
    pub(super) fn poll(&mut self, now: MonoTime) -> bool {
        let is_due = self.rejected_at.take_if(|at| now.since(*at) >= self.pause).is_some();
        if is_due {
            (self.count, self.requested_at) = (self.count.saturating_add(1), Some(now));
        }
        is_due
    }
}

/// Whether a region can accept more anti-entropy traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Intake {
    Ready,
    /// Its outbox has a backlog.
    Busy,
    Unreachable,
}

#[derive(Debug)]
struct AntiEntropyPass {
    regions: Vec<RegionNumber>,
    is_fast: bool,
    /// Whether its regions are only [presumed](AntiEntropy::presume) to have missed updates.
    is_presumed: bool,
    cursor: u64,
}

/// Pending anti-entropy passes, and the one in progress.
#[derive(Debug, Default)]
pub(super) struct AntiEntropy {
    /// Regions waiting for a fast pass, and since when; `None` if the need is only presumed.
    wanted: BTreeMap<RegionNumber, Option<MonoTime>>,
    /// Whether a region was added since the scanning task was last woken.
    pub(super) has_news: bool,
    pass: Option<AntiEntropyPass>,
    /// When the current fast pass first started, ignoring restarts.
    fast_since: Option<MonoTime>,
    /// When each region was last found to have missed updates.
    lacked_at: BTreeMap<RegionNumber, MonoTime>,
    /// When the local store is assumed to have recovered from its last loss.
    healed_at: Option<MonoTime>,
    /// The pass number, used to discard pages from abandoned passes.
    number: u64,
    is_reading: bool,
    not_before: MonoTime,
    slow_from: MonoTime,
    /// Where the slow pass resumes. On a large store, one pass can outlast many scanners.
    pub(super) slow_cursor: u64,
}

impl AntiEntropy {
    /// Whether a region still needs a fast pass, or the rest of one.
    pub(super) fn is_needed(&self, region: RegionNumber) -> bool {
        let is_in = |pass: &AntiEntropyPass| pass.is_fast && pass.regions.contains(&region);
        self.wanted.contains_key(&region) || self.pass.as_ref().is_some_and(is_in)
    }

    /// Whether a fast pass is in progress.
    pub(super) fn is_fast(&self) -> bool {
        self.pass.as_ref().is_some_and(|pass| pass.is_fast)
    }

    /// Records that a region has missed updates.
    pub(super) fn want(&mut self, region: RegionNumber, now: MonoTime) {
        self.presume(region, now);
        self.wanted.insert(region, Some(now));
    }

    /// Records that a region may have missed updates before this node met it. A longer-running scanner can overrule
    /// this.
    pub(super) fn presume(&mut self, region: RegionNumber, now: MonoTime) {
        // Restart a young pass, so that several reports of one loss cost a single pass. The time limit stops continuous
        // losses from restarting it forever.
        if self.is_fast() && self.fast_since.is_some_and(|since| now.since(since) < NOTICE) {
            self.abandon(now);
        }
        self.wanted.entry(region).or_default();
        self.lacked_at.insert(region, now);
        self.has_news = true;
    }

    /// Applies the scanner's report of whether a region needs a fast pass.
    pub(super) fn follow(&mut self, region: RegionNumber, is_needed: bool, now: MonoTime) {
        // The scanner may not know of a very recent loss yet, so accept its "no" only after `NOTICE`.
        let is_noticed = |since: &Option<MonoTime>| since.is_none_or(|at| now.since(at) >= NOTICE);
        if is_needed {
            self.wanted.entry(region).or_default();
        } else if self.wanted.get(&region).is_some_and(is_noticed) {
            self.wanted.remove(&region);
        }
    }

    /// Aborts the current pass. The regions of a fast pass are requeued.
    pub(super) fn abandon(&mut self, now: MonoTime) {
        let Some(pass) = self.pass.take() else { return };
        self.number += 1;
        self.not_before = self.not_before.min(now + FAST_PAGE);
        for region in pass.regions.into_iter().filter(|_| pass.is_fast) {
            let since = self.wanted.entry(region).or_default();
            *since = if pass.is_presumed { *since } else { Some(now) };
        }
    }

    /// Records that the local store has lost some or all of its data.
    pub(super) fn handle_local_loss(&mut self, now: MonoTime) {
        // A restored dump may contain counts that the last pass never saw and that its target regions have lost.
        self.repeat_recent(now, None);
        // The same goes for the nodes' caches, which may be restored behind this pass's cursor.
        self.healed_at = Some(now + HEALED_AFTER);
    }

    /// Schedules another fast pass for regions that recently missed updates.
    pub(super) fn repeat_recent(&mut self, now: MonoTime, except: Option<RegionNumber>) {
        let recent = self.lacked_at.iter().filter(|(_, at)| now.since(**at) < LOST_TOGETHER);
        for (region, _) in recent.filter(|(region, _)| Some(**region) != except) {
            self.wanted.entry(*region).or_default();
            self.has_news = true;
        }
    }

    /// When the next page may be due.
    pub(super) fn next_page(&self) -> Option<MonoTime> {
        (self.pass.is_some() && !self.is_reading).then_some(self.not_before)
    }

    /// Returns the pass number and cursor of the next page, if one is due.
    pub(super) fn poll(
        &mut self,
        now: MonoTime,
        regions: &BTreeMap<RegionNumber, Intake>,
    ) -> Option<(u64, u64)> {
        let is_reached = |region: &RegionNumber| {
            regions.get(region).is_some_and(|intake| *intake != Intake::Unreachable)
        };
        if self.healed_at.take_if(|at| *at <= now).is_some() {
            self.repeat_recent(now, None);
        }
        self.wanted.retain(|region, _| regions.contains_key(region));
        self.lacked_at.retain(|region, _| regions.contains_key(region));
        // A fast pass preempts a slow one, but not another fast one, or neither would ever finish.
        if !self.is_fast() && self.wanted.keys().any(is_reached) {
            self.abandon(now);
            let regions: Vec<_> = self.wanted.keys().copied().filter(is_reached).collect();
            let is_presumed = regions.iter().all(|region| self.wanted[region].is_none());
            self.wanted.retain(|region, _| !regions.contains(region));
            self.fast_since.get_or_insert(now);
            self.pass = Some(AntiEntropyPass { regions, is_fast: true, is_presumed, cursor: 0 });
        } else if self.pass.is_none() && self.slow_from <= now {
            let regions = regions.keys().copied().collect();
            let cursor = self.slow_cursor;
            self.pass =
                Some(AntiEntropyPass { regions, is_fast: false, is_presumed: false, cursor });
        }
        let pass = self.pass.as_mut()?;
        // Don't let an unreachable region block the others. It gets its own pass later.
        for region in
            pass.regions.extract_if(.., |region| !is_reached(region)).filter(|_| pass.is_fast)
        {
            let since = self.wanted.entry(region).or_default();
            *since = if pass.is_presumed { *since } else { Some(now) };
        }
        if pass.regions.is_empty() {
            self.end_pass(now);
            return None;
        }
        if self.is_reading || now < self.not_before {
            return None;
        }
        self.not_before = now + if pass.is_fast { FAST_PAGE } else { SLOW_PAGE };
        // Backpressure: the cursor cannot rewind, so read a page only when every region can accept it.
        self.is_reading =
            pass.regions.iter().all(|region| regions.get(region) == Some(&Intake::Ready));
        self.is_reading.then_some((self.number, pass.cursor))
    }

    /// Handles a page of pass `number`, where `next` is the following cursor. Returns the regions to send it to.
    pub(super) fn handle_page(
        &mut self,
        now: MonoTime,
        number: u64,
        next: Option<u64>,
    ) -> Vec<RegionNumber> {
        self.is_reading = false;
        let Some(pass) = self.pass.as_mut().filter(|_| number == self.number) else {
            return Vec::new();
        };
        let regions = pass.regions.clone();
        if !pass.is_fast {
            self.slow_cursor = next.unwrap_or(0);
        }
        match next {
            Some(cursor) => pass.cursor = cursor,
            None => self.end_pass(now),
        }
        regions
    }

    /// Handles a page that could not be read.
    pub(super) const fn handle_failure(&mut self) {
        self.is_reading = false;
    }

    fn end_pass(&mut self, now: MonoTime) {
        (self.pass, self.fast_since, self.slow_from) = (None, None, now + SLOW_PAUSE);
        self.not_before = self.not_before.min(now + FAST_PAGE);
        self.number += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backs_off_only_while_the_store_rejects_passes() {
        let mut requests = AntiEntropyRequests::default();
        let mut now = MonoTime(0);
        let pauses = [0, 1, 1, 60, 60, 1].map(|seconds_later| {
            let rejected_at = now + Micros::from_secs(seconds_later);
            requests.handle_rejection(rejected_at);
            let after = |seconds| rejected_at + Micros::from_secs(seconds);
            let pause = (0..=320).find(|seconds| requests.poll(after(*seconds))).expect("one");
            now = after(pause);
            pause
        });
        assert_eq!(pauses, [5, 10, 20, 5, 5, 10]);
    }

    #[test]
    fn fast_pass_finishes_despite_continuous_losses() {
        const PAGES: u64 = 1_000;
        let mut anti_entropy = AntiEntropy::default();
        let us = RegionNumber(1);
        let regions = BTreeMap::from([(us, Intake::Ready)]);
        let has_ended = (0..3 * PAGES).any(|step| {
            let now = MonoTime(0) + FAST_PAGE.times(step);
            if step % 250 == 0 {
                anti_entropy.want(us, now);
            }
            anti_entropy.poll(now, &regions).is_some_and(|(pass, cursor)| {
                anti_entropy.handle_page(now, pass, (cursor < PAGES).then_some(cursor + 1));
                cursor == PAGES
            })
        });
        assert!(has_ended);
        assert!(anti_entropy.is_needed(us), "the later losses need another pass");
    }
}

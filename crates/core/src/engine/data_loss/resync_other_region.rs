//! Resync: an anti-entropy pass over the `strict` limits, on behalf of a region that is recovering.
//!
//! The requester names one node, and repeats the request in every report until that node confirms it. If either of
//! them dies, another pair starts from the beginning.

use alloc::{collections::BTreeMap, vec::Vec};

use super::shard_progress::ShardTracker;
use crate::{
    ids::{LimitId, RegionNumber},
    policy::PolicySet,
    replication::{Replication, ResyncRequest},
    store::PageRequest,
    time::MonoTime,
};

/// Identifies the pass that a page belongs to.
#[derive(Debug)]
pub(crate) struct PendingResync {
    pass: u64,
    pub(super) region: RegionNumber,
}

#[derive(Debug)]
struct Pass {
    request: ResyncRequest,
    /// The limits that are left, the current one last. `None` before the first page.
    limits: Option<Vec<LimitId>>,
    cursor: u64,
    stage: Stage,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    /// The next page is due.
    Due,
    Reading,
    /// Every page was read by this time.
    Read(MonoTime),
}

/// The resyncs that this node serves, at most one per peer.
#[derive(Debug, Default)]
pub(super) struct Resyncs {
    passes: BTreeMap<u64, Pass>,
    last_pass: u64,
}

impl Resyncs {
    pub(super) fn is_active(&self) -> bool {
        !self.passes.is_empty()
    }

    /// Drops all passes. Those that are still requested start again.
    pub(super) fn cancel_all(&mut self) {
        self.passes.clear();
    }

    /// Starts, cancels and confirms passes. Returns whether one was confirmed.
    pub(super) fn review(
        &mut self,
        now: MonoTime,
        shards: &mut [ShardTracker],
        replication: &mut Replication,
    ) -> bool {
        let mut requests = replication.resync_requests(now);
        self.passes.retain(|_, pass| requests.contains(&pass.request));
        requests.retain(|request| self.passes.values().all(|pass| pass.request != *request));

        // If this store was lost too, the requester's data may survive only in this region's caches. Their
        // restore depends on no other region, so regions that recover together cannot deadlock.
        if shards.iter().all(ShardTracker::is_restored) {
            for request in requests {
                replication.begin_resync(request.region);
                self.last_pass += 1;
                let pass = Pass { request, limits: None, cursor: 0, stage: Stage::Due };
                self.passes.insert(self.last_pass, pass);
            }
        }

        let mut has_confirmed = false;
        for pass in self.passes.values() {
            let Stage::Read(read_at) = pass.stage else { continue };
            // Pages carry no epoch, so only a later call proves that they did not come from a wiped store.
            let mut unverified =
                shards.iter_mut().filter(|shard| !shard.was_read_since(read_at)).peekable();
            if unverified.peek().is_none() {
                has_confirmed |= replication.try_confirm_resync(&pass.request);
            }
            unverified.for_each(ShardTracker::refresh);
        }
        has_confirmed
    }

    /// The next page to read. `has_capacity` applies backpressure from a region's outbox.
    pub(super) fn poll(
        &mut self,
        policies: &PolicySet,
        now: MonoTime,
        has_capacity: impl Fn(RegionNumber) -> bool,
    ) -> Option<(PageRequest, PendingResync)> {
        for (id, pass) in &mut self.passes {
            if !matches!(pass.stage, Stage::Due) {
                continue;
            }

            let region = pass.request.region;
            let limit = pass.limits.get_or_insert_with(|| strict_limits(policies)).last().copied();
            if limit.is_none() {
                pass.stage = Stage::Read(now);
            } else if has_capacity(region) {
                pass.stage = Stage::Reading;
                return Some((
                    PageRequest { cursor: pass.cursor, limit },
                    PendingResync { pass: *id, region },
                ));
            }
        }
        None
    }

    /// Advances a pass to the cursor `next`, or to its next limit.
    pub(super) fn handle_page(&mut self, pending: &PendingResync, next: Option<u64>) {
        let Some(pass) = self.passes.get_mut(&pending.pass) else { return };
        pass.stage = Stage::Due;
        pass.cursor = next.unwrap_or(0);
        if next.is_none()
            && let Some(limits) = &mut pass.limits
        {
            limits.pop();
        }
    }

    pub(super) fn handle_failure(&mut self, pending: &PendingResync) {
        if let Some(pass) = self.passes.get_mut(&pending.pass) {
            pass.stage = Stage::Due;
        }
    }
}

pub(crate) fn strict_limits(policies: &PolicySet) -> Vec<LimitId> {
    let limits = policies.with_domains().flat_map(|policy| &policy.limits);
    limits.filter(|limit| limit.is_strict()).map(|limit| limit.id).collect()
}

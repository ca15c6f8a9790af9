//! The reads and reports of an import.
//!
//! Unlike other reports, these are pinned to one window and never queued. A queued report would be invisible to a
//! repeated import, which would then charge the same shortfall again.
//!
//! A shortfall is only valid until another import charges the caller. Each charge therefore advances the window's
//! *import version* by compare-and-set. The version is stored as a [`Progress`], which other traffic does not change.

use alloc::{boxed::Box, collections::BTreeMap};

use crate::{
    check::{MatchedLimit, PendingCheck, Purpose, plan::PlannedLimit},
    clock::HybridClock,
    engine::{Engine, StoreResult},
    ids::{CallerHasher, RegionNumber, RequestId, Secret},
    lock::{Lock, LockFamily},
    node_tables::entries_of,
    store::{
        Counts, Idempotency, OperationReply, Progress, ProgressChange, StoreCommand, StoreReply,
    },
    time::{Micros, MonoTime, WindowId},
};

/// How long the store keeps an import version. This far exceeds the time allowed between a read and its charge.
const VERSION_TTL: Micros = Micros::from_secs(60);

/// A caller's usage in one window, according to the local store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WindowUsage {
    /// Each region's counts, summed over its epochs. The local region appears under its real number.
    pub regions: BTreeMap<RegionNumber, Counts>,
    /// The units of each credit, by its number.
    pub credits: BTreeMap<u32, u64>,
    /// Whether the local region has overspent a `strict` allocation that other regions can still cover.
    pub has_debt: bool,
}

/// Why a read or report of an import has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportFailure {
    /// The caller has moved on to a later window. Nothing was charged.
    WindowEnded,
    /// The store did not confirm the command. Read the usage again before retrying a report.
    Unconfirmed,
    /// Another import has charged the caller, so nothing was charged. Read the usage again, and retry with `version`.
    Conflict {
        /// The store's import version.
        version: u64,
    },
}

impl<L: LockFamily> Engine<L> {
    /// Plans a read ([`Purpose::Usage`]) or a report ([`Purpose::Report`]) in exactly this window. Pass the store's
    /// result to [`handle_import`](Self::handle_import).
    ///
    /// A charge applies only if the store still has `version`, which is 0 unless a conflict has reported another.
    ///
    /// # Errors
    ///
    /// If the window is not the caller's current one.
    pub fn plan_import(
        &self,
        now: MonoTime,
        purpose: Purpose,
        limit: &MatchedLimit,
        window_id: WindowId,
        version: u64,
    ) -> Result<(StoreCommand, PendingCheck), ImportFailure> {
        let mut pending = PendingCheck::new(purpose, [limit.plan()].into(), now);
        let mut command = self.build_command(&mut pending, now, None);

        if limit.cost > 0 {
            // A caller's limited and unlimited records add up, so they share a version.
            let limit_id = pending.planned[0].limit().stable_id();
            let hasher = CallerHasher::new(&Secret(limit.caller.to_bytes())).part("import");
            let id = RequestId(hasher.part(limit_id).number(window_id.0).finish().0);
            let progress = |version: u64| Progress { used: version.into(), ..Progress::default() };
            let from = (version > 0).then(|| progress(version));
            let to = progress(version.saturating_add(1));

            command.idempotency =
                Some(Idempotency { nonce: to.used.get(0), ..Idempotency::new(id, VERSION_TTL) });
            command.progress = Some(Box::new(ProgressChange { from, to }));
        }

        match pending.planned[0].window_id {
            current if current == window_id => Ok((command, pending)),
            current if current > window_id => Err(ImportFailure::WindowEnded),
            _ => Err(ImportFailure::Unconfirmed),
        }
    }

    /// Handles the store's result. A report is replicated and requests any `strict` debt, even if its cost is 0.
    ///
    /// # Errors
    ///
    /// If the store failed, is in another window, or has another import version.
    pub fn handle_import(
        &self,
        now: MonoTime,
        mut pending: PendingCheck,
        result: &StoreResult,
    ) -> Result<WindowUsage, ImportFailure> {
        let is_report = pending.purpose == Purpose::Report;
        let plan = &pending.planned[0];
        if is_report && (result.is_err() || plan.cost == 0) {
            // The store may hold usage that no node has replicated.
            self.store_sync.refresh_limit(now, plan);
        }

        let reply = result.as_ref().map_err(|_| ImportFailure::Unconfirmed)?;
        self.restore.handle_epoch(self.node.store_shard_of(plan.key.caller), reply.epoch());
        self.handle_store_clock(pending.sent_at, now, reply.now());
        let replies = match reply {
            StoreReply::Done { admitted, operations, .. } if *admitted || !is_report => operations,
            StoreReply::WrongWindow { newest, .. } if newest.first() > Some(&plan.window_id) => {
                return Err(ImportFailure::WindowEnded);
            }
            StoreReply::Repeated { first, .. } => {
                return Err(ImportFailure::Conflict { version: first.nonce });
            }
            _ => return Err(ImportFailure::Unconfirmed),
        };

        if is_report {
            self.node.clock.with(HybridClock::settle);
            let time = self.node.call_time(pending.sent_at, now);
            if !self.observe_check(time, &pending, true, replies) {
                return Err(ImportFailure::Unconfirmed);
            }
            self.verdicts_after(now, &mut pending, replies);
        } else {
            self.apply_credits(&mut pending, replies);
        }

        let reply = replies.first().ok_or(ImportFailure::Unconfirmed)?;
        Ok(self.window_usage(now, &pending.planned[0], reply))
    }

    fn window_usage(
        &self,
        now: MonoTime,
        plan: &PlannedLimit,
        reply: &OperationReply,
    ) -> WindowUsage {
        let mut regions = BTreeMap::<_, Counts>::new();
        let entries = entries_of(plan.window_id, reply);
        for entry in entries.of(plan.window_id).filter(|entry| entry.has_region()) {
            let region = if entry.is_local() { self.node.local_region } else { entry.region };
            let sum = regions.entry(region).or_default();
            *sum = sum.plus(entry.counts);
        }

        let record = plan.strict.allocation.and_then(|_| self.node.record_of(plan));
        let has_debt = record.is_some_and(|record| self.transfers.has_debt(now, record, reply));
        let credits = entries.credits(plan.window_id).collect();
        WindowUsage { regions, credits, has_debt }
    }
}

//! Credits let an operator raise a caller's quota until the end of the window.
//!
//! A credit is an entry in the caller's record that belongs to [no region](crate::ids::RegionNumber::NONE). It is
//! replicated, repaired and expired along with the counts, but the store ignores it when deciding. A node discovers it
//! in a reply and then applies the limit with a larger quota, as it would for another tier.

use core::sync::atomic::Ordering::Relaxed;

use crate::{
    check::CheckLimits,
    engine::{Engine, StoreResult},
    ids::LimitId,
    lock::LockFamily,
    node_tables::{Change, Extent, Observation, RecordWindow, ReplySource},
    policy::{Algorithm, MAX_QUOTA},
    store::{Entries, EntryKind, StoreCommand, StoreReply},
    time::{ClusterTime, Micros, MonoTime},
};

/// The maximum number of credits per caller, limit and window. Credits share a record's entries with the regions.
pub const MAX_CREDITS: usize = 24;

/// A credit to grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Credit {
    /// The limit to raise.
    pub limit: LimitId,
    /// The number of units, at least 1.
    pub amount: u64,
    /// Deduplicates the credit: each number counts once per caller and window, across all regions.
    pub number: u32,
}

/// A caller's limit after a credit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CreditOutcome {
    /// The sum of the caller's credits in this window.
    pub credit: u64,
    /// The quota, including credits.
    pub quota: u64,
    /// The caller's usage.
    pub used: u64,
    /// When the window ends and the credits expire.
    pub until: ClusterTime,
}

/// Why a credit was not granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CreditError {
    /// The limit does not apply to the caller.
    #[error(
        "this caller is unlimited now. To forgive overage from an earlier plan, give it a quota with an override while you grant the credit"
    )]
    Unlimited,
    /// The caller's quota is 0.
    #[error(
        "this caller is blocked, and a credit does not change that: remove the override, row or tier with the quota 0"
    )]
    Blocked,
    /// The limit's algorithm carries usage over into the next window.
    #[error(
        "credits require a fixed window, since other algorithms would count the extra usage against the next window: reset the caller, or write an override with `until`"
    )]
    Algorithm,
    /// The caller already has [`MAX_CREDITS`] credits.
    #[error(
        "this caller has {MAX_CREDITS} credits in this window already: write an override with `until`"
    )]
    TooMany,
    /// This number was already used with a different amount.
    #[error("the idempotency key was already used for another amount")]
    IdempotencyMismatch,
    /// The store did not respond, but may have applied the credit.
    #[error(
        "the region's store did not respond, but may have applied the credit: retrying is only safe with an idempotency key"
    )]
    NoReply,
}

/// The next step in granting a credit.
#[derive(Debug)]
pub enum CreditStep {
    /// Send the command to the store, then call [`Credits::handle`].
    Send(StoreCommand, PendingCredit),
    /// Return this result to the operator.
    Done(Result<CreditOutcome, CreditError>),
}

/// A credit in flight. Hand it back with the store's result exactly once.
#[derive(Debug, Clone, Copy)]
#[must_use = "a credit is replicated only if this is passed to `Credits::handle`"]
pub struct PendingCredit {
    record: RecordWindow,
    number: u32,
    units: u64,
    /// The quota without credits.
    quota: u64,
    until: ClusterTime,
    sent_at: MonoTime,
    /// Whether the initial read of the record has completed.
    is_read: bool,
}

/// Grants credits, and applies them to checks.
pub struct Credits<'a, L: LockFamily> {
    pub(crate) engine: &'a Engine<L>,
}

impl<L: LockFamily> Credits<'_, L> {
    /// Starts granting a credit in the current window. `limits` are the limits that match a request from the caller.
    pub fn add(&self, now: MonoTime, limits: &CheckLimits, credit: Credit) -> CreditStep {
        let mut limited = limits.planned.iter().filter(|plan| !plan.limit().is_unlimited());
        let Some(plan) = limited.find(|plan| plan.key.limit == credit.limit) else {
            return CreditStep::Done(Err(CreditError::Unlimited));
        };
        let is_fixed = plan.limit().algorithm == Algorithm::FixedWindow;
        let Some(spec) = self.engine.node.spec_of(plan).filter(|_| plan.limit().takes_credit())
        else {
            return CreditStep::Done(Err(if is_fixed {
                CreditError::Blocked
            } else {
                CreditError::Algorithm
            }));
        };
        let window_id = plan.window().id_at(self.engine.node.cluster_time(now));
        let (number, units) = (credit.number, credit.amount.min(MAX_QUOTA));
        let record = RecordWindow { key: plan.key, spec, window_id };
        let until = plan.window().end(window_id);
        let quota = plan.limit().quota;
        self.send(PendingCredit {
            record,
            number,
            units,
            quota,
            until,
            sent_at: now,
            is_read: false,
        })
    }

    fn send(&self, pending: PendingCredit) -> CreditStep {
        let RecordWindow { key, spec, window_id } = pending.record;
        let entry =
            EntryKind::Credit { number: pending.number, units: pending.units }.encode(window_id);
        let entries: Entries = pending.is_read.then_some(entry).into_iter().collect();
        let change = Change::copy(key.caller, spec, window_id, &entries);
        let merge =
            self.engine.store_sync.merge_operation(&change, false, Micros::ZERO, pending.sent_at);
        CreditStep::Send(StoreCommand::new([merge].into()), pending)
    }

    /// Handles the result of a credit's command.
    pub fn handle(
        &self,
        now: MonoTime,
        pending: PendingCredit,
        result: &StoreResult,
    ) -> CreditStep {
        let PendingCredit { record, number, units, quota, until, sent_at, is_read } = pending;
        let Ok(StoreReply::Done { operations, epoch, .. }) = result else {
            return CreditStep::Done(Err(CreditError::NoReply));
        };
        let Some(reply) = operations.first() else {
            return CreditStep::Done(Err(CreditError::NoReply));
        };
        self.engine
            .restore
            .handle_epoch(self.engine.node.store_shard_of(record.key.caller), *epoch);
        let credits = || reply.entries.credits(record.window_id);
        match credits().find(|(known, _)| *known == number) {
            Some((_, known)) if known != units => {
                return CreditStep::Done(Err(CreditError::IdempotencyMismatch));
            }
            // A repeated credit is sent to other regions again, since its first reply may have been lost.
            Some(_) => {}
            None if is_read || credits().count() >= MAX_CREDITS => {
                return CreditStep::Done(Err(CreditError::TooMany));
            }
            None => return self.send(PendingCredit { sent_at: now, is_read: true, ..pending }),
        }
        let source = ReplySource::Change(Extent::All);
        let time = self.engine.node.call_time(sent_at, now);
        if !self.engine.store_sync.observe(&Observation { record, reply, source, time }, None) {
            return CreditStep::Done(Err(CreditError::NoReply));
        }
        self.engine.denials.track_refund(now, &record.key);
        self.engine.has_credits.store(true, Relaxed);
        let credit = reply.entries.credit(record.window_id);
        let quota = quota.saturating_add(credit).min(MAX_QUOTA);
        CreditStep::Done(Ok(CreditOutcome { credit, quota, used: reply.total(), until }))
    }
}

//! The store transaction, where a region makes every admission decision, as a pure function.
//!
//! The memory store and the simulator call it directly. The Redis script is a port that a differential test keeps
//! equivalent, so properties verified here also hold in production.

use alloc::{boxed::Box, vec::Vec};
use core::mem;

use super::{
    Access, AllocationRequest, AllocationState, Counts, EpochTag, Hold, HoldStatus, HoldTerms,
    Holds, Idempotency, IdempotencyRecord, LimitKind, MAX_COUNT, OnExpiry, OpKind, Operation,
    OperationReply, RECOVERY_TIMEOUT, Record, RequestId, SavedOutcome, ShardState, Shortfall,
    StoreCommand, StoreReply, merge::merge_all,
};
use crate::{
    algorithm::{LimitStatus, Rule},
    ids::{Key, StoreEpoch},
    time::{Micros, StoreTime, WindowId},
};

/// The storage that a transaction reads and writes.
pub trait Records {
    /// The record of `key`, unless it has expired at `now`.
    fn get(&self, key: &Key, now: StoreTime) -> Option<Record>;
    /// The epoch of these records.
    fn epoch(&self) -> StoreEpoch;
    /// The recovery state and region weights of these records' shard.
    fn shard_state(&self) -> &ShardState;
    /// Whether `more` new keys fit, after dropping some expired records if necessary.
    fn ensure_capacity(&mut self, more: usize, now: StoreTime) -> bool;
    /// Writes the record of `key`.
    fn put(&mut self, key: &Key, record: Record);
    /// Changes the record of `key` in place, unless it has expired at `now`.
    fn change<T>(
        &mut self,
        key: &Key,
        now: StoreTime,
        change: impl FnOnce(&mut Record) -> T,
    ) -> Option<T>;
    /// Returns the response stored under `key` for a request, unless it has expired at `now`.
    fn recall(&self, key: &Key, id: &RequestId, now: StoreTime) -> Option<IdempotencyRecord>;
    /// Stores a response that expires at `until`. Capacity must have been reserved, as for a new key.
    fn remember(
        &mut self,
        key: &Key,
        id: RequestId,
        until: StoreTime,
        remembered: IdempotencyRecord,
    );
}

/// The table has no capacity for a command's keys. Nothing was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the store's table is full: raise the number of records it may hold, or add nodes")]
pub struct TableFull;

/// A record's working copies during a transaction.
pub(super) struct StagedWrite {
    key: Key,
    /// The original record, if any.
    found: Option<Record>,
    /// Written if the command is denied: the record with its window, epoch and metadata updated.
    pub(super) uncharged: Record,
    /// Written if the command is admitted: the same, plus the charges.
    pub(super) charged: Record,
    /// Whether the meter changed other than through elapsed time.
    moved: bool,
}

/// The result of an operation for its own limit, before the command is decided.
struct Outcome {
    passes: bool,
    /// Whether the meter changed other than through elapsed time.
    moved: bool,
    /// The wait time, if only the store can determine it.
    wait: Option<Micros>,
    /// Units that a refund or a reset has refunded.
    refund: u64,
}

impl Outcome {
    const fn new(passes: bool) -> Self {
        Self { passes, moved: false, wait: None, refund: 0 }
    }

    const fn with_wait(passes: bool, wait: Micros) -> Self {
        Self { wait: Some(wait), ..Self::new(passes) }
    }
}

impl Record {
    /// Applies a command's only charge in place. Returns `None` if the record has holds or is in a later window.
    ///
    /// No staging is needed, because a denied operation charges nothing.
    fn charge_alone(
        &mut self,
        operation: &Operation,
        now: StoreTime,
        epoch: StoreEpoch,
    ) -> Option<OperationReply> {
        if operation.window_id < self.window_id || self.holds.is_some() {
            return None;
        }
        let rule = operation.limit_kind.rule();
        self.follow_clock(rule, now);
        self.enter_epoch(EpochTag::of(epoch));
        self.enter_window(operation.window_id);
        self.update_metadata(operation);
        let before = self.meter.as_deref().cloned();
        let Outcome { passes, wait, .. } = match rule {
            Some(rule) => self.meter(operation, rule, now),
            None => self.count(operation, now),
        };
        let status = wait.map(|wait| {
            let (used, reset) = self.weigh(&operation.limit_kind, now);
            LimitStatus { used, wait, reset }
        });
        if !passes {
            // Elapsed time alone does not justify a write.
            self.meter = before.map(Box::new);
        }
        Some(OperationReply { status, ..self.reply(operation.window_id, passes) })
    }

    /// Applies an operation to a fixed window.
    fn count(&mut self, operation: &Operation, now: StoreTime) -> Outcome {
        if !self.can_hold(operation) {
            // The node knows when the window ends, but only the record shows when a hold will expire.
            return Outcome::with_wait(false, self.hold_wait(operation, now));
        }
        let total = self.total(operation.window_id);
        let passes = match operation.op_kind {
            OpKind::Charge { cost, .. } => {
                // A cost of 0 checks for one remaining unit.
                let fits = total.saturating_add(cost.max(1)) <= operation.max_used;
                if fits {
                    if let Some(wait) = self.share_wait(operation, cost, total, now) {
                        return Outcome::with_wait(false, wait);
                    }
                    let counts = self.counts_of(operation.window_id);
                    counts.used = counts.used.saturating_add(cost);
                }
                fits
            }
            OpKind::Report { cost } => {
                self.counts_of(operation.window_id).charge(cost);
                true
            }
            OpKind::Refund { amount, .. } => {
                let refund = self.refund(operation.window_id, amount);
                return Outcome { refund, ..Outcome::new(true) };
            }
            OpKind::Reset => {
                let refund = self.refund(operation.window_id, MAX_COUNT);
                return Outcome { refund, ..Outcome::new(true) };
            }
            OpKind::Peek => true,
            _ => false,
        };
        Outcome::new(passes)
    }

    /// Applies an operation to a `strict` limit.
    fn strict(
        &mut self,
        operation: &Operation,
        request: &AllocationRequest,
        is_open: bool,
        now: StoreTime,
    ) -> Outcome {
        match operation.op_kind {
            OpKind::Charge { .. } | OpKind::Transfer { .. } if !is_open => Outcome::new(false),
            OpKind::Charge { .. } if !self.can_hold(operation) => {
                Outcome::with_wait(false, self.hold_wait(operation, now))
            }
            OpKind::Charge { cost, .. } => {
                Outcome::new(self.spend(request, operation.window_id, cost))
            }
            OpKind::Transfer { to, total } => {
                self.transfer(request, operation.window_id, to, total);
                Outcome::new(true)
            }
            _ => self.count(operation, now),
        }
    }

    /// Applies an operation to a sliding window, sliding log or bucket.
    fn meter(&mut self, operation: &Operation, rule: &Rule, now: StoreTime) -> Outcome {
        let max_used = operation.max_used;
        let can_hold = self.can_hold(operation);
        let countable = MAX_COUNT.saturating_sub(self.counts_of(operation.window_id).used);
        let mut share_wait = None;
        if let OpKind::Charge { cost, .. } = operation.op_kind
            && operation.demand_cap_duration > Micros::ZERO
        {
            let reading = self.reading(rule, now);
            let used =
                (can_hold && reading.has_capacity(cost.max(1), max_used)).then(|| reading.used());
            share_wait = used.and_then(|used| self.share_wait(operation, cost, used, now));
        }
        let mut reading = self.reading(rule, now);
        let (passes, taken, given, mut wait) = match operation.op_kind {
            _ if share_wait.is_some() => (false, 0, 0, share_wait.unwrap_or_default()),
            OpKind::Charge { cost, .. }
                if can_hold && reading.has_capacity(cost.max(1), max_used) =>
            {
                let delay = reading.delay();
                reading.charge(cost);
                (true, cost, 0, delay)
            }
            OpKind::Charge { cost, .. } => {
                let wait = reading.wait(cost.max(1), max_used);
                let hold_wait =
                    if can_hold { Micros::ZERO } else { self.hold_wait(operation, now) };
                (false, 0, 0, wait.max(hold_wait))
            }
            OpKind::Report { cost } => {
                let cost = cost.min(countable).min(MAX_COUNT.saturating_sub(reading.used()));
                reading.report(cost);
                (true, cost, 0, Micros::ZERO)
            }
            OpKind::Refund { amount, .. } => (true, 0, amount, Micros::ZERO),
            OpKind::Reset => {
                // A reset also clears usage from earlier windows.
                reading.clear();
                (true, 0, MAX_COUNT, Micros::ZERO)
            }
            OpKind::Peek => (true, 0, 0, Micros::ZERO),
            _ => (false, 0, 0, Micros::ZERO),
        };
        let counts = self.counts_of(operation.window_id);
        counts.charge(taken);
        let given = if given > 0 { self.refund(operation.window_id, given) } else { 0 };
        if given > 0 {
            // The time of the refunded usage is unknown, so assume the latest possible instant in its window.
            let used_by = rule.window().ends().min(now);
            self.reading(rule, now).refund(given, used_by);
        }
        if let OpKind::Report { .. } = operation.op_kind {
            wait = self.reading(rule, now).wait(1, max_used);
        }
        // Keep the record until its level has drained.
        if rule.outlasts_windows() {
            let drained = now + self.reading(rule, now).reset();
            self.expires = self.expires.max(drained);
        }
        let moved = operation.op_kind == OpKind::Reset || taken > 0 || given > 0;
        Outcome { moved, refund: given, ..Outcome::with_wait(passes, wait) }
    }

    /// Applies an operation to a concurrency limit.
    fn slots(&self, operation: &Operation, now: StoreTime) -> Outcome {
        let none = Holds::default();
        let holds = self.holds.as_deref().unwrap_or(&none);
        match operation.op_kind {
            OpKind::Charge { cost, hold } => {
                let fits = holds.sum().saturating_add(cost.max(1)) <= operation.max_used;
                if fits && (hold.is_some() || cost == 0) && self.can_hold(operation) {
                    Outcome::with_wait(true, Micros::ZERO)
                } else {
                    Outcome::with_wait(false, holds.wait(now, cost.max(1), operation.max_used))
                }
            }
            OpKind::Peek | OpKind::Reset => Outcome::with_wait(true, Micros::ZERO),
            _ => Outcome::with_wait(false, Micros::ZERO),
        }
    }

    /// Whether the record can count a charge exactly, and can accept its hold if it has one.
    fn can_hold(&self, operation: &Operation) -> bool {
        let OpKind::Charge { cost, hold } = operation.op_kind else { return true };
        let held = || self.holds.as_ref().map_or(0, |holds| holds.sum());
        let counts =
            if operation.window_id == self.window_id { self.current } else { self.previous };
        // Without refunds, the limit's own ceiling keeps the count exact.
        let is_exact = counts.refunded == 0 || counts.used.saturating_add(cost) <= MAX_COUNT;
        is_exact
            && (hold.is_none()
                || !self.holds.as_deref().is_some_and(Holds::is_full)
                    && held().saturating_add(cost) <= operation.max_held
                    && counts.has_range_for_hold(held(), cost))
    }

    /// Returns the status of the reservations that are blocking a denied charge.
    fn blocking_holds(
        &mut self,
        operation: &Operation,
        cost: u64,
        now: StoreTime,
    ) -> Option<HoldStatus> {
        let held = self.holds.as_ref()?.sum();
        let window_id = operation.window_id;
        let (used, ceiling) = match &operation.limit_kind {
            LimitKind::Concurrency => return None,
            LimitKind::Strict(request) => {
                (self.local_usage(window_id), request.max_usage(&self.entries, window_id))
            }
            LimitKind::Count | LimitKind::Meter(_) => {
                (self.weigh(&operation.limit_kind, now).0, operation.max_used)
            }
        };
        let over_limit = used.saturating_add(cost.max(1)).saturating_sub(ceiling);
        let over_cap = held.saturating_add(cost).saturating_sub(operation.max_held);
        let over_cap = if operation.op_kind.hold().is_some() { over_cap } else { 0 };

        let holds = self.holds.as_ref()?;
        let status = holds.status(now, over_limit.max(over_cap).max(1))?;
        Some(HoldStatus {
            too_many: operation.op_kind.hold().is_some() && holds.is_full(),
            ..status
        })
    }
}

impl StagedWrite {
    /// Adds the hold of a charge that has passed.
    fn hold(&mut self, terms: &HoldTerms, window_id: WindowId, amount: u64, now: StoreTime) {
        self.charged.hold(terms, window_id, amount, now);
        self.uncharged.expires = self.uncharged.expires.max(self.charged.expires);
    }

    /// Confirms a hold. Returns whether there was one.
    fn confirm(&mut self, terms: &HoldTerms, now: StoreTime) -> bool {
        let Some(holds) = self.charged.holds.as_mut() else { return false };
        let rolls_back = |hold: &Hold| hold.on_expiry == OnExpiry::Rollback;
        let Some(hold) = holds.take(terms.id, rolls_back) else { return false };
        if terms.on_expiry != OnExpiry::Rollback {
            let ends = now + terms.ttl;
            holds.add(Hold { ends, on_expiry: terms.on_expiry, ..hold });
            self.charged.expires = self.charged.expires.max(ends);
        }
        self.charged.drop_holds_if_empty();
        true
    }

    /// Empties the holds after a full reset, so that ending them cannot refund later usage. Returns whether there were
    /// any.
    fn empty_holds_if_reset(&mut self, operation: &Operation) -> bool {
        let record = &mut self.charged;
        let window_id = operation.window_id;
        operation.op_kind == OpKind::Reset
            && record.counts_of(window_id).net() == 0
            && record
                .holds
                .as_mut()
                .is_some_and(|holds| holds.empty_where(|hold| hold.window_id <= window_id))
    }

    /// Fills in a reply from the record's final state.
    fn complete_reply(
        &mut self,
        operation: &Operation,
        reply: &mut OperationReply,
        now: StoreTime,
    ) {
        let OperationReply { passes, refund, allocation, status, .. } = *reply;
        let holds = reply.holds.take();
        let counted = self.uncharged.reply(operation.window_id, passes);
        *reply = OperationReply { refund, allocation, status, holds, ..counted };
        let Some(status) = &mut reply.status else { return };
        (status.used, status.reset) = self.uncharged.weigh(&operation.limit_kind, now);
    }

    /// Whether a write is needed, which excludes unchanged records and empty new ones.
    fn is_worth_writing(&self) -> bool {
        self.found
            .as_ref()
            .map_or_else(|| !self.uncharged.is_empty(), |found| self.uncharged != *found)
    }
}

/// Applies `command` at `now`: either all enforced operations pass, or nothing is charged (INV-4).
///
/// Denial counts are recorded and expired holds are ended whether or not the command is admitted. A command of only
/// peeks writes a record only if holds expired, though its reply reflects all such updates. A repeated idempotent
/// command gets its original response, if that is still stored.
pub fn step<R: Records>(
    records: &mut R,
    command: &StoreCommand,
    now: StoreTime,
) -> Result<StoreReply, TableFull> {
    if command.operations.first().is_some_and(|operation| operation.op_kind == OpKind::Merge) {
        return merge_all(records, command, now);
    }
    if let Some(reply) = repeated(records, command, now) {
        return Ok(reply);
    }
    if let Some(reply) = charge_one(records, command, now) {
        return Ok(reply);
    }

    // Nothing is written before all operations are tried, since the last one may deny the command.
    let Some(mut transaction) = Transaction::stage(records, command, now) else {
        return Ok(wrong_window(records, command, now));
    };
    if transaction.admitted {
        transaction.accept_charges();
    }

    // Capacity for all records is reserved before the first write, so that a full table charges nothing.
    let stores_response = transaction.reserve_capacity(records, now)?;
    for staged in transaction.writes() {
        records.put(&staged.key, staged.uncharged.clone());
    }

    transaction.complete_replies(now);
    if stores_response {
        transaction.store_response(records, now);
    }
    let Transaction { admitted, replies, .. } = transaction;
    Ok(StoreReply::Done { admitted, now, epoch: records.epoch(), operations: replies })
}

/// A command whose operations have run on copies of their records.
struct Transaction<'a> {
    command: &'a StoreCommand,
    /// One for each distinct key.
    staged_writes: Vec<StagedWrite>,
    /// One for each operation.
    replies: Vec<OperationReply>,
    /// The indices of the operations that did not run.
    skipped: Vec<usize>,
    admitted: bool,
    has_emptied_holds: bool,
}

impl<'a> Transaction<'a> {
    /// Runs every operation without writing. Returns `None` if a required one is for the wrong window.
    fn stage<R: Records>(records: &R, command: &'a StoreCommand, now: StoreTime) -> Option<Self> {
        let mut staged_writes = Vec::with_capacity(command.operations.len());
        let mut replies = Vec::with_capacity(command.operations.len());
        let mut skipped = Vec::new();
        let mut admitted = true;
        let mut has_emptied_holds = false;

        for operation in &command.operations {
            if let Some(staged) = staged_write_for(&mut staged_writes, records, operation, now) {
                let reply = execute(staged, records, operation, now);
                // A shadow limit is charged if it has capacity, and denies nothing.
                admitted &= reply.passes || !operation.enforce;
                has_emptied_holds |= reply.passes && staged.empty_holds_if_reset(operation);
                replies.push(reply);
            } else if operation.op_kind.may_be_skipped() {
                // A window that accepts no more requests needs no refund.
                skipped.push(replies.len());
                replies.push(OperationReply::new(false, Counts::default()));
            } else {
                return None;
            }
        }
        Some(Self { command, staged_writes, replies, skipped, admitted, has_emptied_holds })
    }

    /// Makes the charged copy of each record the one that is written.
    fn accept_charges(&mut self) {
        for staged in &mut self.staged_writes {
            if !staged.moved {
                // Elapsed time alone does not justify a write.
                staged.charged.meter.clone_from(&staged.uncharged.meter);
            }
            mem::swap(&mut staged.uncharged, &mut staged.charged);
        }
    }

    /// The records that must be written.
    fn writes(&self) -> impl Iterator<Item = &StagedWrite> {
        let may_write =
            self.command.operations.iter().any(|operation| operation.op_kind != OpKind::Peek);
        // A peek that has ended holds is written, or each further peek would end them again.
        self.staged_writes
            .iter()
            .filter(move |staged| (may_write || staged.moved) && staged.is_worth_writing())
    }

    /// Whether a retry under the same idempotency key must get this response again.
    fn should_store_response(&self) -> bool {
        let command = self.command;
        let Some(idempotency) = command.idempotency else { return false };
        if idempotency.ttl == Micros::ZERO || command.operations.is_empty() {
            return false;
        }

        // A command that changed nothing can safely run again. If its response were stored, a denied client could fill
        // the store with idempotency keys.
        let changed_something = |(operation, reply): (&Operation, &OperationReply)| {
            let may_do_nothing = matches!(
                operation.op_kind,
                OpKind::Refund { .. } | OpKind::Reset | OpKind::Charge { cost: 0, hold: None }
            );
            reply.passes && (reply.refund > 0 || !may_do_nothing)
        };
        let has_effect = self.has_emptied_holds
            || command.response.is_some()
            || command.operations.iter().zip(&self.replies).any(changed_something);
        self.admitted && has_effect || idempotency.denials
    }

    /// Reserves a slot for each new record, and for the response if needed. Returns whether to store the response.
    fn reserve_capacity<R: Records>(
        &self,
        records: &mut R,
        now: StoreTime,
    ) -> Result<bool, TableFull> {
        let new_records = self.writes().filter(|staged| staged.found.is_none()).count();
        let mut reserve = |slots: usize| slots == 0 || records.ensure_capacity(slots, now);

        // A command that continues from stored progress overwrites the response that holds it.
        let overwrites = self.command.progress.as_ref().is_some_and(|change| change.from.is_some());
        let should_store = self.should_store_response();
        let stores_response = should_store && reserve(new_records + usize::from(!overwrites));

        // A settlement runs even if its response cannot be stored, since it frees capacity.
        if should_store && !stores_response && !is_settlement(self.command) {
            return Err(TableFull);
        }
        if reserve(new_records) { Ok(stores_response) } else { Err(TableFull) }
    }

    /// Adds the final counts to the replies.
    fn complete_replies(&mut self, now: StoreTime) {
        for (index, (operation, reply)) in
            self.command.operations.iter().zip(&mut self.replies).enumerate()
        {
            if !self.skipped.contains(&index)
                && let Some(staged) =
                    self.staged_writes.iter_mut().find(|staged| staged.key == operation.key)
            {
                staged.complete_reply(operation, reply, now);
            }
        }
    }

    /// Stores the response under the command's idempotency key, beside its first record.
    fn store_response<R: Records>(&self, records: &mut R, now: StoreTime) {
        let command = self.command;
        let Some(Idempotency { id, ttl, fingerprint, nonce, .. }) = command.idempotency else {
            return;
        };
        let Some(first) = command.operations.first() else { return };

        // A two-phase commit supplies the response for all of its shards.
        let result = command.response.as_deref().cloned().unwrap_or_else(|| {
            let replies = command.operations.iter().zip(&self.replies);
            let operations =
                replies.map(|(operation, reply)| (operation.window_id, reply.to_stored()));
            SavedOutcome { admitted: self.admitted, operations: operations.collect() }
        });
        let progress = command.progress.as_ref().map(|change| change.to);
        let response =
            IdempotencyRecord { fingerprint, nonce, at: now, response: result, progress };
        records.remember(&first.key, id, now + ttl, response);
    }
}

/// Whether a command does nothing but settle holds.
fn is_settlement(command: &StoreCommand) -> bool {
    let settles = |operation: &Operation| {
        matches!(
            operation.op_kind,
            OpKind::Settle { .. } | OpKind::Report { cost: 0 } | OpKind::Peek
        )
    };
    command.response.is_none() && command.operations.iter().all(settles)
}

/// Returns the reply for a command whose idempotency key prevents it from running.
fn repeated<R: Records>(records: &R, command: &StoreCommand, now: StoreTime) -> Option<StoreReply> {
    let idempotency = command.idempotency?;
    let epoch = records.epoch();
    let expected = command.progress.as_ref().and_then(|change| change.from);
    match records.recall(&command.operations.first()?.key, &idempotency.id, now) {
        Some(first) if first.fingerprint == idempotency.fingerprint => {
            // A settlement is a compare-and-set: it proceeds only if the stored progress is as expected.
            let both = first.progress.zip(expected);
            if both.is_some_and(|(stored, expected)| stored.is_replaced_from(expected)) {
                return None;
            }
            Some(StoreReply::Repeated { now, epoch, first: Box::new(first) })
        }
        None if expected.is_none() => None,
        // The key belongs to a different request, or the expected progress was lost.
        _ => Some(StoreReply::IdempotencyMismatch { now, epoch }),
    }
}

/// Runs one operation on its staged record. The reply's counts are filled in once the command is decided.
fn execute<R: Records>(
    staged: &mut StagedWrite,
    records: &R,
    operation: &Operation,
    now: StoreTime,
) -> OperationReply {
    let epoch = records.epoch();
    staged.uncharged.update_metadata(operation);
    staged.charged.update_metadata(operation);
    staged.charged.expires = staged.uncharged.expires;
    let access =
        operation.limit_kind.allocation().map(|request| records.shard_state().access(request, now));
    let max_refund = max_refund_of(&staged.charged, operation, epoch, now);
    let outcome = match (operation.op_kind, &operation.limit_kind) {
        (OpKind::Settle { hold, unused }, _) => {
            Outcome::new(staged.charged.settle(operation, &hold, unused, now, epoch))
        }
        (OpKind::Extend { hold, unused }, _) => {
            Outcome::new(staged.charged.extend(operation, &hold, unused, now))
        }
        (OpKind::Confirm { hold }, _) => Outcome::new(staged.confirm(&hold, now)),
        (OpKind::Refresh, limit_kind) => {
            let is_done = staged.charged.holds().first().is_none_or(|hold| hold.ends > now);
            Outcome { wait: limit_kind.rule().map(|_| Micros::ZERO), ..Outcome::new(is_done) }
        }
        (_, LimitKind::Count) => staged.charged.count(operation, now),
        (_, LimitKind::Meter(rule)) => staged.charged.meter(operation, rule, now),
        (_, LimitKind::Concurrency) => staged.charged.slots(operation, now),
        (_, LimitKind::Strict(request)) => {
            staged.charged.strict(operation, request, access == Some(Access::Open), now)
        }
    };
    let Outcome { passes, moved, wait, refund } = outcome;
    let passes = passes
        && refund <= max_refund
        && !is_early_refund(&staged.charged, operation, refund, epoch, now);
    staged.moved |= moved;
    // The expiry and the demand share deadline must persist even after a denial.
    staged.uncharged.expires = staged.charged.expires;
    staged.uncharged.shares_end = staged.charged.shares_end;
    let mut reply = OperationReply::new(passes, Counts::default());
    match operation.op_kind {
        OpKind::Charge { cost, hold: Some(terms) } if passes => {
            staged.hold(&terms, operation.window_id, cost, now);
        }
        OpKind::Charge { cost, .. } if !passes => {
            reply.holds = staged.charged.blocking_holds(operation, cost, now).map(Box::new);
        }
        OpKind::Peek if operation.limit_kind != LimitKind::Concurrency => {
            let holds = staged.charged.holds.as_ref();
            reply.holds = holds.and_then(|holds| holds.status(now, 1)).map(Box::new);
        }
        OpKind::Settle { .. } | OpKind::Extend { .. } | OpKind::Confirm { .. } => {
            staged.moved |= passes;
        }
        OpKind::Refund { .. } | OpKind::Reset if passes => reply.refund = refund,
        _ => {}
    }
    // The rest of the status is known when the command is decided.
    reply.status = wait.map(|wait| LimitStatus { wait, ..LimitStatus::default() });
    reply.allocation = access.map(|access| AllocationState { epoch, access });
    reply
}

/// The most that a refund may return without changing an entry that nodes may still be restoring.
fn max_refund_of(record: &Record, operation: &Operation, epoch: StoreEpoch, now: StoreTime) -> u64 {
    let OpKind::Refund { restore_time, .. } = operation.op_kind else { return u64::MAX };
    let must_wait = operation.enforce && now.0.abs_diff(epoch.0) < restore_time.0;
    if must_wait { record.counts_in(operation.window_id).net() } else { u64::MAX }
}

/// Whether a refund must fail because nodes may still be writing its charge.
fn is_early_refund(
    record: &Record,
    operation: &Operation,
    refunded: u64,
    epoch: StoreEpoch,
    now: StoreTime,
) -> bool {
    let OpKind::Refund { amount, shortfall, .. } = operation.op_kind else { return false };
    match shortfall {
        Shortfall::UnlessLostSince(intact) if operation.enforce => {
            // Use the epoch's age, because recovery can finish as soon as the `strict` records are back.
            refunded < amount && epoch > intact && now.0.abs_diff(epoch.0) < RECOVERY_TIMEOUT.0
        }
        Shortfall::Forbidden if operation.enforce => {
            // Open reservations still need their units for their own refunds.
            let holds = record.holds().iter().filter(|hold| hold.window_id == operation.window_id);
            let held = holds.map(Hold::held).fold(0, u64::saturating_add);
            refunded < amount || record.local_usage(operation.window_id) < held.min(MAX_COUNT)
        }
        _ => false,
    }
}

/// Fast path: applies a single simple charge to an existing record in place. Returns `None`, without side effects, if
/// the command or record needs the general path.
fn charge_one<R: Records>(
    records: &mut R,
    command: &StoreCommand,
    now: StoreTime,
) -> Option<StoreReply> {
    let [operation] = &*command.operations else { return None };
    let is_charge = matches!(operation.op_kind, OpKind::Charge { hold: None, cost: 1.. });
    let is_counted = matches!(operation.limit_kind, LimitKind::Count | LimitKind::Meter(_));
    if !is_charge || !is_counted || command.idempotency.is_some() || !operation.is_valid_at(now) {
        return None;
    }
    let mut operations = Vec::with_capacity(1);
    let epoch = records.epoch();
    records.change(&operation.key, now, |record| {
        operations.extend(record.charge_alone(operation, now, epoch));
    });
    let admitted = operations.first()?.passes || !operation.enforce;
    Some(StoreReply::Done { admitted, now, epoch, operations })
}

/// Builds a `WrongWindow` reply. It includes each record's newest window, so that a node with a lagging clock needs
/// only one retry.
fn wrong_window<R: Records>(records: &R, command: &StoreCommand, now: StoreTime) -> StoreReply {
    let newest =
        |o: &Operation| records.get(&o.key, now).map_or(WindowId(0), |record| record.window_id);
    let newest = command.operations.iter().map(newest).collect();
    StoreReply::WrongWindow { now, epoch: records.epoch(), newest }
}

/// Stages an operation's record and advances it to the operation's window. Returns `None` if the window does not match
/// the store's clock or is too old for the record.
fn staged_write_for<'a, R: Records>(
    staged_writes: &'a mut Vec<StagedWrite>,
    records: &R,
    operation: &Operation,
    now: StoreTime,
) -> Option<&'a mut StagedWrite> {
    let changes_hold = operation.op_kind.changes_hold();
    let rule = operation.limit_kind.rule();
    if !changes_hold && !operation.is_valid_at(now) {
        return None;
    }
    let at = match staged_writes.iter().position(|staged| staged.key == operation.key) {
        Some(at) => at,
        None => {
            let found = records.get(&operation.key, now);
            let tag = EpochTag::of(records.epoch());
            let fresh = Record::fresh(operation.window_id, operation.expires, tag);
            let mut start = found.clone().unwrap_or(fresh);
            start.follow_clock(rule, now);
            let key = operation.key;
            let uncharged = start.clone();
            staged_writes.push(StagedWrite { key, found, uncharged, charged: start, moved: false });
            staged_writes.len() - 1
        }
    };
    let staged = &mut staged_writes[at];
    // Each epoch starts a new entry, so that recovered usage adds to new usage.
    let tag = EpochTag::of(records.epoch());
    staged.uncharged.enter_epoch(tag);
    staged.charged.enter_epoch(tag);
    let fits = changes_hold
        || staged.uncharged.enter_window(operation.window_id)
            && staged.charged.enter_window(operation.window_id);
    // These need the newest window: holds are only created there, and the previous window's own predecessor is gone.
    let needs_newest = match operation.op_kind {
        OpKind::Charge { hold: Some(_), .. } => true,
        OpKind::Charge { .. } | OpKind::Report { .. } | OpKind::Peek => {
            rule.is_some_and(Rule::needs_previous_window)
        }
        _ => false,
    };
    if !fits || needs_newest && operation.window_id != staged.charged.window_id {
        return None;
    }
    let epoch = records.epoch();
    staged.uncharged.expire_holds(operation, now, epoch);
    staged.moved |= staged.charged.expire_holds(operation, now, epoch);
    Some(staged)
}

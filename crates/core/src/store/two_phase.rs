//! Two-phase commit, for a command whose records are on several servers.
//!
//! 1. **Read.** All servers evaluate their charges in parallel, without applying them. If a limit is exhausted, the
//!    command is denied here, so it creates no record and holds nothing.
//! 2. **Prepare.** Each server holds its charges, in a fixed order. This fails only if the capacity was taken since the
//!    read.
//! 3. **Commit.** All holds are confirmed, or rolled back.
//!
//! If the coordinating node dies or cannot reach the store, its holds expire and are refunded. Until then, requests may
//! be wrongly denied, but never wrongly admitted.
//!
//! With an idempotency key, the server of the first operation is the *home*. Once all servers have prepared, one
//! transaction there is the commit point: it confirms the home's holds and stores the full response. The other servers
//! record their own confirmations. A retry that finds the key already decided makes all servers confirm, and charges
//! again for any hold that has expired. If that charge no longer fits, the request is permanently denied, which is safe
//! because no client has seen it admitted.

use alloc::{boxed::Box, vec, vec::Vec};

use super::{
    CheckId, HoldId, HoldTerms, Idempotency, IdempotencyRecord, LimitKind, OnExpiry, OpKind,
    Operation, OperationReply, SavedOutcome, StoreCommand, StoreReply,
};
use crate::{
    ids::{Key, LimitId, StoreEpoch},
    time::{Micros, StoreTime, WindowId},
};

/// The next step of a two-phase commit.
#[derive(Debug, PartialEq, Eq)]
pub enum TwoPhaseStep {
    /// Send each command to the server of its key, in parallel; then call [`TwoPhaseCommit::handle_reads`]. They charge
    /// nothing, so if one fails, the commit can be dropped.
    Read(Vec<(Key, StoreCommand)>),
    /// Send a command to the server of this key; then call [`TwoPhaseCommit::handle`].
    Send(Key, StoreCommand),
    /// Send each command to the server of its key, in parallel; then call [`TwoPhaseCommit::handle_all`].
    SendAll(Vec<(Key, StoreCommand)>),
    /// The final reply, and rollbacks to send to each server independently. If one is lost, its holds expire.
    Done(StoreReply, Vec<(Key, StoreCommand)>),
    /// The outcome is unknown. Contains the rollbacks to send.
    Unknown(Vec<(Key, StoreCommand)>),
}

/// Coordinator state for a two-phase commit.
#[derive(Debug)]
pub struct TwoPhaseCommit {
    /// The participants in call order, each with its share of the operations.
    parts: Vec<TwoPhasePart>,
    operations: Vec<Operation>,
    /// The confirmations list these for retries. They have no deadline, so a retry could overtake them, and the last
    /// prepare lists them as [prepared](CheckId::prepared).
    check_ids: Vec<CheckId>,
    /// The hold ID for charges that do not specify one.
    id: HoldId,
    /// How many servers have replied in the prepare phase.
    replied: usize,
    denied: bool,
    replies: Vec<Option<OperationReply>>,
    /// The home server's time and epoch, which the combined reply reports.
    first: Option<(StoreTime, StoreEpoch)>,
    idempotency: Option<Idempotency>,
    /// For commands without charges, a response that some server had already stored.
    remembered: Option<Box<IdempotencyRecord>>,
    stage: TwoPhaseStage,
}

#[derive(Debug)]
struct TwoPhasePart {
    server: u64,
    operations: Vec<usize>,
    /// Whether the server is holding its charges.
    holds: bool,
}

impl TwoPhasePart {
    /// Whether it has the command's first operation.
    fn is_home(&self) -> bool {
        self.operations[0] == 0
    }
}

/// The stage of a two-phase commit.
#[derive(Debug)]
enum TwoPhaseStage {
    /// Each server in turn holds its charges, or applies its part directly if the command has no charges.
    Preparing,
    /// The home server is storing this response.
    Deciding(StoreReply),
    /// All servers confirm their holds.
    Committing(CommitState),
}

/// The state of a commit while all servers confirm their holds.
#[derive(Debug)]
struct CommitState {
    /// The reply to return if all servers confirm.
    reply: StoreReply,
    /// The parts that are called, in order.
    called: Vec<usize>,
    /// Whether this round charges again for lost holds.
    charges: bool,
    /// The rollbacks to send when done.
    undo: Vec<(Key, StoreCommand)>,
}

impl TwoPhaseCommit {
    /// TTL of a prepared hold, long enough for all the calls that precede its confirmation.
    pub const HOLDS_FOR: Micros = Micros::from_secs(10);

    /// Splits a command by server, or returns `None` if all its keys are on one. `id` must be a unique hold ID. A
    /// command without charges is applied on each server independently.
    pub fn new(
        command: &StoreCommand,
        server_of: impl Fn(&Key) -> u64,
        id: HoldId,
    ) -> Option<Self> {
        let mut parts: Vec<TwoPhasePart> = Vec::new();
        for (at, operation) in command.operations.iter().enumerate() {
            let server = server_of(&operation.key);
            match parts.iter_mut().find(|part| part.server == server) {
                Some(part) => part.operations.push(at),
                None => parts.push(TwoPhasePart { server, operations: vec![at], holds: false }),
            }
        }
        if parts.len() < 2 {
            return None;
        }
        // Prepare in a global order, so that two competing commands cannot both fail on each other's holds.
        parts.sort_by_key(|part| part.server);
        let operations = command.operations.clone();
        let replies = vec![None; operations.len()];
        // Use the nonce as the hold ID, so that a retry can find the first attempt's holds.
        let id = command.idempotency.map_or(id, |idempotency| HoldId(idempotency.nonce));
        Some(Self {
            parts,
            operations,
            check_ids: command.check_ids.clone(),
            id,
            replied: 0,
            denied: false,
            replies,
            first: None,
            idempotency: command.idempotency,
            remembered: None,
            stage: TwoPhaseStage::Preparing,
        })
    }

    /// The first step.
    pub fn begin(&mut self) -> TwoPhaseStep {
        if !self.charges() {
            return self.next();
        }

        let reads = self.parts.iter().map(|part| {
            let key = self.key(part);
            let mut command = self.part_command(part, Operation::clone);
            command.operations.push(veto(key));
            (key, command)
        });
        let reads = reads.collect();

        // The reads record the caller's earlier denials, which must count only once.
        for operation in &mut self.operations {
            operation.denied = 0;
        }
        TwoPhaseStep::Read(reads)
    }

    /// Handles the replies to [`TwoPhaseStep::Read`], which must be in command order.
    pub fn handle_reads(&mut self, replies: Vec<StoreReply>) -> TwoPhaseStep {
        for (index, reply) in replies.into_iter().enumerate() {
            if let Some(step) = self.record_reply(index, reply) {
                return step;
            }
        }

        // The veto denies every read, so only the individual results show whether there is capacity.
        self.denied = self.operations.iter().zip(&self.replies).any(|(operation, reply)| {
            operation.enforce && reply.as_ref().is_some_and(|reply| !reply.passes)
        });
        self.next()
    }

    /// Handles the reply to a `Send` step.
    pub fn handle(&mut self, reply: StoreReply) -> TwoPhaseStep {
        match core::mem::replace(&mut self.stage, TwoPhaseStage::Preparing) {
            TwoPhaseStage::Preparing => self.handle_prepared(reply),
            TwoPhaseStage::Deciding(whole) => self.handle_decision(whole, reply),
            // Replies to parallel calls must go through `handle_all`.
            ending @ TwoPhaseStage::Committing(_) => {
                self.stage = ending;
                TwoPhaseStep::Unknown(Vec::new())
            }
        }
    }

    fn handle_prepared(&mut self, reply: StoreReply) -> TwoPhaseStep {
        self.denied |= matches!(reply, StoreReply::Done { admitted: false, .. });
        if let Some(step) = self.record_reply(self.replied, reply) {
            return step;
        }
        self.replied += 1;
        self.next()
    }

    /// Records a part's reply to a read or a prepare. Returns the next step if the reply cuts the phase short.
    fn record_reply(&mut self, index: usize, reply: StoreReply) -> Option<TwoPhaseStep> {
        let charges = self.charges();
        let before = self.rollback_first(&self.parts[index]).len();
        let part = &mut self.parts[index];
        match reply {
            StoreReply::Done { admitted, now, epoch, operations, .. } => {
                if part.is_home() {
                    self.first = Some((now, epoch));
                }
                part.holds = admitted;
                for (at, reply) in part.operations.iter().zip(operations.into_iter().skip(before)) {
                    self.replies[*at] = Some(reply);
                }
                None
            }
            StoreReply::WrongWindow { now, epoch, newest } => {
                let mut all = vec![WindowId(0); self.operations.len()];
                for (at, window_id) in part.operations.iter().zip(newest.into_iter().skip(before)) {
                    all[*at] = window_id;
                }
                let epoch = self.home_epoch(index, epoch);
                let reply = StoreReply::WrongWindow { now, epoch, newest: all };
                Some(TwoPhaseStep::Done(reply, self.rollback()))
            }
            reply @ StoreReply::Repeated { .. } if charges => Some(self.repeated(reply)),
            StoreReply::Repeated { now, epoch, first } => {
                if part.is_home() {
                    self.first = Some((now, epoch));
                }
                for (at, (_, reply)) in part.operations.iter().zip(&first.response.operations) {
                    self.replies[*at] = Some(reply.clone());
                }
                self.remembered.get_or_insert(first);
                None
            }
            StoreReply::IdempotencyMismatch { now, epoch } => {
                let epoch = self.home_epoch(index, epoch);
                let reply = StoreReply::IdempotencyMismatch { now, epoch };
                Some(TwoPhaseStep::Done(reply, self.rollback()))
            }
        }
    }

    /// Handles the home's reply: either the decision is stored, or another command with this key won the race.
    fn handle_decision(&mut self, whole: StoreReply, reply: StoreReply) -> TwoPhaseStep {
        match reply {
            // The home's holds are now confirmed or rolled back.
            StoreReply::Done { admitted: true, .. } => {
                for part in self.parts.iter_mut().filter(|part| part.is_home()) {
                    part.holds = false;
                }
                if self.denied {
                    return TwoPhaseStep::Done(whole, self.rollback());
                }
                self.commit(whole, Vec::new())
            }
            reply @ StoreReply::Repeated { .. } => self.repeated(reply),
            reply @ StoreReply::IdempotencyMismatch { .. } => {
                TwoPhaseStep::Done(reply, self.rollback())
            }
            // The home has lost its holds.
            StoreReply::Done { .. } | StoreReply::WrongWindow { .. } => {
                TwoPhaseStep::Unknown(self.rollback())
            }
        }
    }

    /// Handles an idempotency key that is already decided: rolls back this attempt and finishes the original one.
    fn repeated(&mut self, reply: StoreReply) -> TwoPhaseStep {
        let undo = self.rollback();
        let StoreReply::Repeated { first, .. } = &reply else { return TwoPhaseStep::Unknown(undo) };
        let of_other_limits = first.response.operations.len() != self.operations.len();
        if !first.response.admitted || of_other_limits {
            return TwoPhaseStep::Done(reply, undo);
        }
        let mine = self.id;
        let theirs = HoldId(first.nonce);
        self.id = theirs;
        for (at, (_, reply)) in first.response.operations.iter().enumerate() {
            if let OpKind::Charge { hold: Some(terms), .. } = &mut self.operations[at].op_kind {
                let is_whole = terms.id == mine;
                terms.id = if is_whole { theirs } else { Idempotency::hold_id(theirs.0) };
            }
            self.replies[at] = Some(reply.clone());
        }
        for part in &mut self.parts {
            part.holds = !part.is_home();
        }
        self.commit(reply, undo)
    }

    /// Makes all servers confirm their holds.
    fn commit(&mut self, reply: StoreReply, undo: Vec<(Key, StoreCommand)>) -> TwoPhaseStep {
        let idempotency = self.participant_key(false);
        let confirms = |(at, part): (usize, &TwoPhasePart)| {
            let operations = self.ends(part, true);
            let command = |operations| StoreCommand {
                check_ids: self.check_ids.clone(),
                ..self.command(part, idempotency, operations)
            };
            (!operations.is_empty()).then(|| (at, (self.key(part), command(operations))))
        };
        let holding = self.parts.iter().enumerate().filter(|(_, part)| part.holds);
        let (called, commands) = holding.filter_map(confirms).unzip();
        self.stage = TwoPhaseStage::Committing(CommitState { reply, called, charges: false, undo });
        TwoPhaseStep::SendAll(commands)
    }

    /// Handles the replies to a `SendAll` step, in command order. `None` means that a server did not reply.
    pub fn handle_all(&mut self, responses: Vec<Option<StoreReply>>) -> TwoPhaseStep {
        match core::mem::replace(&mut self.stage, TwoPhaseStage::Preparing) {
            TwoPhaseStage::Committing(ending) => self.handle_confirmed(ending, responses),
            TwoPhaseStage::Preparing | TwoPhaseStage::Deciding(_) => {
                TwoPhaseStep::Unknown(Vec::new())
            }
        }
    }

    fn handle_confirmed(
        &mut self,
        mut ending: CommitState,
        responses: Vec<Option<StoreReply>>,
    ) -> TwoPhaseStep {
        let mut known = responses.len() == ending.called.len();
        let mut lost = Vec::new();
        for (part, response) in ending.called.iter().zip(responses) {
            let operations = match response {
                Some(StoreReply::Done { admitted: true, .. }) => continue,
                Some(StoreReply::Done { .. }) if self.idempotency.is_some() && !ending.charges => {
                    lost.push(*part);
                    continue;
                }
                Some(StoreReply::Done { operations, .. }) if ending.charges => operations,
                Some(StoreReply::Repeated { first, .. }) if first.response.admitted => continue,
                Some(StoreReply::Repeated { first, .. }) => {
                    first.response.operations.into_iter().map(|(_, reply)| reply).collect()
                }
                // A retry has current windows and a new deadline.
                _ => {
                    known = false;
                    continue;
                }
            };
            let charged: Vec<usize> = self.charged(&self.parts[*part]).collect();
            // The replies to rollbacks come first.
            let of_charges = operations.len().saturating_sub(charged.len());
            let replies = charged.into_iter().zip(operations.into_iter().skip(of_charges));
            deny(&mut ending.reply, replies);
        }
        if !known {
            return TwoPhaseStep::Unknown(ending.undo);
        }
        if lost.is_empty() {
            return TwoPhaseStep::Done(ending.reply, ending.undo);
        }
        let idempotency = self.participant_key(true);
        let charge = |at: &usize| {
            let part = &self.parts[*at];
            let key = self.key(part);
            // Roll back this attempt's holds first, since they would block the charge. Rollbacks are idempotent.
            let mut operations = operations_for(key, &ending.undo);
            operations.extend(self.charged(part).map(|at| self.operations[at].clone()));
            (key, self.command(part, idempotency, operations))
        };
        let commands = lost.iter().map(charge).collect();
        self.stage =
            TwoPhaseStage::Committing(CommitState { called: lost, charges: true, ..ending });
        TwoPhaseStep::SendAll(commands)
    }

    /// Returns the rollbacks to prepend to a part. An idempotent command may be resent after a lost reply, and must not
    /// be blocked by its own earlier holds.
    fn rollback_first(&self, part: &TwoPhasePart) -> Vec<Operation> {
        if self.idempotency.is_none() || !self.charges() {
            return Vec::new();
        }
        part.operations.iter().map(|at| self.ended(*at, false)).collect()
    }

    /// The command that reads or prepares a part, with `convert` applied to each of its operations.
    fn part_command(
        &self,
        part: &TwoPhasePart,
        convert: impl Fn(&Operation) -> Operation,
    ) -> StoreCommand {
        let mut operations = self.rollback_first(part);
        operations.extend(part.operations.iter().map(|at| convert(&self.operations[*at])));

        // The home checks whether the charge was decided before, and later stores the decision.
        let idempotency = match self.idempotency {
            Some(idempotency) if self.charges() => {
                part.is_home().then_some(Idempotency { ttl: Micros::ZERO, ..idempotency })
            }
            idempotency => idempotency,
        };
        StoreCommand { idempotency, ..StoreCommand::new(operations) }
    }

    /// The key under which servers other than the home store a decided command.
    fn participant_key(&self, denials: bool) -> Option<Idempotency> {
        self.idempotency
            .map(|idempotency| Idempotency { denials, ..idempotency.for_participants(self.id.0) })
    }

    /// Whether the command has any charges, which must be held until it is decided.
    pub fn charges(&self) -> bool {
        self.operations.iter().any(|o| matches!(o.op_kind, OpKind::Charge { .. }))
    }

    /// Returns the home's epoch, or 0 if unknown, given the `epoch` of part `index`. The combined reply must never
    /// carry another server's epoch.
    fn home_epoch(&self, index: usize, epoch: StoreEpoch) -> StoreEpoch {
        let known = self.first.map_or(StoreEpoch(0), |(_, epoch)| epoch);
        if self.parts[index].is_home() { epoch } else { known }
    }

    /// Aborts the commit because a server did not reply. `done` means that the server may have applied the call.
    ///
    /// Returns whether effects may remain after rolling back, and the rollbacks, as in [`TwoPhaseStep::Done`]. Holds on
    /// the unresponsive server are left to expire.
    pub fn fail(self, done: bool) -> (bool, Vec<(Key, StoreCommand)>) {
        match self.stage {
            TwoPhaseStage::Preparing => (self.replied > 0 && !self.charges(), self.rollback()),
            TwoPhaseStage::Deciding(_) if !done => (false, self.rollback()),
            // The command may have committed, so leave the holds for a retry to find.
            TwoPhaseStage::Deciding(_) | TwoPhaseStage::Committing(_) => (true, Vec::new()),
        }
    }

    fn next(&mut self) -> TwoPhaseStep {
        // A denied charge takes no further holds. The remaining parts keep the replies to their reads.
        let is_denied = self.denied && self.charges();
        if !is_denied && let Some(part) = self.parts.get(self.replied) {
            let mut command = self.part_command(part, |operation| self.prepare(operation));
            if self.replied + 1 == self.parts.len() {
                command.check_ids = self.check_ids.iter().map(|id| id.prepared()).collect();
            }
            return TwoPhaseStep::Send(self.key(part), command);
        }

        let (now, epoch) = self.first.unwrap_or((StoreTime(0), StoreEpoch(0)));
        if let Some(mut first) = self.remembered.take() {
            // One server's stored response says nothing about the others, which may have skipped their part.
            first.response.admitted &= !self.denied;
            first.response.operations = self.with_windows(&self.received_replies());
            let reply = StoreReply::Repeated { now, epoch, first };
            return TwoPhaseStep::Done(reply, Vec::new());
        }
        let admitted = !self.denied;
        let charged = self.parts.iter().any(|part| self.charged(part).next().is_some());
        let operations = self.received_replies();
        let response = SavedOutcome { admitted, operations: self.with_windows(&operations) };
        let done = StoreReply::Done { admitted, now, epoch, operations };
        if !self.charges() {
            return TwoPhaseStep::Done(done, Vec::new());
        }
        match self.idempotency {
            // A command that charged nothing is not stored, but the home is still consulted: the same request may have
            // been admitted in the meantime, and a retry must not be denied by its own charge.
            Some(idempotency) => {
                let is_remembered = admitted && charged || idempotency.denials;
                let kept = if is_remembered { idempotency.ttl } else { Micros::ZERO };
                self.decide(done, Idempotency { ttl: kept, ..idempotency }, response)
            }
            None if admitted => self.commit(done, Vec::new()),
            None => TwoPhaseStep::Done(done, self.rollback()),
        }
    }

    /// Makes the home end its holds and, if required, store the full response.
    fn decide(
        &mut self,
        whole: StoreReply,
        idempotency: Idempotency,
        response: SavedOutcome,
    ) -> TwoPhaseStep {
        let home = self.parts.iter().find(|part| part.is_home());
        let Some(home) = home else { return TwoPhaseStep::Unknown(self.rollback()) };
        let operations = self.ends(home, response.admitted);
        // If the home has lost its holds, that must not be stored as the outcome.
        let idempotency = Some(Idempotency { denials: false, ..idempotency });
        let command = self.command(home, idempotency, operations);
        let command = StoreCommand { response: Some(Box::new(response)), ..command };
        let key = self.key(home);
        self.stage = TwoPhaseStage::Deciding(whole);
        TwoPhaseStep::Send(key, command)
    }

    /// Returns the reply to each operation, once all servers have replied.
    fn received_replies(&self) -> Vec<OperationReply> {
        let holding = self.parts.iter().filter(|part| part.holds);
        let holding: Vec<usize> = holding.flat_map(|part| part.operations.clone()).collect();
        let received_replies = self.replies.iter().zip(&self.operations).enumerate();
        let replies = received_replies.filter_map(|(at, (reply, operation))| {
            let reply = reply.clone()?;
            let holds = holding.contains(&at);
            let OpKind::Charge { cost, .. } = operation.op_kind else { return Some(reply) };
            let is_held = reply.passes && holds;
            let taken = if is_held && self.denied { cost } else { 0 };
            Some(without(reply, taken))
        });
        replies.collect()
    }

    /// The replies with their windows, as they are stored.
    fn with_windows(&self, replies: &[OperationReply]) -> Vec<(WindowId, OperationReply)> {
        let each = self.operations.iter().zip(replies);
        each.map(|(o, reply)| (o.window_id, reply.to_stored())).collect()
    }

    /// A command for one server. Its idempotency key is stored beside the part's first operation.
    fn command(
        &self,
        part: &TwoPhasePart,
        idempotency: Option<Idempotency>,
        mut operations: Vec<Operation>,
    ) -> StoreCommand {
        let is_first = |operation: &Operation| operation.key == self.key(part);
        if idempotency.is_some() && !operations.first().is_some_and(is_first) {
            // Prepend a no-op rollback, so that the idempotency key is stored under the right record.
            operations.insert(0, self.ended(part.operations[0], false));
        }
        StoreCommand { idempotency, ..StoreCommand::new(operations) }
    }

    fn key(&self, part: &TwoPhasePart) -> Key {
        self.operations[part.operations[0]].key
    }

    /// Converts a charge into one that is held until the commit is decided.
    fn prepare(&self, operation: &Operation) -> Operation {
        let OpKind::Charge { cost, hold } = operation.op_kind else { return operation.clone() };
        let id = hold.map_or(self.id, |terms| terms.id);
        let terms = HoldTerms { id, ttl: Self::HOLDS_FOR, on_expiry: OnExpiry::Rollback };
        Operation { op_kind: OpKind::Charge { cost, hold: Some(terms) }, ..operation.clone() }
    }

    /// Returns the indices of a part's successful charges.
    fn charged(&self, part: &TwoPhasePart) -> impl Iterator<Item = usize> {
        part.operations.iter().copied().filter(|at| {
            let passed = self.replies[*at].as_ref().is_some_and(|reply| reply.passes);
            passed && matches!(self.operations[*at].op_kind, OpKind::Charge { .. })
        })
    }

    /// The operations that confirm or roll back the holds of a part.
    fn ends(&self, part: &TwoPhasePart, confirmed: bool) -> Vec<Operation> {
        self.charged(part).map(|at| self.ended(at, confirmed)).collect()
    }

    /// Builds the operation that confirms or rolls back the hold of operation `at`.
    fn ended(&self, at: usize, confirmed: bool) -> Operation {
        let operation = &self.operations[at];
        let own_hold = HoldTerms { id: self.id, ttl: Micros::ZERO, on_expiry: OnExpiry::Rollback };
        let hold = operation.op_kind.hold().unwrap_or(own_hold);
        let op_kind = if confirmed {
            OpKind::Confirm { hold }
        } else {
            let hold = HoldTerms { on_expiry: OnExpiry::Rollback, ..hold };
            OpKind::Settle { hold, unused: super::MAX_COUNT }
        };
        Operation {
            op_kind,
            enforce: confirmed,
            limit_kind: operation.limit_kind.for_ended_hold(),
            ..operation.clone()
        }
    }

    /// The rollbacks for all servers with holds.
    fn rollback(&self) -> Vec<(Key, StoreCommand)> {
        let of = |part: &TwoPhasePart| {
            let operations = self.ends(part, false);
            (!operations.is_empty()).then(|| (self.key(part), StoreCommand::new(operations)))
        };
        self.parts.iter().filter(|part| part.holds).filter_map(of).collect()
    }
}

/// A charge that never passes, on the same server as `key`. It turns a command into a dry run: the server evaluates the
/// other charges exactly as if an exhausted limit of its own had denied the request.
pub(super) fn veto(key: Key) -> Operation {
    // A separate record, which is never written, keeps the command on the Redis script's fast path.
    let key = Key { limit: LimitId(0), ..key };
    let op_kind = OpKind::Charge { cost: 1, hold: None };
    Operation { max_used: 0, ..Operation::new(key, WindowId(0), LimitKind::Count, op_kind) }
}

/// Returns the operations in `commands` that are addressed to `key`'s server.
fn operations_for(key: Key, commands: &[(Key, StoreCommand)]) -> Vec<Operation> {
    let local = commands.iter().filter(|(of, _)| *of == key);
    local.flat_map(|(_, command)| command.operations.clone()).collect()
}

/// Turns a reply into a denial, using the replies to repeated charges that no longer fit.
fn deny(response: &mut StoreReply, replies: impl Iterator<Item = (usize, OperationReply)>) {
    match response {
        StoreReply::Done { admitted, operations, .. } => {
            *admitted = false;
            replies.for_each(|(at, reply)| operations[at] = reply);
        }
        StoreReply::Repeated { first, .. } => {
            first.response.admitted = false;
            replies.for_each(|(at, reply)| first.response.operations[at].1 = reply);
        }
        StoreReply::WrongWindow { .. } | StoreReply::IdempotencyMismatch { .. } => {}
    }
}

/// Subtracts a charge that is about to be rolled back from a reply.
pub(super) fn without(mut reply: OperationReply, taken: u64) -> OperationReply {
    reply.counts.used = reply.counts.used.saturating_sub(taken).max(reply.counts.refunded);
    if let Some(status) = &mut reply.status {
        status.used = status.used.saturating_sub(taken);
    }
    reply
}

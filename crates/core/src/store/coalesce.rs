//! Request coalescing: concurrent checks on the same records become one command that charges their total cost.
//!
//! If the total fits, all are admitted. Otherwise, checks that would not fit even on their own are denied, and the next
//! command includes as many of the rest as appear to fit. The result is equivalent to some serial order, and only
//! admitted checks are charged.

use alloc::{boxed::Box, collections::VecDeque, vec::Vec};

use super::{
    Access, LimitKind, MAX_COUNT, OpKind, Operation, OperationReply, StoreCommand, StoreReply,
};
use crate::{
    algorithm::{Bucket, Rule},
    time::Micros,
};

/// Maximum cost of a coalesced command, chosen so that the total stays exact.
const MAX_COST: u64 = MAX_COUNT / CoalescedCommands::<()>::MAX_COMMANDS as u64;

/// Commands that are sent as one (request coalescing, single-flight), each with a tag that identifies it.
#[derive(Debug)]
pub struct CoalescedCommands<T> {
    waiting: VecDeque<(StoreCommand, T)>,
    /// Number of commands in the next call; at least 1.
    size: usize,
    /// Calls so far.
    calls: usize,
    /// Whether the last call was denied.
    denied: bool,
    /// Whether a call was denied by the region's demand share, whose size replies do not reveal.
    has_met_share: bool,
}

impl<T> CoalescedCommands<T> {
    /// Maximum number of commands in a group.
    pub const MAX_COMMANDS: usize = 1_024;
    /// Maximum number of store calls per group. One or two usually suffice. More are needed only for mixed costs on an
    /// exhausted limit that is not a fixed window, since each cost has its own retry delay.
    pub const MAX_CALLS: usize = 16;

    /// Starts a group with a [coalescible](can_coalesce) command. Set `cautious` if the last similar command was
    /// denied, since a large batch is then unlikely to fit.
    pub fn new(command: StoreCommand, tag: T, cautious: bool) -> Self {
        let size = if cautious { 1 } else { usize::MAX };
        Self {
            waiting: [(command, tag)].into(),
            size,
            calls: 0,
            denied: cautious,
            has_met_share: false,
        }
    }

    /// Adds a [coalescible](can_coalesce) command to the group.
    ///
    /// # Errors
    ///
    /// Returns the command if its records or rules differ, or the group already has
    /// [`MAX_COMMANDS`](Self::MAX_COMMANDS).
    pub fn join(&mut self, command: StoreCommand, tag: T) -> Result<(), Box<(StoreCommand, T)>> {
        let like = |(first, _): &(StoreCommand, T)| {
            let pairs = || first.operations.iter().zip(&command.operations);
            first.operations.len() == command.operations.len()
                && pairs().all(|(a, b)| {
                    a.key == b.key
                        && a.window_id == b.window_id
                        && a.demand_cap_duration == b.demand_cap_duration
                        && is_like(a, b)
                })
        };
        if self.waiting.len() < Self::MAX_COMMANDS && self.waiting.front().is_some_and(like) {
            self.waiting.push_back((command, tag));
            Ok(())
        } else {
            Err(Box::new((command, tag)))
        }
    }

    /// Returns the number of undecided commands.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether all commands are decided.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether the last call was denied.
    pub const fn was_denied(&self) -> bool {
        self.denied
    }

    /// Returns the next command to send, or `None` if all are decided or [`MAX_CALLS`](Self::MAX_CALLS) is reached. In
    /// the latter case, [`rest`](Self::rest) returns the remainder.
    pub fn next_command(&mut self) -> Option<StoreCommand> {
        if self.calls >= Self::MAX_CALLS {
            return None;
        }
        self.calls += 1;
        self.size = self.size.clamp(1, self.waiting.len().max(1));
        let all = || self.waiting.iter().map(|(command, _)| command);
        // Use the last command as the template, since it is roughly the most recently planned.
        let mut coalesced = all().take(self.size).next_back()?.clone();
        for (at, operation) in coalesced.operations.iter_mut().enumerate() {
            let each = || all().filter_map(|command| command.operations.get(at));
            let sent = || each().take(self.size);
            let cost = sent().map(cost_of).sum();
            operation.op_kind = OpKind::Charge { cost, hold: None };
            operation.max_used = sent().map(|o| o.max_used).min().unwrap_or(operation.max_used);
            // Report the piggybacked denials only once.
            operation.denied = if self.calls == 1 { each().map(|o| o.denied).sum() } else { 0 };
            operation.expires = each().fold(operation.expires, |at, o| at.max(o.expires));
            // The command that was planned last has the latest deadline.
            operation.not_after = each().fold(operation.not_after, |at, o| at.max(o.not_after));
        }
        let ids = all().take(self.size).flat_map(|command| &command.check_ids);
        coalesced.check_ids = ids.copied().collect();
        Some(coalesced)
    }

    /// Handles the reply to the last call. Removes the commands that it decides, if any, and returns their replies.
    pub fn handle(&mut self, reply: &StoreReply) -> Vec<(T, StoreReply)> {
        let StoreReply::Done { admitted, operations, .. } = reply else {
            return self.waiting.drain(..).map(|(_, tag)| (tag, reply.clone())).collect();
        };
        self.denied = !admitted;
        let is_over_share = self.is_over_share(operations);
        self.has_met_share |= is_over_share;
        let mut responses = Vec::new();
        if *admitted {
            let count = self.size.min(self.waiting.len());
            let (commands, tags): (Vec<_>, Vec<_>) = self.waiting.drain(..count).unzip();
            responses.extend(tags.into_iter().zip(split_reply(&commands, reply)));
        }
        // If the first command was denied on its own, identical commands would be too.
        let first = self.waiting.front().filter(|_| self.size == 1).map(|(first, _)| first.clone());
        let by_share = is_over_share && self.size == 1;
        let by_counts = self.waiting.iter().all(|(command, _)| is_by_counts(command));
        let denial = |command: &StoreCommand| {
            if by_share {
                let mut pairs = first.as_ref()?.operations.iter().zip(&command.operations);
                pairs.all(|(a, b)| cost_of(a) == cost_of(b)).then(|| reply.clone())
            } else if by_counts {
                denied_by_counts(command, reply)
            } else {
                (!admitted && needs_as_much(first.as_ref()?, command)).then(|| reply.clone())
            }
        };
        let mut left = VecDeque::with_capacity(self.waiting.len());
        for (command, tag) in self.waiting.drain(..) {
            match denial(&command) {
                Some(denied) => responses.push((tag, denied)),
                None => left.push_back((command, tag)),
            }
        }
        self.waiting = left;
        let fitting = self.move_fitting_to_front(operations);
        // Binary-search for the size of the share.
        let may_grow = *admitted && !self.has_met_share;
        self.size = if may_grow { fitting } else { fitting.min(self.size / 2) };
        responses
    }

    /// Whether the last call was within the limit, but denied by the region's demand share.
    fn is_over_share(&self, replies: &[OperationReply]) -> bool {
        replies.iter().enumerate().filter(|(_, reply)| !reply.passes).any(|(at, reply)| {
            let sent = self.waiting.iter().take(self.size);
            let mut sent = sent.filter_map(|(command, _)| command.operations.get(at));
            let cost = sent.clone().map(cost_of).fold(0, u64::saturating_add);
            sent.all(|one| {
                one.demand_cap_duration > Micros::ZERO
                    && used(one, reply).saturating_add(cost) <= one.max_used
            })
        })
    }

    /// Removes the waiting commands whose tags meet a condition, and returns these tags.
    pub fn remove_if(&mut self, condition: impl Fn(&T) -> bool) -> Vec<T> {
        if !self.waiting.iter().any(|(_, tag)| condition(tag)) {
            return Vec::new();
        }
        let (removed, left): (VecDeque<_>, VecDeque<_>) =
            self.waiting.drain(..).partition(|(_, tag)| condition(tag));
        self.waiting = left;
        removed.into_iter().map(|(_, tag)| tag).collect()
    }

    /// Removes the commands that the call in flight does not include, and returns their tags.
    pub fn take_unsent(&mut self) -> Vec<T> {
        let sent = self.size.min(self.waiting.len());
        self.waiting.drain(sent..).map(|(_, tag)| tag).collect()
    }

    /// The tags of the waiting commands.
    pub fn tags_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.waiting.iter_mut().map(|(_, tag)| tag)
    }

    /// Removes all waiting commands because no reply will come, and returns their tags.
    pub fn abandon(&mut self) -> Vec<T> {
        self.waiting.drain(..).map(|(_, tag)| tag).collect()
    }

    /// The commands that are left, to be queued again.
    pub fn rest(self) -> impl Iterator<Item = (StoreCommand, T)> {
        self.waiting.into_iter()
    }

    /// Moves the commands that appear to fit together, according to `replies`, to the front. Returns their number.
    fn move_fitting_to_front(&mut self, replies: &[OperationReply]) -> usize {
        let Some((first, _)) = self.waiting.front() else { return 0 };
        let limits = first.operations.iter().zip(replies);
        // The usage and the lowest ceiling so far, per limit.
        let mut snapshot: Vec<(u64, u64)> =
            limits.map(|(operation, reply)| (used(operation, reply), u64::MAX)).collect();
        let mut fits = |command: &StoreCommand| {
            let each = command.operations.iter().zip(replies).zip(&snapshot);
            let after = each.map(|((operation, reply), (used, lowest))| {
                let used = used.saturating_add(cost_of(operation));
                (used, max(operation, reply).min(*lowest))
            });
            let after: Vec<_> = after.collect();
            let has_capacity = after.iter().all(|(used, lowest)| used <= lowest);
            if has_capacity {
                snapshot = after;
            }
            has_capacity
        };
        let (first, others): (VecDeque<_>, VecDeque<_>) =
            self.waiting.drain(..).partition(|(command, _)| fits(command));
        let count = first.len();
        self.waiting = first;
        self.waiting.extend(others);
        count
    }
}

/// Whether a command can be coalesced with others. It must only charge enforced limits, each with its own record,
/// without holds, an idempotency key or shaping.
pub fn can_coalesce(command: &StoreCommand) -> bool {
    let may_join = |operation: &Operation| {
        let by_amount = match operation.limit_kind {
            LimitKind::Concurrency
            | LimitKind::Meter(Rule::Bucket(_, Bucket { shapes: true, .. })) => false,
            LimitKind::Count
            | LimitKind::Strict(_)
            | LimitKind::Meter(Rule::SlidingWindow(_) | Rule::SlidingLog(_) | Rule::Bucket(..)) => {
                true
            }
        };
        let charges =
            matches!(operation.op_kind, OpKind::Charge { hold: None, cost: 1..=MAX_COST });
        by_amount && charges && operation.enforce
    };
    let operations = &command.operations;
    let twice =
        |(at, one): (usize, &Operation)| operations[..at].iter().any(|other| other.key == one.key);
    command.idempotency.is_none()
        && !operations.is_empty()
        && operations.iter().all(may_join)
        && !operations.iter().enumerate().any(twice)
}

/// Whether two operations on a record use the same rule. `strict` operations must also have the same allocation
/// request, since each reply is verified against it.
fn is_like(one: &Operation, other: &Operation) -> bool {
    match (&one.limit_kind, &other.limit_kind) {
        (LimitKind::Count, LimitKind::Count) => true,
        // Ignore the window's start in store time, which each plan estimates separately.
        (LimitKind::Meter(one), LimitKind::Meter(other))
            if one.window().length == other.window().length =>
        {
            match (one, other) {
                (Rule::SlidingWindow(_), Rule::SlidingWindow(_))
                | (Rule::SlidingLog(_), Rule::SlidingLog(_)) => true,
                (Rule::Bucket(_, one), Rule::Bucket(_, other)) => one == other,
                (Rule::SlidingWindow(_) | Rule::SlidingLog(_) | Rule::Bucket(..), _) => false,
            }
        }
        (LimitKind::Strict(one), LimitKind::Strict(other)) => one == other,
        _ => false,
    }
}

fn cost_of(operation: &Operation) -> u64 {
    match operation.op_kind {
        OpKind::Charge { cost, .. } => cost,
        _ => 0,
    }
}

/// Returns the usage that counts against the limit.
fn used(operation: &Operation, reply: &OperationReply) -> u64 {
    match operation.limit_kind {
        LimitKind::Strict(_) => reply.local_usage(operation.window_id),
        _ => reply.status.map_or(reply.total(), |status| status.used),
    }
}

/// Returns the maximum permitted usage.
fn max(operation: &Operation, reply: &OperationReply) -> u64 {
    match (reply.allocation, operation.limit_kind.allocation()) {
        (Some(state), Some(request)) if state.access == Access::Open => {
            request.max_usage(&reply.entries, operation.window_id)
        }
        (Some(_), Some(_)) => 0,
        _ => operation.max_used,
    }
}

/// Whether counts and ceilings alone decide.
fn is_by_counts(command: &StoreCommand) -> bool {
    command.operations.iter().all(|o| o.limit_kind == LimitKind::Count)
}

/// Derives a denial from an earlier reply, if the command does not fit. Only valid for limits decided by counts alone.
fn denied_by_counts(command: &StoreCommand, snapshot: &StoreReply) -> Option<StoreReply> {
    let mut reply = snapshot.clone();
    let StoreReply::Done { admitted, operations, .. } = &mut reply else { return None };
    for (operation, reply) in command.operations.iter().zip(operations.iter_mut()) {
        let after = reply.total().saturating_add(cost_of(operation));
        reply.passes = after <= operation.max_used;
    }
    *admitted = false;
    operations.iter().any(|reply| !reply.passes).then_some(reply)
}

/// Whether `other` would be denied for the same reason and with the same retry delay as `first`.
fn needs_as_much(first: &StoreCommand, other: &StoreCommand) -> bool {
    let mut pairs = first.operations.iter().zip(&other.operations);
    pairs.all(|(a, b)| {
        let has_same_headroom =
            a.max_used == b.max_used && a.limit_kind.allocation() == b.limit_kind.allocation();
        cost_of(a) == cost_of(b) && has_same_headroom
    })
}

/// Splits a reply into one per command, as if they had run sequentially. All share the final reset time.
fn split_reply(completed: &[StoreCommand], all: &StoreReply) -> Vec<StoreReply> {
    let mut replies: Vec<_> = completed.iter().map(|_| all.clone()).collect();
    let mut later: Vec<u64> = Vec::new();
    for (command, reply) in completed.iter().zip(&mut replies).rev() {
        let StoreReply::Done { operations, .. } = reply else { continue };
        later.resize(operations.len(), 0);
        for ((operation, reply), later) in command.operations.iter().zip(operations).zip(&mut later)
        {
            reply.counts.used = reply.counts.used.saturating_sub(*later);
            if let Some(status) = &mut reply.status {
                status.used = status.used.saturating_sub(*later);
            }
            *later += cost_of(operation);
        }
    }
    replies
}

//! Resets: an operator frees a caller, and each region refunds what it has counted of it in the present windows.
//! Its reservations and places then hold nothing.
//!
//! Every node of every region receives a reset, and carries it out once. In a region, the first call to the store
//! refunds the region's own entries. It has an idempotency key, so that the other nodes' calls change nothing. The node
//! that the operator has called also refunds the other regions' entries, which frees the use of a region that is gone.
//!
//! A service may reset a caller at each login. Such a reset is direct: one node of each region sends one command, and no
//! node remembers it.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};

use super::{
    DueCommand, StoreResult, heal::Healing, node::NodeState, records::Records, refund::Refunds,
    reservations::Reservations,
};
use crate::{
    check::plan::WindowValidity,
    counts::{CallTime, Change, RecordWindow},
    guard::{Guard, GuardFamily},
    ids::{Caller, Key, LimitId, RequestIdHasher},
    policy::{Algorithm, Limit, LimitShape, PolicySet},
    store::{
        COUNT_MAX, Counts, Entries, Entry, Idempotency, Operation, OperationReply, StoreCommand,
        StoreReply, Work,
    },
    time::{Anchor, ClusterTime, Micros, MonoTime, WindowId},
};

/// Most resets that a node remembers.
const RESETS_MAX: usize = 1_024;
/// How long a reset is remembered. A region that is cut off for no longer still carries it out.
pub const RESET_KEPT: Micros = Micros::from_secs(86_400);
/// How long a store remembers it: longer than the nodes of a region take to hear of it.
const STORE_REMEMBERS: Micros = Micros::from_secs(60);
/// The furthest ahead that the time of a request may be, since clocks differ.
const AHEAD_MAX: Micros = Micros::from_secs(60);
/// Time between two tries.
const RETRY_AFTER: Micros = Micros::from_secs(1);

/// How long after a reset's refunds its ban is lifted. A region that still had another's use would ban the caller anew.
pub const LIFT_BAN_AFTER: Micros = Micros::from_secs(1);

/// The result of a direct reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectReset {
    /// The caller starts anew.
    Done,
    /// Its use is refunded, and it is banned. Send the reset again after [`LIFT_BAN_AFTER`], to lift the ban.
    Banned,
    /// The store has not carried all of it out.
    Failed,
}

/// The reset of a caller, under one limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallerReset {
    /// A random number that no other reset has.
    pub id: u64,
    /// When it was requested.
    pub at: ClusterTime,
    /// The caller.
    pub caller: Caller,
    /// The limit.
    pub limit: LimitId,
    /// The caller's anchor, if the limit has `anchor`. It says which window is running.
    pub anchor: Option<Anchor>,
}

/// A part of a reset: one version of its limit in one window. Each has a command of its own, so that one without effect can be
/// repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ResetStep {
    /// Which version of the limit; a canary has two.
    limit: usize,
    /// The window before the current one, which still counts in a sliding window.
    is_previous: bool,
    /// The region has made the refund already, and the origin only reads the other regions' entries. Or it reads a ban.
    only_reads: bool,
}

impl ResetStep {
    const FIRST: Self = Self { limit: 0, is_previous: false, only_reads: false };

    const fn next(self) -> Self {
        Self {
            limit: self.limit + self.is_previous as usize,
            is_previous: !self.is_previous,
            only_reads: false,
        }
    }

    /// Whether a limit has something to refund in this window.
    fn applies_to(self, limit: &Limit) -> bool {
        match limit.algorithm {
            Algorithm::SlidingWindow => true,
            // A refund of everything also empties the meters of buckets and logs, and places.
            _ => !self.is_previous,
        }
    }
}

/// A reset, and how far this node has carried it out.
#[derive(Debug)]
struct KnownReset {
    reset: CallerReset,
    /// The next step; `None` once all is done.
    next: Option<ResetStep>,
    /// Whether the operator has requested it of this node.
    is_origin: bool,
    is_under_way: bool,
    not_before: MonoTime,
    until: MonoTime,
}

/// The step that a command carries out, and the record that it refunds.
#[derive(Debug)]
pub(crate) struct ResetTicket {
    id: u64,
    step: ResetStep,
    key: Key,
    /// `None` for a concurrency limit.
    shape: Option<LimitShape>,
    is_origin: bool,
    has_ban: bool,
    window_id: WindowId,
}

/// The ticket of a direct reset: return it with the store's result, exactly once.
#[derive(Debug)]
#[must_use = "a reset is replicated only if its ticket is returned"]
pub struct DirectResetTicket {
    steps: Vec<ResetTicket>,
    sent_at: MonoTime,
}

/// Carries out resets, step by step.
pub struct Resets<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    records: Arc<Records<G>>,
    refunds: Arc<Refunds<G>>,
    reservations: Arc<Reservations<G>>,
    healing: Arc<Healing<G>>,
    /// The resets that this node knows, by their number.
    known: G::GuardOf<BTreeMap<u64, KnownReset>>,
}

impl<G: GuardFamily> Resets<G> {
    pub(crate) fn new(
        node: Arc<NodeState<G>>,
        records: Arc<Records<G>>,
        refunds: Arc<Refunds<G>>,
        reservations: Arc<Reservations<G>>,
        healing: Arc<Healing<G>>,
    ) -> Self {
        Self { known: Guard::new(BTreeMap::new()), node, records, refunds, reservations, healing }
    }

    /// Plans a direct reset as one command; `None` if the policies lack its limit. `is_origin`: a service has requested it
    /// of this node. Unless it `lifts_ban`, a ban is only read.
    pub fn plan_direct(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        reset: CallerReset,
        is_origin: bool,
        lifts_ban: bool,
    ) -> Option<(StoreCommand, DirectResetTicket)> {
        let (mut operations, mut steps) = (Vec::new(), Vec::<ResetTicket>::new());
        for limit in policies.versions_of_limit(reset.limit) {
            if steps.iter().any(|step| step.key.limit == limit.id) {
                continue;
            }
            for step in [ResetStep::FIRST, ResetStep::FIRST.next()]
                .into_iter()
                .filter(|step| step.applies_to(limit))
            {
                let (command, ticket) =
                    self.plan(now, reset, is_origin, step, &limit.at_anchor(reset.anchor));
                let only_reads = !lifts_ban
                    && policies.limit(limit.id).is_some_and(|(policy, _)| policy.is_ban());
                let peek = |refund| {
                    if only_reads { Operation { work: Work::Peek, ..refund } } else { refund }
                };
                operations.extend(command.operations.into_iter().map(peek));
                steps.push(ResetTicket { step: ResetStep { only_reads, ..step }, ..ticket });
            }
        }
        (!steps.is_empty())
            .then(|| (StoreCommand::new(operations), DirectResetTicket { steps, sent_at: now }))
    }

    /// Handles the result of a direct reset.
    pub fn handle_direct(
        &self,
        now: MonoTime,
        ticket: DirectResetTicket,
        result: &StoreResult,
    ) -> DirectReset {
        let DirectResetTicket { steps, sent_at } = ticket;
        let Ok(StoreReply::Done { operations, epoch, .. }) = result else {
            // The store may have refunded it without a reply to any node.
            for ResetTicket { key, shape, window_id, .. } in steps {
                shape.into_iter().for_each(|shape| {
                    self.records.refresh_at(now, RecordWindow { key, shape, window_id });
                });
            }
            return DirectReset::Failed;
        };
        self.healing.handle_epoch(now, self.node.bucket_of(steps[0].key.caller), *epoch);
        let (time, mut is_whole, mut is_banned) = (self.node.call_time(sent_at, now), true, false);
        for (step, reply) in steps.iter().zip(operations) {
            if step.step.only_reads {
                is_banned |= reply.status.is_some_and(|status| status.used > 0);
            } else if self.take_reply(time, step, reply) {
                self.reservations.empty_through(step.key, step.window_id);
            } else {
                is_whole = false;
            }
        }
        match (is_whole, is_banned) {
            (false, _) => DirectReset::Failed,
            (true, true) => DirectReset::Banned,
            (true, false) => DirectReset::Done,
        }
    }

    /// Queues a reset, as [`Engine::reset_caller`](super::Engine::reset_caller) describes.
    pub(crate) fn begin(&self, now: MonoTime, reset: CallerReset, is_origin: bool) -> bool {
        self.refunds.end_refusals(now, &Key { caller: reset.caller, limit: reset.limit });
        let cluster = self.node.cluster_time(now);
        let age = cluster.since(reset.at);
        let is_from_before = age > now.since(self.node.began);
        if is_from_before || age >= RESET_KEPT || reset.at > cluster + AHEAD_MAX {
            return true;
        }
        self.known.with(|resets| {
            resets.retain(|_, known| now < known.until);
            if resets.contains_key(&reset.id) {
                return true;
            }
            if resets.len() >= RESETS_MAX {
                return false;
            }
            let known = KnownReset {
                reset,
                next: Some(ResetStep::FIRST),
                is_origin,
                is_under_way: false,
                not_before: now,
                until: now + RESET_KEPT + AHEAD_MAX,
            };
            resets.insert(reset.id, known);
            true
        })
    }

    /// See [`Engine::recent_resets`](super::Engine::recent_resets).
    pub(crate) fn recent(&self, now: MonoTime, limit: LimitId, max_age: Micros) -> Vec<Caller> {
        let cluster = self.node.cluster_time(now);
        self.known.with(|resets| {
            resets
                .values()
                .filter(|known| known.reset.limit == limit)
                .filter(|known| known.next.is_some() || cluster.since(known.reset.at) < max_age)
                .map(|known| known.reset.caller)
                .collect()
        })
    }

    /// The next command of a reset, if one is due.
    pub(crate) fn poll(&self, policies: &PolicySet, now: MonoTime) -> DueCommand<ResetTicket> {
        loop {
            let (reset, step, is_origin) = self.known.with(|resets| {
                let due = |known: &&mut KnownReset| !known.is_under_way && known.not_before <= now;
                let mut waiting = resets.values_mut().filter(|known| known.next.is_some());
                let known = waiting.find(due)?;
                known.is_under_way = true;
                Some((known.reset, known.next?, known.is_origin))
            })?;
            let Some(limit) = policies.versions_of_limit(reset.limit).nth(step.limit) else {
                self.end_step(reset.id, None, now);
                continue;
            };
            if step.applies_to(limit) {
                return Some(self.plan(
                    now,
                    reset,
                    is_origin,
                    step,
                    &limit.at_anchor(reset.anchor),
                ));
            }
            self.end_step(reset.id, Some(step.next()), now);
        }
    }

    fn plan(
        &self,
        now: MonoTime,
        reset: CallerReset,
        is_origin: bool,
        step: ResetStep,
        limit: &Limit,
    ) -> (StoreCommand, ResetTicket) {
        let current = limit.window.id_at(self.node.cluster_time(now));
        let window_id = if step.is_previous { current.previous() } else { current };
        let key = Key { caller: reset.caller, limit: limit.id };
        let refund = self.refunds.operation(now, limit, key, window_id, COUNT_MAX);
        let (clock, shows) = self.node.store_clock(now);
        // The previous window takes no more requests, but still counts.
        let validity = WindowValidity::of(limit.window, current, clock);
        let not_after = validity.until(self.node.command_deadline(shows)).not_after;
        let step_number = 2 * step.limit as u64 + u64::from(step.is_previous);
        let request = RequestIdHasher::for_reset(reset.id, step_number, reset.caller);
        // The caller's own quantity is unknown here.
        let refund = Operation { not_after, quantity: 0, ..refund };
        let command = if step.only_reads {
            StoreCommand::new([Operation { work: Work::Refresh, ..refund }].into())
        } else {
            StoreCommand::idempotent(Idempotency::new(request, STORE_REMEMBERS), [refund].into())
        };
        let shape = self.node.shape_of(limit);
        let has_ban = limit.ban.is_some();
        (command, ResetTicket { id: reset.id, step, key, shape, is_origin, has_ban, window_id })
    }

    /// Handles the result of a reset's command. One that refunded nothing although something is used is sent again: the
    /// store was not reached in time.
    pub(crate) fn handle(&self, time: CallTime, ticket: &ResetTicket, result: &StoreResult) {
        let (&ResetTicket { key, window_id, shape, .. }, now) = (ticket, time.now);
        let is_done = match result {
            Ok(StoreReply::Done { operations, .. }) => {
                operations.first().is_some_and(|reply| self.take_reply(time, ticket, reply))
            }
            Ok(StoreReply::Repeated { .. })
                if ticket.is_origin
                    && shape.is_some_and(|shape| shape.is_global() && !shape.is_strict()) =>
            {
                let read = ResetStep { only_reads: true, ..ticket.step };
                return self.end_step(ticket.id, Some(read), now);
            }
            Ok(StoreReply::Repeated { .. }) => {
                // If it was this node's own call, no node has sent its result.
                if let Some(shape) = shape {
                    self.records.refresh_at(now, RecordWindow { key, shape, window_id });
                }
                true
            }
            Ok(StoreReply::IdempotencyMismatch { .. }) => true,
            Ok(StoreReply::WrongWindow { .. }) | Err(_) => false,
        };
        if is_done {
            self.reservations.empty_through(key, window_id);
        }
        let pause =
            if ticket.has_ban && !ticket.step.is_previous { LIFT_BAN_AFTER } else { Micros::ZERO };
        let (next, not_before) = if is_done {
            (ticket.step.next(), now + pause)
        } else {
            (ticket.step, now + RETRY_AFTER)
        };
        self.end_step(ticket.id, Some(next), not_before);
    }

    /// Takes the store's reply to a step. Returns whether the step is done.
    fn take_reply(&self, time: CallTime, ticket: &ResetTicket, reply: &OperationReply) -> bool {
        let &ResetTicket { key, window_id, shape, .. } = ticket;
        if let Some(shape) = shape {
            // A reset does not know the caller's quantity, which the cache may have.
            let shape = self.node.with_shard(key, |shard| {
                shard.cache.get(&key).map_or(shape, |record| record.shape)
            });
            if !self.refunds.observe(time, RecordWindow { key, shape, window_id }, reply) {
                return false;
            }
            // Under `strict`, a refund frees units for the region that spent them, so each region makes its own.
            if ticket.is_origin && !shape.is_strict() {
                self.reset_other_regions(ticket, shape, &reply.entries);
            }
        }
        ticket.step.only_reads || reply.passes && reply.counts.net() == 0
    }

    /// Refunds all that the other regions' entries have, by a merge.
    fn reset_other_regions(&self, ticket: &ResetTicket, shape: LimitShape, entries: &Entries) {
        let free = |entry: &Entry| Entry {
            counts: Counts { refunded: entry.counts.used, ..entry.counts },
            ..*entry
        };
        let freed: Entries =
            entries.of(ticket.window_id).filter(|entry| entry.counts.net() > 0).map(free).collect();
        if !freed.is_empty() {
            let change = Change::copy(ticket.key.caller, shape, ticket.window_id, &freed);
            self.records.queue_for_all(change);
        }
    }

    fn end_step(&self, id: u64, next: Option<ResetStep>, not_before: MonoTime) {
        self.known.with(|resets| {
            if let Some(known) = resets.get_mut(&id) {
                (known.is_under_way, known.next, known.not_before) = (false, next, not_before);
            }
        });
    }

    /// When the next command of a reset is due.
    pub(crate) fn next_call(&self) -> Option<MonoTime> {
        self.known.with(|resets| {
            let waiting = resets.values().filter(|known| known.next.is_some());
            waiting.filter(|known| !known.is_under_way).map(|known| known.not_before).min()
        })
    }
}

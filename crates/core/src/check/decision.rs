//! The result of a check.

use alloc::{boxed::Box, sync::Arc, vec::Vec};

use super::reservation::Reservation;
use crate::{
    gcounter::Counts,
    ids::{Caller, RegionName},
    policy::{Limit, Policy},
    store::Entries,
    time::{Anchor, Micros, Window, WindowId},
};

/// Why a check was refused, or was not decided by its limits alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Reason {
    /// A limit had no room.
    Limit,
    /// Enough units are left, but other regions hold them. A retry after `retry_after` usually passes.
    QuotaElsewhere,
    /// The cost alone is more than a limit's quota, or than its `max_reserve`: waiting does not help.
    CostExceedsLimit,
    /// The caller's open reservations hold as much as the policy's `max_reserve` allows.
    MaxReserve,
    /// The limit has units left, but the caller has the maximum number of open reservations under it.
    TooManyReservations,
    /// A tier or an override has set a limit's quota to 0: every request of this caller is refused.
    Blocked,
    /// The caller has exceeded a limit with `ban`, and the ban has not ended.
    Banned,
    /// The store was unavailable; the policies' `on_store_failure` decided.
    StoreUnavailable,
    /// Load shedding: too many calls were waiting for the store already, so nothing was sent.
    Overload,
    /// The store may have lost usage of a `strict` limit, and is recovering it.
    StoreRecovering,
}

impl Reason {
    /// Returns the name used in the HTTP API, such as `store_unavailable`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Limit => "limit",
            Self::QuotaElsewhere => "quota_elsewhere",
            Self::CostExceedsLimit => "cost_exceeds_limit",
            Self::MaxReserve => "max_reserve",
            Self::TooManyReservations => "too_many_reservations",
            Self::Blocked => "blocked",
            Self::Banned => "banned",
            Self::StoreUnavailable => "store_unavailable",
            Self::Overload => "overload",
            Self::StoreRecovering => "store_recovering",
        }
    }
}

/// What becomes of the units that a refused request needs, while other regions hold them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitsElsewhere {
    /// This region has requested them.
    Requested,
    /// They stay there for now: these regions may need them, or cannot be reached.
    Withheld,
}

/// One region's usage of a key in one window, as known to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionalUsage {
    /// Which region.
    pub region: RegionName,
    /// Its counts.
    pub counts: Counts,
    /// Age of these counts; `None` if nothing was ever received from the region.
    pub staleness: Option<Micros>,
}

/// A region's allocation of a `strict` limit for one key in one window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AllocationUsage {
    /// Units that the region may spend in all: 0 while its store is recovering.
    pub held: u64,
    /// Units of these that it has not spent.
    pub left: u64,
    /// Units that it has transferred to others.
    pub transferred: u64,
    /// Units that unreachable regions hold and have not spent, as far as is known. No other region can spend them in
    /// the window.
    pub stranded: u64,
}

impl AllocationUsage {
    pub(crate) fn add(&mut self, more: Self) {
        self.held = self.held.saturating_add(more.held);
        self.left = self.left.saturating_add(more.left);
        self.transferred = self.transferred.saturating_add(more.transferred);
        self.stranded = self.stranded.saturating_add(more.stranded);
    }
}

/// A caller's record, as a usage query found it in the local store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordUsage {
    /// The entries of all regions, including those of the previous window.
    pub entries: Entries,
    /// Units held by open reservations in the local region.
    pub reserved: u64,
}

/// The verdict of one limit on one request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LimitVerdict {
    /// The policy it belongs to.
    pub policy: Arc<Policy>,
    /// Which of the policy's limits, for [`Policy::limit`].
    #[doc(hidden)]
    pub index: usize,
    /// The indices of the subjects that it applies to, from 0 on. Empty if the check has only one.
    #[doc(hidden)]
    pub subjects: Vec<usize>,
    /// Whom the request is counted for.
    #[doc(hidden)]
    pub caller: Caller,
    /// Whether the request has none of the attributes that would name its caller.
    pub is_anonymous: bool,
    /// What the request costs.
    pub cost: u64,
    /// The window that the request counts in.
    pub window_id: WindowId,
    /// The caller's anchor. `None` if the limit has no `anchor`, or the request has no valid date.
    #[doc(hidden)]
    pub anchor: Option<Anchor>,
    /// Whether this limit had room. A shadow limit without room does not refuse the request.
    pub allowed: bool,
    /// What counts as used after the check: in all regions for a global limit, in this one otherwise.
    pub used: u64,
    /// Net units charged in the window. Unlike `used`, this does not drain over time.
    #[doc(hidden)]
    pub window_total: u64,
    /// Changes when the caller is reset in this window; 0 if it never was, or if the record was not read.
    #[doc(hidden)]
    pub reset_generation: u64,
    /// What may be used at a time (the quota, or the burst of a bucket) less `used`, not below zero. It is 0
    /// if the limit refuses a request that this would cover, unless the units are [elsewhere](Self::elsewhere) or the
    /// caller has [too many reservations](Reason::TooManyReservations).
    pub remaining: u64,
    /// Time until the window ends; unless it is fixed, until nothing counts as used any more.
    pub reset_after: Micros,
    /// Time until the same request passes without other requests. `None` if it is allowed or can never pass. At most
    /// 5 s if the store is unavailable or recovering.
    pub retry_after: Option<Micros>,
    /// Set if the limit refuses only because other regions hold the units that are left.
    #[doc(hidden)]
    pub elsewhere: Option<UnitsElsewhere>,
    /// The delay of a request that a shaping bucket has allowed.
    pub delay: Option<Micros>,
    /// Age of the oldest counts of another region; `None` for a regional limit, and while nothing was ever received
    /// from some region.
    pub staleness: Option<Micros>,
    /// Usage by region, this one first; only if usage was requested.
    pub regions: Vec<RegionalUsage>,
    /// The most by which all regions together may exceed the limit in this window, because of admissions that are not
    /// replicated yet. Only for a global limit if usage was requested; `None` while peers are expected and none ever
    /// connected.
    pub worst_over_admission: Option<u64>,
    /// Only for a `strict` limit, if usage was requested and the store replied.
    #[doc(hidden)]
    pub allocation: Option<AllocationUsage>,
    /// Only if usage was requested and the store replied.
    #[doc(hidden)]
    pub record: Option<Box<RecordUsage>>,
}

impl LimitVerdict {
    /// Returns an allowing verdict with all amounts at zero, for test doubles to fill in.
    #[doc(hidden)]
    pub const fn new(policy: Arc<Policy>, index: usize, caller: Caller) -> Self {
        Self {
            policy,
            index,
            subjects: Vec::new(),
            caller,
            is_anonymous: false,
            cost: 0,
            window_id: WindowId(0),
            anchor: None,
            allowed: true,
            used: 0,
            window_total: 0,
            reset_generation: 0,
            remaining: 0,
            reset_after: Micros(0),
            retry_after: None,
            elsewhere: None,
            delay: None,
            staleness: None,
            regions: Vec::new(),
            worst_over_admission: None,
            allocation: None,
            record: None,
        }
    }

    /// The limit of this verdict.
    pub fn limit(&self) -> &Limit {
        self.policy.limit(self.index)
    }

    /// Whether the known use of all regions leaves room for the request.
    pub(crate) fn has_capacity(&self) -> bool {
        self.used.saturating_add(self.cost.max(1)) <= self.limit().capacity()
    }

    /// The windows of its limit, by the caller's anchor.
    pub fn window(&self) -> Window {
        self.limit().window.at_anchor(self.anchor)
    }

    /// The length of the window that the request counts in; days, weeks and months differ.
    pub fn window_length(&self) -> Micros {
        self.window().length_of(self.window_id)
    }
}

/// The answer to a check.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Decision {
    /// Whether the request may pass.
    pub allowed: bool,
    /// Why it was refused, or decided without the store.
    pub reason: Option<Reason>,
    /// Whether it passes only because the limit without room is in shadow.
    pub shadow: bool,
    /// Whether it was decided without the store.
    pub degraded: bool,
    /// The limit that describes the answer: the refusing one with the longest wait, else the one with
    /// the smallest remaining part. `None` only without limits.
    pub binding: Option<usize>,
    /// The verdicts of all limits, in file order.
    pub limits: Vec<LimitVerdict>,
    /// The verdicts of [hidden](Policy::is_hidden) policies, which are in no answer: bans, and counts of unlimited callers.
    #[doc(hidden)]
    pub hidden: Vec<LimitVerdict>,
    /// The reservation that the store has made, if any. A plain check gets one for its concurrency slots: cancel it to
    /// release them. It is boxed, since every decision is moved often.
    pub reservation: Option<Box<Reservation>>,
}

impl Decision {
    /// Returns the decision for a request that no limit applies to.
    pub const fn unlimited() -> Self {
        Self {
            allowed: true,
            reason: None,
            shadow: false,
            degraded: false,
            binding: None,
            limits: Vec::new(),
            hidden: Vec::new(),
            reservation: None,
        }
    }

    /// The first limit in shadow mode that would have refused the request, if it was admitted.
    #[doc(hidden)]
    pub fn shadow_denial(&self) -> Option<&LimitVerdict> {
        let would_deny = |verdict: &&LimitVerdict| verdict.policy.shadow && !verdict.allowed;
        self.shadow.then(|| self.limits.iter().find(would_deny))?
    }

    /// The capacity that one of its limits needs to admit the request: the use before it, and its cost.
    #[doc(hidden)]
    pub const fn needed(&self, verdict: &LimitVerdict) -> u64 {
        if self.allowed { verdict.used } else { verdict.used.saturating_add(verdict.cost) }
    }

    /// The limit that describes the answer for one subject of the check; `None` if no limit applies to it.
    #[doc(hidden)]
    pub fn binding_of(&self, subject: usize) -> Option<&LimitVerdict> {
        let applies = |subjects: &[usize]| subjects.is_empty() || subjects.contains(&subject);
        let local =
            self.limits.iter().enumerate().filter(|(_, verdict)| applies(&verdict.subjects));
        let has_capacity =
            local.clone().all(|(_, verdict)| verdict.allowed || verdict.policy.shadow);
        self.limits.get(binding(local, has_capacity)?)
    }

    /// The retry delay of a limit that denied the request during a store failure or recovery.
    ///
    /// Headers advertise it instead of [`LimitVerdict::reset_after`]. Many clients sleep until the reset when nothing
    /// remains, which would turn a short outage into the rest of the month.
    pub fn outage_retry_after(&self, verdict: &LimitVerdict) -> Option<Micros> {
        match self.reason? {
            Reason::StoreUnavailable | Reason::StoreRecovering | Reason::Overload => {
                verdict.retry_after
            }
            _ => None,
        }
    }

    /// The time until a limit resets, as headers and Envoy's statuses advertise it.
    pub fn advertised_reset(&self, verdict: &LimitVerdict) -> Micros {
        self.outage_retry_after(verdict).unwrap_or(verdict.reset_after)
    }
}

/// The limit that describes a decision: when refused, the refusing one with the longest wait (never is
/// longest); else the one with the smallest remaining part. Shadow limits describe it only when there are
/// no others.
pub(super) fn binding<'a>(
    limits: impl DoubleEndedIterator<Item = (usize, &'a LimitVerdict)> + Clone,
    admitted: bool,
) -> Option<usize> {
    let some_enforced = limits.clone().any(|(_, verdict)| !verdict.policy.shadow);
    let speaks = |verdict: &LimitVerdict| !(some_enforced && verdict.policy.shadow);
    let candidates = limits.filter(|(_, verdict)| speaks(verdict));
    if admitted {
        // remaining_a / quota_a < remaining_b / quota_b, without division.
        let scale = |v: &LimitVerdict, by: &LimitVerdict| {
            u128::from(v.remaining) * u128::from(by.limit().quota)
        };
        let least = candidates.min_by(|(_, a), (_, b)| scale(a, b).cmp(&scale(b, a)));
        return least.map(|(at, _)| at);
    }
    let wait = |verdict: &LimitVerdict| verdict.retry_after.map_or(u64::MAX, |wait| wait.0);
    let denying = candidates.filter(|(_, verdict)| !verdict.allowed);
    // The first of several equals: `max_by_key` would take the last.
    denying.rev().max_by_key(|(_, verdict)| wait(verdict)).map(|(at, _)| at)
}

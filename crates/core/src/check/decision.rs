//! The result of a check.

use alloc::{boxed::Box, sync::Arc, vec::Vec};

use super::{receipt::Receipt, reservation::Reservation};
use crate::{
    gcounter::{Counts, EpochTag},
    ids::{Caller, Key, RegionName},
    policy::{Algorithm, Limit, OnStoreFailure, Policy},
    store::Entries,
    time::{Anchor, ClusterTime, Micros, Window, WindowId},
};

/// The longest retry delay of a denial that may end as soon as the store is back.
pub(crate) const MAX_OUTAGE_RETRY_AFTER: Micros = Micros::from_secs(5);

/// Why a check was denied, or was not decided by its limits alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Reason {
    /// A limit was exceeded or, in a degraded decision, this node's share of it.
    Limit,
    /// Enough units are left, but other regions hold them. A retry after `retry_after` usually passes.
    QuotaElsewhere,
    /// The cost alone exceeds a limit's quota, its `max_reserve` or what its counter can spare, so retrying will not help.
    CostExceedsLimit,
    /// The caller's open reservations hold as much as the policy's `max_reserve` allows.
    MaxReserve,
    /// The limit has units left, but the caller has the maximum number of open reservations under it.
    TooManyReservations,
    /// A tier or an override sets a limit's quota to 0, which denies all of the caller's requests.
    Blocked,
    /// The request's key is not in the customer directory, and a policy needs its row.
    UnknownKey,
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
            Self::UnknownKey => "unknown_key",
            Self::Banned => "banned",
            Self::StoreUnavailable => "store_unavailable",
            Self::Overload => "overload",
            Self::StoreRecovering => "store_recovering",
        }
    }
}

/// The status of units that a denied request needs but other regions hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitsElsewhere {
    /// This region has requested them.
    Requested,
    /// No transfer is expected for now: those regions may need their unused quota, or are unreachable.
    Withheld,
}

/// One region's usage of a key in one window, as known to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionalUsage {
    /// The region's name.
    pub region: RegionName,
    /// The region's counters.
    pub counts: Counts,
    /// Age of these counts; `None` if nothing was ever received from the region.
    pub staleness: Option<Micros>,
}

/// A region's allocation of a `strict` limit for one key in one window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AllocationUsage {
    /// Total units the region may spend; 0 while its store is recovering.
    pub held: u64,
    /// The unspent part of `held`.
    pub left: u64,
    /// Units transferred to other regions.
    pub transferred: u64,
    /// Last known unspent units held by unreachable regions. No other region can spend them in this window.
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
    /// The limit's index, for [`Policy::limit`].
    #[doc(hidden)]
    pub index: usize,
    /// Zero-based indices of the subjects that the limit applies to. Empty if the check has one subject.
    #[doc(hidden)]
    pub subjects: Vec<usize>,
    /// The caller being charged.
    #[doc(hidden)]
    pub caller: Caller,
    /// Whether the request lacks all the attributes that identify a caller.
    pub is_anonymous: bool,
    /// The policy's, unless the request's tier has its own.
    #[doc(hidden)]
    pub on_store_failure: OnStoreFailure,
    /// The request's cost.
    pub cost: u64,
    /// The window that the request counts in. Clients know it by its [public ID](Self::public_window_id).
    #[doc(hidden)]
    pub window_id: WindowId,
    /// The caller's anchor. `None` if the limit has no `anchor`.
    #[doc(hidden)]
    pub anchor: Option<Anchor>,
    /// Whether this limit had enough capacity. An exceeded shadow limit does not deny the request.
    pub allowed: bool,
    /// Whether this limit denied the request because the store has no space for its caller.
    #[doc(hidden)]
    pub is_refused: bool,
    /// Usage after the check: across all regions for a global limit, otherwise in the local region.
    pub used: u64,
    /// Net units charged in the window. Unlike `used`, this does not drain over time.
    #[doc(hidden)]
    pub window_total: u64,
    /// Where the request has left the region's count. `None` if that is unknown, as when the store has not replied.
    #[doc(hidden)]
    pub position: Option<Position>,
    /// Changes when the caller is reset in this window; 0 if it never was, or if the record was not read.
    #[doc(hidden)]
    pub reset_generation: u64,
    /// The capacity (the quota, or a token bucket's burst) minus `used`, saturating at zero.
    ///
    /// Reported as 0 if the limit denies a request that would appear to fit, unless the units are
    /// [elsewhere](Self::elsewhere) or the caller has [too many reservations](Reason::TooManyReservations).
    pub remaining: u64,
    /// Time until a fixed window ends or, for other algorithms, until usage drains to zero.
    pub reset_after: Micros,
    /// Time until the same request would be allowed, assuming no other traffic. `None` if it was allowed or never can
    /// be. At most 5 s if the store is unavailable or recovering, unless the node knows that the quota is spent.
    pub retry_after: Option<Micros>,
    /// Set if the request was denied only because other regions hold the remaining units.
    #[doc(hidden)]
    pub elsewhere: Option<UnitsElsewhere>,
    /// The delay of a request that a shaping bucket has allowed.
    pub delay: Option<Micros>,
    /// Age of the stalest remote counts. `None` for a regional limit, or if some region has never been heard from.
    pub staleness: Option<Micros>,
    /// Usage by region, this one first; only if usage was requested.
    pub regions: Vec<RegionalUsage>,
    /// Upper bound on over-admission in this window due to usage that has not been replicated yet. Only set for usage
    /// queries on a global limit; `None` if peers are expected but none has ever connected.
    pub worst_over_admission: Option<u64>,
    /// The local allocation. Only set for usage queries on a `strict` limit, if the store replied.
    #[doc(hidden)]
    pub allocation: Option<AllocationUsage>,
    /// The stored record. Only set for usage queries, if the store replied.
    #[doc(hidden)]
    pub record: Option<Box<RecordUsage>>,
}

impl LimitVerdict {
    /// Returns an allowing verdict with all amounts at zero, for test doubles to fill in.
    #[doc(hidden)]
    pub fn new(policy: Arc<Policy>, index: usize, caller: Caller) -> Self {
        Self {
            on_store_failure: policy.on_store_failure,
            policy,
            index,
            subjects: Vec::new(),
            caller,
            is_anonymous: false,
            cost: 0,
            window_id: WindowId(0),
            anchor: None,
            allowed: true,
            is_refused: false,
            used: 0,
            window_total: 0,
            position: None,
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
    #[inline]
    pub fn limit(&self) -> &Limit {
        self.policy.limit(self.index)
    }

    /// Whether the limit can deny a request.
    #[doc(hidden)]
    pub fn is_enforced(&self) -> bool {
        self.policy.enforces(self.index)
    }

    /// Whether the limit may be the binding one. One that allows overage is only if it has denied the request: many
    /// clients sleep until the reset when nothing remains.
    fn may_bind(&self) -> bool {
        !self.allowed || !self.limit().allows_overage()
    }

    /// Whether the limit appears in headers. Clients would slow down for one in shadow mode, and spoil its trial.
    pub fn is_advertised(&self) -> bool {
        self.may_bind() && !self.policy.shadow && self.limit().headers
    }

    /// Whether the request fits, given the known usage of all regions.
    pub(crate) fn has_capacity(&self) -> bool {
        self.used.saturating_add(self.cost.max(1)) <= self.limit().ceiling()
    }

    /// Returns the limit's window, aligned to the caller's anchor.
    pub fn window(&self) -> Window {
        self.limit().window.at_anchor(self.anchor)
    }

    /// Identifies the window that the request counts in, for refunds and invoices. It is `window_id` in the HTTP API.
    pub fn public_window_id(&self) -> u64 {
        self.window().public_id(self.window_id)
    }

    /// The key of the record that the request counts in.
    #[doc(hidden)]
    pub fn key(&self) -> Key {
        self.limit().key(self.caller, self.anchor)
    }

    /// The length of the window that the request counts in; days, weeks and months differ.
    pub fn window_length(&self) -> Micros {
        self.window().length_of(self.window_id)
    }
}

/// Where a check has left its region's count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The store's epoch.
    pub epoch: EpochTag,
    /// The counts of that epoch.
    pub counts: Counts,
    /// When the node got the reply.
    pub at: ClusterTime,
}

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Decision {
    /// Whether the request may pass.
    pub allowed: bool,
    /// Why the request was denied, or decided without the store.
    pub reason: Option<Reason>,
    /// Whether the request is allowed only because the exceeded limit is in shadow mode.
    pub shadow: bool,
    /// Whether it was decided without the store.
    pub degraded: bool,
    /// Index of the binding limit: the denying limit with the longest wait, or else the one with the smallest fraction
    /// remaining. `None` if no limit applies, or all allow overage.
    pub binding: Option<usize>,
    /// The verdicts of all limits, in file order.
    pub limits: Vec<LimitVerdict>,
    /// Verdicts of [hidden](Policy::hides) limits, which responses omit: bans and counters for unlimited callers.
    #[doc(hidden)]
    pub hidden: Vec<LimitVerdict>,
    /// How long a temporary block without a policy still lasts. Such a denial has no `limits`.
    pub blocked_for: Option<Micros>,
    /// The reservation created by the store, if any. An ordinary check gets one for its concurrency slots: cancel it to
    /// release them. Boxed to keep decisions cheap to move.
    pub reservation: Option<Box<Reservation>>,
    /// Refunds the check if its request ends with a free status. Only set under limits with `free_statuses`.
    pub receipt: Option<Box<Receipt>>,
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
            blocked_for: None,
            reservation: None,
            receipt: None,
        }
    }

    /// Returns the first shadow limit that would have denied an admitted request.
    #[doc(hidden)]
    pub fn shadow_denial(&self) -> Option<&LimitVerdict> {
        let would_deny = |verdict: &&LimitVerdict| verdict.policy.shadow && !verdict.allowed;
        self.shadow.then(|| self.limits.iter().find(would_deny))?
    }

    /// Returns the capacity a limit needs to admit the request: prior usage plus the cost.
    #[doc(hidden)]
    pub const fn needed(&self, verdict: &LimitVerdict) -> u64 {
        if self.allowed { verdict.used } else { verdict.used.saturating_add(verdict.cost) }
    }

    /// Returns the binding limit for one subject, or `None` if no limit applies to it.
    #[doc(hidden)]
    pub fn binding_of(&self, subject: usize) -> Option<&LimitVerdict> {
        self.binding_among(Some(subject), |_| true)
    }

    /// Returns the limit that `X-RateLimit-*` describes, for one subject or for all. Slots are not a rate, so a
    /// concurrency limit qualifies only if it has denied the request.
    #[doc(hidden)]
    pub fn advertised_binding(&self, subject: Option<usize>) -> Option<&LimitVerdict> {
        let qualifies = |verdict: &LimitVerdict| {
            verdict.is_advertised()
                && (!verdict.allowed || verdict.limit().algorithm != Algorithm::Concurrency)
        };
        match self.limits.get(self.binding?) {
            Some(binding) if subject.is_none() && qualifies(binding) => Some(binding),
            _ => self.binding_among(subject, qualifies),
        }
    }

    fn binding_among(
        &self,
        subject: Option<usize>,
        qualifies: impl Fn(&LimitVerdict) -> bool + Copy,
    ) -> Option<&LimitVerdict> {
        let applies = |subjects: &[usize]| {
            subjects.is_empty() || subject.is_none_or(|subject| subjects.contains(&subject))
        };
        let applicable =
            self.limits.iter().enumerate().filter(|(_, verdict)| applies(&verdict.subjects));
        let has_capacity =
            applicable.clone().all(|(_, verdict)| verdict.allowed || verdict.policy.shadow);
        self.limits
            .get(binding(applicable.filter(|(_, verdict)| qualifies(verdict)), has_capacity)?)
    }

    /// The retry delay of a limit that denied the request because of a store failure or recovery.
    ///
    /// Headers advertise it instead of [`LimitVerdict::reset_after`]. Many clients sleep until the reset when nothing
    /// remains, which would turn a short outage into the rest of the month. A longer delay is that of a spent quota or a
    /// ban, which the store's return would not end.
    pub fn outage_retry_after(&self, verdict: &LimitVerdict) -> Option<Micros> {
        let is_outage = self.degraded || self.reason == Some(Reason::StoreRecovering);
        verdict.retry_after.filter(|wait| is_outage && *wait <= MAX_OUTAGE_RETRY_AFTER)
    }

    /// The time until a limit resets, as headers and Envoy's statuses advertise it.
    pub fn advertised_reset(&self, verdict: &LimitVerdict) -> Micros {
        self.outage_retry_after(verdict).unwrap_or(verdict.reset_after)
    }
}

/// Selects the binding limit. For a denial, this is the denying limit with the longest wait, where "never" is longest.
/// Otherwise it is the limit with the smallest fraction remaining. Shadow limits are considered only if none is
/// enforced.
pub(super) fn binding<'a>(
    limits: impl DoubleEndedIterator<Item = (usize, &'a LimitVerdict)> + Clone,
    admitted: bool,
) -> Option<usize> {
    let limits = limits.filter(|(_, verdict)| verdict.may_bind());
    let some_enforced = limits.clone().any(|(_, verdict)| !verdict.policy.shadow);
    let is_candidate = |verdict: &LimitVerdict| !(some_enforced && verdict.policy.shadow);
    let candidates = limits.filter(|(_, verdict)| is_candidate(verdict));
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
    // Reverse so that ties go to the first limit; `max_by_key` returns the last.
    denying.rev().max_by_key(|(_, verdict)| wait(verdict)).map(|(at, _)| at)
}

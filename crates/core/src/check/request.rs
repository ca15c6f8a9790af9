//! The inputs of a check: its subjects, its purpose and its options.

use alloc::sync::Arc;

use crate::{
    ids::Caller,
    policy::{Attributes, Costs, Policy, RequestLimit},
    store::{CheckId, HoldId},
    time::Micros,
};

/// Maximum number of limits per subject.
pub const MAX_LIMITS: usize = 16;

/// Maximum number of limits across all subjects of a check.
pub const MAX_CALL_LIMITS: usize = 256;

/// The largest cost under a limit that is unlimited or allows overage. Counters never decrease, so even an estimate that
/// is refunded uses up their range, and no quota keeps it small.
pub(super) const MAX_UNLIMITED_COST: u64 = 1_000_000_000_000;

/// One subject of a check: a caller's attributes, and the cost.
#[derive(Debug, Clone, Copy)]
pub struct CheckSubject<'a> {
    /// The request's attributes.
    pub attributes: &'a Attributes<'a>,
    /// The request's cost, up to [`MAX_COUNT`](crate::amount::MAX_COUNT). A cost of 0 is allowed as long as one unit remains.
    pub cost: u64,
}

/// The purpose of a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Decide, and charge if admitted.
    Charge,
    /// Charge usage that has already occurred. Planned by [`Engine::report`](crate::engine::Engine::report).
    Report,
    /// Read usage by region; charge nothing.
    Usage,
}

/// Optional parameters of a check, such as an idempotency key, reservation terms and per-request limits.
#[derive(Debug, Clone, Copy, Default)]
pub struct CheckOptions<'a> {
    /// The client's idempotency key, and how long it is stored: checks with the same key are charged once.
    pub idempotency_key: Option<(&'a str, Micros)>,
    /// The attributes as the client sent them, if the subject has others. A retry must repeat only these.
    pub sent: Option<&'a Attributes<'a>>,
    /// Reserves the charge, to be settled later.
    pub reserve: Option<ReservationTerms>,
    /// How long the concurrency slots of a plain check last unless they are renewed, if that is less than their window.
    pub slot_ttl: Option<Micros>,
    /// Concurrency limits still need a free slot, but none is taken. For senders that cannot release it.
    pub takes_no_slots: bool,
    /// The request's cost per unit, shared by all subjects. Each amount is at most [`MAX_COUNT`](crate::amount::MAX_COUNT).
    pub costs: &'a Costs<'a>,
    /// Limits that come with the request.
    pub limits: &'a [RequestLimit],
    /// Pre-matched limits with distinct keys. If non-empty, policy matching is skipped.
    pub matched: &'a [MatchedLimit],
    /// Accepts a subject that lacks the key of a billed policy. Only for requests that charge nothing.
    pub allow_anonymous: bool,
    /// Redis lists it if it admits a billed check, so that a retry can find out.
    pub id: Option<CheckId>,
    /// Which limits are charged.
    pub charging: Charging,
}

/// Which of its limits a check charges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Charging {
    /// Each of them.
    #[default]
    All,
    /// Only its concurrency limits. An earlier attempt was charged, but the token for its slots is lost.
    Slots,
    /// All but the billed limits, which must still have room. An earlier attempt may have been charged.
    Unbilled,
    /// Only the billed limits. The requests were served while no node responded.
    Delivered {
        /// Their number, which counts up to [a bound](super::CheckLimits::max_deliverable).
        times: u64,
        /// The status of their responses. Limits under which it is free are left out.
        status: u16,
    },
}

/// The terms of a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReservationTerms {
    /// The ID of its holds; derived from the idempotency key, if there is one.
    pub id: HoldId,
    /// Time to live, measured from when the store applies the command.
    pub ttl: Micros,
    /// Whether the full amount stays charged on expiry, rather than being refunded.
    pub charge_on_expiry: bool,
}

/// A limit, a caller and a cost that were found without matching policies.
#[derive(Debug, Clone)]
pub struct MatchedLimit {
    /// A policy with this one limit.
    pub policy: Arc<Policy>,
    /// The caller to charge, as in the [key](crate::policy::Limit::key) of its record.
    pub caller: Caller,
    /// Up to [`MAX_COUNT`](crate::amount::MAX_COUNT).
    pub cost: u64,
}

//! The state that a check keeps while the store has its command.

use alloc::vec::Vec;

use super::{Purpose, ReservationTerms, plan::PlannedLimit, timeout_race::TimeoutRace};
use crate::{
    store::{CheckId, Idempotency},
    store_guard::StoreFailure,
    time::{Micros, MonoTime},
};

/// A planned check awaiting the store. Complete it exactly once with the store's outcome.
#[derive(Debug)]
#[must_use = "a pending check must be completed, or its admission is not counted"]
pub struct PendingCheck {
    pub(crate) purpose: Purpose,
    pub(crate) planned: Vec<PlannedLimit>,
    pub(crate) sent_at: MonoTime,
    /// Whether the command has already been rebuilt once, for example for a different window.
    pub(crate) is_retry: bool,
    /// The terms of the reservation, if one was requested.
    pub(crate) reserve: Option<ReservationTerms>,
    /// Set if the check has an idempotency key.
    pub(crate) idempotency: Option<Idempotency>,
    /// The lifetime of that key before it was shortened. Zero if it was not.
    pub(crate) full_key_ttl: Micros,
    /// Set if a retry must be able to find out whether the store has charged the check.
    pub(crate) id: Option<CheckId>,
    /// Whether an earlier attempt got no reply. The store may have applied it without any node counting it.
    pub(crate) unanswered: bool,
    /// Set if the client may get a decision before the store replies.
    pub(crate) early: Option<TimeoutRace>,
    /// Whether the reply is derived from that of other checks, and therefore lacks information about holds.
    pub(crate) is_derived: bool,
}

impl PendingCheck {
    pub(crate) const fn new(
        purpose: Purpose,
        planned: Vec<PlannedLimit>,
        sent_at: MonoTime,
    ) -> Self {
        Self {
            purpose,
            planned,
            sent_at,
            is_retry: false,
            reserve: None,
            idempotency: None,
            full_key_ttl: Micros::ZERO,
            id: None,
            unanswered: false,
            early: None,
            is_derived: false,
        }
    }

    /// Allows responding to the client before the store replies. Call this before sending the command.
    pub fn allow_early_decision(&mut self, early: TimeoutRace) {
        self.early = Some(early);
    }

    /// Whether it requests a reservation that the store refunds unless it is settled.
    pub fn is_refunded_on_expiry(&self) -> bool {
        self.reserve.is_some_and(|reserve| !reserve.charge_on_expiry)
    }

    /// Whether the client already has a decision. The check must still be completed.
    pub fn has_response(&self) -> bool {
        self.early.as_ref().is_some_and(TimeoutRace::is_given)
    }

    /// Marks a command that got no reply as resent, and returns whether resending is permitted: only once, with an
    /// idempotency key, and while the client is still waiting.
    pub fn try_resend(&mut self) -> bool {
        let may = self.idempotency.is_some() && !self.unanswered && !self.has_response();
        self.unanswered |= may;
        may
    }

    /// Whether the store may have applied the command in this attempt or the previous one.
    pub(crate) const fn may_be_charged(&self, failure: StoreFailure) -> bool {
        self.unanswered || !failure.was_not_applied()
    }

    /// Marks the reply as derived from the admission of other checks, so that a denial is not cached.
    pub const fn track_derived_reply(&mut self) {
        self.is_derived = true;
    }
}

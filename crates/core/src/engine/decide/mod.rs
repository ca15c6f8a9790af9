//! Is this check allowed? [`plan`] builds the store's command, and [`store_reply`] turns its reply into a decision.
//!
//! - **State:** cached denials, decisions by idempotency key, and open reservations.
//! - **Invariant:** a check charges all of its enforced limits or none.
//! - **May call:** `data_loss` and the folders below it.

use alloc::boxed::Box;

use crate::{
    check::{Decision, PendingCheck},
    store::StoreCommand,
};

pub(crate) mod ban;
pub(crate) mod denial_cache;
mod eventual_headroom;
pub(crate) mod idempotency;
mod plan;
pub(crate) mod reservations;
mod store_reply;
mod usage_by_region;

/// The result of planning a check.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly every plan is a `Send`, so a box would only cost time"
)]
pub enum CheckPlan {
    /// No policy applies: the request passes without a store call.
    Unmatched,
    /// A tier or an override has lifted every limit that would apply: the request passes without a store call.
    Unlimited,
    /// Send the command to the store, then call [`Engine::complete`](super::Engine::complete).
    Send(StoreCommand, PendingCheck),
    /// An earlier decision is replayed: a fallback decision for this idempotency key, or a cached denial.
    Replayed(Box<Decision>),
    /// The idempotency key was already used for a different request.
    IdempotencyMismatch,
}

//! Corrects charges that have no hold.
//!
//! A reservation made without the store is *unheld*: its estimate is written like any other usage, and its final
//! settlement refunds the unused part. A queued refund is an unheld reservation without a TTL, settled at zero.
//!
//! A hold shows that the charge has arrived and is not refunded yet. Without one, a refund waits for enough usage, and
//! is resent only while the store would remember an earlier attempt.

use super::{PendingUpdate, RefundState};
use crate::{
    check::LimitCharge,
    engine::Engine,
    guard::GuardFamily,
    store::{MAX_REFUND, Operation, Progress, Shortfall},
    time::{Micros, MonoTime},
};

/// How long a refund waits for its charge, which may be buffered at another node. It then refunds whatever is there.
const MAX_CHARGE_DELAY: Micros = Micros::from_secs(30);

impl PendingUpdate {
    /// Whether this is the refund of an ordinary check.
    pub(super) fn is_refund(&self) -> bool {
        self.is_unheld() && self.reservation.as_ref().is_some_and(|open| open.ttl == Micros::ZERO)
    }

    /// Whether the store has had too little usage for the next part's refunds.
    pub(super) fn is_short(&self) -> bool {
        self.parts.get(self.written).is_some_and(|part| part.short_since.is_some())
    }

    /// The unheld units of a charge that are due to be refunded on reaching `progress`.
    pub(super) fn refund_due(&self, charge: &LimitCharge, progress: Progress) -> u64 {
        if !self.is_unheld() || !progress.is_final || self.known.is_final {
            return 0;
        }
        charge.cost.saturating_sub(progress.kept.get(charge.slot)).min(MAX_REFUND)
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Whether an unheld reservation has expired or belongs to another region. The store cannot tell without a hold.
    pub(super) fn is_unheld_expired(&self, now: MonoTime, pending: &PendingUpdate) -> bool {
        let region = pending.reservation.as_ref().and_then(|open| open.unheld_in);
        region.filter(|_| !pending.is_refund()).is_some_and(|region| {
            region != self.node.local_region || self.estimated_store_time(now) >= pending.ends
        })
    }

    /// The operation that refunds the unused part of an unheld charge, if one is due and safe to send.
    pub(super) fn unheld_refund(
        &self,
        now: MonoTime,
        pending: &PendingUpdate,
        charge: &LimitCharge,
        progress: Progress,
    ) -> Option<Operation> {
        let part = &pending.parts[pending.written];
        let amount = pending.refund_due(charge, progress);
        if amount == 0 || part.refund != RefundState::Ready || pending.may_charge_twice(now) {
            return None;
        }

        let plan = part.plan_of(charge.key)?;
        let limit = plan.limit();
        // The billing period may be ahead of the request's date, but a refund must not open it.
        let newest_only = limit.window.is_anchored()
            && charge.window_id > plan.window().id_at(self.node.cluster_time(now));
        let may_wait = part.short_since.is_none_or(|(since, epoch)| {
            now.since(since) < MAX_CHARGE_DELAY || self.node.is_superseded(charge.key, epoch)
        });
        // Unlike a token, a refund does not show whether a shadow limit was charged.
        let expects_charge = !(pending.is_refund() && plan.policy.shadow);
        Some(Operation {
            enforce: may_wait && expects_charge,
            newest_only,
            ..self.retryable_refund(now, plan, charge.window_id, amount, Shortfall::Forbidden)
        })
    }
}

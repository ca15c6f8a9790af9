//! Refunds of admitted requests, by nodes and by the central limiter alike.

use tidegate_core::{
    check::{CheckOptions, CheckSubject},
    engine::CallerRefundResult,
    store::StoreReply,
    time::WindowId,
};

use super::{Refund, SimEvent, Simulation};
use crate::{
    checker::{Charge, Observation},
    queue::SimTime,
    scenario::Refunds,
    subjects::SECRET,
    workload::borrowed,
};

/// The refund of one key in a window.
pub(super) struct RefundedKey {
    pub(super) refund: Charge,
    /// The part of it that the store may refund later, or never.
    pub(super) uncounted: u64,
}

impl Simulation<'_> {
    /// Draws the microseconds from admission to refund, or 0 for no refund.
    pub(super) fn draw_refund(&mut self) -> u32 {
        let Some(Refunds { share, after }) = self.scenario.refunds else { return 0 };
        if !self.refunding.chance(share) {
            return 0;
        }
        let after = self.refunding.exponential(after.0 as f64);
        after.clamp(1.0, f64::from(u32::MAX)) as u32
    }

    /// Schedules a refund, unless the load is over by then: no counts may change afterwards.
    pub(super) fn refund_later(&mut self, now: SimTime, after: u32, refund: Refund) {
        let at = SimTime(now.0 + u64::from(after));
        if after > 0 && !refund.charges.is_empty() && at < self.scenario.schedule.load_end {
            let refund = self.refunds.insert(refund);
            self.queue.push(at, SimEvent::Refund { refund });
        }
    }

    pub(super) fn refund(&mut self, now: SimTime, refund: usize) {
        let Some(Refund { by, subject, charges }) = self.refunds.try_remove(refund) else { return };
        let Some((node, incarnation)) = by else {
            let true_time = self.scenario.schedule.cluster_time(now);
            for charge in &charges {
                self.central.refund(&self.subjects, true_time, charge);
                self.ledger.record_central_refund(charge.key, charge.window_id, charge.cost);
            }
            return;
        };
        // A refund specifies its window ID, which differs between windows of different lengths.
        let mut windows: Vec<_> =
            charges.iter().map(|charge| (charge.window_id, charge.cost)).collect();
        windows.sort_unstable();
        windows.dedup();
        for (window_id, cost) in windows {
            self.refund_window(now, node, incarnation, subject, window_id, cost);
        }
        self.schedule_wake(now, node);
    }

    /// Sends a client's refund for one window through a node.
    fn refund_window(
        &mut self,
        now: SimTime,
        node: usize,
        incarnation: usize,
        subject: usize,
        window_id: WindowId,
        cost: u64,
    ) {
        // Admissions of a dead node are never refunded.
        let Some(here) = self.nodes[node].serving(incarnation) else { return };
        let attributes = borrowed(&self.subjects.all[subject].attributes);
        let request = CheckSubject { attributes: &attributes, cost };
        let policies = self.policies(now, node);
        let mono = here.mono(now);
        let options = CheckOptions::default();
        let planned =
            here.engine.plan_caller_refund(policies, &SECRET, mono, &request, window_id, &options);
        let Some((command, pending_check)) = planned else { return };
        let records: Vec<_> =
            command.operations.iter().map(|operation| (operation.key, window_id)).collect();
        let before = self.stored_refunds(now, node, &records);
        let result = self.run_command(now, node, &command);
        let Some(here) = &self.nodes[node].incarnation else { return };
        let outcome = here.engine.handle_caller_refund(mono, pending_check, &result);
        let after = self.stored_refunds(now, node, &records);
        // If the reply was lost, the store may have applied the full refund.
        let by_store = |at: usize| match &result {
            _ if outcome == CallerRefundResult::Queued => cost,
            Ok(StoreReply::Done { admitted: true, operations, .. }) => operations[at].refund,
            Err(failure) if !failure.was_not_applied() => cost,
            _ => 0,
        };
        let mut refunds = Vec::new();
        for (at, (key, window_id)) in records.iter().enumerate() {
            let Some(key) = self.subjects.key_index(key, self.nodes[node].region) else { continue };
            let refund = Charge { key, window_id: *window_id, cost: by_store(at) };
            let uncounted = refund.cost.saturating_sub(after[at].saturating_sub(before[at]));
            refunds.push(RefundedKey { refund, uncounted });
        }
        let counted = refunds.iter().filter(|one| one.uncounted < one.refund.cost).count();
        self.trace_event(22, node as u64, counted as u64);
        self.record_refunds(now, &refunds);
    }

    /// Records refunds in the ledger, and shows them to the checkers.
    pub(super) fn record_refunds(&mut self, now: SimTime, refunds: &[RefundedKey]) {
        let true_time = self.scenario.schedule.cluster_time(now);
        for RefundedKey { refund, .. } in refunds {
            self.ledger.record_refund(&self.subjects.keys[refund.key], true_time, refund);
            self.explain_refund(refund);
        }
        self.show_refunds(now, refunds);
    }

    /// Shows refunds to the checkers.
    pub(super) fn show_refunds(&mut self, now: SimTime, refunds: &[RefundedKey]) {
        let mut charges = Vec::new();
        for &RefundedKey { refund, uncounted } in refunds {
            charges.extend((refund.cost > 0).then_some(refund));
            self.refunded += refund.cost;
            self.refunds_lost += uncounted;
        }
        self.checkers.observe(now, &Observation::Refunded { charges: &charges });
    }
}

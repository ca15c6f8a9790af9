//! Checks that wait for units from another region.

use tidegate_core::{
    check::{Decision, MAX_WAIT},
    time::Micros,
};

use super::{Request, RequestSpec, SimEvent, Simulation};
use crate::{queue::SimTime, rare::RareState};

impl Simulation<'_> {
    /// Schedules a check to be re-evaluated if it may wait. Returns whether it is waiting.
    pub(super) fn wait_for_units(
        &mut self,
        now: SimTime,
        request: &Request,
        decision: &Decision,
    ) -> bool {
        if request.spec.waiter.is_none() && !decision.may_wait() {
            return false;
        }
        let Some(incarnation) = &mut self.nodes[request.node].incarnation else { return false };
        let mono = incarnation.mono(now);
        let next =
            match request.spec.waiter.and_then(|index| self.waiters.try_remove(index as usize)) {
                None => incarnation.waiting.enter(decision, mono, MAX_WAIT),
                Some(waiter) => {
                    let Some(pause) = waiter.pause(decision, mono) else {
                        incarnation.waiting.leave(waiter);
                        return false;
                    };
                    Some((waiter, pause))
                }
            };
        let Some((waiter, pause)) = next else { return false };
        // Don't retry after the load ends, because counts cannot converge while requests are still arriving.
        let at = now + pause.max(Micros(1));
        if at >= self.scenario.schedule.load_end {
            incarnation.waiting.leave(waiter);
            return false;
        }
        self.count_rare(RareState::Wait, request.spec.waiter.is_none().into());
        let waiter = Some(self.waiters.insert(waiter) as u32);
        let spec = RequestSpec { waiter, ..request.spec };
        self.queue.push(
            at,
            SimEvent::Check { node: request.node, incarnation: request.incarnation, spec },
        );
        true
    }
}

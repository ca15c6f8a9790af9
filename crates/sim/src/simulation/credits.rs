//! Grants a scenario's credits like an operator would, retrying every second until a node confirms.

use tidegate_core::{
    check::{CheckLimits, CheckOptions, CheckSubject},
    engine::{Credit, CreditStep},
    time::Micros,
};

use super::{SimEvent, Simulation};
use crate::{queue::SimTime, subjects::SECRET, workload::borrowed};

const RETRY_AFTER: Micros = Micros::from_secs(1);

impl Simulation<'_> {
    pub(super) fn add_credit(&mut self, now: SimTime, credit: usize) {
        let is_added = self.try_credit(now, credit).is_some();
        // The checkers expect the credit in the window of the first attempt.
        let first = self.scenario.credits[credit].at;
        let next = now + RETRY_AFTER;
        let [first, later] = [first, next].map(|at| self.scenario.schedule.cluster_time(at));
        let mut credited =
            self.subjects.keys.iter().filter(|key| key.credits.iter().any(|(at, _)| *at == first));
        if !is_added
            && next < self.scenario.schedule.load_end
            && credited.all(|key| key.window.id_at(first) == key.window.id_at(later))
        {
            self.queue.push(next, SimEvent::Credit { credit });
        }
    }

    fn try_credit(&mut self, now: SimTime, number: usize) -> Option<()> {
        let written = &self.scenario.credits[number];
        let (node, _) = self.draw_node(written.region)?;
        let subject = CheckSubject { attributes: &borrowed(&written.attributes), cost: 1 };
        let limits = CheckLimits::find(
            self.policies(now, node),
            &SECRET,
            &[subject],
            &CheckOptions::default(),
        );
        let credit = Credit { limit: written.limit, amount: written.amount, number: number as u32 };
        let incarnation = self.nodes[node].incarnation.as_ref()?;
        let mut step =
            incarnation.engine.credits().add(incarnation.mono(now), &limits.ok()?, credit);
        while let CreditStep::Send(command, pending_check) = step {
            let result = self.run_command(now, node, &command);
            let incarnation = self.nodes[node].incarnation.as_ref()?;
            step =
                incarnation.engine.credits().handle(incarnation.mono(now), pending_check, &result);
        }
        self.schedule_wake(now, node);
        matches!(step, CreditStep::Done(Ok(_))).then_some(())
    }
}

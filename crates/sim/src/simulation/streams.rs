//! Streaming requests whose cost is known only afterwards, as in an AI gateway. The gateway either reserves and
//! settles, or checks at zero cost and reports usage. Each call goes to a random node in the region.

use std::collections::BTreeMap;

use slab::Slab;
use tidegate_core::{
    check::{CheckOptions, CheckSubject, Decision, Reservation, ReservationTerms},
    engine::{CheckPlan, Completion, UpdateError, UpdateStep},
    ids::Key,
    store::{LimitKind, OpKind, Operation, StoreCommand, StoreReply},
    time::Micros,
};

use super::{SimEvent, Simulation, requests::IDEMPOTENCY_TTL};
use crate::{
    checker::{Charge, Observation},
    queue::SimTime,
    store::ServerChoice,
    subjects::SECRET,
    workload::{Arrival, StreamSettings, borrowed},
};

/// A gateway that reaches no node tries again after this time.
const RETRY_AFTER: Micros = Micros::from_millis(100);
/// The fraction of updates that a gateway sends twice, as if the response had been lost.
const REPEATED: f64 = 0.1;

/// A request whose response is still streaming.
struct OpenStream {
    number: u64,
    arrival: Arrival,
    settings: StreamSettings,
    began: SimTime,
    reservation: Option<Reservation>,
    /// The stream's charges, in the windows in which it was admitted.
    charges: Vec<Charge>,
    /// Units that a node has accepted. `confirmed` is the part known to be written.
    accepted: u64,
    confirmed: u64,
}

/// The streams of a run.
#[derive(Default)]
pub(super) struct SimStreams {
    open: Slab<OpenStream>,
    started: u64,
    /// Each key's usage across all streams, with the first stream's window.
    totals: BTreeMap<usize, (Key, Charge)>,
}

impl Simulation<'_> {
    /// Offers a stream to its region, and to the central limiter, which knows its cost in advance.
    pub(super) fn offer_stream(
        &mut self,
        now: SimTime,
        arrival: Arrival,
        settings: StreamSettings,
    ) {
        let Arrival { region, subject, .. } = arrival;
        if now + settings.duration + settings.time_to_live() >= self.scenario.schedule.load_end {
            return;
        }
        self.counts[region].offered += 1;
        let true_time = self.scenario.schedule.cluster_time(now);
        let Self { central, subjects, ledger, .. } = self;
        let is_measured = ledger.record_request(region, now);
        let is_central_admitted =
            central.offer(subjects, arrival, true_time, None, |key, window_id, cost| {
                ledger.record_central_admission(key, window_id, cost);
            });
        self.outcomes.record_request(subject, now, is_central_admitted);
        let node = self.draw_running_node(now, region);
        let Some(decision) = node.and_then(|node| self.check_stream(now, node, subject, settings))
        else {
            return self.record_no_response(now, region, subject);
        };
        self.counts[region].admitted += u64::from(decision.allowed);
        self.counts[region].denied += u64::from(!decision.allowed);
        let mut charges = Vec::new();
        for ((key, cost), verdict) in self.subjects.costs_of(arrival).zip(&decision.limits) {
            let window_id = verdict.window_id;
            let metadata = &self.subjects.keys[key];
            let charge = Charge { key, window_id, cost };
            // A shadow limit is measured by the requests that it would have admitted.
            if decision.allowed && verdict.allowed {
                self.ledger.record_charge(metadata, true_time, &charge, None);
                self.checkers.observe(now, &Observation::StreamAdmitted { region, key, window_id });
                let in_store = verdict.key();
                let totals = self.streams.totals.entry(key);
                let (_, total) = totals.or_insert((in_store, Charge { cost: 0, ..charge }));
                total.cost += cost;
                charges.push(charge);
            }
        }
        for charge in &charges {
            self.explain_charge(charge);
        }
        self.record_decision(now, arrival, &decision);
        if is_measured {
            self.outcomes.record_final_decision(subject, &decision);
        }
        if !decision.allowed {
            return;
        }
        if is_measured {
            self.ledger.record_passed(region);
            self.outcomes.record_admission(subject, now);
        }
        // Constant costs were charged by the check, and do not grow with the stream.
        charges.retain(|charge| self.subjects.charges_amount(arrival, charge.key));
        self.streams.started += 1;
        // A reservation without a token stays charged in full.
        let accepted =
            if decision.reservation.is_none() { settings.reserve.unwrap_or(0) } else { 0 };
        let number = self.streams.started;
        let reservation = decision.reservation.map(|boxed| *boxed);
        let open = OpenStream {
            number,
            arrival,
            settings,
            began: now,
            reservation,
            charges,
            accepted,
            confirmed: 0,
        };
        let stream = self.streams.open.insert(open);
        self.queue.push(now + settings.update_every, SimEvent::Stream { stream });
    }

    fn draw_running_node(&mut self, now: SimTime, region: usize) -> Option<usize> {
        let (node, _) = self.draw_node(region)?;
        self.nodes[node]
            .incarnation
            .as_ref()
            .filter(|incarnation| incarnation.paused_until <= now)
            .map(|_| node)
    }

    /// Asks a node whether a stream may start.
    fn check_stream(
        &mut self,
        now: SimTime,
        node: usize,
        subject: usize,
        settings: StreamSettings,
    ) -> Option<Decision> {
        let policies = self.policies(now, node);
        let incarnation = self.nodes[node].incarnation.as_ref()?;
        let id = incarnation.engine.hold_id();
        let duration = settings.time_to_live();
        let reserve = settings.reserve.map(|_| ReservationTerms {
            id,
            ttl: duration,
            charge_on_expiry: false,
        });
        let options = CheckOptions { reserve, ..CheckOptions::default() };
        let subject = &self.subjects.all[subject];
        let cost = settings.reserve.unwrap_or(0);
        let mut next = match incarnation.plan(policies, subject, cost, now, &options) {
            CheckPlan::Send(command, pending_check) => Completion::Retry(command, pending_check),
            _ => return None,
        };
        // The store itself denies suspended limits, even though the decision is marked degraded.
        let mut store_denied = false;
        while let Completion::Retry(command, pending_check) = next {
            let result = self.run_command(now, node, &command);
            store_denied = matches!(result, Ok(StoreReply::Done { admitted: false, .. }));
            let incarnation = self.nodes[node].incarnation.as_ref()?;
            next = incarnation.engine.complete(incarnation.mono(now), pending_check, result, &[]);
        }
        let Completion::Decided(decision) = next else { return None };
        let incarnation = self.nodes[node].incarnation.as_ref()?.number;
        let allowed = decision.allowed;
        let store = (!decision.degraded || store_denied).then_some(allowed);
        self.counts[self.nodes[node].region].without_store += u64::from(store.is_none());
        let seen =
            Observation::Responded { incarnation, store, allowed, is_named: false, charges: &[] };
        self.checkers.observe(now, &seen);
        if store_denied {
            self.show_unavailability(now, self.nodes[node].region, &decision);
        }
        self.trace_event(27, node as u64, allowed.into());
        self.schedule_wake(now, node);
        Some(decision)
    }

    /// Sends a stream's usage so far.
    pub(super) fn update_stream(&mut self, now: SimTime, stream: usize) {
        let Some(mut open) = self.streams.open.try_remove(stream) else { return };
        let StreamSettings { duration, update_every, .. } = open.settings;
        let age = now.since(open.began).min(duration);
        let used = open.arrival.cost * age.0 / duration.0;
        let is_accepted = self.report_usage(now, &mut open, used, age == duration).is_some();
        if is_accepted {
            if self.repeating.chance(REPEATED) {
                self.report_usage(now, &mut open, used, age == duration);
            }
            open.accepted = open.accepted.max(used);
        }
        if !is_accepted || age < duration {
            let next = if is_accepted {
                (now + update_every).min(open.began + duration)
            } else {
                now + RETRY_AFTER
            };
            let stream = self.streams.open.insert(open);
            self.queue.push(next, SimEvent::Stream { stream });
        }
    }

    /// Sends one settlement or report. `None` if no node has accepted it.
    fn report_usage(
        &mut self,
        now: SimTime,
        open: &mut OpenStream,
        used: u64,
        is_final: bool,
    ) -> Option<()> {
        let region = open.arrival.region;
        let node = self.draw_running_node(now, region)?;
        let first = self.begin_stream_update(now, node, open, used, is_final)?;
        let response = self.run_update(now, node, first)?;
        self.schedule_wake(now, node);
        if response == Err(UpdateError::Expired) {
            // Fall back to reporting the remaining usage.
            open.reservation = None;
        }
        let decision = response.ok()?.decision;
        if !decision.degraded {
            // Unlike a settlement, a report confirms only its own increment.
            let before = match &open.reservation {
                Some(_) => open.confirmed,
                None => open.confirmed.max(open.accepted),
            };
            for charge in &open.charges {
                let key = self.streams.totals[&charge.key].0;
                if decision.limits.iter().any(|limit| {
                    limit.limit().id == key.limit && limit.window_id == charge.window_id
                }) {
                    let charge = Charge { cost: used.saturating_sub(before), ..*charge };
                    self.checkers.observe(now, &Observation::UsageConfirmed { region, charge });
                }
            }
            open.confirmed = used;
        }
        open.reservation = decision.reservation.map(|boxed| *boxed).or(open.reservation.take());
        Some(())
    }

    fn begin_stream_update(
        &self,
        now: SimTime,
        node: usize,
        open: &OpenStream,
        used: u64,
        is_final: bool,
    ) -> Option<UpdateStep> {
        let incarnation = self.nodes[node].incarnation.as_ref()?;
        let policies = self.policies(now, node);
        if let Some(reservation) = open.reservation.clone() {
            let used = self.settled_amounts(open.arrival.subject, &reservation, used);
            return Some(incarnation.engine.settle(
                policies,
                incarnation.mono(now),
                reservation,
                used,
                is_final,
            ));
        }
        let caller = &self.subjects.all[open.arrival.subject];
        let amount = used.saturating_sub(open.accepted);
        let in_unit = caller.costs.unit.as_deref().map(|unit| (unit, amount));
        let cost = if in_unit.is_some() { 0 } else { amount };
        let subject = CheckSubject { attributes: &borrowed(&caller.attributes), cost };
        let key = format!("stream-{}-{}-{used}", open.number, open.accepted);
        let idempotency_key = Some((key.as_str(), IDEMPOTENCY_TTL));
        let options =
            CheckOptions { idempotency_key, costs: in_unit.as_slice(), ..CheckOptions::default() };
        incarnation.engine.report(policies, &SECRET, incarnation.mono(now), subject, &options).ok()
    }

    /// Reports stored totals to the checkers, for budgets whose window spans a run without data loss.
    pub(super) fn audit_streams(&mut self, now: SimTime) {
        let faults = &self.scenario.faults;
        let may_lose = !(faults.store_losses.is_empty()
            && faults.restarts.is_empty()
            && faults.clocks.is_empty());
        if may_lose
            || !faults.configs.is_empty()
            || !self.checkers.history.metadata.stores_fit_all_keys
        {
            return;
        }
        for (key, used) in std::mem::take(&mut self.streams.totals).into_values() {
            let metadata = &self.subjects.keys[used.key];
            let is_current =
                metadata.window.id_at(self.scenario.schedule.cluster_time(now)) == used.window_id;
            if !(is_current && metadata.is_strict() && metadata.enforced) {
                continue;
            }
            let peek = Operation::new(key, used.window_id, LimitKind::Count, OpKind::Peek);
            let peek = StoreCommand::new(vec![peek]);
            let mut stored = 0;
            for region in 0..self.stores.len() {
                let time = self.store_time(region, now);
                if let Ok(StoreReply::Done { operations, .. }) =
                    self.stores[region].table(ServerChoice::Current).apply(&peek, time)
                {
                    stored += operations[0].counts.net();
                }
            }
            self.checkers.observe(now, &Observation::StreamsEnded { used, stored });
        }
    }
}

//! `reserve = "expected"`: a node learns which part of a caller's reservations is used, and holds that and a margin.
//!
//! ```text
//! held part := mean + deviation / 2 + (1 - mean) / (samples + 1)
//! ```
//!
//! Mean and mean deviation are moving averages, as in TCP's estimate of the round trip (RFC 6298). The last term is the
//! doubt of a node that has seen few requests: without any, it holds everything.

use super::Engine;
use crate::{
    check::{CheckTicket, plan::PlannedLimit},
    guard::{Guard, GuardFamily},
    ids::{HoldId, Key},
    key_table::KeyTable,
    policy::Algorithm,
    time::{Micros, MonoTime},
};

/// The averages are over about this many reservations.
const SAMPLES_MAX: f64 = 32.0;
/// The held part is a whole number of these steps.
const STEPS: u64 = 1 << 10;
/// The most callers with an estimate. Reservations of others are held in full.
const CALLERS_MAX: usize = 1 << 20;
/// An estimate is dropped after this time without a settlement.
const KEPT: Micros = Micros::from_secs(7 * 86_400);

/// Which part of a caller's reservations is used.
#[derive(Debug, Clone, Copy, Default)]
struct UsedPart {
    mean: f64,
    deviation: f64,
    samples: f64,
    updated: MonoTime,
}

/// The estimates of a node, by key.
pub(super) struct UsedParts(KeyTable<UsedPart>);

impl UsedParts {
    pub(super) const fn new() -> Self {
        Self(KeyTable::new(CALLERS_MAX))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.memory_bytes(|_| 0)
    }

    /// Learns from a reservation that has used `used` units.
    pub(super) fn learn(&mut self, now: MonoTime, request: ExpectedRequest, used: u64) {
        self.0.sweep_places(2, |part| now.since(part.updated) > KEPT);
        let Some(part) = self.0.entry(&request.key, UsedPart::default) else { return };
        let sample = (used as f64 / request.cost as f64).min(1.0);
        part.samples += 1.0;
        let weight = 1.0 / part.samples.min(SAMPLES_MAX);
        part.mean += weight * (sample - part.mean);
        part.deviation += weight * ((sample - part.mean).abs() - part.deviation);
        part.updated = now;
    }

    /// The part to hold, from 1 to [`STEPS`].
    fn steps(&self, key: &Key) -> u64 {
        let UsedPart { mean, deviation, samples, .. } =
            self.0.get(key).copied().unwrap_or_default();
        let part = mean + deviation / 2.0 + (1.0 - mean) / (samples + 1.0);
        (libm::ceil(part * STEPS as f64) as u64).clamp(1, STEPS)
    }
}

/// A reservation of which only a part is held.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExpectedRequest {
    /// The first limit that holds a part. Its estimate applies to all of them.
    key: Key,
    /// The cost in the request, 1 or more.
    cost: u64,
}

fn holds_a_part(plan: &PlannedLimit) -> bool {
    plan.policy.reserve.is_expected
        && plan.requested > 0
        && plan.limit().algorithm != Algorithm::Concurrency
}

impl CheckTicket {
    pub(super) fn expected_request(&self) -> Option<ExpectedRequest> {
        let first =
            self.reserve.and_then(|_| self.planned.iter().find(|plan| holds_a_part(plan)))?;
        Some(ExpectedRequest { key: first.key, cost: first.requested })
    }

    /// Sets the ID of the reservation, and the amounts that follow from it. The ID's lowest bits are the held part, so a
    /// repeated request holds what the first one did, at any node.
    pub(super) fn set_hold_id(&mut self, id: HoldId) {
        let Some(reserve) = &mut self.reserve else { return };
        reserve.id = id;
        for plan in self.planned.iter_mut().filter(|plan| holds_a_part(plan)) {
            let part = (plan.requested * (id.0 % STEPS + 1)).div_ceil(STEPS);
            // A caller whose reservations never fit would never teach the node a smaller part.
            plan.cost = part.min(plan.max_held()).min(plan.limit().capacity().max(1));
        }
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Lowers the amounts of a reservation to the expected use, where policies say so.
    pub(super) fn hold_expected(&self, ticket: &mut CheckTicket) {
        let Some((request, reserve)) = ticket.expected_request().zip(ticket.reserve) else {
            return;
        };
        let steps = self.used_parts.with(|parts| parts.steps(&request.key));
        ticket.set_hold_id(HoldId(reserve.id.0.max(STEPS) / STEPS * STEPS + steps - 1));
    }
}

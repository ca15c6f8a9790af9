//! Forecasts for `eventual` limits: estimate what the other nodes have admitted by now, and share out what is left.
//!
//! Another region's counts are as old as their way here. Meanwhile its nodes admit more. Their demand in that time is
//! forecast from their recent demand, and lowers the own region's ceiling. A margin of some standard deviations covers
//! chance. It shrinks as the time runs out in which an error could be corrected.
//!
//! A node that has refused a request has *stopped* in the window, and reports this. A node that has stopped is forecast
//! to admit nothing more in this window. When all have stopped, each knows exactly what is left, margins included, and
//! takes a part by its demand: they *settle*.
//!
//! Participants are nodes: demand, stop and share belong to a session. What other nodes of the own region
//! have used comes exact from the store, so they are not forecast.

use alloc::vec::Vec;
use core::mem;

use crate::{
    amount::Counts,
    ids::{RegionIndex, RegionNumber, SessionIndex},
    memory,
    time::{ClusterTime, Micros, MonoTime, Window, WindowId},
};

use demand::{Demand, EwmaRate, FAST, RateSmoothing, SURGE_FACTOR, seconds};
pub(crate) use hot_keys::HotKeys;

mod demand;
mod hot_keys;
#[cfg(test)]
mod tests;

/// The margin, in standard deviations of what is forecast.
const MARGIN: f64 = 2.0;
/// How often the own demand is sampled.
const OWN_EVERY: Micros = Micros::from_millis(5);
/// The least units within the last moments that count as a surge.
const SURGE_UNITS: f64 = 5.0;
/// How long after a surge began units beyond the own share are admitted on evidence only.
const SURGE_LASTS: Micros = Micros::from_millis(500);
/// A node that was silent for this long is not waited for.
const SILENT: Micros = Micros::from_millis(1_500);
/// A refused request that costs this many times the usual says nothing about others.
const HEAVY: u64 = 2;
/// Nodes whose demand for one key is remembered: as many as may be connected. With less room, nodes would replace each
/// other's entries, and each forecast would begin anew with every report.
const PEER_DEMANDS_MAX: usize = 1_024;
/// How long a demand without new reports is remembered. Otherwise the sessions of each deployment would pile up.
const PEER_DEMAND_KEPT: Micros = Micros::from_secs(3_600);
/// The shortest time that a node's first report is taken to cover. Frames can arrive microseconds apart, and a single
/// request in that time would look like a flood for seconds.
const FIRST_INTERVAL_MIN: Micros = Micros::from_millis(10);
/// The highest believable demand of a node: this many times the quantity per second, or per window if that is shorter.
/// That uses up the limit within a millisecond. The cap bounds false reports, which are forgotten within some ten time
/// constants of the rates.
const DEMAND_MAX: f64 = 1_000.0;
/// A node counts as idle if its expected units during the reporting delay are fewer.
const QUIET: f64 = 0.5;

/// Another node, as replication knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Participant {
    pub(crate) session: SessionIndex,
    pub(crate) region: RegionIndex,
    /// All that it had reported by then, by the own clock, is known here.
    pub(crate) as_of: MonoTime,
    /// One-way delay of its frames.
    pub(crate) delay: Micros,
    /// When the newest frame was sent that it has acknowledged; `None` before the first.
    pub(crate) echoed: Option<MonoTime>,
    /// Since when it has not acknowledged what it was sent; `None`: it has acknowledged all.
    pub(crate) unanswered: Option<MonoTime>,
    /// Its region can neither spend nor transfer rights in windows that begin earlier.
    pub(crate) closed_before: ClusterTime,
    /// A number of the session that is the same on every node.
    pub(crate) fingerprint: u64,
}

/// The state of the other nodes when a decision is made.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ForecastPeers<'a> {
    pub(crate) now: MonoTime,
    pub(crate) gossip: Micros,
    /// How long a node may be silent before it counts as dead.
    pub(crate) reclaim_after: Micros,
    /// All nodes that sent a frame within the last hour.
    pub(crate) participants: &'a [Participant],
}

impl ForecastPeers<'_> {
    /// Whether recent frames have arrived in both directions, so that transferred rights reach the node.
    pub(crate) fn is_in_touch(&self, participant: &Participant) -> bool {
        let Some(echoed) = participant.echoed else { return false };
        self.is_heard(participant) && self.now.since(echoed) <= self.patience(participant)
    }

    /// How old a node's newest acknowledgement may be, while it is sent something in each gossip period.
    fn patience(&self, participant: &Participant) -> Micros {
        let way = participant.delay.0 * 26 / 10;
        self.gossip.times(4) + Micros(way) + Micros::from_millis(60)
    }

    /// Whether a node counts as reachable, even if there was nothing to send. Then one frame goes each way in a second.
    pub(crate) fn is_reachable(&self, participant: &Participant) -> bool {
        let within = |at: MonoTime, span| self.now.since(at) <= participant.delay.times(3) + span;
        let hears = |since| self.now.since(since) <= self.patience(participant);
        within(participant.as_of, Micros::from_millis(1_500))
            && participant.echoed.is_some_and(|echoed| within(echoed, Micros::from_millis(2_500)))
            && participant.unanswered.is_none_or(hears)
    }

    /// The time until all nodes have received a change, and their answers have arrived.
    fn round(&self) -> Micros {
        let furthest = self.participants.iter().map(|p| p.delay).max().unwrap_or_default();
        self.gossip + furthest.times(2)
    }

    pub(crate) fn is_heard(&self, participant: &Participant) -> bool {
        let age = self.now.since(participant.as_of);
        age <= self.gossip.times(3) + participant.delay + Micros::from_millis(50)
    }
}

/// A request to be decided.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ForecastQuery {
    pub(crate) label: WindowId,
    /// Since the window began.
    pub(crate) elapsed: Micros,
    pub(crate) left: Micros,
    pub(crate) cost: u64,
    pub(crate) quantity: u64,
    /// Known net use of all other regions, and what is kept for regions without known use.
    pub(crate) others: u64,
    /// Net use of the own region, as known.
    pub(crate) own_region: u64,
    /// Net use of the own session.
    pub(crate) own_session: u64,
    /// The own region's part of the whole by its weight, 0 to 1.
    pub(crate) share: f64,
    /// Whether a surge beyond the own share is admitted on evidence only.
    pub(crate) evidence: bool,
    /// A random number, evenly distributed. It decides about the remainder of a rounded share.
    pub(crate) chance: u64,
}

/// The ceiling that a request is decided by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Ceiling {
    /// The most that the own region may have used, this request included.
    pub(crate) net: u64,
    /// Units of the own cap that it holds until it is answered.
    held: u64,
}

impl Ceiling {
    /// A ceiling without a forecast.
    pub(crate) const fn certain(net: u64) -> Self {
        Self { net, held: 0 }
    }
}

/// A node's report of its demand for a key, sent beside its counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DemandNote {
    /// The mean cost of requests, weighted by cost, which distinguishes few heavy requests from many light ones. 0: the
    /// sender does not watch the key.
    pub(crate) weight: u32,
    /// Whether it has refused a request in the window.
    pub(crate) stopped: bool,
}

impl DemandNote {
    /// Encodes the note as a number for the wire.
    pub(crate) fn to_bits(self) -> u64 {
        u64::from(self.weight) << 2 | u64::from(self.stopped)
    }

    /// Decodes a note.
    pub(crate) fn from_bits(bits: u64) -> Self {
        let weight = u32::try_from(bits >> 2).unwrap_or(u32::MAX);
        Self { weight, stopped: bits & 1 != 0 }
    }
}

/// The result of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestResult {
    pub(crate) cost: u64,
    /// Whether it passes by this limit.
    pub(crate) passes: bool,
    /// Net use of the own session after it.
    pub(crate) own_session: u64,
    /// What the own region has used after it, if its store reported that.
    pub(crate) region: Option<Counts>,
}

/// The state of a node after its first refusal in the window.
#[derive(Debug, Clone, Copy, PartialEq)]
struct RefusalState {
    at: MonoTime,
    /// The most that the own session may use in the window.
    cap: u64,
    settled: Option<MonoTime>,
    /// Units under way to the store since all nodes have stopped.
    pending: u64,
}

/// Another node's demand for the key, as reported.
#[derive(Debug, Clone, Copy, PartialEq)]
struct PeerDemand {
    session: SessionIndex,
    demand: Demand,
    weight: u32,
    /// The newest window that it has reported.
    label: WindowId,
    /// Whether it has refused in it.
    stopped: bool,
}

/// Another node's report about a key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DemandReport {
    pub(crate) session: SessionIndex,
    pub(crate) label: WindowId,
    /// Units requested from it since its last report.
    pub(crate) units: u64,
    pub(crate) note: DemandNote,
    /// When it sent its previous report, of any key, and when it sent this one; by the own clock.
    pub(crate) since: MonoTime,
    pub(crate) told: MonoTime,
}

/// How soon peers should receive changes of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GossipUrgency {
    /// Later than usual: most of the limit is left, and will be for a while.
    Later,
    /// As usual.
    Normal,
    /// Sooner: it will be used up soon.
    Soon,
    /// At once: this node has refused for the first time, or demand has surged.
    Now,
}

/// The forecast for one hot key, from all nodes' demand.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Forecast {
    memory: RateSmoothing,
    window: Window,
    label: WindowId,
    own: Demand,
    fast: EwmaRate,
    /// Requested since `own` was last updated: units, and squares of costs.
    asked: (f64, f64),
    surged: Option<MonoTime>,
    stop: Option<RefusalState>,
    told: Vec<PeerDemand>,
    /// The limit's quantity at the last decision.
    quantity: u64,
    /// What the own region has used in the window, as its store reported it.
    region: Counts,
    /// The largest cost of late: smaller ones lower it slowly.
    unit: f64,
    /// Under rights: when rights were last requested from another region.
    asked_others: Option<MonoTime>,
    /// Reported transfers of third regions: giver, receiver, window and units.
    given: Vec<(RegionNumber, RegionNumber, WindowId, u64)>,
    /// Under rights: what each other region has received less what it has given, as last reported, and in which window.
    balances: Vec<(RegionNumber, WindowId, i64)>,
}

/// A region's demand for one key.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RegionDemand {
    /// Units per second.
    pub(crate) per_second: f64,
    /// Units in the last seconds, which the rate is a mean of.
    pub(crate) recent: f64,
}

/// The demand of all nodes for one key.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DemandOutlook {
    /// Units that clients have requested in reachable other regions since their last reports.
    pub(crate) under_way: f64,
    /// Units per second at this node and those that it hears.
    pub(crate) reachable: f64,
    /// Units per second at silent nodes of other regions that do not count as dead yet.
    pub(crate) unreachable: f64,
}

impl Forecast {
    /// A forecast for a key without known demand.
    pub(crate) fn new(window: Window, label: WindowId, now: MonoTime) -> Self {
        Self {
            memory: RateSmoothing::of(window),
            window,
            label,
            own: Demand::new(now),
            fast: EwmaRate::default(),
            asked: (0.0, 0.0),
            surged: None,
            stop: None,
            told: Vec::new(),
            quantity: 0,
            region: Counts::default(),
            unit: 1.0,
            asked_others: None,
            balances: Vec::new(),
            given: Vec::new(),
        }
    }

    /// Bytes held beside itself.
    pub(crate) fn memory_bytes(&self) -> usize {
        memory::of_vec(&self.told) + memory::of_vec(&self.balances) + memory::of_vec(&self.given)
    }

    /// Sets the window that rates are smoothed for. Counts show only a limit's term, which may be longer.
    pub(crate) fn set_window(&mut self, window: Window) {
        (self.window, self.memory) = (window, RateSmoothing::of(window));
    }

    /// The demand of all nodes now.
    pub(crate) fn outlook(&self, sight: &ForecastPeers<'_>) -> DemandOutlook {
        let own = self.own.present(sight.now, self.unit, self.memory);
        let mut outlook = DemandOutlook { reachable: own, ..DemandOutlook::default() };
        for node in sight.participants {
            let Some(told) = self.demand_of(node) else { continue };
            let rate = told.demand.present(node.as_of, self.unit, self.memory);
            let age = sight.now.since(node.as_of);
            if node.region == RegionIndex::OWN {
                outlook.reachable += if sight.is_heard(node) { rate } else { 0.0 };
            } else if sight.is_heard(node) {
                outlook.reachable += rate;
                outlook.under_way += rate * seconds(age);
            } else if age > SILENT + node.delay && age <= sight.reclaim_after {
                outlook.unreachable += rate;
            }
        }
        outlook
    }

    /// The cost of a large request of late, 1 or more.
    pub(crate) const fn unit(&self) -> u64 {
        self.unit as u64
    }

    /// Whether rights may be requested from another region: not again within `patience`. If so, this counts as a
    /// request.
    pub(crate) fn may_request_transfer(&mut self, now: MonoTime, patience: Micros) -> bool {
        let may = self.asked_others.is_none_or(|at| now.since(at) >= patience);
        if may {
            self.asked_others = Some(now);
        }
        may
    }

    /// Stores what another region has received less what it has given in a window.
    pub(crate) fn note_balance(&mut self, region: RegionNumber, label: WindowId, balance: i64) {
        let known = self.balances.iter_mut().find(|(of, ..)| *of == region);
        match known {
            Some((_, of, known)) if label >= *of => (*of, *known) = (label, balance),
            Some(_) => {}
            None => self.balances.push((region, label, balance)),
        }
    }

    /// Stores what a region has given to another one in a window.
    pub(crate) fn note_given(
        &mut self,
        (from, to): (RegionNumber, RegionNumber),
        label: WindowId,
        amount: u64,
    ) {
        self.given.retain(|(.., of, _)| *of >= label);
        match self.given.iter_mut().find(|(a, b, of, _)| (*a, *b, *of) == (from, to, label)) {
            Some((.., known)) => *known = amount.max(*known),
            None => self.given.push((from, to, label, amount)),
        }
    }

    /// What third regions have given to a region in a window, and what it has given to them.
    pub(crate) fn third_party_transfers(
        &self,
        region: RegionNumber,
        label: WindowId,
    ) -> (u64, u64) {
        self.given.iter().filter(|(.., of, _)| *of == label).fold(
            (0, 0),
            |(to_it, by_it): (u64, u64), (from, to, _, amount)| match () {
                () if *to == region => (to_it.saturating_add(*amount), by_it),
                () if *from == region => (to_it, by_it.saturating_add(*amount)),
                () => (to_it, by_it),
            },
        )
    }

    /// What another region has received less what it has given, as last reported.
    pub(crate) fn balance(&self, region: RegionNumber, label: WindowId) -> i64 {
        let known = self.balances.iter().find(|(of, at, _)| (*of, *at) == (region, label));
        known.map_or(0, |(.., balance)| *balance)
    }

    /// The demand note of a session in a window: measured for the own session, as reported for others.
    pub(crate) fn note(&self, session: SessionIndex, label: WindowId) -> DemandNote {
        if session == SessionIndex::OWN {
            let (units, squares) = (self.own.usual(), self.own.squares());
            let weight = if units > 0.0 { libm::round(squares / units).max(1.0) as u32 } else { 1 };
            return DemandNote { weight, stopped: self.has_stopped(label) };
        }
        let told = self.told.iter().find(|told| told.session == session);
        told.map_or(DemandNote::default(), |told| DemandNote {
            weight: told.weight,
            stopped: told.stopped && told.label == label,
        })
    }

    /// Whether this node has refused a request in the window.
    fn has_stopped(&self, label: WindowId) -> bool {
        self.label == label && self.stop.is_some()
    }

    /// Handles another node's report.
    pub(crate) fn handle_report(&mut self, news: &DemandReport) {
        let at = match self.told.iter().position(|told| told.session == news.session) {
            Some(at) => at,
            None => {
                let (session, label) = (news.session, news.label);
                let demand = Demand::new(news.since.min(news.told - FIRST_INTERVAL_MIN));
                self.told.retain(|told| news.told.since(told.demand.at()) < PEER_DEMAND_KEPT);
                if self.told.len() == PEER_DEMANDS_MAX {
                    // There are few sessions, and ended ones are no longer reported.
                    let oldest = (0..PEER_DEMANDS_MAX).min_by_key(|at| self.told[*at].demand.at());
                    self.told.swap_remove(oldest.unwrap_or(0));
                }
                self.told.push(PeerDemand { session, demand, label, weight: 1, stopped: false });
                self.told.len() - 1
            }
        };
        let most = self.most();
        let told = &mut self.told[at];
        told.weight = news.note.weight.max(1);
        let units = news.units as f64;
        let squares = units * f64::from(told.weight);
        told.demand.observe(units, squares, news.since, news.told, self.memory);
        told.demand.believe(most);
        if news.label > told.label {
            (told.label, told.stopped) = (news.label, false);
        }
        told.stopped |= news.note.stopped && news.label == told.label;
    }

    /// Drops the demand of sessions that were replaced, once they outnumber the others. Otherwise each restart of a node
    /// would add to every hot key for an hour.
    pub(crate) fn drop_replaced_sessions(&mut self, participants: &[Participant]) {
        if self.told.len() > 2 * participants.len() {
            self.told.retain(|told| participants.iter().any(|node| node.session == told.session));
            self.told.shrink_to(2 * participants.len());
        }
    }

    /// The highest believable demand of a node, in units per second, and cost of a request. `None` before the first
    /// decision.
    fn most(&self) -> Option<(f64, f64)> {
        let quantity = (self.quantity > 0).then_some(self.quantity as f64)?;
        let per = seconds(self.window.usual_length().min(Micros::from_secs(1)));
        Some((DEMAND_MAX * quantity / per, quantity))
    }

    /// Records a request, however it will be answered.
    pub(crate) fn handle_request(
        &mut self,
        now: MonoTime,
        label: WindowId,
        cost: u64,
    ) -> GossipUrgency {
        self.enter_window(label);
        let cost_now = cost as f64;
        self.unit = if cost_now < self.unit { (0.9 * self.unit).max(cost_now) } else { cost_now };
        self.asked.0 += cost as f64;
        self.asked.1 += cost as f64 * cost as f64;
        let over = now.since(self.own.at());
        if over < OWN_EVERY {
            return GossipUrgency::Normal;
        }
        let (units, squares) = mem::take(&mut self.asked);
        self.fast.observe(units, over, FAST);
        self.own.observe(units, squares, self.own.at(), now, self.memory);
        // Demand that appears for the first time is a surge too.
        let (fast, usual) = (self.fast.unwatched_as_none(), self.own.unwatched_as_none());
        let surges = fast > SURGE_FACTOR * usual && fast * seconds(FAST) >= SURGE_UNITS;
        if surges && self.surged.is_none_or(|at| now.since(at) >= SURGE_LASTS) {
            self.surged = Some(now);
            return GossipUrgency::Now;
        }
        GossipUrgency::Normal
    }

    /// The ceiling for the store's command: the most that the own region may have used in the window for the request to
    /// pass. Also returns how soon peers should receive changes of the key.
    pub(crate) fn ceiling(
        &mut self,
        question: &ForecastQuery,
        sight: &ForecastPeers<'_>,
    ) -> (Ceiling, GossipUrgency) {
        self.enter_window(question.label);
        self.note_quantity(question.quantity);
        let question =
            &ForecastQuery { own_region: question.own_region.max(self.region.net()), ..*question };
        (self.decide(question, sight), self.urgency(question, sight))
    }

    /// Sets the limit's quantity for the next decisions.
    pub(crate) fn note_quantity(&mut self, quantity: u64) {
        if mem::replace(&mut self.quantity, quantity) == quantity {
            return;
        }
        if let Some(stop) = &mut self.stop {
            // The rest has changed: it is shared out again at once.
            stop.settled = None;
        }
        let most = self.most();
        self.told.iter_mut().for_each(|told| told.demand.believe(most));
    }

    /// Releases what a request's ceiling holds: it was answered, or gets another ceiling.
    pub(crate) fn release(&mut self, label: WindowId, ceiling: Ceiling) {
        if let Some(stop) = self.stop.as_mut().filter(|_| self.label == label) {
            stop.pending = stop.pending.saturating_sub(ceiling.held);
        }
    }

    /// The most that the own region may use in the window, by the known and expected use of the others. A `bounded`
    /// limit is overdrawn up to there.
    pub(crate) fn expected(&mut self, question: &ForecastQuery, sight: &ForecastPeers<'_>) -> u64 {
        self.enter_window(question.label);
        let certain = question.quantity.saturating_sub(question.others);
        let (growth, variance) = self.growth(question, sight);
        certain.saturating_sub(self.kept_free(growth, variance, question, sight))
    }

    /// Units to keep free for growth with this mean and variance.
    fn kept_free(
        &self,
        growth: f64,
        variance: f64,
        question: &ForecastQuery,
        sight: &ForecastPeers<'_>,
    ) -> u64 {
        if variance < 1.0 {
            // Less than one request is under way: nothing to forecast.
            return 0;
        }
        let correctable = seconds(question.left) / seconds(sight.round()).max(1e-6);
        let margin = MARGIN * libm::sqrt(variance) * correctable.min(1.0);
        libm::ceil(growth + margin) as u64
    }

    /// The demand of a region, summed over its `nodes`, and this node if it is the own region.
    pub(crate) fn demand_in<'a>(
        &self,
        now: MonoTime,
        is_own: bool,
        nodes: impl Iterator<Item = &'a Participant>,
    ) -> RegionDemand {
        let of = |demand: &Demand, at| RegionDemand {
            per_second: demand.present(at, self.unit, self.memory),
            recent: demand.recent(at, self.memory),
        };
        let own = if is_own { of(&self.own, now) } else { RegionDemand::default() };
        let told = nodes.filter_map(|node| Some(of(&self.demand_of(node)?.demand, node.as_of)));
        told.fold(own, |sum, more| RegionDemand {
            per_second: sum.per_second + more.per_second,
            recent: sum.recent + more.recent,
        })
    }

    fn decide(&mut self, question: &ForecastQuery, sight: &ForecastPeers<'_>) -> Ceiling {
        let certain = question.quantity.saturating_sub(question.others);
        let free = Ceiling::certain;
        if self.stop.is_some() && self.all_have_stopped(question, sight) {
            self.settle(question, sight);
            let Some(stop) = &mut self.stop else { return free(certain) };
            let wants = question.own_session + stop.pending + question.cost;
            if wants > stop.cap {
                return free(0);
            }
            stop.pending += question.cost;
            return Ceiling { net: certain, held: question.cost };
        }
        let (growth, variance) = self.growth(question, sight);
        if variance < 1.0 {
            return free(certain);
        }
        let ceiling = certain.saturating_sub(self.kept_free(growth, variance, question, sight));
        if question.evidence && self.lacks_evidence(question, sight) {
            let share = libm::floor(question.share * question.quantity as f64) as u64;
            // With this much left, evidence does not matter.
            let likewise = libm::ceil(self.if_all_surge(sight)) as u64;
            return free(ceiling.min(share.max(ceiling.saturating_sub(likewise))));
        }
        free(ceiling)
    }

    /// Handles the result of a request in the window `label` that had a `ceiling`. A refusal stops the node in the
    /// window, unless the request was much heavier than most: others may still fit.
    pub(crate) fn handle_answer(
        &mut self,
        now: MonoTime,
        label: WindowId,
        ceiling: Ceiling,
        answered: &RequestResult,
    ) -> GossipUrgency {
        if self.label != label {
            return GossipUrgency::Normal;
        }
        self.region = self.region.max(answered.region.unwrap_or_default());
        self.release(label, ceiling);
        let weight = self.note(SessionIndex::OWN, label).weight;
        let heavy = answered.cost > u64::from(weight).saturating_mul(HEAVY);
        if answered.passes || heavy || self.stop.is_some() {
            return GossipUrgency::Normal;
        }
        self.stop =
            Some(RefusalState { at: now, cap: answered.own_session, settled: None, pending: 0 });
        GossipUrgency::Now
    }

    /// Records a refund of this node. All nodes may spend it again, even those that have stopped.
    pub(crate) fn handle_refund(&mut self, label: WindowId, amount: u64) {
        if self.label == label {
            self.region.refunded = self.region.refunded.saturating_add(amount);
            if let Some(stop) = &mut self.stop {
                stop.settled = None;
            }
        }
    }

    /// Drops the state of an earlier window.
    fn enter_window(&mut self, label: WindowId) {
        if label > self.label {
            self.label = label;
            self.stop = None;
            self.region = Counts::default();
        }
    }

    /// The expected demand at nodes of other regions that is not known here yet, and its variance.
    fn growth(&self, question: &ForecastQuery, sight: &ForecastPeers<'_>) -> (f64, f64) {
        let others = sight.participants.iter().filter(|p| p.region != RegionIndex::OWN);
        others.fold((0.0, 0.0), |(growth, variance), participant| {
            let Some(told) = self.demand_of(participant) else {
                return (growth, variance);
            };
            let over = told.label > question.label;
            if over || (told.label == question.label && told.stopped && self.stop.is_none()) {
                return (growth, variance);
            }
            let age = sight.now.since(participant.as_of);
            if age > sight.reclaim_after {
                return (growth, variance);
            }
            let counted = if told.label < question.label { age.min(question.elapsed) } else { age };
            let (units, squares) = told.demand.fading(participant.as_of, self.memory);
            let (mut units, mut squares) = (units * seconds(counted), squares * seconds(counted));
            if !sight.is_heard(participant) {
                // Perhaps it is cut off: it will not take more than its share.
                let most = self.share_of(told, question);
                if units > most {
                    squares *= most / units;
                    units = most;
                }
            }
            (growth + units, variance + squares)
        })
    }

    /// A node's share of the quantity, by demand over a longer time.
    fn share_of(&self, told: &PeerDemand, question: &ForecastQuery) -> f64 {
        let all: f64 = self.told.iter().map(|told| told.demand.slow()).sum();
        let all = all + self.own.slow();
        if all > 0.0 { told.demand.slow() / all * question.quantity as f64 } else { 0.0 }
    }

    /// Units kept for silent nodes of other regions that do not count as dead yet: their expected demand in the whole
    /// window, up to their share.
    fn kept_for_silent(&self, question: &ForecastQuery, sight: &ForecastPeers<'_>) -> f64 {
        let silent = sight.participants.iter().filter(|participant| {
            let age = sight.now.since(participant.as_of);
            participant.region != RegionIndex::OWN
                && !sight.is_heard(participant)
                && age <= sight.reclaim_after
        });
        let window = seconds(question.elapsed + question.left);
        silent
            .filter_map(|participant| {
                let told = self.demand_of(participant)?;
                let (rate, _) = told.demand.fading(participant.as_of, self.memory);
                Some((rate * window).min(self.share_of(told, question)))
            })
            .sum()
    }

    /// Whether all reachable nodes have stopped in the window, or are idle, and their use when this node stopped is
    /// known.
    fn all_have_stopped(&self, question: &ForecastQuery, sight: &ForecastPeers<'_>) -> bool {
        let Some(stop) = &self.stop else { return false };
        sight.participants.iter().filter(|p| sight.is_heard(p)).all(|participant| {
            let Some(told) = self.demand_of(participant) else {
                return true;
            };
            let age = seconds(sight.now.since(participant.as_of));
            let quiet = told.demand.fading(participant.as_of, self.memory).0 * age < QUIET;
            let stopped = told.label == question.label && told.stopped;
            told.label > question.label || ((stopped || quiet) && participant.as_of > stop.at)
        })
    }

    /// Takes a part of what is left, by demand, once per round trip.
    fn settle(&mut self, question: &ForecastQuery, sight: &ForecastPeers<'_>) {
        let Some(mut stop) = self.stop else { return };
        if stop.settled.is_some_and(|at| sight.now.since(at) < sight.round()) {
            return;
        }
        let used = question.others.saturating_add(question.own_region);
        let left = question.quantity.saturating_sub(used) as f64;
        let left = (left - self.kept_for_silent(question, sight)).max(0.0);
        let own = self.own.fading(sight.now, self.memory).0;
        let all = own + self.demand_of_others(sight);
        let part = if all > 0.0 { left * own / all } else { 0.0 };
        let rest = part - libm::floor(part);
        let lucky = (question.chance >> 11) as f64 / (1_u64 << 53) as f64;
        stop.cap = question.own_session + libm::floor(part) as u64 + u64::from(lucky < rest);
        stop.settled = Some(sight.now);
        self.stop = Some(stop);
    }

    /// The demand at all other reachable nodes, in units per second.
    fn demand_of_others(&self, sight: &ForecastPeers<'_>) -> f64 {
        let heard = sight.participants.iter().filter(|p| sight.is_heard(p));
        heard
            .map(|p| self.demand_of(p).map_or(0.0, |t| t.demand.fading(p.as_of, self.memory).0))
            .sum()
    }

    fn demand_of(&self, participant: &Participant) -> Option<&PeerDemand> {
        self.told.iter().find(|told| told.session == participant.session)
    }

    /// How soon peers need the key's changes, by when the limit is likely to be used up. After that the usual pace is
    /// enough: the demand then is the basis of the next window's forecast.
    fn urgency(&self, question: &ForecastQuery, sight: &ForecastPeers<'_>) -> GossipUrgency {
        if self.stop.is_some() {
            return GossipUrgency::Normal;
        }
        let used = question.others.saturating_add(question.own_region);
        let left = question.quantity.saturating_sub(used);
        let own = self.own.fading(sight.now, self.memory).0;
        let demand = own + self.demand_of_others(sight);
        let lasts = left as f64 / demand.max(1e-9);
        if lasts < seconds(sight.gossip.times(3) + Micros::from_millis(150)) {
            GossipUrgency::Soon
        } else if left * 2 > question.quantity && lasts > 0.6 {
            GossipUrgency::Later
        } else {
            GossipUrgency::Normal
        }
    }

    /// The demand at nodes of other regions that is not known here yet, if each had as much as this one.
    fn if_all_surge(&self, sight: &ForecastPeers<'_>) -> f64 {
        let others = sight.participants.iter().filter(|p| p.region != RegionIndex::OWN);
        let ages =
            others.map(|p| sight.now.since(p.as_of)).filter(|age| *age <= sight.reclaim_after);
        let (own, _) = self.own.fading(sight.now, self.memory);
        ages.map(|age| own * seconds(age)).sum()
    }

    /// Whether the own demand has just surged beyond the own share, and not all nodes have reported since that theirs
    /// has not.
    fn lacks_evidence(&self, question: &ForecastQuery, sight: &ForecastPeers<'_>) -> bool {
        let Some(surged) = self.surged.filter(|at| sight.now.since(*at) < SURGE_LASTS) else {
            return false;
        };
        // An idle node sends a frame only once a second.
        let lives = |p: &&Participant| sight.now.since(p.as_of) <= SILENT + p.delay;
        let mut heard = sight.participants.iter().filter(lives);
        question.own_region as f64 > question.share * question.quantity as f64
            && heard.any(|participant| participant.as_of <= surged)
    }
}

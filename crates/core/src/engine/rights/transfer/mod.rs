//! Transfers of a bounded counter (escrow): a region whose rights run short requests some from others, and gives some
//! on request.
//!
//! [`stocks`] and [`balance`] choose the amounts by demand, and [`follow`] corrects them for callers without a steady
//! rate. Any amounts are safe.
//!
//! Only debts are requested by a timer. Otherwise it takes an answer to a client to make a node request rights.

use alloc::{boxed::Box, collections::BTreeMap, sync::Arc, vec::Vec};

use self::{
    debts::Debts,
    deliveries::Deliveries,
    follow::{CallerNeed, Giver, HORIZON},
    stocks::{RightsNeed, RightsStock, is_low, units_to_request, units_to_transfer},
};
use super::{Rights, RightsContext, roster::Membership};
use crate::{
    check::plan::{PlannedLimit, WindowValidity},
    clock::HybridClock,
    counts::{CallTime, Extent, Observation, RecordWindow, ReplySource, Shard},
    engine::{
        DueCommand, StoreResult,
        node::NodeState,
        peers::{PeerSnapshot, Peers},
    },
    forecast::RegionDemand,
    guard::{Guard, GuardFamily},
    ids::RegionNumber,
    policy::{Limit, PolicySet},
    replication::TransferRequest,
    rights::{RegionShares, RegionTotals, RightsAccount},
    store::{
        Basis, COUNT_MAX, CallerBucket, Operation, OperationReply, RightsRequest, StoreCommand,
        StoreReply, Work,
    },
    time::{Micros, MonoTime},
};

mod balance;
mod debts;
mod deliveries;
mod follow;
mod shares;
mod stocks;
mod verdict;

/// Operations in one command.
const OPERATIONS_MAX: usize = 64;
/// The least time between two requests for rights to one key, where a check was refused.
const APART: Micros = Micros::from_millis(10);
/// Below this demand, in units per second, a region requests rights from all others when it cannot locate free units.
const SELDOM_PER_SECOND: f64 = 4.0;
/// How long a store takes to give rights, and a frame to leave.
const HANDLING: Micros = Micros::from_millis(10);
/// Fewer large requests than this in the last seconds are too few to measure a region's rate.
const SELDOM: f64 = 8.0;
/// A region is active if its recent demand is this many units: one request, some seconds ago.
const ACTIVE_MIN: f64 = 0.2;
/// The most refusals that are assumed for a key whose demand is not tracked.
const UNTRACKED_BURST: u64 = 32;

/// When a request that was refused for lack of rights is expected to pass.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RightsWait {
    /// When the units arrive that the region has requested.
    Transfer(Micros),
    /// When time has freed enough of the region's own share.
    Renewal(Micros),
}

/// Which other regions' stocks count.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// Those that have answered within the last gossip periods.
    Certain,
    /// Also those that were silent because there was nothing to send.
    Likely,
}

/// How a node stands with another region that can transfer.
struct RegionContact {
    /// How long a message takes to or from there.
    delay: Micros,
    /// The age of its newest report.
    age: Micros,
    /// Its demand for a key, if that is tracked.
    demand: Option<RegionDemand>,
}

impl RegionContact {
    /// How this node stands with another region; `None` if that is unreachable or closed.
    fn with(region: RegionNumber, of: RightsContext<'_>, reach: Reach) -> Option<Self> {
        let PeerSnapshot { now, cluster, .. } = *of.peers;
        let link = of.open_link(region).filter(|link| match reach {
            Reach::Certain => link.is_in_touch(now),
            Reach::Likely => link.is_reachable(now),
        })?;
        // An entry that has not changed for longer than changes take shows that no request came.
        let age = cluster.since(of.entry(region).at).min(link.lag_max());
        let demand = of.forecast().map(|forecast| forecast.demand_in(region, cluster - age));
        Some(Self { delay: link.delay, age, demand })
    }
}

/// What a region is about to request.
struct WantedTransfers {
    /// Units from each region.
    amounts: Vec<(RegionNumber, u64)>,
    /// The cost of a recent large request.
    unit: u64,
    /// The delay of the furthest region.
    furthest: Micros,
    /// Whether the amounts grow with the refusals of a burst.
    is_for_burst: bool,
}

impl WantedTransfers {
    /// The amounts that the regions' rates have given, corrected for the caller's need.
    fn new(
        mut amounts: Vec<(RegionNumber, u64)>,
        unit: u64,
        need: &CallerNeed,
        givers: &[Giver],
    ) -> Self {
        let is_for_burst = need.correct(&mut amounts, givers) && need.refused > 0;
        let furthest = givers.iter().map(|giver| giver.delay).max().unwrap_or_default();
        Self { amounts, unit, furthest, is_for_burst }
    }

    fn arrive_after(&self) -> Micros {
        self.furthest.times(2) + HANDLING
    }

    /// The wait of a refused client. It has a margin for jitter and busy stores, so that one retry is enough.
    fn retry_after(&self) -> RightsWait {
        RightsWait::Transfer(self.arrive_after() + self.furthest.divided_by(2) + HANDLING.times(3))
    }
}

/// The requests that a command fulfils.
#[derive(Debug)]
pub(crate) struct TransferTicket {
    /// In the order of the command's operations.
    requests: Vec<TransferRequest>,
}

impl TransferTicket {
    /// The records that the command changes.
    fn records(&self) -> impl Iterator<Item = RecordWindow> {
        self.requests.iter().map(|&TransferRequest { key, shape, window_id, .. }| RecordWindow {
            key,
            shape,
            window_id,
        })
    }
}

/// Requests of other regions, by the bucket of the store that has the records.
type PendingTransfers = BTreeMap<CallerBucket, Vec<TransferRequest>>;

/// Requests rights from other regions, and gives rights to them.
pub(crate) struct Transfers<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    peers: Arc<Peers<G>>,
    membership: Arc<Membership<G>>,
    rights: Arc<Rights<G>>,
    pending: G::GuardOf<PendingTransfers>,
    debts: G::GuardOf<Debts>,
    deliveries: G::GuardOf<Deliveries>,
}

impl<G: GuardFamily> Transfers<G> {
    pub(crate) fn new(rights: Arc<Rights<G>>) -> Self {
        Self {
            node: rights.node.clone(),
            peers: rights.peers.clone(),
            membership: rights.membership.clone(),
            rights,
            pending: Guard::new(PendingTransfers::default()),
            debts: Guard::new(Debts::default()),
            deliveries: Guard::new(Deliveries::default()),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.debts.with(|debts| debts.memory_bytes())
            + self.deliveries.with(|open| open.memory_bytes())
    }

    /// When the next command may be due; `None` if none is, or not before a frame comes.
    pub(crate) fn next_call(&self) -> Option<MonoTime> {
        self.deliveries.with(|deliveries| deliveries.next_round())
    }

    /// Drops the requests of other regions.
    pub(crate) fn drop_requests(&self) {
        if self.peers.pacing.take_transfers_wanted() {
            self.peers.replication.with(|replication| drop(replication.take_requests()));
            self.pending.with(BTreeMap::clear);
        }
    }

    /// The stock of the own region: `left` units are left.
    fn own_stock(&self, of: RightsContext<'_>, left: u64) -> RightsStock {
        let rate = rate(of, RegionNumber::OWN, of.own_demand());
        RightsStock { region: self.node.own_region, left: left as f64, rate, delay: Micros::ZERO }
    }

    /// The stocks of the other regions that can transfer. For a large request that was refused, they are taken to have used
    /// nothing since their last report.
    fn other_stocks(
        &self,
        of: RightsContext<'_>,
        reach: Reach,
        is_large: bool,
    ) -> Vec<RightsStock> {
        let elapsed = of.peers.cluster.since(of.start());
        let split = self.membership.window_split(of.start());
        let stock = |region: RegionNumber| {
            let RegionContact { delay, age, demand } = RegionContact::with(region, of, reach)?;
            let rate = rate(of, region, demand);
            let age = if is_large { Micros::ZERO } else { age.min(elapsed) };
            let used_since = rate * age.0 as f64 / 1e6;
            let left = self.rights.left_in(of, region) as f64;
            Some(RightsStock { region, left: (left - used_since).max(0.0), rate, delay })
        };
        let others = of.peers.links.iter().map(|link| link.region);
        others.filter(|region| split.can_transfer(*region)).filter_map(stock).collect()
    }

    /// How many other regions can transfer units of this window, whether they are reachable or not.
    fn possible_givers(&self, of: RightsContext<'_>) -> usize {
        let split = self.membership.window_split(of.start());
        let regions = self.node.regions.get();
        let others = regions.iter().filter(|region| *region != self.node.own_region);
        others.filter(|region| split.can_transfer(*region)).count()
    }

    /// Units that regions have given away and that no region has received, as far as this node knows: they are on the
    /// way, or their receiver has not reported them.
    fn untraced_units(&self, of: RightsContext<'_>, own: &RightsAccount) -> u64 {
        let balance = |region| {
            let entry = of.entry(region);
            entry.received.max(own.given.of(region)) as i64 - entry.given as i64
        };
        let regions = self.node.regions.get();
        let others = regions.iter().filter(|region| *region != self.node.own_region);
        let sum = others.map(balance).fold(own.balance(), i64::saturating_add);
        sum.min(0).unsigned_abs()
    }

    /// What a caller needs after a request, if the region has `left` unused units.
    /// `refusing_nodes` is the number of its nodes if the request was refused. This then counts the refusal.
    fn caller_need(
        &self,
        shard: &mut Shard,
        plan: &PlannedLimit,
        reply: &OperationReply,
        left: u64,
        refusing_nodes: Option<u64>,
        peers: &PeerSnapshot,
    ) -> CallerNeed {
        let (cost, limit) = (plan.needed(), plan.limit());
        let refused = match shard.hot_keys.touch(&plan.key, peers.now) {
            _ if refusing_nodes.is_none() => 0,
            Some(forecast) => forecast.handle_lack(peers.now, cost),
            // A burst has used the region's own units first.
            None => cost.max(reply.counts.net().min(UNTRACKED_BURST)),
        };
        let of = RightsContext::new(shard, plan, peers);
        let recent = of.own_demand().unwrap_or_default().recent;
        let (capacity, is_long) = (limit.capacity(), limit.refill_time() > HORIZON);
        let unit = of.forecast().map_or(cost, |forecast| forecast.unit());
        let is_fast = capacity >= 100 && limit.refill_time() <= Micros::from_secs(1);
        let nodes = refusing_nodes.unwrap_or(1);
        CallerNeed { left, cost, unit, refused, nodes, recent, capacity, is_long, is_fast }
    }

    /// Requests rights from others after an answer, if those that are left do not last. Returns when a check that was
    /// refused for lack of them may pass, if that is known. `lacks_rights`: some limit has refused it for that alone.
    pub(crate) fn request(
        &self,
        plan: &PlannedLimit,
        reply: &OperationReply,
        lacks_rights: bool,
        snapshot: &PeerSnapshot,
    ) -> Option<RightsWait> {
        // An admitted check shows that there is no debt.
        let may_owe = !reply.passes || plan.cost == 0;
        if may_owe && let Some(request) = self.collect_debt(plan, snapshot) {
            return request.room_after;
        }
        // Admitted checks are spared this lock.
        let nodes = (lacks_rights || !reply.passes).then(|| self.peers.live_nodes());
        if plan.limit().renews {
            return self.request_shares(plan, reply, nodes, snapshot);
        }
        let (request, state) = plan.rights.as_ref().zip(reply.rights.as_ref())?;
        let (key, limit, window_id) = (plan.key, plan.limit(), plan.window_id);
        let most = request.quantity.saturating_add(request.allowance);
        if !reply.passes && reply.counts.net().saturating_add(plan.needed()) > most {
            // More units would not help.
            return None;
        }
        let refused = if reply.passes { 0 } else { plan.needed() };
        // Rights may have arrived while the store decided.
        let known =
            |shard: &mut Shard| Some(shard.accounts.get(&key, window_id)?.left(request.base));
        let in_reply = || state.account.held(request.base).saturating_sub(reply.counts.net());
        let left = self.node.with_shard(key, known).unwrap_or_else(in_reply);
        if refused > 0 && refused <= left {
            return Some(RightsWait::Transfer(HANDLING));
        }
        let time_left = limit.term().end(window_id).since(snapshot.cluster);
        let wanted = self.node.with_shard(key, |shard| {
            let own = self.own_stock(RightsContext::new(shard, plan, snapshot), left);
            let forecast = shard.hot_keys.touch(&key, snapshot.now);
            let unit =
                forecast.map_or(plan.needed(), |forecast| forecast.unit().max(refused).max(1));
            let need = RightsNeed { refused, unit, base: request.base, time_left };
            let caller = self.caller_need(shard, plan, reply, left, nodes, snapshot);
            if !is_low(own, &need) && !caller.is_short() {
                return None;
            }
            let of = RightsContext::new(shard, plan, snapshot);
            let stocks = |reach| self.other_stocks(of, reach, refused > 1);
            let others = stocks(Reach::Likely);
            let mut amounts = units_to_request(own, &stocks(Reach::Certain), &need);
            if amounts.is_empty() {
                amounts = units_to_request(own, &others, &need);
            }
            let giver = |&RightsStock { region, left, rate, delay }: &RightsStock| {
                let is_idle = rate == 0.0 && delay.times(2) < time_left;
                Giver { region, left: left as u64, is_idle, delay }
            };
            let givers: Vec<_> = others.iter().map(giver).collect();
            let mut wanted = WantedTransfers::new(amounts, unit, &caller, &givers);
            if wanted.amounts.is_empty() && refused > left {
                let lacks = refused - left;
                let known: f64 = others.iter().map(|other| other.left).sum();
                let missing = self.untraced_units(of, &state.account) as f64;
                // Where requests are frequent, the last units of a limit would only be on the way.
                // But they may be on the way here, and a check waits only for units that it has requested.
                // During a cut, they have more likely gone to a region that cannot report them.
                let reaches_all = others.len() == self.possible_givers(of);
                let may_wait = limit.wait > Micros::ZERO && reaches_all;
                let is_worth_it = may_wait || unit > 1 || own.rate < SELDOM_PER_SECOND;
                if is_worth_it && known + missing >= lacks as f64 {
                    // A region that has fewer reports how many, and the next request finds them.
                    wanted.amounts = others.iter().map(|other| (other.region, lacks)).collect();
                }
            }
            (!wanted.amounts.is_empty()).then_some(wanted)
        })?;
        let after = wanted.retry_after();
        self.send_requests(snapshot.now, plan, &state.account, wanted, nodes.is_some());
        (refused > 0).then_some(after)
    }

    /// Sends requests for rights, unless the last ones are too recent. `refused`: a check was refused for lack of them.
    fn send_requests(
        &self,
        now: MonoTime,
        plan: &PlannedLimit,
        account: &RightsAccount,
        wanted: WantedTransfers,
        refused: bool,
    ) {
        let (key, window_id) = (plan.key, plan.window_id);
        let Some(shape) = self.node.shape_of(plan.limit()) else { return };
        let may_request = self.node.with_shard(key, |shard| {
            let apart = if refused { APART } else { wanted.arrive_after() };
            let forecast = shard.hot_keys.touch(&key, now);
            forecast.is_none_or(|forecast| {
                forecast.may_request_transfer(now, apart, wanted.is_for_burst)
            })
        });
        if !may_request {
            return;
        }
        let (from, unit) = (self.node.own_region, wanted.unit);
        self.peers.replication.with(|replication| {
            for (region, amount) in wanted.amounts {
                let total = (account.received.of(region) + amount).min(COUNT_MAX);
                let request = TransferRequest { from, key, shape, window_id, total, unit, refused };
                replication.send_request(now, region, &request);
            }
        });
        self.peers.pacing.want_frames();
    }

    /// The next command that gives other regions the rights that they requested.
    pub(crate) fn poll(&self, policies: &PolicySet, now: MonoTime) -> DueCommand<TransferTicket> {
        self.repeat_deliveries(now);
        while self.peers.pacing.are_transfers_wanted() {
            let requests = self.next_requests()?;
            let next = self.plan_transfers(policies, now, requests);
            if next.is_some() {
                return next;
            }
        }
        None
    }

    /// The command for some requests; `None` if there is nothing to give.
    fn plan_transfers(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        requests: Vec<TransferRequest>,
    ) -> DueCommand<TransferTicket> {
        if self.rights.are_suspended(now) {
            return None;
        }
        let (snapshot, shares) = (self.peers.snapshot(now), self.membership.shares());
        let (mut operations, mut given, mut in_vain) = (Vec::new(), Vec::new(), Vec::new());
        for request in requests {
            let Some((_, largest)) = policies.largest_limit(request.key.limit) else { continue };
            // Only the requesting region knows the caller's attributes, and so which tier or override applies. It is
            // believed up to the largest quantity.
            let credit = self.node.with_shard(request.key, |shard| {
                shard.cache.credit(&request.key, request.window_id)
            });
            let quantity = request.shape.quantity.min(largest.quantity.saturating_add(credit));
            let may_lack_credit = quantity < request.shape.quantity && largest.takes_credit();
            let Some((_, usual)) = policies.limit(request.key.limit) else { continue };
            let Ok(limit) = &usual.with_quantity(quantity) else { continue };
            let Some(shape) = self.node.shape_of(limit) else { continue };
            let is_current = shape.window == request.shape.window
                && request.window_id == limit.term().id_at(snapshot.cluster);
            if !shape.has_rights() || !is_current {
                continue;
            }
            let request = TransferRequest { shape, ..request };
            let Some((rights, total)) =
                self.transfer_total(&request, limit, may_lack_credit, &shares, &snapshot)
            else {
                in_vain.push(request.from);
                continue;
            };
            let (clock, shows) = self.node.store_clock(now);
            let bounds = WindowValidity::of(limit.term(), request.window_id, clock);
            let bounds = bounds.with_rights(true).until(self.node.command_deadline(shows));
            let work = Work::Transfer { to: request.from, total };
            let transfer = bounds.operation(request.key, Basis::Rights(Box::new(rights)), work);
            operations.push(Operation { quantity: limit.quantity, ..transfer });
            given.push(request);
        }
        self.peers.send_soon_to(now, &in_vain);
        let ticket = TransferTicket { requests: given };
        (!operations.is_empty()).then(|| (StoreCommand::new(operations), ticket))
    }

    /// The next requests of other regions, all for records in one bucket.
    fn next_requests(&self) -> Option<Vec<TransferRequest>> {
        self.pending.with(|waiting| {
            if self.peers.pacing.take_transfers_wanted() {
                for request in
                    self.peers.replication.with(|replication| replication.take_requests())
                {
                    let bucket = self.node.bucket_of(request.key.caller);
                    waiting.entry(bucket).or_default().push(request);
                }
            }
            let mut first = waiting.first_entry()?;
            let all = first.get_mut();
            let rest = all.split_off(all.len().min(OPERATIONS_MAX));
            let next = core::mem::replace(all, rest);
            if all.is_empty() {
                first.remove();
            }
            if !waiting.is_empty() {
                self.peers.pacing.want_transfers();
            }
            Some(next)
        })
    }

    /// The total to give to a region, with the rights part of the operation; `None`: nothing more.
    fn transfer_total(
        &self,
        request: &TransferRequest,
        limit: &Limit,
        may_lack_credit: bool,
        shares: &RegionShares,
        peers: &PeerSnapshot,
    ) -> Option<(RightsRequest, u64)> {
        let TransferRequest { key, window_id, unit, refused, .. } = *request;
        self.node.with_shard(key, |shard| {
            let rights = self.rights.request(shard, &key, limit, window_id, peers.cluster, shares);
            let before = rights.account.given.of(request.from);
            let wanted = request.total.saturating_sub(before);
            if !shard.accounts.has_room(&key, window_id) {
                return None;
            }
            if request.from == self.node.own_region {
                // The operation gives nothing, and takes to the store what this region has received.
                return Some((rights, 0));
            }
            let of = RightsContext { shard, key, limit, window_id, peers };
            if limit.renews {
                // Also with nothing to give: the store's answer has the level that the requester lacks.
                let amount = self.shares_to_give(of, request, wanted, rights.base)?;
                return Some((rights, before + amount));
            }
            let used = shard.own_counts(&key, window_id).net();
            let left = rights.account.held(rights.base).saturating_sub(used);
            let (own, time_left) = (self.own_stock(of, left), of.time_left());
            let others = self.other_stocks(of, Reach::Likely, refused && unit > 1);
            let requester = others.iter().find(|other| other.region == request.from)?;
            if requester.delay >= time_left {
                return None;
            }
            let own = RightsStock { delay: requester.delay, ..own };
            let amount = units_to_transfer(own, &others, time_left, wanted, unit, refused);
            // A transfer of nothing reads the record, which may have a credit that only a sibling has seen.
            if amount > 0 || may_lack_credit {
                return Some((rights, before + amount));
            }
            // The requester does not know how much is left here.
            shard.report_account(&key, request.shape, window_id);
            self.peers.note_change(peers.now);
            None
        })
    }

    /// Handles the result of a command that gives rights: reports to each region at once what it was given. A region
    /// requests the rest again. `observe` takes each reply, and returns whether it is of the store's newest epoch.
    pub(crate) fn handle(
        &self,
        time: CallTime,
        ticket: &TransferTicket,
        result: &StoreResult,
        observe: impl Fn(&Observation<'_>) -> bool,
    ) {
        if result.as_ref().is_err_and(|failure| !failure.was_not_applied()) {
            // The store may have given and renewed rights. A refresh would not do: only a member may send transfers.
            for record in ticket.records() {
                self.deliveries.with(|open| open.add(time.now, record, RegionTotals::default()));
            }
        }
        let Ok(StoreReply::Done { operations, .. }) = result else { return };
        self.node.clock.with(HybridClock::settle);
        let mut given_to = Vec::new();
        for ((request, record), reply) in
            ticket.requests.iter().zip(ticket.records()).zip(operations)
        {
            let RecordWindow { key, window_id, .. } = record;
            let source = ReplySource::Change(Extent::Present);
            if observe(&Observation { record, reply, source, time }) {
                given_to.push(request.from);
                if let Some(rights) = &reply.rights {
                    self.deliveries.with(|open| open.confirm((key, window_id), &rights.account));
                }
            }
        }
        self.peers.send_soon_to(time.now, &given_to);
    }
}

/// Units per second that clients request in a region. If requests are rare, at most its rate of use in this window and
/// the last.
fn rate(of: RightsContext<'_>, region: RegionNumber, demand: Option<RegionDemand>) -> f64 {
    let Some((demand, forecast)) = demand.zip(of.forecast()) else { return 0.0 };
    if demand.recent < ACTIVE_MIN {
        // However small its rate, the region would keep its last unit for it.
        return 0.0;
    }
    if demand.recent >= SELDOM * forecast.unit() as f64 {
        return demand.per_second;
    }
    let used_in = |window_id| of.shard.rights_entry(&of.key, region, window_id).counts.used;
    let used = used_in(of.window_id).saturating_add(used_in(of.window_id.previous()));
    let begun = of.limit.term().start(of.window_id.previous());
    let over = of.peers.cluster.since(begun).0 as f64 / 1e6;
    demand.per_second.min(used as f64 / over.max(1e-6))
}

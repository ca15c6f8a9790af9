//! The requests of each customer, scaled to a limit.

use tidegate_core::{policy::Limit, time::Micros};
use tidegate_sim::workload::RecordedRequest;

/// A customer's traffic pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Customer {
    /// Sends the whole limit at once to one region, and retries once.
    Bursts,
    /// Sends one request every 2 s to one region, and never retries.
    LogsIn,
    /// Sends three times the limit to all regions at once, in every window.
    Sprays,
    /// Uses a third of the limit in one region, then requests the rest from another after the first is partitioned.
    FailsOver,
    /// Sends requests to a region whose store is frozen.
    MeetsOutage,
}

impl Customer {
    /// Returns a short display name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Bursts => "Bursts",
            Self::LogsIn => "Logs in",
            Self::Sprays => "Sprays",
            Self::FailsOver => "Fails over",
            Self::MeetsOutage => "Meets an outage",
        }
    }
}

/// A customer's location and limit.
#[derive(Debug, Clone, Copy)]
pub struct Setting<'a> {
    /// The limit, with the customer's quota.
    pub limit: &'a Limit,
    /// The cost of a typical request. At least 1.
    pub cost: u64,
    /// The number of regions, 2 or more.
    pub regions: u32,
    /// The index of the customer's home region.
    pub home: u32,
}

/// A fault in the customer's home region that lasts until the script ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HomeFault {
    /// The region is partitioned from all others.
    Partition,
    /// The region's store stops responding.
    FrozenStore,
}

/// The maximum size of a burst to one region, and the interval between its requests.
const MAX_BURST: u64 = 1_000;
const IN_BURST: Micros = Micros::new(50);
/// The maximum number of login attempts, and the interval between them.
const MAX_ATTEMPTS: u64 = 20;
const BETWEEN_ATTEMPTS: Micros = Micros::from_secs(2);
/// The size of a spray, as a multiple of the limit.
const SPRAY_MULTIPLE: u64 = 3;
/// The number of windows to spray, for windows of up to a minute.
const SPRAYS: u64 = 10;
const MAX_SPRAYED_WINDOW: Micros = Micros::from_secs(60);
/// A steady customer's request interval: five requests per second.
const STEADY: Micros = Micros::from_millis(200);
/// How long a customer's traffic takes to move to another region.
const FAILOVER: Micros = Micros::from_secs(3);
/// The maximum number of requests after a failover. Costs are scaled up if more would be needed to exhaust the quota.
const MAX_REST_REQUESTS: u64 = 200;
/// How long regions take to forget a customer's earlier request rate.
const FORGOTTEN_AFTER: Micros = Micros::from_secs(40);
/// The maximum number of requests sent during an outage.
const OUTAGE_REQUESTS: u64 = 10;

/// One customer's requests and fault. Times are relative to the start of a window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Script {
    /// The customer's behavior.
    pub customer: Customer,
    /// The requests, in chronological order.
    pub requests: Vec<RecordedRequest>,
    /// Whether a denied request is retried once if its `retry_after_ms` is at most 2 s.
    pub retries: bool,
    /// The fault in the `home` region and its start time.
    pub fault: Option<(HomeFault, Micros)>,
    /// The index of the customer's home region.
    pub home: u32,
    /// Requests before this time are setup and are not measured.
    pub(super) measured_from: Micros,
    pub(super) due: u64,
    pub(super) cost: u64,
    pub(super) window: Micros,
    pub(super) windows: u64,
}

impl Script {
    /// Builds a customer's script. Returns `None` if the limit is too small for a typical request or too large to
    /// simulate.
    pub fn new(customer: Customer, setting: Setting<'_>) -> Option<Self> {
        let Setting { limit, cost, regions, home } = setting;
        let window = limit.window.nominal_length();
        let fitting = limit.capacity() / cost;
        let mut script = Self {
            customer,
            requests: Vec::new(),
            retries: matches!(customer, Customer::Bursts | Customer::FailsOver),
            fault: None,
            home,
            measured_from: Micros::ZERO,
            due: fitting,
            cost,
            window,
            windows: 1,
        };
        // Early in the window, and late enough for every node's clock.
        let start = window.divided_by(10).min(Micros::from_secs(2));
        match customer {
            _ if fitting == 0 => return None,
            Customer::Bursts => {
                script.due = fitting.min(MAX_BURST);
                script.send(home, start, IN_BURST, (0..script.due).map(|_| cost));
            }
            Customer::LogsIn => {
                script.due = fitting.min(MAX_ATTEMPTS);
                script.send(home, start, BETWEEN_ATTEMPTS, (0..script.due).map(|_| cost));
            }
            Customer::Sprays => {
                let each = (SPRAY_MULTIPLE * fitting).div_ceil(regions.into()).min(MAX_BURST);
                script.due = fitting.min(each * u64::from(regions));
                script.windows = if window <= MAX_SPRAYED_WINDOW { SPRAYS } else { 1 };
                for n in 0..script.windows {
                    for region in 0..regions {
                        script.send(
                            region,
                            start + window.times(n),
                            IN_BURST,
                            (0..each).map(|_| cost),
                        );
                    }
                }
            }
            Customer::FailsOver => script.fail_over(start, limit.capacity(), (home + 1) % regions),
            Customer::MeetsOutage => {
                script.due = fitting.div_ceil(10).min(OUTAGE_REQUESTS);
                script.fault = Some((HomeFault::FrozenStore, start));
                script.send(home, start + STEADY, STEADY, (0..script.due).map(|_| cost));
            }
        }
        script.requests.sort_by_key(|request| request.at);
        // The simulator stores costs in 32 bits.
        script.requests.iter().all(|request| request.cost <= u32::MAX.into()).then_some(script)
    }

    /// The time of its last request.
    pub fn length(&self) -> Micros {
        Micros(self.requests.last().map_or(0, |last| last.at))
    }

    /// Adds requests with these costs. Returns the time after the last.
    fn send(
        &mut self,
        region: u32,
        mut at: Micros,
        apart: Micros,
        costs: impl Iterator<Item = u64>,
    ) -> Micros {
        for cost in costs {
            self.requests.push(RecordedRequest { at: at.0, region, caller: 0, cost });
            at = at + apart;
        }
        at
    }

    fn fail_over(&mut self, start: Micros, capacity: u64, other: u32) {
        let cost = self.cost;
        let window = self.window;
        let used = capacity.div_ceil(3);
        // Using a third of a monthly quota would take many hours, so only the last requests are sent at a realistic
        // pace.
        let paced = (used / cost).min(window.divided_by(5).min(Micros::from_secs(30)).0 / STEADY.0);
        let earlier = shrinking(used - paced * cost, cost);
        let mut at = self.send(self.home, start, Micros::from_millis(20), earlier);
        if window > FORGOTTEN_AFTER.times(10) {
            at = at + FORGOTTEN_AFTER;
        }
        at = self.send(self.home, at, STEADY, (0..paced).map(|_| cost));
        self.fault = Some((HomeFault::Partition, at));
        at = at + FAILOVER;
        let mut rest = capacity - used;
        if at.times(2) > window {
            // A short window is over by then, so the customer requests a later window's full quota.
            (at, rest) = (window.times(at.0 / window.0 + 2) + start, capacity);
        }
        (self.measured_from, self.due) = (at, (rest / cost).max(1));
        let due = self.due;
        let size = self.due.div_ceil(MAX_REST_REQUESTS);
        let costs = (0..due).step_by(size as usize).map(|sent| size.min(due - sent) * cost);
        let ttl = window.divided_by(3).min(Micros::from_secs(20));
        self.send(other, at, ttl.divided_by(due.div_ceil(size)), costs);
    }
}

/// Yields costs that sum to `units`, each a third of the remainder. Like small requests, each leaves enough for the
/// next.
fn shrinking(mut units: u64, min: u64) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || {
        let cost = (units / 3).max(min).min(units);
        units -= cost;
        (cost > 0).then_some(cost)
    })
}

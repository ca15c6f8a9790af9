//! The faults of a scenario, and when they end.

use serde::Deserialize;
use tidegate_core::{ids::RegionNumber, region_weights::RegionWeights, time::Micros};

use crate::{queue::SimTime, topology::Topology};

/// A store clock error that never suspends `strict` limits, even if another store is off the other way.
const MAX_CLOCK_SKEW: Micros = Micros::from_millis(200);

/// The fate of a region's store when a node restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreFate {
    /// It runs elsewhere and keeps its memory.
    Kept,
    /// It ran in the node and is empty.
    Lost,
}

/// A node dies, and restarts as another session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restart {
    /// Which node, by its index in [`Topology::nodes`].
    pub node: usize,
    /// When it dies.
    pub at: SimTime,
    /// How long until it runs again; `None`: never.
    pub down: Option<Micros>,
    /// The fate of its region's store.
    pub store: StoreFate,
    /// Whether it first hands over its changes, in a part of the time that it is down.
    pub is_orderly: bool,
    /// By how much its wall clock is behind the truth when it comes back.
    pub clock_back: Micros,
}

/// A node's process is paused: events for it wait and are handled afterwards, all at once. Its monotonic clock goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodePause {
    /// Which node.
    pub node: usize,
    /// From this instant on …
    pub at: SimTime,
    /// … for so long.
    pub duration: Micros,
}

/// The false claims that a lying node adds to its frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Claims {
    /// The largest possible use, of each global limit in the frame.
    Used,
    /// The largest possible transfer to every other region.
    Granted,
}

/// A node sends false counts to other regions for a while (a Byzantine fault).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lie {
    /// Which node.
    pub node: usize,
    /// From this instant on …
    pub start: SimTime,
    /// … until just before this one.
    pub end: SimTime,
    /// The false claims.
    pub claims: Claims,
}

/// For a while, some calls to a region's store go wrong. The shares add up to 1 at most.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct StoreFault {
    /// Whose store, by the region's index.
    pub region: usize,
    /// From this instant on …
    pub start: SimTime,
    /// … until just before this one.
    pub end: SimTime,
    /// Share of answers that come late …
    pub late: f64,
    /// … by this much.
    pub late_by: Micros,
    /// Share of answers that arrive twice.
    pub twice: f64,
    /// Share of calls that are never answered; half of them are carried out.
    pub never: f64,
    /// Share of calls that take longer, step and answer alike …
    pub slow: f64,
    /// … by an exponential delay of this mean: some beyond the deadline.
    pub slow_by: Micros,
    /// Share of calls that cannot be sent: the node notices at once.
    pub gone: f64,
    /// Share of calls that the store refuses: read-only, or out of memory.
    pub reject: f64,
}

/// A store loses its memory while its region's nodes live.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreLoss {
    /// Whose store.
    pub region: usize,
    /// When.
    pub at: SimTime,
    /// It returns to its state of this long ago, as after a failover to a lagging replica; `None`: empty.
    pub back: Option<Micros>,
    /// How long the region's first node goes on using the server that was replaced (split brain). Neither server gets
    /// the other's changes.
    pub lingers: Micros,
}

/// A clock that differs from true time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockFault {
    /// A node's clocks, from its starts on: its wall clock, read at its start, is off by `offset` µs, and its monotonic
    /// clock runs `drift_ppm` millionths too fast.
    Node {
        /// Which node.
        node: usize,
        /// In microseconds; negative is behind.
        offset: i64,
        /// In millionths; negative is slow.
        drift_ppm: i64,
    },
    /// The clock of a region's store: from `at` on it is off by `offset` µs more, and runs `drift_ppm` millionths
    /// faster.
    Store {
        /// Whose store.
        region: usize,
        /// From when on.
        at: SimTime,
        /// In microseconds; negative is behind.
        offset: i64,
        /// In millionths; negative is slow.
        drift_ppm: i64,
    },
}

/// How far a clock that runs `ppm` millionths too fast has got ahead after `elapsed`, in µs.
pub fn drifted(elapsed: Micros, ppm: i64) -> i64 {
    // Most clocks do not drift, and a division of this width is slow.
    if ppm == 0 {
        return 0;
    }
    (i128::from(elapsed.0) * i128::from(ppm) / 1_000_000) as i64
}

/// All faults of nodes, stores and clocks; those of links are part of the topology.
#[derive(Debug, Clone, Default)]
pub struct ScenarioFaults {
    /// Nodes that die and come back.
    pub restarts: Vec<Restart>,
    /// Nodes that are paused.
    pub pauses: Vec<NodePause>,
    /// Nodes that send false counts.
    pub lies: Vec<Lie>,
    /// Stores whose calls fail or are slow.
    pub store_faults: Vec<StoreFault>,
    /// Stores that lose their memory.
    pub store_losses: Vec<StoreLoss>,
    /// Clocks that are wrong.
    pub clocks: Vec<ClockFault>,
    /// Changes of the regions, in order.
    pub configs: Vec<RegionChange>,
}

/// An operator's change of the regions and their weights.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionChange {
    /// When the operator begins.
    pub at: SimTime,
    /// The new regions and weights.
    pub weights: RegionWeights,
    /// Regions that are gone for good.
    pub gone: Vec<RegionNumber>,
}

impl Restart {
    /// When the node runs again; when it dies, if it never does.
    pub fn over(&self) -> SimTime {
        self.at + self.down.unwrap_or_default()
    }
}

impl ScenarioFaults {
    /// Whether a node is dead and will not come back.
    pub fn is_gone(&self, node: usize, now: SimTime) -> bool {
        self.restarts.iter().any(|r| r.node == node && r.down.is_none() && r.at <= now)
    }

    /// The false claims of a node at an instant.
    pub fn claims(&self, node: usize, now: SimTime) -> impl Iterator<Item = Claims> {
        let lies = self.lies.iter();
        let lies = lies.filter(move |l| l.node == node && l.start <= now && now < l.end);
        lies.map(|lie| lie.claims)
    }

    /// The error of a region's store clock at an instant, in µs.
    pub fn store_clock_error(&self, region: usize, now: SimTime) -> i64 {
        let of = |fault: &ClockFault| match *fault {
            ClockFault::Store { region: whose, at, offset, drift_ppm }
                if whose == region && at <= now =>
            {
                offset + drifted(now.since(at), drift_ppm)
            }
            _ => 0,
        };
        self.clocks.iter().map(of).sum()
    }

    /// Whether a store's clock is ever set, or starts further off than nodes tolerate.
    pub(crate) fn has_wrong_clocks(&self) -> bool {
        self.clocks.iter().any(|fault| match *fault {
            ClockFault::Store { region, at, .. } => {
                at > SimTime(0)
                    || self.store_clock_error(region, at).unsigned_abs() > MAX_CLOCK_SKEW.0
            }
            ClockFault::Node { .. } => false,
        })
    }

    /// Every fault's beginning and end. A wrong clock that stays wrong ends with its last step, since nodes adapt to
    /// it; one that steps is a new fault.
    fn spans(&self) -> impl Iterator<Item = (SimTime, SimTime)> {
        let restarts = self.restarts.iter().map(|r| (r.at, r.over()));
        let pauses = self.pauses.iter().map(|p| (p.at, p.at + p.duration));
        let lies = self.lies.iter().map(|l| (l.start, l.end));
        restarts.chain(pauses).chain(lies).chain(self.store_failures())
    }

    /// When the last fault ends, those of links included; `None` if there is none that ends.
    pub fn healed(&self, topology: &Topology) -> Option<SimTime> {
        let partitions = topology.partitions.iter().map(|partition| partition.end);
        let links = topology.link_faults.iter().map(|fault| fault.end);
        self.spans().map(|(_, end)| end).chain(partitions).chain(links).max()
    }

    /// Times in which a store fails, loses its memory, or has its clock set.
    pub fn store_failures(&self) -> Vec<(SimTime, SimTime)> {
        let faults = self.store_faults.iter().map(|f| (f.start, f.end));
        let losses = self.store_losses.iter().map(|l| (l.at, l.at + l.lingers));
        let steps = self.clocks.iter().filter_map(|fault| match fault {
            ClockFault::Store { at, .. } if *at > SimTime(0) => Some((*at, *at)),
            _ => None,
        });
        faults.chain(losses).chain(steps).collect()
    }

    /// Times in which counts may not be replicated as usual, faults of links included.
    pub fn delays(&self, topology: &Topology) -> Vec<(SimTime, SimTime)> {
        let restarts = self.restarts.iter().map(|r| (r.at, r.over()));
        let pauses = self.pauses.iter().map(|p| (p.at, p.at + p.duration));
        let partitions =
            topology.partitions.iter().map(|partition| (partition.start, partition.end));
        let links = topology.link_faults.iter().filter(|fault| fault.delays());
        let links = links.map(|fault| (fault.start, fault.end));
        restarts.chain(pauses).chain(partitions).chain(links).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(region: usize, at: u64, offset: i64, drift_ppm: i64) -> ClockFault {
        ClockFault::Store { region, at: SimTime(at), offset, drift_ppm }
    }

    #[test]
    fn a_clock_steps_and_drifts() {
        let clocks = vec![store(0, 0, 500, 100), store(0, 2_000_000, -1_500, 0)];
        let faults = ScenarioFaults { clocks, ..ScenarioFaults::default() };
        assert_eq!(faults.store_clock_error(0, SimTime(0)), 500);
        assert_eq!(faults.store_clock_error(0, SimTime(1_000_000)), 600);
        assert_eq!(faults.store_clock_error(0, SimTime(2_000_000)), -800);
        assert_eq!(faults.store_clock_error(1, SimTime(2_000_000)), 0);
    }

    #[test]
    fn drift_is_in_millionths_both_ways() {
        assert_eq!(drifted(Micros::from_secs(10), 200), 2_000);
        assert_eq!(drifted(Micros::from_secs(10), -200), -2_000);
    }
}

//! The faults of a scenario, and when they end.

use serde::Deserialize;
use tidegate_core::{ids::RegionNumber, region_weights::RegionWeights, time::Micros};

use crate::{queue::SimTime, topology::Topology};

/// A store clock error that never suspends `strict` limits, even if another store is off the other way.
const MAX_CLOCK_SKEW: Micros = Micros::from_millis(200);

/// The effect of a node restart on its region's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreFate {
    /// The store is external and keeps its data.
    Kept,
    /// The store was in the node's memory and is wiped.
    Lost,
}

/// A node stops, then restarts as a new incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restart {
    /// The node's index in [`Topology::nodes`].
    pub node: usize,
    /// When it dies.
    pub at: SimTime,
    /// The downtime, or `None` if the node never restarts.
    pub down: Option<Micros>,
    /// Whether the region's store survives.
    pub store: StoreFate,
    /// Whether the node shuts down gracefully, using part of its downtime to hand over its changes.
    pub is_graceful: bool,
    /// How far the wall clock lags true time after the restart.
    pub clock_back: Micros,
}

/// A process pause. Events queue up and are handled in a burst afterwards, while the monotonic clock keeps running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodePause {
    /// The node's index.
    pub node: usize,
    /// When the pause starts.
    pub at: SimTime,
    /// How long the pause lasts.
    pub duration: Micros,
}

/// The false claims that a lying node adds to its frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Claims {
    /// The maximum possible usage for each global limit in the frame.
    Used,
    /// The largest possible transfer to every other region.
    Granted,
}

/// A node sends false counts to other regions for a while (a Byzantine fault).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lie {
    /// The node's index.
    pub node: usize,
    /// The start time, inclusive.
    pub start: SimTime,
    /// The end time, exclusive.
    pub end: SimTime,
    /// The false claims.
    pub claims: Claims,
}

/// A period in which some calls to a region's store misbehave. The fractions sum to at most 1.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct StoreFault {
    /// The region's index.
    pub region: usize,
    /// The start time, inclusive.
    pub start: SimTime,
    /// The end time, exclusive.
    pub end: SimTime,
    /// The fraction of replies that arrive late.
    pub late: f64,
    /// The delay of late replies.
    pub late_by: Micros,
    /// The fraction of replies that are duplicated.
    pub twice: f64,
    /// The fraction of calls that get no reply. Half of them are still executed.
    pub never: f64,
    /// The fraction of calls whose execution and reply are both delayed.
    pub slow: f64,
    /// The mean delay of slow calls. It is exponentially distributed, so some miss the deadline.
    pub slow_by: Micros,
    /// The fraction of calls that fail immediately without being sent.
    pub gone: f64,
    /// The fraction of calls that the store rejects, as if read-only or out of memory.
    pub reject: f64,
}

/// A store loses data while its region's nodes keep running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreLoss {
    /// The region's index.
    pub region: usize,
    /// When the data is lost.
    pub at: SimTime,
    /// How far the store rolls back, as in a failover to a lagging replica. `None` wipes it.
    pub back: Option<Micros>,
    /// How long the region's first node keeps using the server that was replaced (split brain). Neither server gets
    /// the other's changes.
    pub lingers: Micros,
}

/// A clock that differs from true time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockFault {
    /// Skews a node's clocks in every incarnation: the wall clock, read at startup, by `offset`, and the monotonic
    /// clock's rate by `drift_ppm`.
    Node {
        /// The node's index.
        node: usize,
        /// In microseconds; negative is behind.
        offset: i64,
        /// In ppm; negative is slow.
        drift_ppm: i64,
    },
    /// Steps a store's clock by `offset` at `at`, and adds `drift_ppm` to its rate.
    Store {
        /// The region's index.
        region: usize,
        /// When the fault takes effect.
        at: SimTime,
        /// In microseconds; negative is behind.
        offset: i64,
        /// In ppm; negative is slow.
        drift_ppm: i64,
    },
}

/// Returns the µs that a clock drifting by `ppm` gains over `elapsed`.
pub fn drifted(elapsed: Micros, ppm: i64) -> i64 {
    // Most clocks do not drift, so skip the slow 128-bit division.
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
    /// Stores that lose data.
    pub store_losses: Vec<StoreLoss>,
    /// Clocks that are wrong.
    pub clocks: Vec<ClockFault>,
    /// Changes of the regions, in order.
    pub configs: Vec<RegionChange>,
}

/// An operator's update to the region list and weights.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionChange {
    /// When the rollout starts.
    pub at: SimTime,
    /// The new regions and weights.
    pub weights: RegionWeights,
    /// Regions that are permanently removed.
    pub gone: Vec<RegionNumber>,
}

impl Restart {
    /// Returns when the node restarts, or when it stops if it never does.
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

    /// Returns each fault's start and end. Every clock step is an instantaneous fault, since nodes adapt to a constant
    /// offset.
    fn spans(&self) -> impl Iterator<Item = (SimTime, SimTime)> {
        let restarts = self.restarts.iter().map(|r| (r.at, r.over()));
        let pauses = self.pauses.iter().map(|p| (p.at, p.at + p.duration));
        let lies = self.lies.iter().map(|l| (l.start, l.end));
        restarts.chain(pauses).chain(lies).chain(self.store_failures())
    }

    /// Returns when the last transient fault ends, including link faults.
    pub fn healed(&self, topology: &Topology) -> Option<SimTime> {
        let partitions = topology.partitions.iter().map(|partition| partition.end);
        let links = topology.link_faults.iter().map(|fault| fault.end);
        self.spans().map(|(_, end)| end).chain(partitions).chain(links).max()
    }

    /// Returns the periods in which a store fails, loses data or steps its clock.
    pub fn store_failures(&self) -> Vec<(SimTime, SimTime)> {
        let faults = self.store_faults.iter().map(|f| (f.start, f.end));
        let losses = self.store_losses.iter().map(|l| (l.at, l.at + l.lingers));
        let steps = self.clocks.iter().filter_map(|fault| match fault {
            ClockFault::Store { at, .. } if *at > SimTime(0) => Some((*at, *at)),
            _ => None,
        });
        faults.chain(losses).chain(steps).collect()
    }

    /// Returns the periods in which replication may be disrupted, including by link faults.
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
    fn store_clock_accumulates_steps_and_drift() {
        let clocks = vec![store(0, 0, 500, 100), store(0, 2_000_000, -1_500, 0)];
        let faults = ScenarioFaults { clocks, ..ScenarioFaults::default() };
        assert_eq!(faults.store_clock_error(0, SimTime(0)), 500);
        assert_eq!(faults.store_clock_error(0, SimTime(1_000_000)), 600);
        assert_eq!(faults.store_clock_error(0, SimTime(2_000_000)), -800);
        assert_eq!(faults.store_clock_error(1, SimTime(2_000_000)), 0);
    }

    #[test]
    fn drift_is_signed_ppm() {
        assert_eq!(drifted(Micros::from_secs(10), 200), 2_000);
        assert_eq!(drifted(Micros::from_secs(10), -200), -2_000);
    }
}

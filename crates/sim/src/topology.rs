//! Regions, their nodes and the latencies between them.

use tidegate_core::{
    ids::{NodeId, RegionName, RegionNumber},
    region_weights::RegionWeights,
    time::Micros,
};
use tidegate_model::latency::typical_round_trip;

use crate::queue::SimTime;

/// The round trip between two nodes of one region.
const INTRA_REGION_ROUND_TRIP: Micros = Micros::new(500);

/// Returns the default round-trip time between two regions.
pub fn default_round_trip(a: &str, b: &str) -> Micros {
    if a == b {
        return INTRA_REGION_ROUND_TRIP;
    }
    typical_round_trip(a, b)
}

/// One region of a topology.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionSpec {
    /// The region's name.
    pub name: RegionName,
    /// The number of nodes, at least 1.
    pub nodes: usize,
    /// The region's weight for `strict` limits.
    pub weight: u32,
}

/// A link's baseline jitter, loss and duplication.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LinkQuality {
    /// Uniform jitter, up to this fraction of the one-way delay.
    pub jitter: f64,
    /// The mean of an additional, exponentially distributed delay.
    pub jitter_tail: Micros,
    /// Share of frames lost.
    pub loss: f64,
    /// Share of frames that arrive twice.
    pub duplication: f64,
}

/// One end of a link fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeSelector {
    /// All nodes of a region.
    Region(usize),
    /// One node, by its index in [`Topology::nodes`].
    Node(usize),
}

/// One end of a link: a node and its region.
pub type LinkEnd = (usize, usize);

impl NodeSelector {
    /// Whether the selector matches a node.
    pub const fn holds(self, (node, region): LinkEnd) -> bool {
        match self {
            Self::Region(whole) => whole == region,
            Self::Node(one) => one == node,
        }
    }
}

/// A temporary one-way partition. A full partition needs one in each direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkPartition {
    /// The sender.
    pub from: NodeSelector,
    /// The receiver.
    pub to: NodeSelector,
    /// The start time, inclusive.
    pub start: SimTime,
    /// The end time, exclusive.
    pub end: SimTime,
}

impl LinkPartition {
    /// Whether it affects frames from one node to another.
    pub const fn concerns(&self, from: LinkEnd, to: LinkEnd) -> bool {
        self.from.holds(from) && self.to.holds(to)
    }
}

/// A period in which frames between the selected nodes are lost, delayed or corrupted.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LinkFault {
    /// The sender.
    pub from: NodeSelector,
    /// The receiver.
    pub to: NodeSelector,
    /// The start time, inclusive.
    pub start: SimTime,
    /// The end time, exclusive.
    pub end: SimTime,
    /// Share of frames lost.
    pub loss: f64,
    /// Share of frames that arrive twice.
    pub duplication: f64,
    /// Share of frames that are delayed so that they arrive out of order.
    pub reorder: f64,
    /// The maximum extra delay of a reordered frame.
    pub reorder_by: Micros,
    /// Share of frames corrupted in transit.
    pub corrupt: f64,
    /// A delay that is added to every frame.
    pub delay: Micros,
}

impl LinkFault {
    /// Whether this fault can delay replication.
    pub fn delays(&self) -> bool {
        self.loss > 0.0 || self.corrupt > 0.0 || self.reorder > 0.0 || self.delay > Micros::ZERO
    }
}

/// Regions, latencies and link faults.
#[derive(Debug, Clone)]
pub struct Topology {
    /// The regions, in scenario order.
    pub regions: Vec<RegionSpec>,
    /// A symmetric matrix of round-trip times by region index. The diagonal holds intra-region times.
    pub round_trips: Vec<Vec<Micros>>,
    /// The baseline quality of every link.
    pub quality: LinkQuality,
    /// One-way partitions.
    pub partitions: Vec<LinkPartition>,
    /// Links with faults.
    pub link_faults: Vec<LinkFault>,
}

impl Topology {
    /// Partitions a region from all others, in both directions.
    pub fn cut_off(&mut self, region: usize, start: SimTime, end: SimTime) {
        for other in (0..self.regions.len()).filter(|other| *other != region) {
            self.partitions.extend([(region, other), (other, region)].map(|(from, to)| {
                LinkPartition {
                    from: NodeSelector::Region(from),
                    to: NodeSelector::Region(to),
                    start,
                    end,
                }
            }));
        }
    }

    /// Returns the regions' weights for `strict` limits.
    ///
    /// # Panics
    ///
    /// Panics if the weights are invalid, which scenario validation rules out.
    pub fn split(&self) -> RegionWeights {
        RegionWeights::new(&self.weights()).expect("a scenario's weights were checked")
    }

    /// The number and the weight of each region.
    pub(crate) fn weights(&self) -> Vec<(RegionNumber, u32)> {
        self.regions.iter().map(|r| (RegionNumber::of(&r.name), r.weight)).collect()
    }

    /// Creates a topology with the default round-trip times.
    pub fn usual(regions: Vec<RegionSpec>, quality: LinkQuality) -> Self {
        let row = |a: &RegionSpec| {
            regions.iter().map(|b| default_round_trip(a.name.as_str(), b.name.as_str())).collect()
        };
        let round_trips = regions.iter().map(row).collect();
        let partitions = Vec::new();
        let link_faults = Vec::new();
        Self { regions, round_trips, quality, partitions, link_faults }
    }

    /// The region names, in order.
    pub fn region_names(&self) -> Vec<String> {
        self.regions.iter().map(|region| region.name.to_string()).collect()
    }

    /// Returns the index of the region with this name.
    pub fn region(&self, name: &str) -> Option<usize> {
        self.regions.iter().position(|region| region.name.as_str() == name)
    }

    /// Returns each node's region index and ID, in region order. Nodes are named `<region>-<k>`, counting from 0.
    pub fn nodes(&self) -> Vec<(usize, NodeId)> {
        let mut nodes = Vec::new();
        for (at, region) in self.regions.iter().enumerate() {
            for k in 0..region.nodes {
                let name = format!("{}-{k}", region.name);
                let id = NodeId::new(region.name.as_str(), &name)
                    .expect("the scenario checked that region names leave room for a number");
                nodes.push((at, id));
            }
        }
        nodes
    }

    /// Whether anything sent now from one node to another is dropped.
    pub fn is_partitioned(&self, from: LinkEnd, to: LinkEnd, now: SimTime) -> bool {
        self.partitions.iter().any(|partition| {
            partition.start <= now && now < partition.end && partition.concerns(from, to)
        })
    }

    /// Returns the first fault that affects a frame sent from `from` to `to` at `now`.
    pub fn fault(&self, from: LinkEnd, to: LinkEnd, now: SimTime) -> Option<&LinkFault> {
        self.link_faults.iter().find(|fault| {
            let hit = fault.from.holds(from) && fault.to.holds(to);
            hit && fault.start <= now && now < fault.end
        })
    }

    /// The longest round trip between two regions.
    pub fn longest_round_trip(&self) -> Micros {
        self.round_trips.iter().flatten().copied().max().unwrap_or(Micros::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Topology {
        let region = |name: &str| RegionSpec {
            name: RegionName::new(name).expect("a name"),
            nodes: 2,
            weight: 1,
        };
        let quality = LinkQuality {
            jitter: 0.2,
            jitter_tail: Micros::from_millis(3),
            loss: 0.0,
            duplication: 0.0,
        };
        Topology::usual(vec![region("us-east"), region("us-west"), region("eu-west")], quality)
    }

    #[test]
    fn default_round_trips_are_symmetric() {
        let topology = three();
        assert_eq!(topology.round_trips[0][1], Micros::from_millis(65));
        assert_eq!(topology.round_trips[1][0], Micros::from_millis(65));
        assert_eq!(topology.round_trips[2][1], Micros::from_millis(130));
        assert_eq!(topology.longest_round_trip(), Micros::from_millis(130));
        assert_eq!(default_round_trip("ap", "eu"), Micros::from_millis(180));
        assert_eq!(default_round_trip("mars", "eu"), Micros::from_millis(100));
    }

    #[test]
    fn nodes_are_named_after_their_region() {
        let names: Vec<_> = three().nodes().iter().map(|(_, id)| id.to_string()).collect();
        assert_eq!(names[0], "us-east/us-east-0");
        assert_eq!(names[5], "eu-west/eu-west-1");
    }

    #[test]
    fn partition_respects_direction_and_period() {
        let mut topology = three();
        let (from, to) = (NodeSelector::Region(0), NodeSelector::Node(3));
        topology.partitions.push(LinkPartition { from, to, start: SimTime(10), end: SimTime(20) });
        let east = (1, 0);
        let west = (3, 1);
        let sibling = (2, 1);
        assert!(!topology.is_partitioned(east, west, SimTime(9)));
        assert!(topology.is_partitioned(east, west, SimTime(10)));
        assert!(!topology.is_partitioned(east, west, SimTime(20)));
        assert!(!topology.is_partitioned(west, east, SimTime(15)));
        assert!(!topology.is_partitioned(east, sibling, SimTime(15)));
    }
}

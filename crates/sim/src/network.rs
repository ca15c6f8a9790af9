//! Simulated links, which carry encoded frames and may delay, drop or duplicate them.
//!
//! A link connects two incarnations. If one dies or a partition lasts too long, the link breaks and all frames in
//! flight are lost. Each end finds out only when a real node would: after an idle timeout, or when the peer's next
//! incarnation connects.

use tidegate_core::time::Micros;

use crate::{
    queue::SimTime,
    rng::RandomStream,
    topology::{LinkEnd, Topology},
};

/// The idle timeout after which an endpoint closes the link.
pub(crate) const MAX_SILENCE: Micros = Micros::from_secs(3);
/// QUIC's overhead per packet, in bytes of UDP payload, excluding handshakes.
///
/// Measured between two nodes on quinn 0.11 with production settings, 35 to 41 ms one-way latency, and frames of 40 to
/// 1,100 bytes in both directions every 50 ms. It is both ends' total UDP payload per frame, minus the frame itself: 39
/// bytes when acknowledgements piggyback on frames, 66 when they need their own packets, and 53 averaged over all timer
/// phases. Frame intervals of 20, 100 and 250 ms give 42, 57 and 68 bytes.
///
/// The short header and connection ID take 9 bytes, the packet number 2, the AEAD tag 16, the stream frame header 5 to
/// 7, and the stream kind 1. The rest is acknowledgements.
const QUIC_BYTES_PER_PACKET: u64 = 53;
/// Frame bytes per packet. Longer frames span several packets.
const PACKET_BYTES: u64 = 1_400;

/// The UDP payload of a frame of this many bytes.
const fn udp_payload(frame: u64) -> u64 {
    let packets = if frame == 0 { 1 } else { frame.div_ceil(PACKET_BYTES) };
    frame + packets * QUIC_BYTES_PER_PACKET
}

/// The time between two attempts to connect.
pub(crate) const REDIAL: Micros = Micros::from_millis(200);

/// One pair of nodes.
#[derive(Debug)]
pub(crate) struct SimLink {
    /// The two nodes, the lower index first.
    pub ends: [usize; 2],
    /// Increases when the link is connected or broken: frames of an earlier epoch are lost.
    pub epoch: u64,
    /// Whether frames pass.
    pub up: bool,
    /// For each end, the peer incarnation that it believes it is connected to.
    pub believes: [Option<usize>; 2],
    /// Per-sender random streams. Baseline link quality and faults use separate streams, so that adding a fault does
    /// not perturb the baseline.
    random: [[RandomStream; 2]; 2],
}

/// All links, and their traffic.
#[derive(Debug)]
pub(crate) struct SimNetwork {
    topology: Topology,
    region_of: Vec<usize>,
    links: Vec<SimLink>,
    /// UDP payload of frames sent from one region to another, as QUIC would carry them.
    pub bytes_between_regions: u64,
}

/// When a sent frame arrives: never, once or twice.
pub(crate) type Arrivals = [Option<SimTime>; 2];

/// The fate of a sent frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameDelivery {
    /// When it arrives.
    pub arrivals: Arrivals,
    /// Whether the frame is corrupted in transit.
    pub corrupt: bool,
}

impl SimNetwork {
    /// A network whose links are all down.
    pub(crate) fn new(topology: Topology, seed: u64) -> Self {
        let region_of: Vec<usize> = topology.nodes().iter().map(|(region, _)| *region).collect();
        let mut links = Vec::new();
        for b in 0..region_of.len() {
            for a in 0..b {
                let random = ["link", "link-fault"].map(|purpose| {
                    [(a, b), (b, a)]
                        .map(|(x, y)| RandomStream::new(seed, purpose, (x as u64) << 32 | y as u64))
                });
                let ends = [a, b];
                links.push(SimLink { ends, epoch: 0, up: false, believes: [None; 2], random });
            }
        }
        Self { topology, region_of, links, bytes_between_regions: 0 }
    }

    /// How many links there are.
    pub(crate) fn len(&self) -> usize {
        self.links.len()
    }

    /// The link with this index.
    pub(crate) fn link(&mut self, at: usize) -> &mut SimLink {
        &mut self.links[at]
    }

    /// The index of the link between two nodes.
    pub(crate) fn between(&self, x: usize, y: usize) -> usize {
        let (a, b) = (x.min(y), x.max(y));
        b * (b - 1) / 2 + a
    }

    /// The indices of a node's links.
    pub(crate) fn of_node(&self, node: usize) -> Vec<usize> {
        (0..self.links.len()).filter(|at| self.links[*at].ends.contains(&node)).collect()
    }

    /// The round trip of a link without jitter.
    pub(crate) fn round_trip(&self, at: usize) -> Micros {
        let [x, y] = self.links[at].ends.map(|end| self.region_of[end]);
        self.topology.round_trips[x][y]
    }

    /// Whether a link is free of partitions in both directions.
    pub(crate) fn is_unpartitioned(&self, at: usize, now: SimTime) -> bool {
        let [x, y] = self.ends(at);
        !self.topology.is_partitioned(x, y, now) && !self.topology.is_partitioned(y, x, now)
    }

    /// Both ends of a link, with their regions.
    pub(crate) fn ends(&self, at: usize) -> [LinkEnd; 2] {
        self.links[at].ends.map(|node| (node, self.region_of[node]))
    }

    /// Breaks a link, dropping all frames in flight.
    pub(crate) fn break_link(&mut self, at: usize) {
        let link = &mut self.links[at];
        link.up = false;
        link.epoch += 1;
    }

    /// Sends a frame of `bytes` bytes over a link that is up.
    pub(crate) fn send(
        &mut self,
        from: usize,
        to: usize,
        bytes: usize,
        now: SimTime,
    ) -> FrameDelivery {
        let (x, y) = (self.region_of[from], self.region_of[to]);
        if x != y {
            self.bytes_between_regions += udp_payload(bytes as u64);
        }
        let quality = self.topology.quality;
        let half = self.topology.round_trips[x][y].0 as f64 / 2.0;
        let at = self.between(from, to);
        let side = usize::from(from > to);
        let [random, faulty] = &mut self.links[at].random;
        let random = &mut random[side];
        let faulty = &mut faulty[side];
        // Every frame draws the same number of random values, so that one more loss changes nothing after it.
        let mut lost = random.fraction() < quality.loss;
        let mut twice = random.fraction() < quality.duplication;
        let mut delay = || {
            let jitter = half * quality.jitter * random.fraction();
            Micros((half + jitter + random.exponential(quality.jitter_tail.0 as f64)) as u64)
        };
        let (mut first, mut second) = (now + delay(), now + delay());
        let mut corrupt = false;
        if let Some(fault) = self.topology.fault((from, x), (to, y), now) {
            lost |= faulty.fraction() < fault.loss;
            twice |= faulty.fraction() < fault.duplication;
            corrupt = faulty.fraction() < fault.corrupt;
            let overtaken = faulty.fraction() < fault.reorder;
            let by = Micros((faulty.fraction() * fault.reorder_by.0 as f64) as u64);
            first = first + fault.delay + if overtaken { by } else { Micros::ZERO };
            second = second + fault.delay;
        }
        if lost || self.topology.is_partitioned((from, x), (to, y), now) {
            return FrameDelivery { arrivals: [None, None], corrupt };
        }
        FrameDelivery { arrivals: [Some(first), twice.then_some(second)], corrupt }
    }

    /// Changes the bytes of a corrupt frame.
    pub(crate) fn mangle(&mut self, from: usize, to: usize, bytes: &[u8]) -> Vec<u8> {
        let at = self.between(from, to);
        let random = &mut self.links[at].random[1][usize::from(from > to)];
        let mut mangled = bytes.to_vec();
        match random.below(4) {
            0 => mangled.truncate(random.below(bytes.len() as u64) as usize),
            1 => mangled = (0..random.below(200)).map(|_| random.below(256) as u8).collect(),
            2 => mangled.extend((0..1 + random.below(20)).map(|_| random.below(256) as u8)),
            _ => {
                for _ in 0..1 + random.below(8) {
                    let index = random.below(mangled.len() as u64) as usize;
                    if let Some(byte) = mangled.get_mut(index) {
                        *byte ^= 1 << random.below(8);
                    }
                }
            }
        }
        mangled
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::ids::RegionName;

    use super::*;
    use crate::topology::{LinkFault, LinkPartition, LinkQuality, NodeSelector, RegionSpec};

    fn network(loss: f64, duplication: f64) -> SimNetwork {
        let region = |name: &str| RegionSpec {
            name: RegionName::new(name).expect("a name"),
            nodes: 2,
            weight: 1,
        };
        let quality =
            LinkQuality { jitter: 0.2, jitter_tail: Micros::from_millis(3), loss, duplication };
        let mut topology =
            Topology::usual(vec![region("us-east"), region("us-west"), region("eu-west")], quality);
        let (from, to) = (NodeSelector::Region(0), NodeSelector::Region(1));
        topology.partitions.push(LinkPartition {
            from,
            to,
            start: SimTime(1_000),
            end: SimTime(2_000),
        });
        topology.link_faults.push(LinkFault {
            from: NodeSelector::Node(0),
            to: NodeSelector::Region(2),
            start: SimTime(5_000),
            end: SimTime(6_000),
            loss: 0.2,
            duplication: 0.3,
            reorder: 0.5,
            reorder_by: Micros::from_secs(2),
            corrupt: 0.1,
            delay: Micros::from_secs(1),
        });
        SimNetwork::new(topology, 7)
    }

    #[test]
    fn every_node_pair_has_link() {
        let mut network = network(0.0, 0.0);
        assert_eq!(network.len(), 15);
        for b in 0..6 {
            for a in 0..b {
                let at = network.between(b, a);
                assert_eq!(network.link(at).ends, [a, b]);
            }
        }
        assert_eq!(network.of_node(3).len(), 5);
        assert_eq!(network.ends(network.between(0, 4)), [(0, 0), (4, 2)]);
    }

    #[test]
    fn delay_is_half_round_trip_plus_jitter() {
        let mut network = network(0.0, 0.0);
        let mut sum = 0;
        for _ in 0..10_000 {
            let [Some(at), None] = network.send(0, 2, 10, SimTime(0)).arrivals else {
                panic!("once")
            };
            assert!(at.0 >= 32_500, "{at:?}");
            sum += at.0;
        }
        let mean = sum as f64 / 10_000.0;
        assert!((mean - (32_500.0 * 1.1 + 3_000.0)).abs() < 200.0, "{mean}");
        assert_eq!(network.bytes_between_regions, 630_000);
    }

    #[test]
    fn counts_cross_region_bytes_with_packet_overhead() {
        let mut network = network(0.0, 0.0);
        network.send(0, 1, 500, SimTime(0));
        assert_eq!(network.bytes_between_regions, 0);
        network.send(0, 2, 2_900, SimTime(0));
        assert_eq!(network.bytes_between_regions, 2_900 + 3 * QUIC_BYTES_PER_PACKET);
    }

    #[test]
    fn one_way_partition_drops_all_frames() {
        let mut network = network(0.0, 0.0);
        assert_eq!(network.send(0, 2, 1, SimTime(1_500)).arrivals, [None, None]);
        assert!(network.send(2, 0, 1, SimTime(1_500)).arrivals[0].is_some());
        assert!(!network.is_unpartitioned(network.between(0, 2), SimTime(1_500)));
        assert!(network.is_unpartitioned(network.between(0, 4), SimTime(1_500)));
        assert!(network.send(0, 2, 1, SimTime(2_000)).arrivals[0].is_some());
    }

    #[test]
    fn drops_and_duplicates_at_configured_rates() {
        let mut network = network(0.25, 0.1);
        let sent: Vec<_> =
            (0..10_000).map(|_| network.send(0, 2, 1, SimTime(0)).arrivals).collect();
        let lost = sent.iter().filter(|a| a[0].is_none()).count();
        let doubled = sent.iter().filter(|a| a[1].is_some()).count();
        assert!((2_300..2_700).contains(&lost), "{lost}");
        assert!((650..850).contains(&doubled), "{doubled}");
    }

    #[test]
    fn loss_does_not_affect_other_delays() {
        let mut calm = network(0.0, 0.0);
        let mut stormy = network(0.5, 0.0);
        for _ in 0..100 {
            let sure = calm.send(0, 2, 1, SimTime(0));
            let perhaps = stormy.send(0, 2, 1, SimTime(0));
            assert!(perhaps.arrivals[0].is_none() || perhaps == sure);
        }
    }

    #[test]
    fn link_fault_respects_rates_direction_and_period() {
        let mut network = network(0.0, 0.0);
        let during = SimTime(5_500);
        let fates: Vec<_> = (0..10_000).map(|_| network.send(0, 4, 1, during)).collect();
        let share =
            |test: &dyn Fn(&FrameDelivery) -> bool| fates.iter().filter(|f| test(f)).count();
        assert!((1_850..2_150).contains(&share(&|f| f.arrivals[0].is_none())));
        assert!((900..1_100).contains(&share(&|f| f.corrupt)));
        // Of the four fifths that arrive, three tenths arrive twice, and half come later than the rest.
        assert!((2_250..2_550).contains(&share(&|f| f.arrivals[1].is_some())));
        let late = during + Micros::from_millis(1_100);
        assert!((3_500..4_100).contains(&share(&|f| f.arrivals[0].is_some_and(|at| at > late))));
        assert!(
            share(&|f| f.arrivals[0].is_some_and(|at| at < during + Micros::from_secs(1))) == 0
        );
        for (from, to, at) in [(4, 0, 5_500), (1, 4, 5_500), (0, 4, 6_000)] {
            let fate = network.send(from, to, 1, SimTime(at));
            assert!(!fate.corrupt && fate.arrivals[1].is_none(), "{from} to {to}");
            assert!(fate.arrivals[0].is_some_and(|a| a < SimTime(at) + Micros::from_millis(400)));
        }
    }

    #[test]
    fn mangle_changes_bytes() {
        let mut network = network(0.0, 0.0);
        let bytes: Vec<u8> = (0..100).collect();
        let same = (0..1_000).filter(|_| network.mangle(0, 2, &bytes) == bytes).count();
        assert!(same < 50, "{same}: bits may flip back, but seldom");
    }
}

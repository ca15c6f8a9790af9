//! A peer with a certificate that sends well-formed frames and queries with extreme numbers.
//!
//! It writes them by hand, as specified in `docs/how-it-works/wire.md`.

use bincode::Encode;
use quinn::Connection;
use tidegate_core::{
    ids::{Caller, RegionName, RegionNumber},
    policy::{Algorithm, Limit, Policy, PolicySet},
    region_weights::MAX_WEIGHT,
    store::MAX_COUNT,
    time::{CalendarUnit, ClusterTime},
};
use tidegate_tests::{
    SOON,
    raw_client::{self, RawClient, introduce},
};
use tokio::time::timeout;

use super::{Fixture, requests::attributes, rng::FuzzRng, sources};

/// The cluster's regions, plus an unknown one.
const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// Frames and queries sent per connection.
const FRAMES: u64 = 60;
const QUERIES: usize = 15;

fn bytes(value: impl Encode) -> Vec<u8> {
    bincode::encode_to_vec(value, bincode::config::standard()).expect("a vector takes all bytes")
}

fn number_of(region: &str) -> u32 {
    RegionNumber::of(&RegionName::new(region).expect("a name")).0
}

/// Generates forged peer messages.
struct Forger<'a> {
    rng: &'a mut FuzzRng,
    /// The active policies, and a different set with the same names.
    sets: [&'a PolicySet; 2],
    /// The receiver's cluster time, in µs.
    now: u64,
    /// The store epoch.
    epoch: u64,
    /// The destination region for changes.
    to: &'a str,
    /// Whether to also forge clocks and region configuration, after which most changes have no effect.
    is_drastic: bool,
}

impl Forger<'_> {
    fn time(&mut self) -> u64 {
        let any = self.rng.wide();
        let distance = self.rng.pick(&[0, 1_000, 3_000_000_000]);
        self.rng.pick(&[self.now - distance, self.now + distance, any])
    }

    fn epoch(&mut self) -> u64 {
        let any = self.rng.wide();
        self.rng.pick(&[0, self.epoch, self.epoch + 1, any])
    }

    fn epoch_tag(&mut self) -> u32 {
        self.rng.pick(&[0, 0, 1, u32::MAX, (self.epoch % u64::from(u32::MAX)) as u32 + 1])
    }

    fn region(&mut self) -> u32 {
        number_of(self.rng.pick(&REGIONS))
    }

    /// Picks a caller that client requests also use, with its policy and one limit.
    fn subject(&mut self) -> ([u8; 16], Policy, Limit) {
        let set = self.sets[usize::from(self.rng.one_in(5))];
        let policy = self.rng.pick(&set.policies[1..]);
        let owned = attributes(self.rng, &policy);
        let borrowed = owned.each_ref().map(|(name, value)| (*name, &**value));
        let caller = policy.caller(&raw_client::secret(), &borrowed).to_bytes();
        (caller, (*policy).clone(), self.rng.pick(&policy.limits))
    }

    /// Encodes a limit, usually with its real size and the current window.
    fn limit(&mut self, limit: &Limit) -> Vec<u8> {
        let current = limit.window.id_at(ClusterTime(self.now)).0;
        let any = self.rng.count();
        let window_id = self.rng.pick(&[current, current, current, current - 1, current + 1, any]);
        let sizes = [limit.quota, limit.capacity()];
        wire_limit(
            limit,
            window_id,
            sizes.map(|own| if self.rng.one_in(4) { self.rng.count() } else { own }),
        )
    }

    fn changes(&mut self) -> Vec<u8> {
        let (caller, _, limit) = self.subject();
        let head = bytes((number_of(self.to), self.time(), 0_u8, caller, 1_u8));
        let used = self.rng.around(limit.capacity());
        let weight = self.rng.wide();
        let drains = self.rng.wide();
        let change = match self.rng.below(4) {
            0 => bytes(([2, self.epoch_tag(), 3, 0, 0], used, weight)),
            1 => bytes(([2, self.epoch_tag(), 4, 0, 0], used, weight, drains)),
            _ => {
                let entries: Vec<_> = (0..self.rng.below(5)).map(|_| self.entry(&limit)).collect();
                bytes(([5_u8, 0], self.rng.one_in(2), weight, drains, entries))
            }
        };
        [head, self.limit(&limit), change].concat()
    }

    fn entry(&mut self, limit: &Limit) -> (u32, u32, [u64; 4], Option<(u32, u64)>) {
        let [used, refunded, denied, given] = [(); 4]
            .map(|()| if self.rng.one_in(3) { 0 } else { self.rng.around(limit.capacity()) });
        let region = self.region();
        let recipient = self.region();

        if given > 0 && recipient != region {
            return (region, self.epoch_tag(), [0; 4], Some((recipient, given)));
        }
        let at = self.time().min(MAX_COUNT);
        (region, self.epoch_tag(), [used, refunded.min(used), denied, at], None)
    }

    fn node_report(&mut self) -> Vec<u8> {
        let links = self.rng.list(3, |rng| {
            let name = rng.pick(&REGIONS);
            let delay = rng.one_in(2).then(|| rng.wide());
            (number_of(name), name, delay, rng.narrow(), rng.one_in(2))
        });
        let epoch = self.epoch();
        let has_left = self.rng.one_in(8);
        let is_busy = !has_left;
        bytes((epoch, has_left, is_busy, self.rng.narrow(), self.rng.wide(), links))
    }

    fn announcement(&mut self) -> Vec<u8> {
        let config = (self.rng.wide(), self.rng.one_in(2), self.rng.wide(), self.rng.wide());
        let [stored, requested, confirmed] =
            [(); 3].map(|()| self.rng.one_in(2).then(|| self.rng.wide()));
        let unused_from = self.rng.one_in(2).then(|| self.time());
        let restore = (self.rng.narrow() as u16, self.epoch(), self.rng.one_in(2));

        let [is_ready, awaits_resync, is_lossless] = [(); 3].map(|()| self.rng.one_in(2));
        let store = (is_ready, awaits_resync, stored, unused_from, vec![restore], is_lossless);
        bytes((config, store, requested, confirmed))
    }

    fn regions(&mut self) -> Vec<u8> {
        let names = &REGIONS[..=self.rng.below(3)];
        let gone = if self.rng.one_in(3) { self.region().to_string() } else { String::new() };
        let oldest_share = format!("{}={}", self.region(), self.rng.pick(&[0, 1, 1_000_000]));
        let mut fields = vec![self.rng.wide().to_string(), names.join(","), gone, oldest_share];

        for _ in 0..=self.rng.below(3) {
            let weight =
                |name: &&str| format!("{}={}", number_of(name), self.rng.pick(&[1, MAX_WEIGHT]));
            let weights: Vec<_> = names.iter().map(weight).collect();
            let agreed = if self.rng.one_in(2) { self.time().to_string() } else { String::new() };
            fields.push(format!("{}:{agreed}:{}", self.time(), weights.join(",")));
        }
        bytes(fields.join(";"))
    }

    /// A frame with a section of any kind.
    fn frame(&mut self) -> Vec<u8> {
        let (kind, payload) = match self.rng.below(if self.is_drastic { 16 } else { 12 }) {
            0 => (2, bytes(self.rng.list(4, FuzzRng::wide))),
            1 => (4, self.node_report()),
            2 | 3 => {
                let (caller, _, limit) = self.subject();
                let [total, unit] = [(); 2].map(|()| self.rng.around(limit.capacity()));
                let request = bytes((total, unit, self.rng.one_in(2)));
                (6, [caller.to_vec(), self.limit(&limit), request].concat())
            }
            12 | 13 => {
                let store = self.rng.one_in(2).then(|| (self.time(), self.rng.wide() >> 40));
                (3, bytes((self.time(), self.rng.one_in(2), store)))
            }
            14 => (5, self.announcement()),
            15 => (7, self.regions()),
            _ => (1, self.changes()),
        };
        let echo = self.rng.one_in(2).then(|| [self.rng.narrow() >> 20, self.rng.narrow()]);
        frame((self.rng.wide(), self.rng.narrow(), echo), kind, &payload)
    }

    /// A query of any kind.
    fn query(&mut self) -> Vec<u8> {
        let (caller, policy, limit) = self.subject();
        let at = self.time();
        let rng = &mut *self.rng;
        let id = limit.id.0;
        let (name, body) = match rng.below(if self.is_drastic { 9 } else { 8 }) {
            0 => ("candidates", bytes((id, rng.below(4), rng.narrow()))),
            1 => ("callers", bytes((rng.list(20, |_| id), rng.list(20, |_| caller)))),
            2 if rng.one_in(8) => ("search", bytes((rng.pick(&sources::USERS), rng.one_in(2)))),
            2 | 3 => {
                let (window, began, parts) = (rng.below(2), rng.wide(), (rng.wide(), rng.wide()));
                (
                    "slice",
                    bytes((
                        &*policy.name,
                        id,
                        window,
                        began,
                        parts,
                        rng.list(3, |_| Caller::from_bytes(caller)),
                    )),
                )
            }
            4 => ("traffic", Vec::new()),
            5 | 6 => {
                let anchor = |rng: &mut FuzzRng| {
                    rng.pick(&[None, Some([1_u8, 1]), Some([12, 31]), Some([2, 30])])
                };
                (
                    "resets",
                    bytes(rng.list(3, |rng| (at, Caller::from_bytes(caller), id, anchor(rng)))),
                )
            }
            7 => ("config_progress", Vec::new()),
            _ => {
                let weights = rng.list(3, |rng| (rng.pick(&REGIONS), rng.narrow() >> 20));
                ("propose_regions", bytes((rng.wide(), weights)))
            }
        };
        let every_node = rng.one_in(4).then(|| std::time::Duration::from_secs(rng.wide()));
        bytes((self.to, name, body, rng.one_in(2), every_node))
    }
}

/// A message with a single-section frame. The header contains the frame number, a timestamp and an echo.
fn frame(header: (u64, u32, Option<[u32; 2]>), kind: u8, payload: &[u8]) -> Vec<u8> {
    const FRAME: u8 = 1;
    const VERSION: u8 = 5;
    bytes((FRAME, VERSION, header, kind, payload))
}

fn wire_limit(limit: &Limit, window_id: u64, [quota, burst]: [u64; 2]) -> Vec<u8> {
    let window = match limit.window.unit() {
        None => bytes((0_u8, limit.window.nominal_length().0)),
        Some((unit, zone)) => {
            let index =
                CalendarUnit::ALL.iter().position(|one| *one == unit).expect("it is a unit");
            bytes((index + if limit.window.is_anchored() { 3 } else { 1 }, zone.name()))
        }
    };
    let counting: u8 = match limit.algorithm {
        _ if limit.is_strict() => 3,
        Algorithm::SlidingWindow => 1,
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => 2,
        _ => 0,
    };
    [bytes(limit.id.0), window, bytes((window_id, quota, counting, burst))].concat()
}

async fn send(connection: &Connection, message: &[u8]) {
    let mut stream = connection.open_uni().await.expect("the peer stays connected");
    stream.write_all(message).await.expect("the node reads");
    stream.finish().expect("the stream is open");
}

impl Fixture {
    /// Connects to a node as a new peer in `region`, and sends random messages. The node must accept every frame.
    pub(super) async fn visit(&mut self, name: &str, region: &str, is_drastic: bool) {
        let node = self.cluster.node(name).clone();
        if self.cluster.nodes_in(region).is_empty() {
            crate::callers::command(&node, &format!("cluster regions --add {region} --wait 1ms"))
                .await;
        }
        let site = self.cluster.site();
        let peer = site.spec(region, &format!("peer-{}", self.version));
        let client = RawClient::with_certificate(&site.home().join("ca/ca.pem"), &peer.certificate);
        let port = node.cluster.rsplit(':').next().and_then(|port| port.parse().ok());
        let connection = client.connect(port.expect("a port")).await.expect("the node listens");
        let _hello = introduce(&connection, region, &peer.node).await;

        let clock = &node.usages(&[("probe", "clock")]).await.expect("the store answers")[0];
        let now = 1_000 * clock["window_id"].as_u64().expect("a number");
        let epoch = self.cluster.redis("eu").epochs().await.into_values().next().expect("a marker");
        let others =
            PolicySet::parse(&sources::policies(&mut self.rng, 0)).expect("they are valid");
        // A sibling relays changes destined for another region.
        let to = REGIONS[usize::from((node.region == "us") != (node.region == region))];
        let mut forger =
            Forger { rng: &mut self.rng, sets: [&self.set, &others], now, epoch, to, is_drastic };
        let mut frames: Vec<_> = (1..FRAMES).map(|_| forger.frame()).collect();
        let queries: Vec<_> = (0..QUERIES).map(|_| forger.query()).collect();

        // Send one normal change to prove that the forged caller and limit IDs match the real ones.
        let probe = &self.set.policies[0];
        let attributes = [("probe", &*peer.node)];
        let caller = probe.caller(&raw_client::secret(), &attributes);
        let limit = &probe.limits[1];
        let head = bytes((number_of(to), now, 0_u8, caller.to_bytes(), 1_u8));
        let limit = wire_limit(limit, limit.window.id_at(ClusterTime(now)).0, [limit.quota, 0]);
        frames
            .insert(0, frame((1, 0, None), 1, &[head, limit, vec![2, 1, 3, 0, 0, 7, 0]].concat()));

        for frame in frames {
            send(&connection, &frame).await;
        }
        let labels = format!(r#"region="{region}",node="{}",direction="received""#, peer.node);
        node.metric_reaches(&format!("tidegate_peer_frames_total{{{labels}}}"), FRAMES as f64)
            .await;
        for query in queries {
            let (mut send, mut receive) = connection.open_bi().await.expect("a stream");
            send.write_all(&query).await.expect("the node reads");
            send.finish().expect("the stream is open");
            let response = timeout(SOON, receive.read_to_end(1 << 20)).await;
            let response = response.expect("the node does not hang").expect("the node responds");
            self.count("queries", u64::from(response.first() == Some(&0)));
        }
        self.count("merged probes", u64::from(node.used(&attributes).await == Ok(7)));
        // Some reports show only while their sender is connected.
        self.read_status(&node).await;
        connection.close(0_u8.into(), b"");
    }
}

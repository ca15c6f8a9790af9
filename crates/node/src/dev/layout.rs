//! The nodes of a local cluster and their ports. It is a pure function of the arguments.

use std::{
    fmt,
    net::{Ipv4Addr, SocketAddrV4},
};

use anyhow::{anyhow, bail};
use tidegate_core::ids::NodeId;

use super::arguments::{Dev, StoreChoice};
use crate::cli::commands::without_credentials;

/// More regions would overlap with the next node's port range.
const MAX_REGIONS: usize = 10;

/// One node of the cluster, and its four ports on the loopback address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeLayout {
    pub(super) id: NodeId,
    pub(super) http: SocketAddrV4,
    /// For Envoy's services.
    pub(super) grpc: SocketAddrV4,
    pub(super) admin: SocketAddrV4,
    /// UDP.
    pub(super) cluster: SocketAddrV4,
    /// Seed node addresses.
    pub(super) seeds: Vec<SocketAddrV4>,
}

/// The store of one region.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum DevStore {
    /// In the node.
    Memory,
    /// A Redis that `dev` starts on this port of the loopback address.
    SpawnedRedis(SocketAddrV4),
    /// An existing Redis server.
    ExternalRedis {
        /// The server URL.
        url: String,
        /// The prefix of the region's keys: two regions may share one server.
        namespace: String,
    },
}

impl DevStore {
    /// Returns the name used in the ready line: `memory`, or the URL without credentials.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Memory => "memory".into(),
            Self::SpawnedRedis(address) => format!("redis://{address}/0"),
            Self::ExternalRedis { url, .. } => without_credentials(url),
        }
    }
}

/// Omits credentials.
impl fmt::Debug for DevStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}

/// One region: a name, a store, nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RegionLayout {
    pub(super) name: String,
    pub(super) store: DevStore,
    pub(super) nodes: Vec<NodeLayout>,
}

/// Lays out the requested cluster, or returns why that is impossible.
pub(super) fn regions(args: &Dev) -> anyhow::Result<Vec<RegionLayout>> {
    reject_contradictions(args)?;
    let mut regions =
        (0..args.regions.len()).map(|index| region(args, index)).collect::<Result<Vec<_>, _>>()?;
    let seeds: Vec<_> = regions.iter().map(|region| region.nodes[0].cluster).collect();
    let neighbour = regions[0].nodes.get(1).map(|node| node.cluster);
    for node in regions.iter_mut().flat_map(|region| &mut region.nodes) {
        // Every node uses the first as its seed. The first uses a node in another region, so that it can rejoin after a
        // restart.
        let seed = if node.cluster == seeds[0] {
            seeds.get(1).copied().or(neighbour)
        } else {
            Some(seeds[0])
        };
        node.seeds = seed.into_iter().collect();
    }
    Ok(regions)
}

fn reject_contradictions(args: &Dev) -> anyhow::Result<()> {
    let names = &args.regions;
    if names.len() > MAX_REGIONS {
        let count = names.len();
        bail!("--regions names {count} regions; a local cluster has at most {MAX_REGIONS}");
    }
    if let Some(twice) = names.iter().enumerate().find(|(i, name)| names[..*i].contains(name)) {
        bail!("--regions names `{}` twice", twice.1);
    }
    if args.nodes_per_region > 1 && args.store == StoreChoice::Memory {
        bail!(
            "--nodes-per-region above 1 needs --store redis: the nodes of a region share one store, \
             and a memory store is inside one node"
        );
    }
    let urls = args.redis_url.len();
    if urls > 0 && args.store == StoreChoice::Memory {
        bail!("--redis-url needs --store redis");
    }
    if urls > 0 && urls != names.len() {
        bail!(
            "--redis-url names {urls} stores for {} regions; it takes one per region, in their order",
            names.len()
        );
    }
    Ok(())
}

fn region(args: &Dev, index: usize) -> anyhow::Result<RegionLayout> {
    let name = &args.regions[index];
    let own = loopback(args.base_port, 0, index, 4)?;
    let store = match (args.store, args.redis_url.get(index)) {
        (StoreChoice::Memory, _) => DevStore::Memory,
        (StoreChoice::Redis, None) => DevStore::SpawnedRedis(own),
        (StoreChoice::Redis, Some(url)) => {
            // Each run has a new cluster secret, so it cannot use a namespace that an earlier run has claimed.
            let namespace = format!("tidegate-{index}-{:08x}", rand::random::<u32>());
            DevStore::ExternalRedis { url: url.0.clone(), namespace }
        }
    };
    let nodes = (0..args.nodes_per_region).map(|number| node_layout(args, index, number));
    Ok(RegionLayout { name: name.clone(), store, nodes: nodes.collect::<Result<_, _>>()? })
}

fn node_layout(args: &Dev, index: usize, number: u16) -> anyhow::Result<NodeLayout> {
    let region = &args.regions[index];
    let id = NodeId::new(region, &format!("{region}-{number}"))
        .map_err(|error| anyhow!("--regions: {error}"))?;
    let port = |offset| loopback(args.base_port, number, index, offset);
    let http = port(0)?;
    let grpc = port(1)?;
    let admin = port(2)?;
    let cluster = port(3)?;
    Ok(NodeLayout { id, http, grpc, admin, cluster, seeds: Vec::new() })
}

/// Port `base + 100 * node + 10 * region + offset`.
fn loopback(base: u16, node: u16, region: usize, offset: u16) -> anyhow::Result<SocketAddrV4> {
    let port = usize::from(base) + 100 * usize::from(node) + 10 * region + usize::from(offset);
    let port = u16::try_from(port).map_err(|_| {
        anyhow!(
            "--base-port {base} is too high: this cluster would need port {port}, and ports end at \
             65535"
        )
    })?;
    Ok(SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{Arguments, Command};

    fn parsed(arguments: &str) -> Dev {
        let words = "tidegate dev --policies p.toml".split(' ').chain(arguments.split(' '));
        match Arguments::try_parse_from(words).expect("fits the tree").command {
            Command::Dev(dev) => dev,
            other => panic!("not dev: {other:?}"),
        }
    }

    fn rejection(arguments: &str) -> String {
        regions(&parsed(arguments)).expect_err("contradicts itself").to_string()
    }

    #[test]
    fn ports_follow_region_and_node() {
        let laid =
            regions(&parsed("--regions eu,us --store redis --nodes-per-region 2")).expect("fits");
        let us_1 = &laid[1].nodes[1];
        assert_eq!(us_1.id.to_string(), "us/us-1");
        let ports = [us_1.http, us_1.grpc, us_1.admin, us_1.cluster].map(|at| at.port());
        assert_eq!(ports, [18110, 18111, 18112, 18113]);
        assert_eq!(laid[1].store.name(), "redis://127.0.0.1:18014/0");
        assert_eq!(laid[0].nodes[0].http.port(), 18000);
    }

    #[test]
    fn store_name_omits_password() {
        let args = parsed("--regions eu --store redis --redis-url redis://me:p@ss@redis.test:1/0");
        let store = &regions(&args).expect("fits")[0].store;
        assert_eq!(store.name(), "redis://redis.test:1/0");
        let DevStore::ExternalRedis { url, .. } = store else { panic!("{store:?}") };
        assert_eq!(url, "redis://me:p@ss@redis.test:1/0", "the node is told it all");
    }

    #[test]
    fn first_node_is_the_seed_for_all_others() {
        let laid = regions(&parsed("--regions eu,us,ap --store redis --nodes-per-region 2"))
            .expect("fits");
        let first = laid[0].nodes[0].cluster;
        for node in laid.iter().flat_map(|region| &region.nodes) {
            let expected = if node.cluster == first { laid[1].nodes[0].cluster } else { first };
            assert_eq!(node.seeds, [expected], "{}", node.id);
        }
    }

    #[test]
    fn single_region_seeds_from_sibling_if_any() {
        let alone = regions(&parsed("--regions eu")).expect("fits");
        assert!(alone[0].nodes[0].seeds.is_empty());
        let pair =
            regions(&parsed("--regions eu --store redis --nodes-per-region 2")).expect("fits");
        assert_eq!(pair[0].nodes[0].seeds, [pair[0].nodes[1].cluster]);
    }

    #[test]
    fn rejects_invalid_layouts() {
        let eleven: Vec<_> = (0..11).map(|i| format!("r{i}")).collect();
        assert!(rejection(&format!("--regions {}", eleven.join(","))).contains("at most 10"));
        assert!(rejection("--regions eu,us,eu").contains("`eu` twice"));
        assert!(rejection("--regions eu,-us").contains("`-us`"));
        assert!(rejection("--regions eu --nodes-per-region 2").contains("--store redis"));
        assert!(rejection("--regions eu --redis-url a").contains("--store redis"));
        assert!(
            rejection("--regions eu,us --store redis --redis-url a").contains("one per region")
        );
        assert!(rejection("--regions eu,us --base-port 65525").contains("65535"));
    }
}

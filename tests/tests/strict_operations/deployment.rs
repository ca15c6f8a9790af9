//! The cluster under test, with a choice of Redis setups for `eu`.

use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    forwarder::Forwarder,
    redis_cluster::RedisCluster,
    redis_proxy::{ProxyProgram, RedisProxy},
    redis_server::RedisServer,
    sentinel::Sentinel,
    site::{LONG_TIMEOUT, redis_store},
};

use super::is_measuring;

pub(super) const REGIONS: [&str; 3] = ["eu", "us", "ap"];
pub(super) const QUOTA: u64 = 9_000;

const UNRELATED_POLICY: &str = "[[policy]]\nname = 'other'\nmatch.route = '/other'\nkey = []\n\
                                limit = [{ name = 'rate', quota = 10, window = '1m' }]\n";
const CLUSTER_PRIMARIES: usize = 3;

pub(super) fn strict_policies() -> String {
    format!(
        "{UNRELATED_POLICY}[[policy]]\nname = 'plan'\nkey = ['api_key']\n\
         limit = [{{ name = 'monthly', quota = {QUOTA}, window = 'month', consistency = 'strict' }}]"
    )
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Topology {
    Standalone,
    /// One server with an append-only file.
    Persistent,
    /// One server without the commands that cloud providers disable.
    Managed,
    Sentinel,
    Cluster,
    Proxy,
}

/// The Redis processes of `eu`.
pub(super) enum Store {
    Single(RedisServer),
    Sentinel { pair: [RedisServer; 2], sentinel: Sentinel },
    Cluster(RedisCluster),
    Proxy { pair: [RedisServer; 2], endpoint: Forwarder, proxy: Box<RedisProxy> },
}

impl Store {
    async fn start(topology: Topology) -> Self {
        match topology {
            Topology::Standalone => Self::Single(start_server(&[]).await),
            Topology::Persistent => Self::Single(start_server(&["--appendonly", "yes"]).await),
            Topology::Managed => {
                Self::Single(RedisServer::start_restricted().await.expect("Redis starts"))
            }
            Topology::Sentinel => {
                let pair = start_pair().await;
                let sentinel = Sentinel::of(pair[0].port());
                eventually(SOON, "the sentinel discovers the replica", async || {
                    let replicas: Vec<redis::Value> =
                        sentinel.command(&["replicas", "main"]).await?;
                    ensure(!replicas.is_empty(), String::new)
                })
                .await;
                Self::Sentinel { pair, sentinel }
            }
            Topology::Cluster => {
                let options = ["--cluster-node-timeout", "3000"];
                Self::Cluster(RedisCluster::start_with(CLUSTER_PRIMARIES, 1, &options).await)
            }
            Topology::Proxy => {
                let pair = start_pair().await;
                let endpoint = Forwarder::start(pair[0].port()).await.expect("a free port");
                let others = vec![start_server(&[]).await, start_server(&[]).await];
                let ports = [endpoint.port(), others[0].port(), others[1].port()];
                let mut proxy = Box::new(RedisProxy::in_front_of(ProxyProgram::Envoy, ports).await);
                proxy.servers = others;
                Self::Proxy { pair, endpoint, proxy }
            }
        }
    }

    fn url(&self) -> String {
        match self {
            Self::Single(server) => server.url(),
            Self::Sentinel { sentinel, .. } => sentinel.url(),
            Self::Cluster(cluster) => cluster.url(),
            Self::Proxy { proxy, .. } => proxy.url(),
        }
    }

    /// The server that events hit.
    pub(super) fn primary(&mut self) -> &mut RedisServer {
        match self {
            Self::Single(server) => server,
            Self::Sentinel { pair, .. } | Self::Proxy { pair, .. } => &mut pair[0],
            Self::Cluster(cluster) => cluster.server_mut(0),
        }
    }

    /// The replica of [`Self::primary`].
    pub(super) fn replica(&self) -> &RedisServer {
        match self {
            Self::Single(_) => panic!("this topology has no replica"),
            Self::Sentinel { pair, .. } | Self::Proxy { pair, .. } => &pair[1],
            Self::Cluster(cluster) => cluster.server(CLUSTER_PRIMARIES),
        }
    }
}

async fn start_server(options: &[&str]) -> RedisServer {
    let options = [&["--repl-diskless-sync-delay", "0"], options].concat();
    RedisServer::start_with(&options).await.expect("Redis starts")
}

/// Starts a replica, and waits for its initial synchronization.
pub(super) async fn start_replica(primary: &RedisServer) -> RedisServer {
    let replica = start_server(&["--replicaof", "127.0.0.1", &primary.port().to_string()]).await;
    replica.wait_for_replication_info("master_link_status:up").await;
    replica
}

async fn start_pair() -> [RedisServer; 2] {
    let primary = start_server(&[]).await;
    let replica = start_replica(&primary).await;
    [primary, replica]
}

pub(super) struct Deployment {
    pub(super) cluster: Cluster,
    pub(super) store: Store,
}

impl Deployment {
    /// Starts all processes, and waits for the recovery with which every new cluster begins.
    pub(super) async fn start(topology: Topology, has_strict_limit: bool) -> Self {
        let store = Store::start(topology).await;
        let policies = if has_strict_limit { strict_policies() } else { UNRELATED_POLICY.into() };
        let timeouts = if is_measuring() { "" } else { LONG_TIMEOUT };

        let mut cluster = ClusterBuilder::new(&REGIONS, &policies)
            .redis(2)
            .redis_settings(timeouts)
            .store("eu", 2, &redis_store(&store.url(), timeouts))
            .far_apart()
            .prepare()
            .await;
        if is_measuring() {
            cluster.configure(|_, config| config.replace("deadline = \"10s\"\n", ""));
        }

        cluster.start_all().await;
        cluster.wait_for_stores().await;
        cluster.wait_until_recovered().await;
        Self { cluster, store }
    }

    pub(super) async fn wait_until_replicated(&self) {
        for node in self.cluster.nodes() {
            node.replicated(SOON).await;
        }
    }

    /// Heals the network, and restarts crashed nodes.
    pub(super) async fn restore(&mut self) {
        self.cluster.heal().await;
        self.cluster.start_all().await;
    }
}

//! The nodes of a soak get the same policies from a file, from etcd and with PostgreSQL, and release them by canary.

use super::features;
use crate::{
    cluster::Cluster,
    policy_servers::{EtcdServer, PostgresServer},
    ports::Ports,
};

/// Each change takes three steps of a second. None is rolled back, although some changes lower a quantity.
const CANARY: &str = "canary = { watch = '1s', max_refused_increase = '100%' }";
/// The key of the policies in etcd.
const ETCD_KEY: &str = "/t/soak";

/// The servers that have policies.
pub(super) struct PolicySources {
    etcd: EtcdServer,
    postgres: PostgresServer,
    _ports: Ports,
}

impl PolicySources {
    /// Starts the servers, with this text of the policies.
    pub(super) async fn start(policies: &str) -> Self {
        let ports = Ports::claim();
        let first = ports.base();
        let (etcd, postgres) =
            tokio::join!(EtcdServer::start(first, first + 1), PostgresServer::start(first + 2));
        etcd.put(ETCD_KEY, policies).await;
        Self { etcd, postgres, _ports: ports }
    }

    /// Gives every node the source of its region, a canary, and keys for tokens.
    pub(super) fn configure(&self, cluster: &mut Cluster) {
        let file = cluster.policies();
        cluster.site().write("token.secret", features::TOKEN_SECRET);
        cluster.configure(|node, config| {
            let source = match &*node.region {
                "us" => self.etcd.settings(),
                "ap" => format!("{}, base = {file:?}", self.postgres.settings()),
                _ => format!("source = 'file:{}'", file.display()),
            };
            let tokens = "[identity.jwt]\nkeys = 'token.secret'\nalgorithms = ['HS256']\n";
            config.replace("\"policies.toml\"", &format!("{{ {source}, {CANARY} }}")) + tokens
        });
    }

    /// Replaces the policies in all sources.
    pub(super) async fn write(&self, cluster: &Cluster, policies: &str) {
        cluster.write_policies(policies);
        self.etcd.put(ETCD_KEY, policies).await;
    }
}

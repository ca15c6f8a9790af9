//! The nodes of a soak get the same policies from a file, from etcd and with PostgreSQL, and release them by canary.

use std::fs;

use super::{features, processes::kill_and_await};
use crate::{
    dev::DevCluster,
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

    /// Restarts every node with the source of its region, with a canary, and with keys for tokens.
    pub(super) async fn connect(&self, cluster: &mut DevCluster) {
        let file = cluster.policies();
        let names: Vec<_> = cluster.nodes().map(|node| node.name.clone()).collect();
        for name in names {
            let node = cluster.ready_line(&name);
            let source = match &*node.region {
                "us" => self.etcd.settings(),
                "ap" => format!("{}, base = {file:?}", self.postgres.settings()),
                _ => format!("source = 'file:{}'", file.display()),
            };
            let config = fs::read_to_string(&node.config).expect("`dev` has written it");
            let (before, after) = config
                .split_once(&format!("policies = {file:?}"))
                .expect("`dev` names the policy file");
            let tokens = "[identity.jwt]\nkeys = 'token.secret'\nalgorithms = ['HS256']\n";
            let config = format!("{before}policies = {{ {source}, {CANARY} }}{after}{tokens}");
            fs::write(&node.config, config).expect("a file can be written");
            fs::write(node.config.with_file_name("token.secret"), features::TOKEN_SECRET)
                .expect("a file can be written");
            kill_and_await(cluster, &name).await;
        }
        cluster.wait_connected().await;
    }

    /// Replaces the policies in all sources.
    pub(super) async fn write(&self, cluster: &DevCluster, policies: &str) {
        cluster.write_policies(policies);
        self.etcd.put(ETCD_KEY, policies).await;
    }
}

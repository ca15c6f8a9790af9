//! A Redis Cluster of real servers, assembled for one test.

use std::ops::Range;

use redis::FromRedisValue;
use tidegate_core::store::StoreShard;
use tidegate_store::hash_tag;

use crate::{SOON, ensure, eventually, ports::BUS_PORT_OFFSET, redis_server::RedisServer};

/// The number of hash slots in a Redis Cluster.
const SLOTS: u16 = 16_384;
/// `cluster-node-timeout`: a silent server is considered dead after this time, in milliseconds.
pub const NODE_TIMEOUT_MS: u64 = 1_000;
/// How many keys one command moves.
const KEYS_PER_MOVE: &str = "8";

/// Primaries that split the slots evenly, and their replicas.
#[derive(Debug)]
pub struct RedisCluster {
    servers: Vec<RedisServer>,
    ids: Vec<String>,
    primaries: usize,
}

impl RedisCluster {
    /// Starts primaries, each with this number of replicas, and waits until all agree that all slots are served.
    ///
    /// # Panics
    ///
    /// If the servers do not agree about the slots in time.
    pub async fn start(primaries: usize, replicas: usize) -> Self {
        Self::start_with(primaries, replicas, &[]).await
    }

    /// Starts a cluster, passing extra arguments to each server.
    ///
    /// # Panics
    ///
    /// If the servers do not agree on slot ownership in time.
    pub async fn start_with(primaries: usize, replicas: usize, more: &[&str]) -> Self {
        let count = primaries * (1 + replicas);
        let mut servers = Vec::new();
        for _ in 0..count {
            servers.push(server(more).await);
        }
        let mut cluster = Self { servers, ids: Vec::new(), primaries };
        for at in 0..count {
            cluster.ids.push(cluster.command::<String>(at, &["CLUSTER", "MYID"]).await);
            let epoch = (at + 1).to_string();
            cluster.command::<()>(at, &["CLUSTER", "SET-CONFIG-EPOCH", &epoch]).await;
        }
        for at in 0..primaries {
            let [from, to] = [at, at + 1].map(|at| usize::from(SLOTS) * at / primaries);
            cluster.change_slots(at, "ADDSLOTS", from..to).await;
        }
        for at in 1..count {
            let [port, bus] = cluster.ports(at).map(|port| port.to_string());
            cluster.command::<()>(0, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]).await;
        }
        for at in 0..count {
            eventually(SOON, "the servers are connected", async || {
                let nodes = cluster.try_command::<String>(at, &["CLUSTER", "NODES"]).await?;
                let is_connected =
                    |line: &&str| !line.contains("handshake") && line.contains(" connected");
                ensure(nodes.lines().filter(is_connected).count() == count, || nodes.clone())
            })
            .await;
        }
        for at in primaries..count {
            let of = cluster.ids[at % primaries].clone();
            eventually(SOON, "a server becomes a replica", async || {
                cluster.try_command::<()>(at, &["CLUSTER", "REPLICATE", &of]).await
            })
            .await;
            eventually(SOON, "a replica is connected to its primary", async || {
                let info = cluster.try_command::<String>(at, &["INFO", "replication"]).await?;
                ensure(info.contains("master_link_status:up"), || info.clone())
            })
            .await;
        }
        cluster.agree().await;
        cluster
    }

    /// Adds a server without slots to the cluster. Returns its index.
    ///
    /// # Panics
    ///
    /// If it does not find the others.
    pub async fn add(&mut self) -> usize {
        let at = self.servers.len();
        self.servers.push(server(&[]).await);
        self.ids.push(self.command::<String>(at, &["CLUSTER", "MYID"]).await);
        let [port, bus] = self.ports(at).map(|port| port.to_string());
        self.command::<()>(0, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]).await;
        self.agree().await;
        at
    }

    /// Waits until all running servers report that the cluster is up and that all slots are served.
    ///
    /// # Panics
    ///
    /// If the servers do not agree about the slots in time.
    pub async fn agree(&self) {
        for at in 0..self.servers.len() {
            eventually(SOON, "the servers agree", async || {
                let info = self.try_command::<String>(at, &["CLUSTER", "INFO"]).await?;
                let size = format!("cluster_known_nodes:{}", self.servers.len());
                let healthy = ["cluster_state:ok", "cluster_slots_ok:16384", &size];
                ensure(healthy.iter().all(|line| info.contains(line)), || info.clone())
            })
            .await;
        }
    }

    /// The cluster's store URL.
    pub fn url(&self) -> String {
        let addresses = self.servers.iter().take(self.primaries);
        let addresses: Vec<_> =
            addresses.map(|server| format!("127.0.0.1:{}", server.port())).collect();
        format!("redis-cluster://{}", addresses.join(","))
    }

    /// Returns a server by index. Primaries come first, followed by replicas assigned round-robin.
    pub fn server(&self, at: usize) -> &RedisServer {
        &self.servers[at]
    }

    /// Returns a server mutably, to kill or restart it.
    pub fn server_mut(&mut self, at: usize) -> &mut RedisServer {
        &mut self.servers[at]
    }

    /// How many servers there are.
    pub fn len(&self) -> usize {
        self.servers.len()
    }

    /// Whether the cluster has no servers.
    pub fn is_empty(&self) -> bool {
        self.servers.is_empty()
    }

    /// Sends a command to a server.
    ///
    /// # Errors
    ///
    /// On a server or network error.
    pub async fn try_command<T: FromRedisValue>(
        &self,
        at: usize,
        words: &[&str],
    ) -> Result<T, String> {
        self.servers[at].command(words).await.map_err(|error| error.to_string())
    }

    /// Sends a command that must succeed.
    ///
    /// # Panics
    ///
    /// If it fails.
    pub async fn command<T: FromRedisValue>(&self, at: usize, words: &[&str]) -> T {
        let response = self.try_command(at, words).await;
        response.unwrap_or_else(|error| panic!("{words:?}: {error}"))
    }

    /// A key's hash slot, as computed by a server.
    pub async fn slot_of(&self, key: &str) -> u16 {
        self.command(0, &["CLUSTER", "KEYSLOT", key]).await
    }

    /// Returns the hash slot of a store shard.
    pub async fn slot_of_shard(&self, shard: u16) -> u16 {
        self.slot_of(&format!("{{{}}}", hash_tag(StoreShard(shard)))).await
    }

    /// The slots in which a server has records.
    pub async fn slots_of(&self, at: usize) -> Vec<u16> {
        let mut slots = Vec::new();
        for record in self.servers[at].records().await {
            slots.push(self.slot_of(&record.hash).await);
        }
        slots.sort_unstable();
        slots.dedup();
        slots
    }

    /// The server that reports a slot as its own.
    ///
    /// # Panics
    ///
    /// If none does.
    pub async fn owner(&self, slot: u16) -> usize {
        for at in 0..self.servers.len() {
            let Ok(nodes) = self.try_command::<String>(at, &["CLUSTER", "NODES"]).await else {
                continue;
            };
            if nodes.lines().any(|line| line.contains("myself,master") && has(line, slot)) {
                return at;
            }
        }
        panic!("no server has slot {slot}")
    }

    /// Starts a slot migration. The source server then redirects commands for missing keys to the target.
    pub async fn begin_to_move(&self, slot: u16, from: usize, to: usize) {
        let slot = slot.to_string();
        let [source, target] = [from, to].map(|at| self.ids[at].as_str());
        self.command::<()>(to, &["CLUSTER", "SETSLOT", &slot, "IMPORTING", source]).await;
        self.command::<()>(from, &["CLUSTER", "SETSLOT", &slot, "MIGRATING", target]).await;
    }

    /// Migrates a batch of the slot's keys. Returns whether more may remain.
    pub async fn move_some(&self, slot: u16, from: usize, to: usize) -> bool {
        let words = ["CLUSTER", "GETKEYSINSLOT", &slot.to_string(), KEYS_PER_MOVE];
        let keys = self.command::<Vec<String>>(from, &words).await;
        self.move_keys(&keys, from, to).await;
        !keys.is_empty()
    }

    /// Moves keys.
    pub async fn move_keys(&self, keys: &[String], from: usize, to: usize) {
        if keys.is_empty() {
            return;
        }
        let port = self.servers[to].port().to_string();
        let mut words = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "KEYS"];
        words.extend(keys.iter().map(String::as_str));
        // A key that has expired meanwhile need not be moved.
        self.command::<String>(from, &words).await;
    }

    /// Completes a slot migration and notifies all servers.
    pub async fn end_move(&self, slot: u16, from: usize, to: usize) {
        let words = ["CLUSTER", "SETSLOT", &slot.to_string(), "NODE", &self.ids[to]];
        self.command::<()>(to, &words).await;
        self.command::<()>(from, &words).await;
        for at in (0..self.servers.len()).filter(|at| *at != from && *at != to) {
            // Replicas learn of the move from their primary.
            let _ = self.try_command::<()>(at, &words).await;
        }
    }

    /// Moves a slot with all its keys.
    pub async fn move_slot(&self, slot: u16, from: usize, to: usize) {
        self.begin_to_move(slot, from, to).await;
        while self.move_some(slot, from, to).await {}
        self.end_move(slot, from, to).await;
    }

    /// Assigns all slots of a dead primary to another one, which has none of the records, and removes the dead one from
    /// the cluster.
    ///
    /// # Panics
    ///
    /// If the servers do not agree about the slots in time.
    pub async fn reassign_slots(&self, gone: usize, to: usize) {
        let [from, end] = [gone, gone + 1].map(|at| usize::from(SLOTS) * at / self.primaries);
        let others: Vec<_> = (0..self.servers.len()).filter(|at| *at != gone).collect();
        for at in &others {
            // A server won't take slots that it still believes another server owns.
            self.change_slots(*at, "DELSLOTS", from..end).await;
        }
        self.change_slots(to, "ADDSLOTS", from..end).await;
        self.command::<String>(to, &["CLUSTER", "BUMPEPOCH"]).await;
        for at in &others {
            eventually(SOON, "the others agree", async || {
                // Gossip may bring back a removed server until all others have removed it.
                let _ = self.try_command::<()>(*at, &["CLUSTER", "FORGET", &self.ids[gone]]).await;
                let info = self.try_command::<String>(*at, &["CLUSTER", "INFO"]).await?;
                let healthy =
                    info.contains("cluster_state:ok") && info.contains("cluster_slots_ok:16384");
                ensure(healthy, || info.clone())
            })
            .await;
        }
    }

    /// Adds or removes these slots on a server. Old versions do not support ranges, so it lists each slot.
    async fn change_slots(&self, at: usize, word: &str, slots: Range<usize>) {
        let slots: Vec<_> = slots.map(|slot| slot.to_string()).collect();
        let words = ["CLUSTER", word].into_iter().chain(slots.iter().map(String::as_str));
        self.command::<()>(at, &words.collect::<Vec<_>>()).await;
    }

    fn ports(&self, at: usize) -> [u16; 2] {
        let port = self.servers[at].port();
        [port, port + BUS_PORT_OFFSET]
    }
}

/// Whether a line of `CLUSTER NODES` contains a slot.
fn has(line: &str, slot: u16) -> bool {
    line.split_ascii_whitespace().skip(8).any(|range| {
        let (from, to) = range.split_once('-').unwrap_or((range, range));
        let range = from.parse::<u16>().ok().zip(to.parse::<u16>().ok());
        range.is_some_and(|(from, to)| (from..=to).contains(&slot))
    })
}

/// Starts a server that has not joined a cluster yet, configured to keep serving if another member dies.
async fn server(more: &[&str]) -> RedisServer {
    let timeout = NODE_TIMEOUT_MS.to_string();
    let own = [
        "--cluster-enabled",
        "yes",
        "--cluster-node-timeout",
        &timeout,
        "--cluster-require-full-coverage",
        "no",
        "--repl-diskless-sync-delay",
        "0",
    ];
    RedisServer::start_with(&[&own, more].concat()).await.expect("redis-server")
}

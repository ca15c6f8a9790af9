//! Seed addresses and periodic DNS resolution.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tidegate_core::region_weights::MAX_REGIONS;

use super::MembershipError;

/// How often names are looked up, and how long that may take.
pub(super) const DNS_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How many addresses one name may have.
const MAX_ADDRESSES_PER_NAME: usize = 64;

/// Maximum number of region addresses learned from gossip. A region has two during an address change.
const MAX_LEARNED: usize = 2 * MAX_REGIONS;

/// The configured seeds and the addresses that other regions announce, each as `host:port`.
pub(super) struct GossipSeeds {
    configured: BTreeSet<String>,
    /// The configured seeds that have never responded.
    silent: BTreeSet<String>,
    learned: BTreeSet<String>,
    found: Arc<Mutex<ResolvedSeeds>>,
}

/// The most recently resolved addresses for each hostname.
type ResolvedSeeds = BTreeMap<String, BTreeSet<SocketAddr>>;

impl GossipSeeds {
    /// Parses `host:port` seeds. IPv6 addresses must be in brackets.
    pub(super) fn new(seeds: &[String]) -> Result<Self, MembershipError> {
        if let Some(seed) = seeds.iter().find(|seed| !has_port(seed)) {
            return Err(MembershipError::Seed(seed.clone()));
        }
        let configured: BTreeSet<_> = seeds.iter().cloned().collect();
        Ok(Self {
            silent: configured.clone(),
            configured,
            learned: BTreeSet::new(),
            found: Arc::default(),
        })
    }

    /// Replaces the addresses of other regions. New names are resolved at once.
    pub(super) fn learn<'a>(&mut self, announced: impl Iterator<Item = &'a String>) {
        let new: BTreeSet<_> = announced.filter(|seed| has_port(seed)).collect();
        let new = new.into_iter().filter(|seed| !self.configured.contains(*seed));
        let new: BTreeSet<_> = new.take(MAX_LEARNED).cloned().collect();
        self.look_up_names(new.difference(&self.learned));
        self.learned = new;
        self.found
            .lock()
            .retain(|name, _| self.configured.contains(name) || self.learned.contains(name));
    }

    /// Resolves the names in the background. One that cannot be resolved keeps its last addresses.
    pub(super) fn look_up(&self) {
        self.look_up_names(self.configured.union(&self.learned));
    }

    fn look_up_names<'a>(&self, seeds: impl Iterator<Item = &'a String>) {
        for name in seeds.filter(|seed| seed.parse::<SocketAddr>().is_err()) {
            tokio::spawn(look_up(name.clone(), self.found.clone()));
        }
    }

    /// Returns the configured seeds none of whose addresses has ever been `is_known`.
    pub(super) fn silent(&mut self, is_known: impl Fn(SocketAddr) -> bool) -> Vec<String> {
        let found = self.found.lock();
        self.silent.retain(|seed| {
            let resolved = found.get(seed).into_iter().flatten().copied();
            !seed.parse().into_iter().chain(resolved).any(&is_known)
        });
        self.silent.iter().cloned().collect()
    }

    /// The addresses of all seeds, as far as they are known.
    pub(super) fn addresses(&self) -> BTreeSet<SocketAddr> {
        let given = self.configured.union(&self.learned).filter_map(|seed| seed.parse().ok());
        given.chain(self.found.lock().values().flatten().copied()).collect()
    }
}

async fn look_up(name: String, found: Arc<Mutex<ResolvedSeeds>>) {
    let addresses =
        match tokio::time::timeout(DNS_REFRESH_INTERVAL, tokio::net::lookup_host(&name)).await {
            Ok(Ok(addresses)) => addresses.take(MAX_ADDRESSES_PER_NAME).collect(),
            Ok(Err(error)) => return tracing::warn!(seed = %name, %error, "failed to resolve seed"),
            Err(_) => return tracing::warn!(seed = %name, "seed lookup timed out"),
        };
    found.lock().insert(name, addresses);
}

fn has_port(seed: &str) -> bool {
    seed.rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

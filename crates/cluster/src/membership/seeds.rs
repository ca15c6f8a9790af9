//! Seeds: addresses of other nodes, and names that are resolved again and again.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;

use super::MembershipError;

/// How often names are looked up, and how long that may take.
pub(super) const LOOK_UP: Duration = Duration::from_secs(10);
/// How many addresses one name may have.
const ADDRESSES_PER_NAME_MAX: usize = 64;

/// The seeds of the configuration.
pub(super) struct GossipSeeds {
    addresses: BTreeSet<SocketAddr>,
    names: Vec<String>,
    found: Arc<Mutex<ResolvedSeeds>>,
}

/// The addresses of each name, as last found.
type ResolvedSeeds = BTreeMap<String, BTreeSet<SocketAddr>>;

impl GossipSeeds {
    /// Takes `host:port` texts; an IPv6 address stands in brackets.
    pub(super) fn new(seeds: &[String]) -> Result<Self, MembershipError> {
        let (mut addresses, mut names) = (BTreeSet::new(), Vec::new());
        for seed in seeds {
            if let Ok(address) = seed.parse() {
                addresses.insert(address);
            } else if is_name_with_port(seed) {
                names.push(seed.clone());
            } else {
                return Err(MembershipError::Seed(seed.clone()));
            }
        }
        Ok(Self { addresses, names, found: Arc::default() })
    }

    /// Resolves the names in the background. One that cannot be resolved keeps its last addresses.
    pub(super) fn look_up(&self) {
        for name in &self.names {
            tokio::spawn(look_up(name.clone(), self.found.clone()));
        }
    }

    /// The seeds that were given as addresses.
    pub(super) fn addresses(&self) -> &BTreeSet<SocketAddr> {
        &self.addresses
    }

    /// The addresses of the seeds that were given as names.
    pub(super) fn found(&self) -> BTreeSet<SocketAddr> {
        self.found.lock().values().flatten().copied().collect()
    }
}

async fn look_up(name: String, found: Arc<Mutex<ResolvedSeeds>>) {
    let addresses = match tokio::time::timeout(LOOK_UP, tokio::net::lookup_host(&name)).await {
        Ok(Ok(addresses)) => addresses.take(ADDRESSES_PER_NAME_MAX).collect(),
        Ok(Err(error)) => return tracing::warn!(seed = %name, %error, "a seed cannot be looked up"),
        Err(_) => return tracing::warn!(seed = %name, "looking a seed up takes too long"),
    };
    found.lock().insert(name, addresses);
}

fn is_name_with_port(seed: &str) -> bool {
    seed.rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

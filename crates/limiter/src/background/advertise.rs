//! Resolves `cluster.advertise`, the address that peers dial.

use std::{
    io,
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::{
    net,
    time::{self, Instant},
};
use tracing::warn;

use crate::config::{ClusterConfig, NodeAddress};
use crate::error::LimiterError;
use crate::telemetry::{ProblemBoard, ProblemKind};

/// How long to retry DNS at startup. In Kubernetes, a pod's name appears a few seconds after it starts.
const MAX_START: Duration = Duration::from_secs(30);
/// Delay between lookups at startup.
const PAUSE: Duration = Duration::from_millis(500);
/// How often the name is looked up while the node runs, and how long that may take.
const DNS_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The address to advertise.
pub(crate) async fn address(cluster: &ClusterConfig) -> Result<SocketAddr, LimiterError> {
    let name = match &cluster.advertise {
        NodeAddress::Address(address) => return Ok(*address),
        NodeAddress::Name(name) => name,
    };
    let last_attempt = Instant::now() + MAX_START;
    let mut is_logged = false;
    loop {
        let error = match look_up(name, cluster.listen).await {
            Ok(addresses) => return Ok(addresses[0]),
            Err(error) => error,
        };
        if Instant::now() >= last_attempt {
            return Err(LimiterError::Advertise { name: name.clone(), error });
        }
        if !is_logged {
            is_logged = true;
            warn!(%name, %error, "cannot look up `cluster.advertise`; trying again for {MAX_START:?}");
        }
        time::sleep(PAUSE).await;
    }
}

/// Reports a hostname that leads other nodes astray. Runs forever, unless an IP address is configured.
pub(crate) async fn watch(cluster: &ClusterConfig, advertised: SocketAddr, board: &ProblemBoard) {
    let NodeAddress::Name(name) = &cluster.advertise else { return };
    if advertised.ip().is_loopback() && !cluster.listen.ip().is_loopback() {
        let text = "`cluster.advertise` is a loopback address, so nodes on other hosts cannot connect to it: name an \
                    address that they reach";
        return board.set(ProblemKind::ClusterSettings, Some(text.to_owned()));
    }

    loop {
        time::sleep(DNS_REFRESH_INTERVAL).await;
        // Ignore DNS failures.
        let Ok(addresses) = look_up(name, cluster.listen).await else { continue };
        let text = "`cluster.advertise` now resolves to a different address, so new nodes cannot connect to it: \
                    restart this node";
        let has_moved = !addresses.contains(&advertised);
        board.set(ProblemKind::ClusterSettings, has_moved.then(|| text.to_owned()));
    }
}

/// Resolves `name` to at least one address in a family that `listen` accepts.
async fn look_up(name: &str, listen: SocketAddr) -> io::Result<Vec<SocketAddr>> {
    let found = time::timeout(DNS_REFRESH_INTERVAL, net::lookup_host(name)).await??;
    let takes_both = listen.ip() == Ipv6Addr::UNSPECIFIED;
    let fits = |address: &SocketAddr| takes_both || address.is_ipv4() == listen.is_ipv4();
    let addresses: Vec<_> = found.filter(fits).collect();
    if addresses.is_empty() {
        return Err(io::Error::other(
            "it has no address of the same kind as `cluster.listen` (IPv4 or IPv6)",
        ));
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn resolves_to_the_listen_address_family() {
        let listen = "127.0.0.1:1".parse().expect("an address");
        let found = look_up("localhost:7", listen).await.expect("every machine has it");
        assert_eq!(found[0], "127.0.0.1:7".parse().expect("an address"));
        assert!(look_up("nowhere.invalid:7", listen).await.is_err());
        let listen = "[::1]:1".parse().expect("an address");
        assert!(look_up("127.0.0.1:7", listen).await.is_err());
    }
}

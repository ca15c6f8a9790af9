//! Derives a node's default address and name, so that all nodes in a region can share one configuration file.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use tidegate_core::ids::NodeName;
use tidegate_system::certs;

use crate::config::{ClusterConfig, NodeAddress};

/// The standard cluster port, which is omitted from generated node names.
pub const CLUSTER_PORT: u16 = 7946;

/// Reserved documentation addresses (RFC 5737 and 3849), used to find the default route.
const ROUTE_PROBE_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// This machine's address on the route to the first seed that is an IP address, or else on the default route.
pub(super) fn local_address<'a>(
    listen: SocketAddr,
    seeds: impl Iterator<Item = &'a NodeAddress>,
) -> Option<SocketAddr> {
    let seeds = seeds.filter_map(|seed| match seed {
        NodeAddress::Address(address) => Some(address.ip()),
        NodeAddress::Name(_) => None,
    });
    seeds.chain(ROUTE_PROBE_ADDRESSES).find_map(|peer| {
        // Connecting a UDP socket chooses a route, and sends nothing.
        let socket = UdpSocket::bind((listen.ip(), 0)).ok()?;
        socket.connect((peer, CLUSTER_PORT)).ok()?;
        Some(SocketAddr::new(socket.local_addr().ok()?.ip().to_canonical(), listen.port()))
    })
}

/// Returns the name in the node's certificate. With any other certificate, derives one from the node's address,
/// which is unique in the region and stable across restarts.
pub(super) fn own_name(cluster: &ClusterConfig) -> Option<NodeName> {
    // A certificate that cannot be read is reported when the node starts.
    let pem = cluster
        .certificates
        .as_ref()
        .and_then(|files| certs::read_pem(&files.cert).ok().map(Vec::from));
    let chain = pem.and_then(|pem| certs::certificates(&pem).ok());
    let named = chain.and_then(|chain| certs::identity(chain.first()?).ok()?.node);
    named.or_else(|| name_of(&cluster.advertise))
}

/// `None` if the address is too long for a name.
fn name_of(address: &NodeAddress) -> Option<NodeName> {
    let address = address.to_string();
    let address = address.strip_suffix(&format!(":{CLUSTER_PORT}")).unwrap_or(&address);
    let name = address.replace(['[', ']'], "").replace([':', '%'], "-");
    NodeName::new(name.trim_start_matches('-')).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> NodeAddress {
        text.parse().unwrap()
    }

    #[test]
    fn a_node_is_named_after_its_address() {
        for (text, name) in [
            ("10.0.1.10:7946", "10.0.1.10"),
            ("10.0.1.10:7000", "10.0.1.10-7000"),
            ("[fd00::7]:7946", "fd00--7"),
            ("[::1]:7000", "1-7000"),
            ("a.example:7946", "a.example"),
        ] {
            assert_eq!(name_of(&address(text)), NodeName::new(name).ok(), "{text}");
        }
        assert_eq!(name_of(&address(&format!("{}:1", "a".repeat(70)))), None);
    }

    #[test]
    fn local_address_follows_the_route_to_a_seed() {
        let seeds = ["a.example:1", "127.0.0.1:1"].map(address);
        let found = local_address(([0, 0, 0, 0], 7000).into(), seeds.iter());
        assert_eq!(found, Some(([127, 0, 0, 1], 7000).into()));
    }
}

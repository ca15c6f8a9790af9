//! The addresses of nodes and gateways. Each is written without its default port or prefix length.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use anyhow::{Result, anyhow};
use serde::{Deserialize, Serialize};
use tidegate_core::policy::IpNetwork;
use tidegate_limiter::config::{CLUSTER_PORT, NodeAddress};

/// Where a node or a load balancer listens for peers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Address {
    /// As in a URL: an IPv6 address has brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

impl Address {
    pub(super) fn bare_host(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl TryFrom<String> for Address {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        let text = match text.parse::<IpAddr>() {
            Ok(ip) => SocketAddr::new(ip, CLUSTER_PORT).to_string(),
            Err(_) if text.contains(':') => text,
            Err(_) => format!("{text}:{CLUSTER_PORT}"),
        };
        let text = text.parse::<NodeAddress>()?.to_string();
        let (host, port) = text.rsplit_once(':').unwrap_or_default();
        Ok(Self { host: host.into(), port: port.parse()? })
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        if address.port == CLUSTER_PORT { address.bare_host().into() } else { address.to_string() }
    }
}

/// The network that a gateway connects from, with its prefix length.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Network(pub(super) String);

impl Network {
    /// The network's only address, if it has just one.
    pub(super) fn single(&self) -> Option<IpAddr> {
        let (address, length) = self.0.split_once('/')?;
        address.parse().ok().filter(|address| length == full_length(*address))
    }
}

fn full_length(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "32" } else { "128" }
}

impl TryFrom<String> for Network {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        let full = text.parse().map_or(text.clone(), |ip| format!("{ip}/{}", full_length(ip)));
        let network: IpNetwork = full.parse().map_err(|error| anyhow!("{text:?} is {error}"))?;
        Ok(Self(network.to_string()))
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.single().map_or(network.0, |address| address.to_string())
    }
}

/// Parses a list with commas.
pub(super) fn list<T: TryFrom<String, Error = anyhow::Error>>(text: &str) -> Result<Vec<T>> {
    text.split(',').map(|item| item.to_owned().try_into()).collect()
}

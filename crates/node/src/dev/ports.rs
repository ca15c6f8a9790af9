//! Checks that all ports are free before anything starts.

use std::{
    io,
    net::{SocketAddrV4, TcpListener, UdpSocket},
};

use super::layout::{DevStore, RegionLayout};
use crate::cli::exit::CliError;

/// Fails with the first port that is in use.
///
/// Another process may still take a port between the probe and the start; then the node reports that itself.
pub(super) fn check_ports_free(regions: &[RegionLayout]) -> Result<(), CliError> {
    // Holding every socket until the end also detects duplicate ports.
    let mut tcp = Vec::new();
    let mut udp = Vec::new();
    for region in regions {
        if let DevStore::SpawnedRedis(address) = region.store {
            tcp.push(hold("Redis", address, TcpListener::bind)?);
        }
        for node in &region.nodes {
            tcp.push(hold("HTTP", node.http, TcpListener::bind)?);
            tcp.push(hold("gRPC", node.grpc, TcpListener::bind)?);
            tcp.push(hold("admin", node.admin, TcpListener::bind)?);
            udp.push(hold("cluster, UDP", node.cluster, UdpSocket::bind)?);
        }
    }
    Ok(())
}

/// Binds a socket. The error names the port and its purpose.
fn hold<Socket>(
    purpose: &str,
    address: SocketAddrV4,
    bind: fn(SocketAddrV4) -> io::Result<Socket>,
) -> Result<Socket, CliError> {
    bind(address).map_err(|error| {
        let port = address.port();
        let what = match error.kind() {
            io::ErrorKind::AddrInUse => "is in use".into(),
            _ => format!("cannot be used: {error}"),
        };
        CliError::usage(format_args!(
            "port {port} ({purpose}) {what}; nothing was started. Free it, or choose another --base-port"
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tidegate_core::ids::NodeId;

    use super::*;
    use crate::{cli::exit::Exit, dev::layout::NodeLayout};

    /// Five ports that are free now, and one region that uses them.
    fn region() -> RegionLayout {
        let listeners: Vec<_> =
            (0..4).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port")).collect();
        let port = |i: usize| {
            let port = listeners[i].local_addr().expect("bound").port();
            SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)
        };
        let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let cluster =
            SocketAddrV4::new(Ipv4Addr::LOCALHOST, udp.local_addr().expect("bound").port());
        let node = NodeLayout {
            id: NodeId::new("eu", "eu-0").expect("a name"),
            http: port(0),
            grpc: port(1),
            admin: port(2),
            cluster,
            seeds: Vec::new(),
        };
        let store = DevStore::SpawnedRedis(port(3));
        RegionLayout { name: "eu".into(), store, nodes: vec![node] }
    }

    #[test]
    fn error_names_port_in_use() {
        let region = region();
        let node = &region.nodes[0];
        let tcp = TcpListener::bind(node.admin).expect("was free");
        let failure = check_ports_free(std::slice::from_ref(&region)).expect_err("admin is taken");
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.to_string().contains(&format!("port {} (admin)", node.admin.port())));
        drop(tcp);

        let _udp = UdpSocket::bind(node.cluster).expect("was free");
        let failure =
            check_ports_free(std::slice::from_ref(&region)).expect_err("cluster is taken");
        assert!(failure.to_string().contains(&format!("port {} (clu", node.cluster.port())));
    }

    #[test]
    fn detects_duplicate_ports() {
        let mut region = region();
        region.nodes[0].grpc = region.nodes[0].http;
        assert!(check_ports_free(&[region]).is_err());
    }
}

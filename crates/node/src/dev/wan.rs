//! Generates the file that configures simulated latency between local regions.

use std::fmt::Write;

use tidegate_model::latency::typical_round_trip;

use super::{arguments::Wan, layout::RegionLayout};

/// Builds the file for nodes in region `own`, listing each other region's cluster addresses and round-trip time.
///
/// Regions are listed even without added latency, because fault injection needs their addresses.
pub(super) fn file(own: &str, regions: &[RegionLayout], wan: Wan) -> String {
    let mut text = String::from("# What this node must know to imitate a wide area network.\n");
    for region in regions.iter().filter(|region| region.name != own) {
        let addresses: Vec<_> =
            region.nodes.iter().map(|node| format!("\"{}\"", node.cluster)).collect();
        let name = &region.name;
        let addresses = addresses.join(", ");
        let mut link = format!("\n[[link]]\nregion = \"{name}\"\naddresses = [{addresses}]\n");
        if wan == Wan::Typical {
            let ms = typical_round_trip(own, name).as_millis();
            writeln!(link, "round_trip = \"{ms}ms\"").expect("a string takes all text");
        }
        text.push_str(&link);
    }
    text
}

#[cfg(test)]
mod tests {
    use tidegate_core::ids::NodeId;

    use super::*;
    use crate::dev::layout::{DevStore, NodeLayout};

    fn region(name: &str, ports: &[u16]) -> RegionLayout {
        let at = |port| std::net::SocketAddrV4::new(std::net::Ipv4Addr::LOCALHOST, port);
        let node = |port: &u16| NodeLayout {
            id: NodeId::new(name, &format!("{name}-{port}")).expect("a name"),
            http: at(1),
            grpc: at(2),
            admin: at(3),
            cluster: at(*port),
            seeds: Vec::new(),
        };
        let nodes = ports.iter().map(node).collect();
        RegionLayout { name: name.into(), store: DevStore::Memory, nodes }
    }

    #[test]
    fn lists_all_remote_regions_and_nodes() {
        let regions = [region("eu", &[13]), region("us", &[23, 123]), region("ap", &[33])];
        let text = file("eu", &regions, Wan::Typical);
        let table: toml::Table = text.parse().expect("is TOML");
        let links = table["link"].as_array().expect("an array");
        assert_eq!(links.len(), 2);
        assert_eq!(links[0]["region"].as_str(), Some("us"));
        let addresses = links[0]["addresses"].as_array().expect("an array");
        assert_eq!(addresses[1].as_str(), Some("127.0.0.1:123"));
        assert_eq!(links[0]["round_trip"].as_str(), Some("80ms"));
        assert_eq!(links[1]["round_trip"].as_str(), Some("180ms"));
    }

    #[test]
    fn wan_none_omits_round_trip() {
        let text = file("eu", &[region("eu", &[13]), region("us", &[23])], Wan::None);
        assert!(text.contains("\"us\"") && !text.contains("round_trip"));
    }
}

//! Validates the `[cluster]` table.

use std::{collections::BTreeMap, net::SocketAddr};

use tidegate_core::{
    ids::{RegionName, RegionNumber, Secret},
    region_weights::{RegionWeights, Regions},
};
use tidegate_system::secret;
use toml::Spanned;

use super::{Resolver, identity::local_address, millis, optional, secs};
use crate::config::{
    ClusterConfig, NodeAddress,
    raw::{self, SpannedText},
};

impl Resolver<'_> {
    pub(super) fn cluster(
        &mut self,
        table: &Spanned<raw::ClusterTable>,
        own: Option<&RegionName>,
    ) -> Option<ClusterConfig> {
        let raw = table.get_ref();
        let listen = self.required("cluster.listen", &raw.listen, table, Self::cluster_listen);
        let seeds = raw.seeds.iter().map(|text| self.node_address("cluster.seeds", text));
        let seeds: Vec<_> = seeds.collect();
        let advertise = match (&raw.advertise, listen) {
            (Some(text), _) => self.node_address("cluster.advertise", text),
            (None, Some(listen)) if listen.ip().is_unspecified() => {
                let found = local_address(listen, seeds.iter().flatten());
                found.map(NodeAddress::Address).or_else(|| {
                    let message = format_args!(
                        "{listen} is not an address that a peer can dial, and the local address could not be detected"
                    );
                    self.missing("cluster.advertise", table.span(), message)
                })
            }
            (None, listen) => listen.map(NodeAddress::Address),
        };
        let region_address =
            optional(&raw.region_address, |text| self.node_address("cluster.region_address", text));
        let ca = self.required("cluster.ca", &raw.ca, table, Self::path);
        let cert = self.required("cluster.cert", &raw.cert, table, Self::path);
        let key = self.required("cluster.key", &raw.key, table, Self::path);
        let secret = self.required("cluster.secret_file", &raw.secret_file, table, Self::secret);
        let mut span = |field, text: &Option<_>, default, range| {
            self.span(field, text.as_ref(), default, range)
        };
        let hour = secs(3_600);
        let gossip_interval = span(
            "cluster.gossip_interval",
            &raw.gossip_interval,
            millis(50),
            millis(10)..=secs(10),
        );
        let max_clock_skew =
            span("cluster.max_clock_skew", &raw.max_clock_skew, millis(500), millis(10)..=hour);
        let reclaim_after =
            span("cluster.reclaim_after", &raw.reclaim_after, secs(30), secs(1)..=hour);
        let regions = optional(&raw.regions, |written| self.regions(written, own));
        Some(ClusterConfig {
            listen: listen?,
            advertise: advertise?,
            region_address: region_address?,
            seeds: seeds.into_iter().collect::<Option<_>>()?,
            ca: ca?,
            cert: cert?,
            key: key?,
            secret: secret?,
            gossip_interval: gossip_interval?,
            max_clock_skew: max_clock_skew?,
            reclaim_after: reclaim_after?,
            regions: regions?,
        })
    }

    /// All regions with their weights. This node's region must be among them.
    fn regions(
        &mut self,
        written: &Spanned<BTreeMap<String, u32>>,
        own: Option<&RegionName>,
    ) -> Option<Regions> {
        const FIELD: &str = "cluster.regions";
        let mut names = Vec::new();
        let mut weights = Vec::new();
        for (name, weight) in written.get_ref() {
            let name = self.taken(FIELD, written, RegionName::new(name))?;
            weights.push((RegionNumber::of(&name), *weight));
            names.push(name);
        }
        let weights = self.taken(FIELD, written, RegionWeights::new(&weights))?;
        if let Some(own) = own.filter(|own| !names.contains(own)) {
            let wrong = format!("does not name the node's own region, \"{own}\": write {own} = 1");
            return self.reject(FIELD, written, wrong);
        }
        Some(Regions::first(weights).with_names(names))
    }

    /// Parses a required field with `read`.
    fn required<T>(
        &mut self,
        field: &str,
        text: &Option<SpannedText>,
        table: &Spanned<raw::ClusterTable>,
        read: impl FnOnce(&mut Self, &str, &SpannedText) -> Option<T>,
    ) -> Option<T> {
        match text {
            Some(text) => read(self, field, text),
            None => self.missing(field, table.span(), "a cluster needs it"),
        }
    }

    fn cluster_listen(&mut self, field: &str, text: &SpannedText) -> Option<SocketAddr> {
        let address = self.address(field, text)?;
        if address.port() == 0 {
            let message = "port 0 means any free port, which peers cannot know: write a port";
            return self.reject(field, text, message);
        }
        Some(address)
    }

    fn node_address(&mut self, field: &str, text: &SpannedText) -> Option<NodeAddress> {
        self.taken(field, text, text.get_ref().parse())
    }

    pub(super) fn secret(&mut self, field: &str, text: &SpannedText) -> Option<Secret> {
        let file = self.path(field, text)?;
        self.taken(field, text, secret::read(&file))
    }
}

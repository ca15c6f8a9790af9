//! Validates the `[cluster]` table.

use std::{collections::BTreeMap, net::SocketAddr};

use tidegate_core::{
    ids::{RegionName, RegionNumber},
    region_weights::{RegionWeights, Regions},
};
use tidegate_system::cluster_keys::{ClusterKeys, ClusterKeysError};
use toml::Spanned;

use super::{Resolver, identity::local_address, optional};
use crate::config::{
    CertificateFiles, ClusterConfig, NodeAddress,
    raw::{self, SpannedText},
};

pub(super) const MISSING_SECRET: &str = "nodes on Redis share a secret, and so do those of a cluster: run `openssl rand -hex 32 > \
    secret`, and write secret_file = \"secret\" under [cluster]";

impl raw::ClusterTable {
    /// Seeds and a region's address suggest other regions, and each of those would spend the whole of a `strict` quota.
    pub(super) const fn is_one_region(&self) -> bool {
        self.regions.is_none() && self.seeds.is_empty() && self.region_address.is_none()
    }
}

impl Resolver<'_> {
    pub(super) fn cluster(
        &mut self,
        table: &Spanned<raw::ClusterTable>,
        own: Option<&RegionName>,
        is_on_redis: bool,
    ) -> Option<ClusterConfig> {
        let raw = table.get_ref();
        let listen =
            self.cluster_listen("cluster.listen", &self.text("cluster.listen", &raw.listen));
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
        let certificates = self.certificates(table);
        let keys = self.keys(table);
        let gossip_interval = self.span("cluster.gossip_interval", &raw.gossip_interval);
        let max_clock_skew = self.span("cluster.max_clock_skew", &raw.max_clock_skew);
        let reclaim_after = self.span("cluster.reclaim_after", &raw.reclaim_after);
        let mut regions = optional(&raw.regions, |written| self.regions(written, own));
        if raw.is_one_region() && is_on_redis {
            let alone = Spanned::new(table.span(), [(own?.to_string(), 1)].into());
            regions = self.regions(&alone, own).map(Some);
        }
        Some(ClusterConfig {
            listen: listen?,
            advertise: advertise?,
            region_address: region_address?,
            seeds: seeds.into_iter().collect::<Option<_>>()?,
            certificates: certificates?,
            keys: keys?,
            gossip_interval: gossip_interval?,
            max_clock_skew: max_clock_skew?,
            reclaim_after: reclaim_after?,
            regions: regions?,
        })
    }

    /// The operator's certificate files, which are all set or all missing.
    fn certificates(
        &mut self,
        table: &Spanned<raw::ClusterTable>,
    ) -> Option<Option<CertificateFiles>> {
        let raw = table.get_ref();
        let files =
            [("cluster.ca", &raw.ca), ("cluster.cert", &raw.cert), ("cluster.key", &raw.key)];
        if files.iter().all(|(_, text)| text.is_none()) {
            return Some(None);
        }
        let [ca, cert, key] = files.map(|(field, text)| match text {
            Some(text) => self.path(field, text),
            None => self.missing(field, table.span(), "set ca, cert and key, or none of them"),
        });
        Some(Some(CertificateFiles { ca: ca?, cert: cert?, key: key? }))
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

    fn keys(&mut self, table: &Spanned<raw::ClusterTable>) -> Option<ClusterKeys> {
        const SECRET: &str = "cluster.secret_file";
        const HASH_KEY: &str = "cluster.hash_key_file";
        let raw::ClusterTable { secret_file, hash_key_file, .. } = table.get_ref();
        let Some(secret_file) = secret_file else {
            return self.missing(SECRET, table.span(), MISSING_SECRET);
        };
        let hash_key_path = optional(hash_key_file, |text| self.path(HASH_KEY, text));
        let keys = ClusterKeys::read(&self.path(SECRET, secret_file)?, hash_key_path?.as_deref());
        match (&keys, hash_key_file) {
            (Err(ClusterKeysError::HashKey(_)), Some(text)) => self.taken(HASH_KEY, text, keys),
            _ => self.taken(SECRET, secret_file, keys),
        }
    }
}

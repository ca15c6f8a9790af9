//! Settings of the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::RangeInclusive,
};

use tidegate_core::{
    ids::{ConfigEpoch, RegionName, RegionNumber, Secret},
    rights::{RegionWeights, Regions},
    store::COUNT_MAX,
    time::ClusterTime,
};
use tidegate_system::secret;
use toml::Spanned;

use super::{Resolver, millis, secs};
use crate::config::{
    ClusterConfig, NodeAddress,
    raw::{self, SpannedText},
};

/// In milliseconds, from 2001 to 2255: a value in seconds or microseconds is a mistake.
const EFFECTIVE_RANGE: RangeInclusive<u64> = 1_000_000_000_000..=9_000_000_000_000;
/// The error if there are settings of a change of regions without a change.
const UNCHANGED: &str = "is only for a change of regions: write cluster.config_epoch = 1 too";

impl Resolver<'_> {
    pub(super) fn cluster(
        &mut self,
        table: &Spanned<raw::ClusterTable>,
        own: Option<&RegionName>,
        is_trust_assumed: bool,
    ) -> Option<ClusterConfig> {
        let raw = table.get_ref();
        let listen = self.required("cluster.listen", &raw.listen, table, Self::cluster_listen);
        let advertise = match (&raw.advertise, listen) {
            (Some(text), _) => self.node_address("cluster.advertise", text),
            (None, Some(listen)) if listen.ip().is_unspecified() => {
                let message = format_args!("{listen} is no address that a peer can dial");
                self.missing("cluster.advertise", table.span(), message)
            }
            (None, listen) => listen.map(NodeAddress::Address),
        };
        let seeds = raw.seeds.iter().map(|text| self.node_address("cluster.seeds", text));
        let seeds: Vec<_> = seeds.collect();
        let ca = self.required("cluster.ca", &raw.ca, table, Self::path);
        let cert = self.required("cluster.cert", &raw.cert, table, Self::path);
        let key = self.required("cluster.key", &raw.key, table, Self::path);
        let secret = self.required("cluster.secret_file", &raw.secret_file, table, Self::secret);
        let mut span = |field, text: &Option<_>, default, range| {
            self.span(field, text.as_ref(), default, range)
        };
        let hour = secs(3_600);
        let gossip = span("cluster.gossip", &raw.gossip, millis(50), millis(10)..=secs(10));
        let clock_error =
            span("cluster.clock_error", &raw.clock_error, millis(500), millis(10)..=hour);
        let reclaim_after =
            span("cluster.reclaim_after", &raw.reclaim_after, secs(30), secs(1)..=hour);
        let regions = self.regions(raw, own);
        let written = raw.regions.iter().chain(&raw.regions_before);
        let written = written.flat_map(|regions| regions.get_ref().keys());
        let gone = |name: &&String| {
            raw.regions_gone.as_ref().is_some_and(|gone| gone.get_ref().contains(name))
        };
        let names: BTreeSet<_> = written.filter(|name| !gone(name)).collect();
        let region_names = names.into_iter().filter_map(|name| RegionName::new(name).ok());
        let opens_unproven = match &raw.unproven {
            Some(text) => self.word("cluster.unproven", text, &[("closed", false), ("open", true)]),
            // A rented server fails over without notice, and would close a monthly limit for weeks.
            None => Some(is_trust_assumed),
        };
        Some(ClusterConfig {
            listen: listen?,
            advertise: advertise?,
            seeds: seeds.into_iter().collect::<Option<_>>()?,
            ca: ca?,
            cert: cert?,
            key: key?,
            secret: secret?,
            gossip: gossip?,
            clock_error: clock_error?,
            reclaim_after: reclaim_after?,
            regions: regions?,
            region_names: region_names.collect(),
            opens_unproven: opens_unproven?,
        })
    }

    /// All regions with their weights, and those that they replace; this node's region must be among them.
    fn regions(
        &mut self,
        raw: &raw::ClusterTable,
        own: Option<&RegionName>,
    ) -> Option<Option<Regions>> {
        let number = raw.config_epoch.as_ref().filter(|epoch| *epoch.get_ref() > 0);
        let Some(written) = &raw.regions else {
            if let Some(number) = number {
                let wrong = "is the number of a configuration of regions, which is missing: write cluster.regions";
                return self.refuse("cluster.config_epoch", number, wrong);
            }
            return Some(None);
        };
        let now = self.weights("cluster.regions", written);
        let Some(number) = number else {
            if let Some(before) = &raw.regions_before {
                return self.refuse("cluster.regions_before", before, UNCHANGED);
            }
            if let Some(gone) = &raw.regions_gone {
                return self.refuse("cluster.regions_gone", gone, UNCHANGED);
            }
            if let Some(effective) = &raw.config_effective {
                return self.refuse("cluster.config_effective", effective, UNCHANGED);
            }
            let now = now?;
            self.must_have(&[&now], written, own)?;
            return Some(Some(Regions::first(now)));
        };
        let Some(before) = &raw.regions_before else {
            let wrong =
                "needs the regions that this configuration replaces: write cluster.regions_before";
            return self.refuse("cluster.config_epoch", number, wrong);
        };
        let before = self.weights("cluster.regions_before", before);
        let gone = match &raw.regions_gone {
            Some(gone) => self.gone(gone, now.as_ref(), before.as_ref(), own),
            None => Some(Vec::new()),
        };
        let (now, before) = (now?, before?);
        self.must_have(&[&now, &before], written, own)?;
        if *number.get_ref() > COUNT_MAX {
            return self.refuse("cluster.config_epoch", number, format!("is above {COUNT_MAX}"));
        }
        let effective = match &raw.config_effective {
            Some(written) => self.effective(written),
            None => Some(ClusterTime(0)),
        };
        let epoch = ConfigEpoch(*number.get_ref());
        Some(Some(Regions::next(epoch, before, now, &gone?, effective?)))
    }

    /// The time from which a configuration is in force.
    fn effective(&mut self, written: &Spanned<u64>) -> Option<ClusterTime> {
        let at = *written.get_ref();
        if at == 0 || EFFECTIVE_RANGE.contains(&at) {
            return Some(ClusterTime(at * 1_000));
        }
        let wrong =
            "must be a time in milliseconds since 1970, such as 1798761600000, or 0 for at once";
        self.refuse("cluster.config_effective", written, wrong)
    }

    /// Regions and their weights.
    fn weights(
        &mut self,
        field: &str,
        written: &Spanned<BTreeMap<String, u32>>,
    ) -> Option<RegionWeights> {
        let mut weights = Vec::new();
        for (name, weight) in written.get_ref() {
            let name = self.taken(field, written, RegionName::new(name))?;
            weights.push((RegionNumber::of(&name), *weight));
        }
        self.taken(field, written, RegionWeights::new(&weights))
    }

    /// Refuses regions without this node's own.
    fn must_have(
        &mut self,
        all: &[&RegionWeights],
        written: &Spanned<BTreeMap<String, u32>>,
        own: Option<&RegionName>,
    ) -> Option<()> {
        let has = |own: &RegionName| all.iter().any(|weights| weights.has(RegionNumber::of(own)));
        match own {
            Some(own) if !has(own) => {
                let wrong =
                    format!("does not name the node's own region, \"{own}\": write {own} = 1");
                self.refuse("cluster.regions", written, wrong)
            }
            _ => Some(()),
        }
    }

    /// Regions that were removed: they are among the former ones, and neither among the current ones nor the node's
    /// own.
    fn gone(
        &mut self,
        written: &Spanned<Vec<String>>,
        now: Option<&RegionWeights>,
        before: Option<&RegionWeights>,
        own: Option<&RegionName>,
    ) -> Option<Vec<RegionNumber>> {
        let read = |name: &String| {
            let name = RegionName::new(name).map_err(|bad| bad.to_string())?;
            let number = RegionNumber::of(&name);
            if own == Some(&name) {
                return Err(format!("names the node's own region, \"{name}\""));
            }
            if now.is_some_and(|now| now.has(number)) {
                return Err(format!("names \"{name}\", which is still in cluster.regions"));
            }
            if before.is_some_and(|before| !before.has(number)) {
                return Err(format!(
                    "names \"{name}\", which is not in cluster.regions_before. Leave out a region that went in an earlier change"
                ));
            }
            Ok(number)
        };
        let gone = written.get_ref().iter().map(read).collect::<Result<Vec<_>, String>>();
        self.taken("cluster.regions_gone", written, gone)
    }

    /// Reads a required field by `read`.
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
            return self.refuse(field, text, message);
        }
        Some(address)
    }

    /// An address or name that peers can dial, with a port.
    fn node_address(&mut self, field: &str, text: &SpannedText) -> Option<NodeAddress> {
        const WANTED: &str = "must be an IP address or a host name, and a port, such as \
                              \"127.0.0.1:7946\" or \"eu.example.com:7946\"";
        let address = text.get_ref();
        if let Ok(address) = address.parse::<SocketAddr>() {
            if address.ip().is_unspecified() || address.port() == 0 {
                let message = format!("{address} cannot be dialled: write one address and a port");
                return self.refuse(field, text, message);
            }
            return Some(NodeAddress::Address(address));
        }
        let is_name = |host: &str| {
            let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            // Without a letter it is a mistyped IP address.
            host.chars().all(plain) && host.chars().any(|c| c.is_ascii_alphabetic())
        };
        match address.rsplit_once(':') {
            Some((host, port)) if is_name(host) && port.parse::<u16>().is_ok_and(|p| p > 0) => {
                Some(NodeAddress::Name(address.clone()))
            }
            _ => self.refuse(field, text, WANTED),
        }
    }

    fn secret(&mut self, field: &str, text: &SpannedText) -> Option<Secret> {
        let file = self.path(field, text)?;
        self.taken(field, text, secret::read(&file))
    }
}

//! Turns the command line into `deployment.toml`. It adds to that file, and never contradicts it.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, bail, ensure};
use tidegate_core::ids::RegionName;
use toml::{Table, toml};

use super::{
    DEPLOYMENT_FILE, POLICIES_FILE, Setup,
    addresses::{self, Address, Network},
    customers,
    deployment::{self, Deployment, Region},
    folder::Folder,
    gateway::Gateway,
};

/// A region as the command line and `regions.txt` give it: `eu=NODE,NODE@BALANCER`.
#[derive(Debug, Clone)]
pub(super) struct RegionArgument {
    pub(super) name: String,
    nodes: Vec<Address>,
    balancer: Option<Address>,
}

impl RegionArgument {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let (name, rest) = text.split_once('=').context("write it as eu=10.0.1.10,10.0.1.11")?;
        let (nodes, balancer) = rest.split_once('@').map_or((rest, None), |(a, b)| (a, Some(b)));
        Ok(Self {
            name: RegionName::new(name)?.to_string(),
            nodes: addresses::list(nodes)?,
            balancer: balancer.map(|it| it.to_owned().try_into()).transpose()?,
        })
    }

    /// With Helm, the only address is the load balancer's.
    pub(super) fn region(&self, helm: bool) -> Region {
        let Self { mut nodes, mut balancer, .. } = self.clone();
        if helm && balancer.is_none() {
            balancer = nodes.pop();
        }
        Region { helm, nodes, balancer, ..Region::default() }
    }
}

pub(super) fn parse_gateway(text: &str) -> Result<(Gateway, Vec<Network>)> {
    let (kind, networks) = text.split_once('=').context("write it as nginx=10.0.1.5,10.0.2.5")?;
    Ok((kind.to_owned().try_into()?, addresses::list(networks)?))
}

/// Appends what is new to the file, which keeps its comments, and returns the result.
pub(super) fn apply(args: &Setup, folder: &mut Folder) -> Result<Deployment> {
    if let Some(path) = &args.policies {
        let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        folder.add(Path::new(POLICIES_FILE), bytes, "--policies")?;
    }
    let mut deployment = Deployment::read(folder)?;
    let file = folder.show(DEPLOYMENT_FILE);
    let redis = |name: &str| args.redis.as_ref().map(|url| url.0.replace("{region}", name));
    let (kind, networks) = args.gateway.clone().unzip();
    let mut addition = String::new();

    for given in &args.regions {
        let (name, known) = (&given.name, deployment.regions.get(&given.name));
        let mut region = given.region(known.map_or(args.helm, |it| it.helm));
        if let Some(known) = known {
            ensure!(
                (&known.nodes, &known.balancer) == (&region.nodes, &region.balancer),
                "region {name} has other addresses already. To change them, edit `nodes` or `balancer` under [regions.{name}] in {file}"
            );
            continue;
        }
        region.redis = Some(
            redis(name)
                .with_context(|| format!("region {name} needs its Redis: pass --redis URL"))?,
        );
        region.gateway = kind.clone().filter(|kind| deployment.gateway.as_ref() != Some(kind));
        region.gateways = networks.clone().unwrap_or_default();
        addition += &region.text(name)?;
        deployment.regions.insert(name.clone(), region);
    }

    let is_meant =
        |name: &str| args.regions.is_empty() || args.regions.iter().any(|it| it.name == name);
    let meant: Vec<_> = deployment.regions.iter().filter(|(name, _)| is_meant(name)).collect();
    for (name, region) in &meant {
        for (flag, key, differs) in [
            ("--helm", "helm", args.helm && !region.helm),
            ("--redis", "redis", args.redis.is_some() && redis(name) != region.redis),
            (
                "--gateway",
                "gateway",
                kind.is_some() && kind.as_ref() != deployment.gateway_of(name),
            ),
        ] {
            ensure!(
                !differs,
                "{flag} contradicts {file}: omit it, or edit `{key}` for region {name} there"
            );
        }
    }
    let is_unknown =
        |network: &&Network| !meant.iter().any(|(_, it)| it.gateways.contains(network));
    if let Some(network) = networks.iter().flatten().find(is_unknown) {
        bail!(
            "--gateway has {}, but {file} does not: add it to a region's `gateways` there",
            network.0
        );
    }

    if let Some(path) = &args.customers {
        let table = customers::import(path, folder)?;
        match deployment.settings.get("customers") {
            None => {
                addition +=
                    &format!("\n{}", toml::to_string(&toml! { settings.customers = table })?);
            }
            Some(known) if known.as_table() == Some(&table) => {}
            Some(_) => {
                bail!("--customers contradicts {file}: omit it, or edit [settings.customers] there")
            }
        }
    }
    if addition.is_empty() {
        return Ok(deployment);
    }
    let text = folder.text(DEPLOYMENT_FILE)? + &addition;
    deployment::parse::<Table>(&file, &text)
        .with_context(|| format!("cannot append to an inline table, so edit {file} instead"))?;
    folder.set(DEPLOYMENT_FILE, text);
    Deployment::read(folder)
}

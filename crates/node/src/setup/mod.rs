//! `tidegate setup`: makes the authority, the secrets, and the files of all regions.
//!
//! It never replaces a file. So it can be run again for a further region, and the operator's edits stay.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, OpenOptions},
    io::{self, Write as _},
    net::{IpAddr, SocketAddr},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use clap::Args;
use tidegate_core::{
    ids::{RegionName, RegionNumber},
    rights::RegionWeights,
};
use tidegate_limiter::config::{CLUSTER_PORT, NodeAddress};
use tidegate_store::RedisUrl;
use tidegate_system::certs::{Authority, CA_CERT_FILE};

use crate::cli::{
    arguments::GivenUrl,
    certs,
    exit::{CliError, Exit},
    output,
};
use texts::RegionFiles;

mod texts;

/// The list of regions and their addresses, for later runs.
const REGIONS_FILE: &str = "regions.txt";
const POLICIES_FILE: &str = "policies.toml";
/// What a folder of a region cannot be called.
const OWN_FILES: [&str; 5] = ["ca", "secret", "admin-token", POLICIES_FILE, REGIONS_FILE];

#[derive(Debug, Args)]
pub(crate) struct Setup {
    /// Each region, and the address of its UDP load balancer or its only node. The port is 7946, unless you give one.
    #[arg(value_name = "REGION=ADDRESS", required = true, value_parser = region)]
    regions: Vec<(RegionName, String)>,
    /// The directory to write to. Name it again to add regions later.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// The URL of each region's own Redis. {region} stands for the region's name.
    #[arg(long, value_name = "URL")]
    redis: GivenUrl,
    /// The policy file. Default: an example, with 5 requests a minute for each API key.
    #[arg(long, value_name = "FILE")]
    policies: Option<PathBuf>,
    /// Write values for the Helm chart and a Secret, in place of files for machines.
    #[arg(long)]
    helm: bool,
}

fn region(text: &str) -> Result<(RegionName, String), String> {
    let (name, address) = text.split_once('=').ok_or("write it as eu=eu.example.com")?;
    let name = RegionName::new(name).map_err(|error| error.to_string())?;
    if OWN_FILES.contains(&name.as_str()) {
        return Err(format!(
            "this command has a file called {name}: choose another name, such as {name}-1"
        ));
    }
    let address = match address.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, CLUSTER_PORT).to_string(),
        Err(_) if address.contains(':') => address.to_owned(),
        Err(_) => format!("{address}:{CLUSTER_PORT}"),
    };
    Ok((name, address.parse::<NodeAddress>()?.to_string()))
}

pub(crate) fn run(args: &Setup) -> Result<Exit, CliError> {
    let out = &args.out;
    let known = read_regions(out)?;
    let all = with_new_regions(known.clone(), &args.regions).map_err(CliError::usage)?;
    let new: Vec<_> = all.keys().filter(|region| !out.join(region.as_str()).exists()).collect();
    let redis_of = |region: &RegionName| args.redis.0.replace("{region}", region.as_str());
    for region in &new {
        RedisUrl::parse(&redis_of(region))
            .map_err(|why| CliError::usage(format_args!("--redis: {why}")))?;
    }
    let policies = read_policies(args)?;

    // Only its owner may enter the directory: it has keys and passwords.
    DirBuilder::new().recursive(true).mode(0o700).create(out).map_err(unwritable(out))?;
    let ca = out.join("ca");
    if known.is_empty() && !ca.join(CA_CERT_FILE).exists() {
        certs::write_ca(&ca, None)?;
    }
    let authority = Authority::read(&ca).map_err(CliError::usage)?;
    let [secret, token] = ["secret", "admin-token"].map(|name| {
        // A new secret would keep a further region out of the cluster.
        if known.is_empty() {
            create(
                &out.join(name),
                &format!("{:032x}{:032x}\n", rand::random::<u128>(), rand::random::<u128>()),
            )?;
        }
        read(&out.join(name))
    });
    let (secret, token) = (secret?, token?);
    create(&out.join(POLICIES_FILE), &policies)?;
    let list: Vec<_> =
        all.iter().map(|(region, address)| format!("{region}={address}\n")).collect();
    fs::write(out.join(REGIONS_FILE), list.concat()).map_err(unwritable(out))?;

    for region in &new {
        let cert = authority.sign(*region).map_err(CliError::usage)?;
        let (ca, redis) = (authority.cert_pem(), &redis_of(region));
        let files = RegionFiles {
            region,
            all: &all,
            ca,
            cert: &cert,
            secret: &secret,
            token: &token,
            redis,
        };
        let folder = out.join(region.as_str());
        DirBuilder::new().mode(0o700).create(&folder).map_err(unwritable(&folder))?;
        for (name, text) in if args.helm { files.for_helm() } else { files.for_machines(&policies) }
        {
            create(&folder.join(name), &text)?;
        }
    }
    output::line(&texts::next_steps(out, &new, args.helm, !known.is_empty()));
    Ok(Exit::Done)
}

/// The regions of earlier runs.
fn read_regions(out: &Path) -> Result<BTreeMap<RegionName, String>, CliError> {
    let path = out.join(REGIONS_FILE);
    let text = if path.exists() { read(&path)? } else { String::new() };
    let regions =
        text.lines().filter(|line| !line.is_empty()).map(region).collect::<Result<_, _>>();
    regions.map_err(|why| CliError::usage(format_args!("{}: {why}", path.display())))
}

fn with_new_regions(
    mut all: BTreeMap<RegionName, String>,
    given: &[(RegionName, String)],
) -> Result<BTreeMap<RegionName, String>, String> {
    for (region, address) in given {
        if let Some((other, _)) =
            all.iter().find(|(other, known)| *other != region && *known == address)
        {
            return Err(format!("regions {other} and {region} have the same address, {address}"));
        }
        if let Some(known) =
            all.insert(region.clone(), address.clone()).filter(|known| known != address)
        {
            return Err(format!(
                "region {region} has the address {known} already. To change it, edit {REGIONS_FILE} and the regions' files"
            ));
        }
    }
    let numbers: Vec<_> = all.keys().map(RegionNumber::of).collect();
    RegionWeights::even(&numbers)
        .map(|_| all)
        .map_err(|error| format!("the list of regions {error}"))
}

/// The checked text of the policies: those of an earlier run, the given ones, or the example.
fn read_policies(args: &Setup) -> Result<String, CliError> {
    let earlier = Some(args.out.join(POLICIES_FILE)).filter(|path| path.exists());
    let Some(path) = earlier.as_ref().or(args.policies.as_ref()) else {
        return Ok(crate::dev::EXAMPLE_POLICIES.into());
    };
    let text = read(path)?;
    if args.policies.as_deref().map(read).transpose()?.is_some_and(|given| given != text) {
        return Err(CliError::usage(format_args!(
            "{} has other policies than --policies, and all regions need the same: replace it, or leave --policies out",
            path.display()
        )));
    }
    tidegate_core::policy::PolicySet::parse(&text).map_err(|mistakes| {
        let lines: Vec<_> = mistakes.iter().map(|one| one.in_source(path.display())).collect();
        CliError::usage(lines.join("\n"))
    })?;
    Ok(text)
}

fn read(path: &Path) -> Result<String, CliError> {
    fs::read_to_string(path)
        .map_err(|error| CliError::usage(format_args!("cannot read {}: {error}", path.display())))
}

/// Writes a file that only its owner can read, unless it exists.
fn create(path: &Path, text: &str) -> Result<(), CliError> {
    match OpenOptions::new().write(true).create_new(true).mode(0o600).open(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        file => file.and_then(|mut file| file.write_all(text.as_bytes())).map_err(unwritable(path)),
    }
}

fn unwritable(path: &Path) -> impl Fn(io::Error) -> CliError {
    move |error| CliError::usage(format_args!("cannot write {}: {error}", path.display()))
}

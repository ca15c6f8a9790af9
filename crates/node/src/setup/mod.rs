//! `tidegate setup`: makes the authority, the secrets, and the files of all regions.
//!
//! It never replaces a region's folder, and each appears whole or not at all. So it can be run again for a further region,
//! or after an interruption, and the operator's edits stay.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    io::{self, Write as _},
    net::{IpAddr, SocketAddr},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use tidegate_core::{
    ids::{RegionName, RegionNumber},
    policy::PolicySet,
    region_weights::RegionWeights,
};
use tidegate_limiter::config::{CLUSTER_PORT, NodeAddress};
use tidegate_store::RedisUrl;
use tidegate_system::{certs::CertificateAuthority, files::directory_of};

use crate::cli::{
    arguments::GivenUrl,
    certs,
    exit::{CliError, Exit},
    output, print_error,
};
use crate::dev::{ADAPTERS_POLICY, example_policies};
use texts::RegionFiles;

mod texts;

/// The list of regions and their addresses, for later runs.
const REGIONS_FILE: &str = "regions.txt";
const POLICIES_FILE: &str = "policies.toml";
const SERVICE_TOKEN_FILE: &str = "service-token";
/// What a folder of a region cannot be called.
const OWN_FILES: [&str; 6] =
    ["ca", "secret", "admin-token", SERVICE_TOKEN_FILE, POLICIES_FILE, REGIONS_FILE];
/// The attributes of a typical check from an adapter.
const ADAPTER_CHECK: [(&str, &str); 2] = [("adapter", "limits"), ("key", "ada")];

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
    /// The policy file, to which the policy for adapters is added. Default: an example, with 5 requests a minute for each API key.
    #[arg(long, value_name = "FILE")]
    policies: Option<PathBuf>,
    /// Write values for the Helm chart and a Secret, in place of files for machines.
    #[arg(long)]
    helm: bool,
}

fn region(text: &str) -> anyhow::Result<(RegionName, String)> {
    let (name, address) = text.split_once('=').context("write it as eu=eu.example.com")?;
    let name = RegionName::new(name)?;
    if OWN_FILES.contains(&name.as_str()) {
        bail!("this command has a file called {name}: choose another name, such as {name}-1");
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
    let urls: Vec<_> =
        new.iter().map(|region| redis_url(&args.redis.0, region)).collect::<Result<_, _>>()?;
    let policies = read_policies(args)?;

    // Only its owner may enter the directory: it has keys and passwords.
    DirBuilder::new().recursive(true).mode(0o700).create(out).map_err(unwritable(out))?;
    // Only at first: another authority or secret would keep a further region out of the cluster.
    if known.is_empty() {
        create_directory(&out.join("ca"), |dir| certs::write_ca(dir, None))?;
        for name in ["secret", "admin-token"] {
            create(&out.join(name), &random_secret())?;
        }
    }
    // Directories from earlier versions have no service token yet.
    create(&out.join(SERVICE_TOKEN_FILE), &random_secret())?;
    let service_token = &read(&out.join(SERVICE_TOKEN_FILE))?;
    let issuer = CertificateAuthority::read(&out.join("ca")).map_err(CliError::usage)?;
    let secret = read(&out.join("secret"))?;
    let token = read(&out.join("admin-token"))?;
    create(&out.join(POLICIES_FILE), &policies)?;
    let list: Vec<_> =
        all.iter().map(|(region, address)| format!("{region}={address}\n")).collect();
    replace(&out.join(REGIONS_FILE), &list.concat())?;

    for (region, redis) in new.iter().zip(&urls) {
        let cert = issuer.sign(*region).map_err(CliError::usage)?;
        let ca = issuer.cert_pem();
        let secret = &secret;
        let token = &token;
        let files =
            RegionFiles { region, all: &all, ca, cert: &cert, secret, token, service_token, redis };
        let files = if args.helm { files.for_helm() } else { files.for_machines(&policies) };
        create_directory(&out.join(region.as_str()), |dir| {
            files.iter().try_for_each(|(name, text)| create(&dir.join(name), text))
        })?;
    }
    output::line(&texts::next_steps(out, &new, args.helm, new.len() < all.len()));
    Ok(Exit::Done)
}

fn random_secret() -> String {
    let [high, low]: [u128; 2] = rand::random();
    format!("{high:032x}{low:032x}\n")
}

/// The URL of a region's Redis. Errors do not repeat it, since it may have a password.
fn redis_url(template: &str, region: &RegionName) -> Result<String, CliError> {
    let url = template.replace("{region}", region.as_str());
    if url.contains(['{', '}']) {
        return Err(CliError::usage("--redis: only {region} may stand in braces"));
    }
    RedisUrl::parse(&url).map_err(|error| CliError::usage(format_args!("--redis: {error}")))?;
    Ok(url)
}

/// The regions of earlier runs.
fn read_regions(out: &Path) -> Result<BTreeMap<RegionName, String>, CliError> {
    let path = out.join(REGIONS_FILE);
    let mut dirs = fs::read_dir(out).into_iter().flatten().flatten().map(|entry| entry.path());
    let has_settings =
        |dir: &PathBuf| ["node.toml", "values.yaml"].iter().any(|name| dir.join(name).exists());
    // Without the list, a further region would found a cluster of its own.
    if !path.exists()
        && let Some(dir) = dirs.find(has_settings)
    {
        return Err(CliError::usage(format_args!(
            "{} has settings, but {} is missing: write a line REGION=ADDRESS for each region into it, or choose another --out",
            dir.display(),
            path.display()
        )));
    }
    let text = if path.exists() { read(&path)? } else { String::new() };
    let regions =
        text.lines().filter(|line| !line.is_empty()).map(region).collect::<Result<_, _>>();
    regions.map_err(|reason| CliError::usage(format_args!("{}: {reason}", path.display())))
}

fn with_new_regions(
    mut all: BTreeMap<RegionName, String>,
    given: &[(RegionName, String)],
) -> anyhow::Result<BTreeMap<RegionName, String>> {
    for (region, address) in given {
        let is_alike = |other: &&RegionName| {
            *other != region && other.as_str().eq_ignore_ascii_case(region.as_str())
        };
        if let Some(other) = all.keys().find(is_alike) {
            bail!("regions {other} and {region} differ only in case");
        }
        if let Some((other, _)) =
            all.iter().find(|(other, known)| *other != region && *known == address)
        {
            bail!("regions {other} and {region} have the same address, {address}");
        }
        if let Some(known) =
            all.insert(region.clone(), address.clone()).filter(|known| known != address)
        {
            bail!(
                "region {region} has the address {known} already. To change it, edit {REGIONS_FILE} and the regions' files"
            );
        }
    }
    let numbers: Vec<_> = all.keys().map(RegionNumber::of).collect();
    RegionWeights::even(&numbers)
        .map(|_| all)
        .map_err(|error| anyhow!("the list of regions {error}"))
}

/// The checked text of the policies: those of an earlier run, the given ones, or the example.
fn read_policies(args: &Setup) -> Result<String, CliError> {
    let earlier = Some(args.out.join(POLICIES_FILE)).filter(|path| path.exists());
    let Some(path) = earlier.as_ref().or(args.policies.as_ref()) else {
        return Ok(example_policies());
    };
    let text = read(path)?;
    let text = if earlier.is_some() { text } else { with_adapters(text) };
    let given = args.policies.as_deref().map(read).transpose()?;
    if given.is_some_and(|given| given != text && with_adapters(given) != text) {
        return Err(CliError::usage(format_args!(
            "{} has other policies than --policies, and all regions need the same: replace it, or leave --policies out",
            path.display()
        )));
    }
    let policies = PolicySet::parse(&text).map_err(|errors| {
        let lines: Vec<_> = errors.iter().map(|one| one.in_source(path.display())).collect();
        CliError::usage(lines.join("\n"))
    })?;
    for warning in policies.warnings(true).into_iter().chain(adapter_warning(&policies)) {
        print_error(&format_args!("warning: {}: {warning}", path.display()));
    }
    Ok(text)
}

/// Appends the policy for adapters, unless the file already serves them or would become invalid.
fn with_adapters(text: String) -> String {
    let extended = format!("{text}{ADAPTERS_POLICY}");
    let is_needed = PolicySet::parse(&text).is_ok_and(|policies| !serves_adapters(&policies));
    if is_needed && PolicySet::parse(&extended).is_ok() { extended } else { text }
}

fn serves_adapters(policies: &PolicySet) -> bool {
    policies
        .matching(&ADAPTER_CHECK)
        .any(|policy| policy.request_limits && !policy.is_anonymous(&ADAPTER_CHECK))
}

/// Explains what to change if adapters would not work with these policies.
fn adapter_warning(policies: &PolicySet) -> Option<String> {
    if !serves_adapters(policies) {
        return Some(format!("to use adapters, add this policy:{ADAPTERS_POLICY}"));
    }

    let catch_all =
        policies.matching(&ADAPTER_CHECK).find(|policy| policy.is_anonymous(&ADAPTER_CHECK))?;
    Some(format!(
        r#"policy "{}" counts all checks from adapters as one caller: if you use adapters, add `adapter = {{ not = "**" }}` to its `match`"#,
        catch_all.name
    ))
}

fn read(path: &Path) -> Result<String, CliError> {
    fs::read_to_string(path)
        .map_err(|error| CliError::usage(format_args!("cannot read {}: {error}", path.display())))
}

/// Writes a file that only its owner can read, unless it exists.
fn create(path: &Path, text: &str) -> Result<(), CliError> {
    if path.exists() { Ok(()) } else { replace(path, text) }
}

fn replace(path: &Path, text: &str) -> Result<(), CliError> {
    let mut file = tempfile::NamedTempFile::new_in(directory_of(path)).map_err(unwritable(path))?;
    file.write_all(text.as_bytes()).map_err(unwritable(path))?;
    file.persist(path).map(drop).map_err(|failure| unwritable(path)(failure.error))
}

/// Has `fill` write a folder under another name, and then renames it. Does nothing if the folder exists.
fn create_directory(
    path: &Path,
    fill: impl FnOnce(&Path) -> Result<(), CliError>,
) -> Result<(), CliError> {
    if path.exists() {
        return Ok(());
    }
    let draft = tempfile::tempdir_in(directory_of(path)).map_err(unwritable(path))?;
    fill(draft.path())?;
    fs::rename(draft.keep(), path).map_err(unwritable(path))
}

fn unwritable(path: &Path) -> impl Fn(io::Error) -> CliError {
    move |error| CliError::usage(format_args!("cannot write {}: {error}", path.display()))
}

//! `tidegate setup`: generates the secret, the tokens, and each region's files for nodes and gateways.
//!
//! Region directories are created atomically and never overwritten, so the command can be rerun to add a region or
//! resume after an interruption without losing edits.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    io::{self, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use anyhow::{anyhow, bail};
use clap::Args;
use tidegate_core::{
    ids::{RegionName, RegionNumber},
    policy::PolicySet,
    region_weights::RegionWeights,
};
use tidegate_store::RedisUrl;
use tidegate_system::files::directory_of;

use crate::cli::{
    arguments::RawUrl,
    customers::CustomerSettings,
    exit::{CliError, Exit},
    output, print_error, random_secret,
};
use customers::RegionCustomers;
use gateway::Gateway;
use region::RegionAddresses;
use texts::{Files, RegionFiles};

mod customers;
mod gateway;
mod region;
mod texts;

/// The list of regions and their addresses, for later runs.
const REGIONS_FILE: &str = "regions.txt";
const POLICIES_FILE: &str = "policies.toml";
/// The directory with each region's files for nginx.
const NGINX_DIRECTORY: &str = "nginx";
/// The files with random contents, which all regions share.
const SECRET_FILES: [&str; 5] =
    ["secret", "admin-token", "read-token", "service-token", "check-token"];
/// The attributes of a typical check from an adapter.
const ADAPTER_CHECK: [(&str, &str); 2] = [("adapter", "limits"), ("key", "ada")];

#[derive(Debug, Args)]
pub(crate) struct Setup {
    /// Each region with its nodes: eu=10.0.1.10,10.0.1.11. If other regions reach them through a UDP load balancer,
    /// append @ and its address. With --helm, give only the load balancer: eu=eu.example.com. Ports default to 7946.
    #[arg(value_name = "REGION=NODES", required = true, value_parser = region::parse)]
    regions: Vec<(RegionName, RegionAddresses)>,
    /// The output directory. Use the same one to add regions later.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// The Redis URL for each region. {region} is replaced with the region's name.
    #[arg(long, value_name = "URL")]
    redis: RawUrl,
    /// The policy file. Required for a new cluster.
    #[arg(long, value_name = "FILE")]
    policies: Option<PathBuf>,
    /// A customer directory: a CSV file with the column `api_key`, or a TOML file with a `[customers]` table.
    #[arg(long, value_name = "FILE")]
    customers: Option<PathBuf>,
    /// The kind of gateway, and the addresses or networks that it connects from: nginx=10.0.1.5,10.0.2.0/28. The kinds
    /// are nginx, envoy, haproxy, kong, caddy and traefik. At least one policy must be able to match its checks.
    #[arg(long, value_name = "KIND=ADDRESSES")]
    gateway: Option<Gateway>,
    /// Generate Helm values and a Kubernetes Secret instead of files for hosts.
    #[arg(long)]
    helm: bool,
}

pub(crate) fn run(args: &Setup) -> Result<Exit, CliError> {
    let out = &args.out;
    let known = read_regions(out)?;
    let all = with_new_regions(known.clone(), &args.regions).map_err(CliError::usage)?;
    if args.helm && !args.regions.iter().all(|(_, addresses)| addresses.is_single()) {
        return Err(CliError::usage(
            "with --helm, give each region only its load balancer's address",
        ));
    }
    let new: Vec<_> = all.keys().filter(|region| !out.join(region.as_str()).exists()).collect();
    let urls: Vec<_> =
        new.iter().map(|region| redis_url(&args.redis.0, region)).collect::<Result<_, _>>()?;
    let customers = read_customers(args)?;
    let policies = read_policies(args, customers.as_ref())?;
    let customers = customers.map(|it| RegionCustomers::new(it, args.helm)).transpose()?;

    // Restrict access to the owner, since the directory holds keys and passwords.
    DirBuilder::new().recursive(true).mode(0o700).create(out).map_err(unwritable(out))?;
    let mut secrets = Files::new();
    for name in SECRET_FILES {
        // First run only: a region with a different secret could not join the cluster.
        if known.is_empty() {
            create(&out.join(name), &random_secret())?;
        }
        secrets.insert(name, read(&out.join(name))?);
    }
    create(&out.join(POLICIES_FILE), &policies)?;
    if let Some(customers) = &customers {
        for (name, text) in customers.files() {
            replace(&out.join(name), &text)?;
        }
    }
    let list: Vec<_> =
        all.iter().map(|(region, address)| format!("{region}={address}\n")).collect();
    replace(&out.join(REGIONS_FILE), &list.concat())?;

    for (region, redis) in new.iter().zip(&urls) {
        let gateway = args.gateway.as_ref();
        let files = RegionFiles {
            region,
            all: &all,
            gateway,
            customers: customers.as_ref(),
            secrets: &secrets,
            redis,
        };
        if has_nginx(args) {
            create_directory(&out.join(NGINX_DIRECTORY).join(region.as_str()), &files.for_nginx())?;
        }
        let files = if args.helm { files.for_helm() } else { files.for_machines(&policies) };
        create_directory(&out.join(region.as_str()), &files)?;
    }
    output::line(&texts::next_steps(args, &new, new.len() < all.len()));
    Ok(Exit::Done)
}

/// Whether there are hosts with nginx to generate files for.
fn has_nginx(args: &Setup) -> bool {
    !args.helm && args.gateway.as_ref().is_some_and(Gateway::is_nginx)
}

/// Expands the Redis URL for a region. Errors omit the URL, which may contain a password.
fn redis_url(template: &str, region: &RegionName) -> Result<String, CliError> {
    let url = template.replace("{region}", region.as_str());
    if url.contains(['{', '}']) {
        return Err(CliError::usage("--redis: only {region} is supported as a placeholder"));
    }
    RedisUrl::parse(&url).map_err(|error| CliError::usage(format_args!("--redis: {error}")))?;
    Ok(url)
}

/// The regions of earlier runs.
fn read_regions(out: &Path) -> Result<BTreeMap<RegionName, RegionAddresses>, CliError> {
    let path = out.join(REGIONS_FILE);
    let mut dirs = fs::read_dir(out).into_iter().flatten().flatten().map(|entry| entry.path());
    let has_settings =
        |dir: &PathBuf| ["node.toml", "values.yaml"].iter().any(|name| dir.join(name).exists());
    // Without the list, a new region would form a separate cluster.
    if !path.exists()
        && let Some(dir) = dirs.find(has_settings)
    {
        return Err(CliError::usage(format_args!(
            "{} has settings, but {} is missing: write a line REGION=NODES for each region into it, or choose another --out",
            dir.display(),
            path.display()
        )));
    }
    let text = if path.exists() { read(&path)? } else { String::new() };
    let regions =
        text.lines().filter(|line| !line.is_empty()).map(region::parse).collect::<Result<_, _>>();
    regions.map_err(|reason| CliError::usage(format_args!("{}: {reason}", path.display())))
}

fn with_new_regions(
    mut all: BTreeMap<RegionName, RegionAddresses>,
    given: &[(RegionName, RegionAddresses)],
) -> anyhow::Result<BTreeMap<RegionName, RegionAddresses>> {
    for (region, address) in given {
        let is_alike = |other: &&RegionName| {
            *other != region && other.as_str().eq_ignore_ascii_case(region.as_str())
        };
        if let Some(other) = all.keys().find(is_alike) {
            bail!("regions {other} and {region} differ only in case");
        }
        for (other, known) in all.iter().filter(|(other, _)| *other != region) {
            if let Some(shared) =
                address.entry_points().iter().find(|it| known.entry_points().contains(it))
            {
                bail!("regions {other} and {region} have the same address, {shared}");
            }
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

/// The directory that `--customers` names, or else that of an earlier run. A region without it would bill nobody.
fn read_customers(args: &Setup) -> Result<Option<CustomerSettings>, CliError> {
    let earlier = Some(args.out.join(customers::SETTINGS_FILE)).filter(|path| path.exists());
    args.customers.as_deref().or(earlier.as_deref()).map(CustomerSettings::read).transpose()
}

/// Returns validated policy text from an earlier run, or else from `--policies`.
fn read_policies(args: &Setup, customers: Option<&CustomerSettings>) -> Result<String, CliError> {
    let earlier = Some(args.out.join(POLICIES_FILE)).filter(|path| path.exists());
    let Some(path) = earlier.as_ref().or(args.policies.as_ref()) else {
        return Err(CliError::usage("a new cluster needs its policies: pass --policies FILE"));
    };
    let text = read(path)?;
    if args.policies.as_deref().map(read).transpose()?.is_some_and(|given| given != text) {
        return Err(CliError::usage(format_args!(
            "{} differs from --policies, but all regions need the same policies: replace it, or omit --policies",
            path.display()
        )));
    }
    let policies = PolicySet::parse(&text).map_err(|errors| {
        let lines: Vec<_> = errors.iter().map(|one| one.in_source(path.display())).collect();
        CliError::usage(lines.join("\n"))
    })?;
    // A database may be out of reach from here, so its columns are unknown.
    if let Some(customers) = customers.filter(|it| it.file().is_some()) {
        customers.load(&policies)?;
    }
    let mismatch = args
        .gateway
        .as_ref()
        .filter(|_| customers.is_none())
        .and_then(|gateway| gateway.mismatch(&policies));
    // A later region must take the cluster's policies, and the others may have been given more attributes since.
    if let (Some(reason), None) = (&mismatch, &earlier) {
        return Err(CliError::usage(format_args!("{}: {reason}", path.display())));
    }

    let warnings = policies.warnings(true).into_iter().chain(adapter_warning(&policies));
    for warning in warnings.chain(mismatch) {
        print_error(&format_args!("warning: {}: {warning}", path.display()));
    }
    let mut limits = policies.policies.iter().flat_map(|policy| &policy.limits);
    if let Some(limit) = limits.find(|limit| !limit.notify.is_empty()) {
        print_error(&format_args!(
            "warning: {}: limit \"{}\" has `notify`: to receive its events, set `notify.url` in each region",
            path.display(),
            limit.name
        ));
    }
    Ok(text)
}

/// Warns if the file has a policy for adapters, and another one that would count all their checks together.
fn adapter_warning(policies: &PolicySet) -> Option<String> {
    policies.matching(&ADAPTER_CHECK).find(|policy| policy.request_limits)?;
    let catch_all =
        policies.matching(&ADAPTER_CHECK).find(|policy| policy.is_anonymous(&ADAPTER_CHECK))?;
    let effect = if catch_all.limits.iter().any(|limit| limit.billed) {
        "rejects all checks from adapters, which lack its key"
    } else {
        "counts all checks from adapters as one caller"
    };
    Some(format!(
        r#"policy "{}" {effect}: add `adapter = {{ not = "**" }}` to its `match`"#,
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

/// Writes the files to a temporary directory and renames it to `path`. Does nothing if `path` exists.
fn create_directory(path: &Path, files: &Files) -> Result<(), CliError> {
    if path.exists() {
        return Ok(());
    }
    fs::create_dir_all(directory_of(path)).map_err(unwritable(path))?;
    let draft = tempfile::tempdir_in(directory_of(path)).map_err(unwritable(path))?;
    for (name, text) in files {
        let file = draft.path().join(name);
        fs::create_dir_all(directory_of(&file)).map_err(unwritable(path))?;
        create(&file, text)?;
    }
    fs::rename(draft.keep(), path).map_err(unwritable(path))
}

fn unwritable(path: &Path) -> impl Fn(io::Error) -> CliError {
    move |error| CliError::usage(format_args!("cannot write {}: {error}", path.display()))
}

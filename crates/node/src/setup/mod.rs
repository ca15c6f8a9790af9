//! `tidegate setup`: generates the files for nodes, gateways and Ansible from `deployment.toml`.
//!
//! People edit that file and those beside it. All else is generated from them, in memory, and checked before anything is
//! written.

use std::{fmt, fs, path::PathBuf};

use anyhow::{Result, bail, ensure};
use clap::Args;

use crate::cli::{
    arguments::RawUrl,
    exit::{CliError, Exit},
    output, print_error,
};
use addresses::Network;
use deployment::Deployment;
use flags::RegionArgument;
use folder::Folder;
use gateway::Gateway;
use tidegate_system::secret::ClusterSecret;

mod addresses;
mod adopt;
mod ansible;
mod customers;
mod deployment;
mod failure;
mod flags;
mod folder;
mod gateway;
mod generate;
mod nginx;
mod policies;
mod settings;
mod tables;
mod validate;

const DEPLOYMENT_FILE: &str = "deployment.toml";
const POLICIES_FILE: &str = "policies.toml";
const HASH_KEY_FILE: &str = "hash-key";
/// The files with random contents, which all regions share.
const SECRET_FILES: [&str; 6] =
    [HASH_KEY_FILE, "secret", "admin-token", "read-token", "service-token", "check-token"];
/// The directory with each region's own versions of files, such as its certificate.
const OWN_DIRECTORY: &str = "files";
/// The directory with each region's files for nginx.
const NGINX_DIRECTORY: &str = "nginx";
const INVENTORY_FILE: &str = "inventory.yaml";
const PLAYBOOK_FILE: &str = "deploy.yaml";
/// The digests of the generated files, which reveal edits.
const MANIFEST_FILE: &str = "generated.sha256";
/// The list of regions in a folder that has no `deployment.toml` yet.
const REGIONS_FILE: &str = "regions.txt";
/// The directory with the files that adopting such a folder has replaced.
const BACKUP_DIRECTORY: &str = "before-adoption";
/// Like [`SECRET_FILES`], these cannot name a region's directory.
const RESERVED_NAMES: [&str; 9] = [
    DEPLOYMENT_FILE,
    POLICIES_FILE,
    OWN_DIRECTORY,
    NGINX_DIRECTORY,
    INVENTORY_FILE,
    PLAYBOOK_FILE,
    MANIFEST_FILE,
    REGIONS_FILE,
    BACKUP_DIRECTORY,
];

#[derive(Debug, Args)]
pub(crate) struct Setup {
    /// Each region with its nodes: eu=10.0.1.10,10.0.1.11. If other regions reach them through a UDP load balancer,
    /// append @ and its address. With --helm, give only the load balancer: eu=eu.example.com. Ports default to 7946.
    /// Omit them to regenerate the files from deployment.toml.
    #[arg(value_name = "REGION=NODES", value_parser = RegionArgument::parse)]
    regions: Vec<RegionArgument>,
    /// The cluster's directory. The first run writes deployment.toml there, which later runs read.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// The Redis URL for each new region. {region} is replaced with the region's name.
    #[arg(long, value_name = "URL")]
    redis: Option<RawUrl>,
    /// The policy file. Required for a new cluster.
    #[arg(long, value_name = "FILE")]
    policies: Option<PathBuf>,
    /// A customer directory: a CSV file with the column `api_key`, or a TOML file with a `[customers]` table.
    #[arg(long, value_name = "FILE")]
    customers: Option<PathBuf>,
    /// The kind of gateway, and the addresses or networks that it connects from: nginx=10.0.1.5,10.0.2.0/28. The kinds
    /// are nginx, envoy, haproxy, kong, caddy and traefik. At least one policy must be able to match its checks.
    #[arg(long, value_name = "KIND=ADDRESSES", value_parser = flags::parse_gateway)]
    gateway: Option<(Gateway, Vec<Network>)>,
    /// Generate Helm values and a Kubernetes Secret instead of files for hosts.
    #[arg(long)]
    helm: bool,
}

pub(crate) fn run(args: &Setup) -> Result<Exit, CliError> {
    let report =
        set_up(args).map_err(|error| CliError::usage(without_passwords(&format!("{error:#}"))))?;
    output::line(&report);
    Ok(Exit::Done)
}

/// Removes the credentials from URLs, which an error about a value of the wrong type quotes.
fn without_passwords(message: &str) -> String {
    let hide = |word: &str| match word.split_once("://").zip(word.rsplit_once('@')) {
        Some(((scheme, _), (_, host))) => format!("{scheme}://…@{host}"),
        None => word.to_owned(),
    };
    message.split_inclusive(char::is_whitespace).map(hide).collect()
}

/// Brings the folder up to date, and returns the report.
fn set_up(args: &Setup) -> Result<String> {
    let mut folder = Folder::open(&args.out)?;
    let kind = args.gateway.as_ref().map(|(kind, _)| kind);
    let is_new = !folder.has(DEPLOYMENT_FILE) && !folder.has(REGIONS_FILE);
    if is_new {
        start(args, &mut folder)?;
        folder.set(DEPLOYMENT_FILE, deployment::preamble(kind) + failure::NEW_SETTING);
    } else if !folder.has(DEPLOYMENT_FILE) {
        adopt::adopt(&mut folder, kind)?;
    }
    let deployment = flags::apply(args, &mut folder)?;
    deployment.check()?;
    let policies = policies::check(&deployment, &folder, args)?;
    let fails_closed = failure::fails_closed(&deployment, &policies, &folder);

    let mut files = folder::Files::new();
    for region in deployment.regions.keys() {
        files.extend(generate::region(&deployment, region, fails_closed, &folder)?);
    }
    files.extend(ansible::files(&deployment, &folder)?);

    let known = region_directories(&folder);
    let added: Vec<_> = args
        .regions
        .iter()
        .map(|it| &*it.name)
        .filter(|name| !known.iter().any(|it| it == name))
        .collect();
    let mut lines = folder.save(&files)?;
    if is_new {
        lines =
            vec![format!("Wrote the files for {} to {}.", added.join(", "), args.out.display())];
    } else if lines.is_empty() {
        return Ok("Nothing changed.".into());
    }
    lines.extend(added.first().map(|first| next_steps(args, &deployment, first)));
    if fails_closed {
        lines.extend(failure::manual_steps(&deployment));
    }
    if !is_new && args.helm && !added.is_empty() {
        lines.push(format!(
            "The new pods are ready once the cluster admits their region:\n\n  \
             tidegate cluster regions --add {} --token-file {}/admin-token --url http://ANY-NODE:9090",
            added.join(" --add "),
            args.out.display()
        ));
    }
    Ok(lines.join("\n"))
}

/// Creates a new cluster's secrets. No later run does, since nodes with other ones could not join.
fn start(args: &Setup, folder: &mut Folder) -> Result<()> {
    let file = folder.show(DEPLOYMENT_FILE);
    if folder.has(MANIFEST_FILE) || !region_directories(folder).is_empty() {
        bail!(
            "{} has a cluster's files, but {file} is missing: restore it (or {REGIONS_FILE}), or choose another --out",
            args.out.display()
        );
    }
    ensure!(
        !args.regions.is_empty(),
        "there is no {file}. For a new cluster, name its regions, as in eu=10.0.1.10,10.0.1.11"
    );
    ensure!(
        args.policies.is_some() || folder.has(POLICIES_FILE),
        "a new cluster needs its policies: pass --policies FILE"
    );

    // A secret that someone has put here may have hashed usage already.
    if let Some(secret) = folder.get("secret")?.filter(|_| !folder.has(HASH_KEY_FILE)) {
        folder.set(HASH_KEY_FILE, secret);
    }
    for name in SECRET_FILES {
        if !folder.has(name) {
            folder.set(name, ClusterSecret::generate());
        }
    }
    Ok(())
}

/// The names of the directories that have a region's settings.
fn region_directories(folder: &Folder) -> Vec<String> {
    let entries = fs::read_dir(&folder.root).into_iter().flatten().flatten();
    let has_settings = |entry: &fs::DirEntry| {
        ["node.toml", "values.yaml"].iter().any(|name| entry.path().join(name).exists())
    };
    entries.filter(has_settings).map(|entry| entry.file_name().to_string_lossy().into()).collect()
}

fn next_steps(args: &Setup, deployment: &Deployment, region: &str) -> String {
    let out = args.out.display();
    let nodes = if deployment.regions[region].helm {
        format!(
            "In each region's Kubernetes cluster, run commands like these:\n\n  \
             kubectl apply -f {out}/{region}/secret.yaml\n  \
             helm upgrade --install tidegate deploy/helm/tidegate -f {out}/{region}/values.yaml \
             --set-file policies={out}/policies.toml\n\n\
             Then point the region's address at its load balancer. After an edit of {out}/{DEPLOYMENT_FILE}, first run \
             `tidegate setup --out {out}`."
        )
    } else {
        format!(
            "Deploy them with this command, and again after each edit of {DEPLOYMENT_FILE} or the files beside it:\n\n  \
             ansible-playbook -i {out}/{INVENTORY_FILE} {out}/{PLAYBOOK_FILE}\n"
        )
    };
    let gateway = match &args.gateway {
        Some((kind, _)) if kind.is_nginx() && !args.helm => {
            "Then put a `server` with tidegate-front.conf in front of each nginx site, as docs/recipes/gateways/nginx.md shows.".into()
        }
        Some((Gateway(kind), _)) => format!("Configure {kind} to send the token in {out}/check-token."),
        None => "No gateway is trusted with its visitors' addresses, because --gateway was not given.".into(),
    };
    format!(
        "{nodes}\n{gateway}\nClient libraries need {out}/check-token, and adapters need {out}/service-token.\n\
         Back up {out}: it has the secret and the hash key, which cannot be recreated."
    )
}

fn warn(message: impl fmt::Display) {
    print_error(&format_args!("warning: {message}"));
}

//! `tidegate override`: blocks callers, and changes their tiers and quotas at run time.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{ArgGroup, Args, Subcommand};
use http_body_util::{BodyExt as _, Limited};
use hyper::Method;
use serde_json::{Value, json};
use tidegate_core::policy::Until;
use tidegate_limiter::fleet::{
    ListedOverride, MAX_RESTORE_BYTES, OverrideChange, OverrideList, OverrideRequest,
};
use tokio::time::timeout;

use super::{
    arguments::{AnyNode, attribute},
    connect,
    exit::{CliError, Exit},
    output, print_error,
    request::NodeListener,
};

const LIST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_LIST_BYTES: usize = 64 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum OverrideCommand {
    /// Block a caller, or set its tier or quotas. Its other overrides stay in place.
    Set(SetOverride),
    /// List the overrides, the newest first.
    List {
        /// Print JSON, which `restore` accepts as a backup.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        node: AnyNode,
    },
    /// Remove a caller's overrides. If it has several kinds, say which with `--block`, `--tier` or `--quota`.
    Remove {
        /// An attribute and its exact value, such as `api_key=k-123`.
        #[arg(value_name = "NAME=VALUE", value_parser = attribute, required_unless_present = "id")]
        caller: Option<(String, String)>,
        /// Remove only this policy's overrides.
        #[arg(long)]
        policy: Option<String>,
        /// Remove its blocks.
        #[arg(long)]
        block: bool,
        /// Remove its tiers.
        #[arg(long)]
        tier: bool,
        /// Remove its quotas and raises.
        #[arg(long)]
        quota: bool,
        /// Remove one override by the ID that `list` shows.
        #[arg(long, conflicts_with_all = ["caller", "policy", "block", "tier", "quota"])]
        id: Option<String>,
        #[command(flatten)]
        node: AnyNode,
    },
    /// Restore a backup. Later changes and removals are kept.
    Restore {
        /// The output of `tidegate override list --json`.
        file: PathBuf,
        #[command(flatten)]
        node: AnyNode,
    },
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("effect").args(["block", "tier", "quota", "at_least"]).required(true).multiple(true)))]
pub(crate) struct SetOverride {
    /// An attribute and its exact value, such as `customer=acme`. A block may name a network: `ip=192.0.2.0/24`.
    #[arg(value_name = "NAME=VALUE", value_parser = attribute)]
    caller: (String, String),
    /// The policy to override. Without it, a block applies to every check.
    #[arg(long, required_unless_present = "block")]
    policy: Option<String>,
    /// Deny the caller's checks.
    #[arg(long, conflicts_with_all = ["tier", "quota", "at_least"])]
    block: bool,
    /// Apply one of the policy's tiers.
    #[arg(long)]
    tier: Option<String>,
    /// Raise a limit's quota to at least a number, or `unlimited`. A larger quota from a plan still applies. Can be
    /// repeated.
    #[arg(long, value_name = "LIMIT=QUOTA", value_parser = quota)]
    at_least: Vec<(String, Option<u64>)>,
    /// Set a limit's quota to exactly a number, or `unlimited`, even if that lowers it. Can be repeated.
    #[arg(long, value_name = "LIMIT=QUOTA", value_parser = quota)]
    quota: Vec<(String, Option<u64>)>,
    /// How long the override lasts, such as 90m or 3d. Default: until it is removed.
    #[arg(long = "for", value_name = "TIME", value_parser = seconds)]
    ttl_seconds: Option<u32>,
    /// The reason, which `list` shows.
    #[arg(long)]
    note: Option<String>,
    #[command(flatten)]
    node: AnyNode,
}

fn quota(text: &str) -> Result<(String, Option<u64>), &'static str> {
    const EXPECTED: &str = "expected a limit and its quota, such as rate=6000 or rate=unlimited";
    match text.split_once('=').ok_or(EXPECTED)? {
        (limit, "unlimited") => Ok((limit.into(), None)),
        (limit, number) => {
            Ok((limit.into(), Some(number.replace('_', "").parse().map_err(|_| EXPECTED)?)))
        }
    }
}

fn seconds(text: &str) -> Result<u32, &'static str> {
    [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400)]
        .into_iter()
        .find_map(|(unit, factor)| {
            text.strip_suffix(unit)?.parse::<u32>().ok()?.checked_mul(factor)
        })
        .ok_or("expected an integer with a unit (s, m, h, d), such as 3d")
}

pub(crate) async fn run(command: OverrideCommand) -> Result<Exit, CliError> {
    match command {
        OverrideCommand::Set(set) => {
            let request = OverrideRequest {
                attribute: set.caller.0,
                value: set.caller.1,
                policy: set.policy,
                block: set.block,
                tier: set.tier,
                quotas: set.quota.into_iter().collect(),
                at_least: set.at_least.into_iter().collect(),
                ttl_seconds: set.ttl_seconds,
                note: set.note,
            };
            print_change("Set:", &post(&set.node, "/v1/overrides", json!(request)).await?);
        }
        OverrideCommand::List { json: true, node } => output::json(&list(&node).await?),
        OverrideCommand::List { json: false, node } => {
            let list = list(&node).await?;
            print_table(&list.overrides);
            for region in list.missing_regions {
                print_error(&format_args!(
                    "region {region} did not respond, so its matches are not counted"
                ));
            }
        }
        OverrideCommand::Remove { caller, policy, block, tier, quota, id, node } => {
            let (name, value) = caller.unzip();
            let mut body = json!({"id": id, "attribute": name, "value": value, "policy": policy});
            for (kind, is_meant) in [("block", block), ("tier", tier), ("quota", quota)] {
                if is_meant {
                    body[kind] = json!(true);
                }
            }
            print_change("Removed:", &post(&node, "/v1/overrides/remove", body).await?);
        }
        OverrideCommand::Restore { file, node } => restore(&node, &file).await?,
    }
    Ok(Exit::Done)
}

async fn post(node: &AnyNode, path: &str, body: Value) -> Result<OverrideChange, CliError> {
    let node = NodeListener::admin(&node.url, &node.access);
    serde_json::from_value(node.send(Method::POST, path, Some(body)).await?).map_err(unreadable)
}

async fn list(node: &AnyNode) -> Result<OverrideList, CliError> {
    let node = NodeListener::admin(&node.url, &node.access);
    let body = node.open("/v1/overrides", LIST_TIMEOUT).await?.into_body();
    let body = timeout(LIST_TIMEOUT, Limited::new(body, MAX_LIST_BYTES).collect()).await;
    let bytes = body.map_err(unreadable)?.map_err(unreadable)?.to_bytes();
    serde_json::from_slice(&bytes).map_err(unreadable)
}

fn unreadable(error: impl std::fmt::Display) -> CliError {
    CliError::broken(format_args!("cannot read the node's response: {error}"))
}

async fn restore(node: &AnyNode, file: &Path) -> Result<(), CliError> {
    let OverrideList { overrides, .. } =
        serde_json::from_str(&connect::read(file)?).map_err(|error| {
            let file = file.display();
            CliError::usage(format_args!(
                "{file} is not the output of `tidegate override list --json`: {error}"
            ))
        })?;
    let largest = overrides.iter().map(|one| json!({"overrides": [one]}).to_string().len()).max();
    let batch_size = (MAX_RESTORE_BYTES / largest.unwrap_or(1)).max(1);

    // A new hash key refuses those without a value, which must not keep out the others.
    let (shown, hashed): (Vec<_>, Vec<_>) =
        overrides.iter().partition(|listed| listed.entry.value.is_some());

    let mut restored = 0;
    let mut missing = BTreeSet::new();
    for batch in shown.chunks(batch_size).chain(hashed.chunks(batch_size)) {
        let change = post(node, "/v1/overrides/restore", json!({"overrides": batch})).await;
        let change = change.map_err(|error| {
            error.reworded(|text| format!("{text} ({restored} restored so far)"))
        })?;
        print_problems(&change.overrides);
        restored += change.overrides.len();
        missing.extend(change.missing_regions);
    }

    let skipped = overrides.len() - restored;
    output::line(&format!(
        "Restored {restored}, skipped {skipped} (already present, expired, changed or removed)."
    ));
    print_missing(&missing);
    Ok(())
}

fn print_change(heading: &str, change: &OverrideChange) {
    output::line(heading);
    print_table(&change.overrides);
    for warning in &change.warnings {
        print_error(&format_args!("warning: {warning}"));
    }
    print_missing(&change.missing_regions);
}

fn print_missing<'a>(regions: impl IntoIterator<Item = &'a String>) {
    for region in regions {
        print_error(&format_args!(
            "region {region} has not confirmed the change, and will apply it once it is reachable: \
             see `tidegate status`"
        ));
    }
}

fn print_table(overrides: &[ListedOverride]) {
    if overrides.is_empty() {
        return output::line("There are no run-time overrides.");
    }
    let rows = overrides.iter().map(|ListedOverride { id, entry, matches, last_match, .. }| {
        let last =
            last_match.map(|time| format!(", last at {}", Until((time.0 / 1_000_000) as u32)));
        [
            format!("{}={}", entry.attribute, entry.value.as_deref().unwrap_or("(hashed)")),
            entry.policy.clone().unwrap_or_else(|| "(all)".into()),
            entry.effect.to_string(),
            entry.expiry().map_or_else(|| "never".into(), |until| until.to_string()),
            matches
                .map_or_else(|| "-".into(), |count| format!("{count}{}", last.unwrap_or_default())),
            id.to_string(),
            entry.note.clone().unwrap_or_default(),
        ]
        .map(|cell| cell.replace(char::is_control, " "))
    });
    output::line(&output::table(
        &["caller", "policy", "effect", "expires", "matches", "id", "note"],
        0..0,
        rows,
    ));
    print_problems(overrides);
}

fn print_problems(overrides: &[ListedOverride]) {
    for ListedOverride { id, problem, warning, .. } in overrides {
        if let Some(warning) = warning {
            print_error(&format_args!("warning: override {id}: {warning}"));
        }
        if let Some(problem) = problem {
            print_error(&format_args!("override {id} has no effect: {problem}"));
        }
    }
}

//! `tidegate policy plan`: lists the differences between two versions of the policies.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use tidegate_core::policy::PolicySet;
use tidegate_node::{policies::Strictness, policy_summary};

use super::{
    exit::{CliError, Exit},
    output, policy, print_error,
};

/// The maximum size of `--rows`.
const MAX_ROWS_BYTES: u64 = 1 << 30;

/// `tidegate policy plan`.
#[derive(Debug, Args)]
pub(crate) struct Plan {
    /// The current policy file or directory.
    pub(crate) old: PathBuf,
    /// The new policies.
    pub(crate) new: PathBuf,
    /// CSV export of the PostgreSQL table, with a header: policy, client, tier, quotas, and optionally until and
    /// anchor.
    #[arg(long, value_name = "FILE")]
    pub(crate) rows: Option<PathBuf>,
    /// The nodes' `identity.ipv6_prefix`, if they set it. The `discard` line of a policy keyed by `ip` depends on it.
    #[arg(long, value_name = "BITS", value_parser = clap::value_parser!(u8).range(1..=128))]
    pub(crate) ipv6_prefix: Option<u8>,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Prints the plan. Like `diff`, it exits with 1 if the policies differ.
pub(crate) fn run(args: &Plan) -> Result<Exit, CliError> {
    let old = load(&args.old, args, Strictness::Start)?;
    let new = load(&args.new, args, Strictness::Change)?;
    for (policy, other) in new.policies_without_rows() {
        print_error(&format_args!(
            "warning: policy \"{}\" has no rows, so it misses the tiers and quotas that rows give to the clients of \
             \"{}\": copy those rows, or use a customer directory",
            policy.name, other.name
        ));
    }
    let changes = policy_summary::changes(&old, &new);
    let dropped = old.counts_dropped_by(&new);
    let refusal = (!dropped.is_empty())
        .then(|| format!("nodes reject this if there is usage: {}", old.refusal(&new, &dropped)));

    if args.json {
        let warnings: Vec<_> =
            policy_summary::warnings(&old, &new).into_iter().chain(refusal).collect();
        output::json(&json!({ "changes": changes, "warnings": warnings }));
    } else if changes.is_empty() {
        output::line("The policies are equivalent.");
    } else {
        output::line(&changes.join("\n"));
        if let Some(refusal) = refusal {
            output::line(&format!("warning: {refusal}"));
        }
    }
    Ok(if changes.is_empty() { Exit::Done } else { Exit::No })
}

/// Loads policies from a file or directory, with optional client rows from a CSV file.
fn load(path: &Path, args: &Plan, strictness: Strictness) -> Result<PolicySet, CliError> {
    let mut texts = policy::texts(path)?;
    if let Some(file) = &args.rows {
        let name = file.display().to_string();
        let read = tidegate_text::open(file, MAX_ROWS_BYTES).map_err(|error| error.to_string());
        let read =
            read.and_then(|csv| texts.with_rows(&name, csv).map_err(|error| error.to_string()));
        texts = read.map_err(|error| CliError::usage(format_args!("{name}: {error}")))?;
    }
    let (set, ignored) = texts.validate_as(strictness).map_err(CliError::usage)?;
    if ignored.count > 0 {
        print_error(&format!("warning: with {}, {ignored}", path.display()));
    }
    Ok(match args.ipv6_prefix {
        Some(prefix) => set.with_ipv6_prefix(prefix),
        None => set,
    })
}

//! `tidegate store`: checks a Redis server for compatibility, and frees a policy's memory.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;
use tidegate_node::{
    config::NodeConfig,
    server::{StoreFinding, WorkingLimits, check_store},
};
use tokio::signal::unix::{SignalKind, signal};

use super::{
    arguments::{AnyNode, RawUrl},
    commands::stopped_by,
    exit::{CliError, Exit},
    output,
    request::NodeListener,
};

/// The width of the subject column.
const SUBJECT_CHARS: usize = 16;
/// Slightly more than the node allows the regions for deleting.
const FREE_TIMEOUT: Duration = Duration::from_secs(130);

/// `tidegate store`.
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Check that a Redis server is compatible, and suggest fixes. Writes only temporary keys, which it then deletes.
    Check(Box<StoreCheck>),
    /// Delete a policy's usage in all regions, to free the memory that a flood has taken. Its callers start from zero.
    Free(Box<StoreFree>),
}

/// `tidegate store free`.
#[derive(Debug, Args)]
pub(crate) struct StoreFree {
    /// The policy's name or id, or `(request)` for all limits that only requests define.
    pub(crate) policy: String,
    /// Also free a policy that has a `billed` or `strict` limit, which erases its bills, or one that has been removed.
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) node: AnyNode,
}

/// `tidegate store check`. Each option mirrors the `[store]` setting of the same name.
#[derive(Debug, Args)]
pub(crate) struct StoreCheck {
    /// The server, as in `store.url`.
    #[arg(required_unless_present = "config")]
    pub(crate) url: Option<RawUrl>,
    /// Take the URL and all other settings from a node's configuration file.
    #[arg(long, value_name = "FILE", exclusive = true)]
    pub(crate) config: Option<PathBuf>,
    /// A key prefix that the Redis user can write to. Default: tidegate.
    #[arg(long, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// File containing the password, if it is not in the URL.
    #[arg(long, value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
    /// File containing the Sentinel password.
    #[arg(long, value_name = "FILE")]
    pub(crate) sentinel_password_file: Option<PathBuf>,
    /// The server's CA certificate or self-signed certificate. Default: the system trust store.
    #[arg(long, value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate, if the server requires mutual TLS.
    #[arg(long, value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key for the client certificate.
    #[arg(long, value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// The name in the server's TLS certificate, if it differs from the host name.
    #[arg(long, value_name = "NAME")]
    pub(crate) tls_name: Option<String>,
}

/// Deletes a policy's usage, and prints how much that was in each region.
pub(crate) async fn free(args: &StoreFree) -> Result<Exit, CliError> {
    let mut node = NodeListener::admin(&args.node.url, &args.node.access);
    node.timeout = FREE_TIMEOUT;
    let body = json!({ "policy": args.policy, "force": args.force });
    let freed = node.send(Method::POST, "/v1/store/free", Some(body)).await;
    let freed =
        freed.map_err(|error| error.reworded(|text| text.replace("set `force`", "add --force")))?;

    for (region, count) in freed["deleted"].as_object().into_iter().flatten() {
        output::line(&format!("{region}: deleted {count} entries"));
    }
    let kept: Vec<_> =
        freed["kept"].as_array().into_iter().flatten().filter_map(|it| it.as_str()).collect();
    if kept.is_empty() {
        return Ok(Exit::Done);
    }
    output::line(&format!(
        "The billed usage stays in {}, and global counts are copied back. To delete it there, remove the limit from the \
         policies, list it under `discard`, and run this again.",
        kept.join(", ")
    ));
    Ok(Exit::No)
}

/// Probes the store and prints each finding.
pub(crate) async fn check(args: &StoreCheck) -> Result<Exit, CliError> {
    let config = match &args.config {
        Some(file) => NodeConfig::load(Some(file)).map_err(CliError::usage)?,
        None => config_of_options(args)?,
    };
    let mut terminate = signal(SignalKind::terminate()).map_err(CliError::broken)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(CliError::broken)?;
    let stop = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    // A URL alone does not say which region the store is meant for.
    let expected_claim = args.config.is_some().then(|| config.limiter.store_claim());
    let report = check_store(config, expected_claim, Box::pin(stop)).await.map_err(stopped_by)?;
    for StoreFinding { subject, passed, detail, .. } in &report.findings {
        print(if *passed { "ok" } else { "NO" }, subject, detail);
    }
    for warning in &report.warnings {
        print("!!", "settings", &warning.to_string());
    }

    let (summary, exit) = match report.working_limits() {
        // Most deployments have no billed limits, so this is no failure.
        WorkingLimits::All if report.refuses_billed_limits => (
            "Limits work, except billed ones: a new deployment in a single region refuses to start with them. \
             Enable the append-only file as described above, or set `store.allow_volatile = true`.",
            Exit::Done,
        ),
        WorkingLimits::All => ("All limits work.", Exit::Done),
        WorkingLimits::Some => ("Some limits do not work.", Exit::No),
        WorkingLimits::None => ("No limit works.", Exit::Unreachable),
    };
    output::line(&format!("\n{summary}"));
    Ok(exit)
}

/// Prints a finding, with a line for each sentence.
fn print(mark: &str, subject: &str, text: &str) {
    let head = format!("{mark}  {subject:SUBJECT_CHARS$} ");
    let next_line = format!(".\n{}", " ".repeat(head.len()));
    output::line(&format!("{head}{}", text.replace(". ", &next_line)));
}

/// Builds a node configuration whose `[store]` section comes from the command-line options.
fn config_of_options(args: &StoreCheck) -> Result<NodeConfig, CliError> {
    let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let settings = [
        ("kind", Some("redis".to_owned())),
        ("url", args.url.as_ref().map(|url| url.0.clone())),
        ("namespace", args.namespace.clone()),
        ("password_file", path(&args.password_file)),
        ("sentinel_password_file", path(&args.sentinel_password_file)),
        ("ca", path(&args.ca)),
        ("cert", path(&args.cert)),
        ("key", path(&args.key)),
        ("tls_name", args.tls_name.clone()),
    ];
    // A JSON string is a TOML string too.
    let line = |(name, value): (&str, Option<String>)| {
        Some(format!("store.{name} = {}\n", serde_json::Value::from(value?)))
    };
    let text: String = settings.into_iter().filter_map(line).collect();
    NodeConfig::parse_without_secret(&text).map_err(|mut error| {
        error.problems.iter_mut().for_each(|problem| problem.line = None);
        CliError::usage(error)
    })
}

//! `tidegate policy canary`: inspects or controls a policy rollout.

use clap::{Args, ValueEnum};
use hyper::Method;
use tidegate_node::{
    api::admin::{PolicyStatus, VersionView},
    policies::CanaryState,
};
use tidegate_system::clock;

use super::{
    arguments::AdminAccess,
    caller::duration_text,
    exit::{CliError, Exit},
    output,
    request::NodeListener,
};

/// `tidegate policy canary`.
#[derive(Debug, Args)]
pub(crate) struct CanaryArguments {
    /// The action to perform.
    pub(crate) action: CanaryAction,
    /// Admin URL (`listen.admin`) of any node. Remote nodes require a token, except for `status`.
    #[arg(long, default_value = "http://127.0.0.1:9090", env = "TIDEGATE_ADMIN_URL")]
    pub(crate) url: String,
    #[command(flatten)]
    pub(crate) access: AdminAccess,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// The actions of `tidegate policy canary`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum CanaryAction {
    /// Start rolling out the source's new policies to the first share of callers, or retry after a rollback.
    Start,
    /// Show the policy source, the active policies and the canary's state.
    Status,
    /// Apply the new policies to all callers immediately.
    Promote,
    /// Roll all callers back to the old policies, even after a promotion.
    Abort,
}

/// Sends the command and prints the resulting state. `status` exits with 1 if the source's policies were rejected or
/// rolled back.
pub(crate) async fn run(args: &CanaryArguments) -> Result<Exit, CliError> {
    let (method, path) = match args.action {
        CanaryAction::Status => (Method::GET, "/v1/policies"),
        CanaryAction::Start => (Method::POST, "/v1/policies/canary/start"),
        CanaryAction::Promote => (Method::POST, "/v1/policies/canary/promote"),
        CanaryAction::Abort => (Method::POST, "/v1/policies/canary/abort"),
    };
    let response = NodeListener::admin(&args.url, &args.access).send(method, path, None).await?;
    let status: PolicyStatus = serde_json::from_value(response).map_err(|error| {
        CliError::broken(format_args!("cannot parse the node's response: {error}"))
    })?;
    if args.json {
        output::json(&status);
    } else {
        output::line(&text(&status));
    }
    let is_rolled_back =
        status.canary.is_some_and(|canary| canary.state == CanaryState::RolledBack);
    let has_failed =
        args.action == CanaryAction::Status && (is_rolled_back || status.error.is_some());
    Ok(if has_failed { Exit::No } else { Exit::Done })
}

fn text(status: &PolicyStatus) -> String {
    let mut lines = vec![
        format!("source:   {}", status.source),
        format!("active:   {}", version(&status.current)),
    ];
    lines.extend(status.error.iter().map(|error| format!("error:    {error}")));
    let Some(canary) = &status.canary else { return lines.join("\n") + "\ncanary:   none" };
    if canary.state != CanaryState::Promoted {
        lines.push(format!("new:      {}", version(&canary.new)));
    }
    lines.extend(canary.changes.iter().map(|line| format!("          {line}")));
    lines.push(format!("canary:   {}", canary.summary));
    if canary.state == CanaryState::Running {
        let counts = canary.counts;
        lines.push(format!(
            "so far:   of {} requests, the new policies denied {} ({} as invalid), and the old ones would have \
             denied {}. {} of {} callers had more denials",
            counts.requests, counts.denied_new, counts.rejected, counts.denied_old, counts.callers_harmed, counts.callers
        ));
    }
    lines.join("\n")
}

fn version(version: &VersionView) -> String {
    let age = duration_text(clock::unix_millis().saturating_sub(version.loaded_at_ms));
    let rows =
        if version.clients > 0 { format!(", rows: {}", version.clients) } else { String::new() };
    format!("{} (policies: {}{rows}), loaded {age} ago", version.hash, version.policies)
}

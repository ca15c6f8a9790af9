//! `tidegate status`: the health of every region and node.

use clap::Args;
use hyper::Method;
use serde_json::Value;

use super::{
    arguments::AnyNode,
    caller::{items, text_of},
    exit::{CliError, Exit},
    output,
    request::NodeListener,
};

/// `tidegate status`.
#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// Print JSON instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
}

pub(crate) async fn status(args: &Status) -> Result<Exit, CliError> {
    let node = NodeListener::admin(&args.node.url, &args.node.access);
    let fleet = node.send(Method::GET, "/v1/cluster/status", None).await.map_err(|error| {
        match error.exit {
            // An unreachable node is an unhealthy fleet too.
            Exit::Unreachable => CliError::broken(error),
            _ => error,
        }
    })?;

    if args.json {
        output::json(&fleet);
    } else {
        for line in node_table(&fleet).lines().map(String::from).chain(findings(&fleet)) {
            // Messages quote files and servers, which must not be able to control the terminal.
            output::line(&line.replace(char::is_control, " "));
        }
    }
    Ok(if fleet["healthy"] == true { Exit::Done } else { Exit::No })
}

fn node_table(fleet: &Value) -> String {
    let mut rows = Vec::new();
    for region in items(&fleet["regions"]) {
        let name = text_of(&region["region"]);
        let nodes = items(&region["nodes"]);
        if nodes.is_empty() {
            rows.push([name, "-", "unreachable", "-", "-", "-"].map(String::from));
        }
        for node in nodes {
            let field = |key: &str| node[key].as_str().unwrap_or("-");
            let state = match (node["reachable"] == true, node["healthy"] == true) {
                (false, _) => "unreachable",
                (true, false) => "degraded",
                (true, true) => "ok",
            };
            let checks =
                node["checks"].as_u64().map_or_else(|| "-".into(), |count| count.to_string());
            let row = [name, field("node"), state, field("version"), field("policy_hash"), &checks];
            rows.push(row.map(String::from));
        }
    }

    output::table(&["region", "node", "state", "version", "policies", "checks"], 5..6, rows)
}

fn findings(fleet: &Value) -> Vec<String> {
    let mut lines = vec![String::new()];
    for problem in items(&fleet["problems"]) {
        let nodes: Vec<_> = items(&problem["nodes"]).iter().map(text_of).collect();
        let nodes =
            if nodes.is_empty() { String::new() } else { format!(" ({})", nodes.join(", ")) };
        lines.push(format!(
            "problem in {}{nodes}: {} [{}]",
            text_of(&problem["region"]),
            text_of(&problem["text"]),
            text_of(&problem["kind"])
        ));
        lines.push(format!("  action: {}", text_of(&problem["action"])));
    }
    lines.extend(
        items(&fleet["warnings"]).iter().map(|warning| format!("warning: {}", text_of(warning))),
    );
    if fleet["healthy"] == true && items(&fleet["warnings"]).is_empty() {
        lines.push("All is well.".to_owned());
    }
    lines
}

//! `tidegate customers accept`: applies the changes that the nodes' customer directories have held back.

use clap::Subcommand;
use hyper::Method;
use serde_json::Value;

use super::{
    arguments::AnyNode,
    exit::{CliError, Exit},
    output,
    request::NodeListener,
};

#[derive(Debug, Subcommand)]
pub(crate) enum CustomersCommand {
    /// Make every node apply the removals and emptied cells that it has held back.
    Accept {
        #[command(flatten)]
        node: AnyNode,
    },
}

pub(crate) async fn run(
    CustomersCommand::Accept { node }: CustomersCommand,
) -> Result<Exit, CliError> {
    let result = NodeListener::admin(&node.url, &node.access)
        .send(Method::POST, "/v1/customers/accept", None)
        .await?;
    match result["nodes"].as_u64() {
        Some(0) | None => output::line("No node that responded has held back a change."),
        Some(nodes) => output::line(&format!(
            "Accepted the held changes (rows: {}, nodes: {nodes}).",
            result["rows"]
        )),
    }

    let missing: Vec<_> = result["missing_regions"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    if missing.is_empty() {
        return Ok(Exit::Done);
    }
    Err(CliError::unreachable(format_args!(
        "nodes in {} did not respond: run the command again when they do",
        missing.join(", ")
    )))
}

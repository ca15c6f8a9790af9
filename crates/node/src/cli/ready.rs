//! `tidegate ready`: queries whether a node is ready.

use std::time::Duration;

use clap::Args;
use hyper::{Method, StatusCode};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{
    arguments::{TlsFiles, duration},
    exit::{CliError, Exit},
    output,
    request::NodeListener,
};

/// The pause between two attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// `tidegate ready`.
#[derive(Debug, Args)]
pub(crate) struct Ready {
    /// The node's admin URL (`listen.admin`).
    #[arg(long, default_value = "http://127.0.0.1:9090", env = "TIDEGATE_ADMIN_URL")]
    pub(crate) url: String,
    /// How long to wait for the node to become ready, such as 30s. Default: do not wait.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) wait: Option<Duration>,
    #[command(flatten)]
    pub(crate) tls: TlsFiles,
}

/// Prints whether a node is ready, and the problems that it reports. With `--wait`, tries again until it is ready.
pub(crate) async fn ready(args: &Ready) -> Result<Exit, CliError> {
    let node = NodeListener::new(&args.url, "listen.admin", &args.tls);
    let last_attempt = Instant::now() + args.wait.unwrap_or_default();
    let (status, json) = loop {
        let reply = node.reply(Method::GET, "/readyz", None).await;
        let may_become_ready = match &reply {
            Ok((status, _)) => *status == StatusCode::SERVICE_UNAVAILABLE,
            Err(error) => error.exit == Exit::Unreachable,
        };
        if !may_become_ready || Instant::now() >= last_attempt {
            break reply?;
        }
        sleep(POLL_INTERVAL).await;
    };
    let (summary, exit) = match status {
        StatusCode::OK => ("ready", Exit::Done),
        StatusCode::SERVICE_UNAVAILABLE => ("not ready", Exit::No),
        _ => {
            let text = format!("{}/readyz: {status}: is that `listen.admin` of a node?", args.url);
            return Err(CliError::usage(text));
        }
    };
    output::line(summary);
    // A node that is ready may have problems too.
    for reason in json["reasons"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        output::line(&format!("- {reason}"));
    }
    Ok(exit)
}

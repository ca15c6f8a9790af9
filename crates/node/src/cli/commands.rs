//! The command `check`, and the process around a running node.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use tidegate_client::Error as ClientError;
use tidegate_listener::runtime_builder;
use tidegate_node::{
    config::NodeConfig,
    server::{Options, Server, ServerError},
    telemetry::{self, LogOutput},
};
use tokio::signal::unix::{SignalKind, signal};

use super::{
    arguments::{TlsFiles, attribute},
    connect,
    exit::{CliError, Exit},
    open_files, output,
};

/// How long shutdown waits for blocking file reads.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) use tidegate_node::{config::without_credentials, telemetry::LogFormat};

/// `tidegate check`.
#[derive(Debug, Args)]
pub(crate) struct Check {
    /// The node's URL, or several separated by commas.
    #[arg(long, default_value = "http://127.0.0.1:8080", env = "TIDEGATE_URL")]
    pub(crate) url: String,
    /// The cost of the request.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(..=tidegate_limiter::bounds::MAX_COST))]
    pub(crate) cost: u64,
    /// File containing the check token, if the node sets `listen.check_token_file`.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsFiles,
    /// Request attributes, such as `api_key=k route=/x`.
    #[arg(value_name = "NAME=VALUE", value_parser = attribute)]
    pub(crate) attributes: Vec<(String, String)>,
}

/// Starts logging to standard error.
pub(crate) fn start_logs(format: LogFormat) -> Result<(), CliError> {
    telemetry::init_logs(format).map_err(CliError::usage)
}

/// Makes logging non-blocking. Only nodes do this: other commands should wait for their reader rather than lose output.
pub(super) fn start_log_queue() -> Result<(), CliError> {
    LogOutput::start_queue()
        .map_err(|error| CliError::broken(format_args!("cannot start the log writer: {error}")))
}

/// Validates a node's configuration file, reporting all errors at once.
pub(crate) fn validate_config(file: &Path) -> Result<(), CliError> {
    NodeConfig::load(Some(file)).map(drop).map_err(CliError::usage)
}

/// Runs a node with these settings until it has stopped.
pub(super) fn run_node(mut config: NodeConfig, options: Options) -> Result<(), CliError> {
    #[cfg(feature = "envoy")]
    let ratelimit = options.ratelimit.as_ref().map(|process| process.operator_ports());
    #[cfg(not(feature = "envoy"))]
    let ratelimit = None;
    open_files::ensure_capacity(&mut config, ratelimit)?;
    let runtime = runtime_builder().build().map_err(CliError::broken)?;
    let served = runtime.block_on(async {
        let mut hangup = signal(SignalKind::hangup()).map_err(CliError::broken)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(CliError::broken)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(CliError::broken)?;
        // Binding may block until the node's host name resolves.
        let server = tokio::select! {
            server = Server::bind(config, options) => server.map_err(stopped_by)?,
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        };
        let drain = server.drain();
        let stop = async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => return,
            }
            // A second signal ends the wait.
            tokio::select! {
                () = drain => {}
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        let reload = async || hangup.recv().await.is_some();
        server.run(stop, reload).await.map_err(stopped_by)
    });
    // A read from a hung disk must not block exit.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    served
}

pub(super) fn stopped_by(error: ServerError) -> CliError {
    match error {
        _ if error.is_broken() => CliError::broken(error),
        // An operator must change the configuration.
        _ => CliError::usage(error),
    }
}

/// Sends one check to a node and prints the response.
pub(crate) async fn check(args: &Check) -> Result<Exit, CliError> {
    let client = connect::client(args)?;
    let attributes: Vec<_> =
        args.attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let response = client
        .send_check(tidegate_client::Charge::new(&attributes).cost(args.cost))
        .await
        .map_err(|error| match error {
            ClientError::Rejected(_) | ClientError::TooLong { .. } => CliError::usage(error),
            _ => CliError::unreachable(error),
        })?;
    output::line(String::from_utf8_lossy(&response.raw).trim_end());
    Ok(if response.allowed { Exit::Done } else { Exit::No })
}

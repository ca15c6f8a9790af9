//! Connects the command line with the parts of the node. Nothing else in `cli`, `dev` or `bench` uses the server, the
//! certificates or the client, except `open_files`, which reads bounds, `connect`, which opens connections, and
//! `ratelimit`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use hyper::{Method, StatusCode};
use serde_json::Value;
use tidegate_core::{ids::NodeId, time::Micros};
use tidegate_node::{
    certs,
    config::NodeConfig,
    server::{Options, Server, ServerError, WanLinks, check_files},
    telemetry::{self, TraceSettings},
};
use tokio::{
    runtime::Runtime,
    signal::unix::{SignalKind, signal},
    time,
};

use super::{
    arguments::{AdminAccess, Check, Ready},
    connect,
    exit::{CliError, Exit},
    open_files, output, print_error,
    request::{NodeReply, NodeRequest},
};

/// How long threads that read files may take to end, once all else has ended.
const LAST_READS_MAX: Duration = Duration::from_secs(1);
/// The pause between two questions whether a node is ready.
const READY_PAUSE: Duration = Duration::from_millis(200);
/// A certificate that is shorter than requested by less than this needs no warning.
const HOUR: Duration = Duration::from_secs(3_600);

pub(crate) use tidegate_node::{config::without_credentials, telemetry::LogFormat};

/// The options of `serve`.
#[derive(Debug)]
pub(crate) struct ServeOptions {
    /// The configuration file; `None` means the defaults: one region, memory store.
    pub(crate) config: Option<PathBuf>,
    /// Whether `PUT /v1/faults` is served.
    pub(crate) enable_faults: bool,
    /// The file with the distances to other regions; see `dev::wan`.
    pub(crate) wan: Option<PathBuf>,
    /// Whether the command is `tidegate webhook`.
    pub(crate) takes_webhooks: bool,
}

/// A node's answer to a check.
#[derive(Debug)]
pub(crate) struct NodeAnswer {
    /// Whether the request may pass.
    pub(crate) allowed: bool,
    /// The answer's body, JSON on one line.
    pub(crate) body: String,
}

/// Starts logging to standard error.
pub(crate) fn start_logs(format: LogFormat) -> Result<(), CliError> {
    telemetry::init_logs(format).map_err(CliError::usage)
}

/// Refuses a node's configuration file with mistakes; the error lists all of them.
pub(crate) fn validate_config(file: &Path) -> Result<(), CliError> {
    NodeConfig::load(Some(file)).map(drop).map_err(CliError::usage)
}

/// Prints each mistake in a node's configuration file, and in the files that it names.
pub(crate) fn check_config(file: Option<&Path>) -> Result<Exit, CliError> {
    let mut mistakes = match NodeConfig::load(file) {
        Ok(config) => check_files(&config),
        Err(error) => vec![error.to_string()],
    };
    mistakes.extend(TraceSettings::from_environment().err().map(|error| error.to_string()));
    for mistake in &mistakes {
        output::line(mistake);
    }
    Ok(if mistakes.is_empty() { Exit::Done } else { Exit::Usage })
}

/// Runs a node until it has stopped.
pub(crate) fn serve(asked: &ServeOptions) -> Result<(), CliError> {
    let config = NodeConfig::load(asked.config.as_deref()).map_err(CliError::usage)?;
    if config.webhook.is_some() != asked.takes_webhooks {
        return Err(CliError::usage(if asked.takes_webhooks {
            "the configuration has no [webhook]: see config/webhook.example.toml"
        } else {
            "the configuration has [webhook]: run `tidegate webhook` with it, or remove that table"
        }));
    }
    let wan = asked.wan.as_deref().map(WanLinks::load).transpose().map_err(CliError::usage)?;
    let traces = TraceSettings::from_environment().map_err(CliError::usage)?;
    run_node(config, Options { enable_faults: asked.enable_faults, wan, traces, ratelimit: None })
}

/// Runs a node with these settings until it has stopped.
pub(super) fn run_node(mut config: NodeConfig, options: Options) -> Result<(), CliError> {
    open_files::make_room(&mut config.listen)?;
    let runtime = Runtime::new().map_err(CliError::broken)?;
    let served = runtime.block_on(async {
        let mut hangup = signal(SignalKind::hangup()).map_err(CliError::broken)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(CliError::broken)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(CliError::broken)?;
        // It may wait for the node's own name to exist.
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
    // A thread may still read a file from a disk that does not answer. It must not delay the process.
    runtime.shutdown_timeout(LAST_READS_MAX);
    served
}

pub(super) fn stopped_by(error: ServerError) -> CliError {
    match error {
        ServerError::Broken(_) => CliError::broken(error),
        // An operator must change the configuration.
        _ => CliError::usage(error),
    }
}

/// Sends one check to a node.
pub(crate) async fn check(asked: &Check) -> Result<NodeAnswer, CliError> {
    let client = connect::client(&asked.url, &asked.tls)?;
    let attributes: Vec<(&str, &str)> =
        asked.attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    match client.check(&attributes, asked.cost).await {
        Ok(answer) => {
            let body = String::from_utf8_lossy(&answer.raw).trim_end().to_owned();
            Ok(NodeAnswer { allowed: answer.allowed, body })
        }
        Err(
            error @ (tidegate_client::Error::Refused(_) | tidegate_client::Error::TooLong { .. }),
        ) => Err(CliError::usage(error)),
        Err(error) => Err(CliError::unreachable(error)),
    }
}

/// Prints whether a node is ready, and the problems that it reports. With `--wait`, tries again until it is ready.
pub(crate) async fn ready(asked: &Ready) -> Result<Exit, CliError> {
    let last_attempt = time::Instant::now() + asked.wait.unwrap_or_default();
    loop {
        let answer = readiness(asked).await;
        let may_become_ready = match &answer {
            Ok(readiness) => readiness.exit == Exit::No,
            Err(error) => error.exit == Exit::Unreachable,
        };
        if !may_become_ready || time::Instant::now() >= last_attempt {
            return answer.map(Readiness::print);
        }
        time::sleep(READY_PAUSE).await;
    }
}

/// What a node says about itself.
struct Readiness {
    exit: Exit,
    /// For operators; some do not make the node unready.
    reasons: Vec<String>,
}

impl Readiness {
    fn print(self) -> Exit {
        output::line(if self.exit == Exit::Done { "ready" } else { "not ready" });
        for reason in &self.reasons {
            output::line(&format!("- {reason}"));
        }
        self.exit
    }
}

async fn readiness(asked: &Ready) -> Result<Readiness, CliError> {
    let request = NodeRequest {
        method: Method::GET,
        url: &asked.url,
        listener: "listen.admin",
        path: "/readyz".to_owned(),
        body: String::new(),
        token_file: None,
        tls: &asked.tls,
    };
    let NodeReply { status, json } = request.reply().await?;
    let exit = match status {
        StatusCode::OK => Exit::Done,
        StatusCode::SERVICE_UNAVAILABLE => Exit::No,
        other => {
            return Err(CliError::usage(format_args!(
                "{}/readyz: {other}: is that `listen.admin` of a node?",
                asked.url
            )));
        }
    };
    let reasons = json["reasons"].as_array().into_iter().flatten().filter_map(Value::as_str);
    Ok(Readiness { exit, reasons: reasons.map(str::to_owned).collect() })
}

/// Requests the node whose `listen.admin` is at `url` to open its region's limits under rights.
pub(crate) async fn open(url: &str, region: &str, access: &AdminAccess) -> Result<(), CliError> {
    let request = NodeRequest {
        method: Method::POST,
        url,
        listener: "listen.admin",
        path: "/v1/cluster/open".to_owned(),
        body: serde_json::json!({ "region": region }).to_string(),
        token_file: access.token_file.as_deref(),
        tls: &access.tls,
    };
    request.send().await.map(drop)
}

/// Writes a new certificate authority, `ca.pem` and `ca.key`, to `out`.
pub(crate) fn certs_ca(out: &Path, valid: Option<Micros>) -> Result<(), CliError> {
    certs::make_ca(out, valid.map(lifetime)).map_err(CliError::usage)
}

/// Writes `node.pem` and `node.key` for one node, signed by the authority in `ca`, to `out`. Warns if the authority
/// expires earlier than the certificate would.
pub(crate) fn certs_node(
    ca: &Path,
    id: &NodeId,
    out: &Path,
    valid: Option<Micros>,
) -> Result<(), CliError> {
    let made = certs::make_node(ca, id, out, valid.map(lifetime)).map_err(CliError::usage)?;
    let wanted = valid.map_or(certs::NODE_LIFETIME, lifetime);
    if made + HOUR < wanted {
        let hours = made.as_secs() / 3_600;
        print_error(&format_args!(
            "warning: the certificate expires in {} days and {} hours, together with the authority in {}",
            hours / 24,
            hours % 24,
            ca.display()
        ));
    }
    Ok(())
}

fn lifetime(valid: Micros) -> Duration {
    Duration::from_micros(valid.0)
}

//! `tidegate dev`: a whole cluster on this machine, as child processes.
//!
//! [`layout`] decides which nodes there are, [`ports`] checks that their ports are free, [`files`] writes their
//! configuration. One [`supervisor`] runs for each child. Everything runs on the main thread: see [`exec_child`].

use std::{env, ffi::OsString, io, net::SocketAddrV4, path::PathBuf, sync::Arc};

use tempfile::TempDir;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::Semaphore,
    task::{JoinError, JoinSet},
};
use tokio_util::sync::CancellationToken;

use self::{
    arguments::Dev,
    files::NodeFiles,
    layout::{DevStore, NodeLayout, RegionLayout},
    ready::ReadyMessage,
    supervisor::ChildSupervisor,
};
use crate::cli::{
    commands,
    customers::CustomerSettings,
    exit::{CliError, Exit},
    policy, print_error, runtime,
};

pub(crate) mod arguments;
pub(crate) mod exec_child;

mod banner;
mod files;
mod layout;
mod ports;
mod ready;
mod supervisor;
mod wan;

const REDIS: &str = "redis-server";

/// Runs the cluster until a signal stops it, or until it fails.
pub(crate) fn run(args: &Dev) -> Result<Exit, CliError> {
    let regions = layout::regions(args).map_err(CliError::usage)?;
    let policies = args.policies.as_deref().map(policy::load).transpose()?;
    for warning in policies.iter().flat_map(|set| set.warnings(regions.len() > 1)) {
        print_error(&format_args!("warning: {warning}"));
    }

    let customers = args.customers.as_deref().map(CustomerSettings::read).transpose()?;
    if let Some(customers) = &customers {
        customers.load(&policies.clone().unwrap_or_default())?;
    }

    // A token also restricts refunds and resets, so there is none unless a policy needs it.
    let needs_token =
        policies.is_none_or(|set| set.policies.iter().any(|policy| policy.request_limits));
    runtime()?.block_on(async {
        // Install signal handlers before creating files or children, so that a signal always triggers cleanup.
        let signal = stop_signal()
            .map_err(|error| CliError::broken(format_args!("cannot receive signals: {error}")))?;
        LocalCluster::prepare(args, regions, customers.as_ref(), needs_token)?.run(signal).await
    })
}

/// A cluster whose files are written, and which has not started yet.
struct LocalCluster {
    regions: Vec<RegionLayout>,
    /// One entry per node, in layout order.
    files: Vec<NodeFiles>,
    policies: PathBuf,
    is_example: bool,
    /// The service token as a shell word, if a policy accepts request limits.
    token_hint: Option<String>,
    /// A permit for each ready line.
    announced: Arc<Semaphore>,
    executable: PathBuf,
    restart: bool,
    stop: CancellationToken,
    /// Deleted on exit, unless `dev` is killed.
    root: TempDir,
}

impl LocalCluster {
    fn prepare(
        args: &Dev,
        regions: Vec<RegionLayout>,
        customers: Option<&CustomerSettings>,
        needs_token: bool,
    ) -> Result<Self, CliError> {
        let own_redis =
            regions.iter().any(|region| matches!(region.store, DevStore::SpawnedRedis(_)));
        if own_redis && !is_installed(REDIS) {
            return Err(CliError::usage(
                "redis-server is not installed: run `apt-get install redis-server` (Debian, Ubuntu) or `brew \
                 install redis` (macOS), name running servers with --redis-url, or use --store memory",
            ));
        }
        ports::check_ports_free(&regions)?;
        let executable = env::current_exe().map_err(|error| {
            CliError::broken(format_args!("cannot find its own executable: {error}"))
        })?;
        let root = tempfile::Builder::new().prefix("tidegate-dev-").tempdir().map_err(|error| {
            CliError::broken(format_args!("cannot create a temporary directory: {error}"))
        })?;
        let policies = match &args.policies {
            Some(own) => std::path::absolute(own)
                .map_err(|error| CliError::usage(format_args!("--policies: {error}")))?,
            None => files::example_policies(root.path())?,
        };
        let (token, token_hint) = match &args.token_file {
            Some(path) => {
                let path = std::fs::canonicalize(path)
                    .map_err(|error| CliError::usage(format_args!("--token-file: {error}")))?;
                let hint = needs_token.then(|| format!("$(head -1 '{}')", path.display()));
                (Some(path), hint)
            }
            None if needs_token => {
                (Some(files::dev_token(root.path())?), Some(banner::DEV_TOKEN.into()))
            }
            None => (None, None),
        };
        let files =
            files::write(root.path(), &regions, &policies, customers, token.as_deref(), args.wan)?;
        for node in &files {
            // Catch an invalid --redis-url before starting any children.
            commands::validate_config(&node.config)?;
        }
        let stop = CancellationToken::new();
        let is_example = args.policies.is_none();
        let announced = Arc::new(Semaphore::new(0));
        Ok(Self {
            regions,
            files,
            policies,
            is_example,
            token_hint,
            announced,
            executable,
            restart: args.restart,
            stop,
            root,
        })
    }

    async fn run(self, signal: impl Future<Output = &'static str>) -> Result<Exit, CliError> {
        let mut supervisors = JoinSet::new();
        let mut files = self.files.iter();
        for region in &self.regions {
            if let DevStore::SpawnedRedis(address) = region.store {
                supervisors.spawn(self.redis(&region.name, address)?.run());
            }
            for (node, files) in region.nodes.iter().zip(&mut files) {
                supervisors.spawn(self.node(region, node, files).run());
            }
        }
        let mut broken = tokio::select! {
            name = signal => {
                tracing::info!("{name}: stopping");
                None
            }
            Some(ended) = supervisors.join_next() => failure_of(ended),
            never = self.greet() => never,
        };
        self.stop.cancel();
        while let Some(ended) = supervisors.join_next().await {
            broken = broken.or(failure_of(ended));
        }
        if let Err(error) = self.root.close() {
            tracing::warn!(%error, "cannot remove the temporary directory");
        }
        broken.map_or(Ok(Exit::Done), Err)
    }

    /// Prints the banner once all nodes are ready, then waits forever.
    async fn greet<T>(&self) -> T {
        let _ready = self.announced.acquire_many(self.files.len() as u32).await;
        banner::print(&self.regions, &self.policies, self.is_example, self.token_hint.as_deref());
        std::future::pending().await
    }

    fn redis(&self, region: &str, address: SocketAddrV4) -> Result<ChildSupervisor, CliError> {
        let home = files::redis_home(self.root.path(), region)?;
        let port = address.port().to_string();
        let mut command: Vec<OsString> =
            [REDIS, "--port", &port, "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]
                .map(OsString::from)
                .into();
        command.extend(["--daemonize", "no", "--dir"].map(OsString::from));
        command.push(home.clone().into());
        Ok(self.supervisor(format!("Redis of {region}"), command, home.join("log")))
    }

    fn node(&self, region: &RegionLayout, node: &NodeLayout, files: &NodeFiles) -> ChildSupervisor {
        let mut command: Vec<OsString> = vec![self.executable.clone().into(), "serve".into()];
        command.extend(["--config".into(), files.config.clone().into(), "--enable-faults".into()]);
        command.extend(["--wan".into(), files.wan.clone().into()]);
        let ready_message = Some(ReadyMessage {
            region: node.id.region.to_string(),
            node: node.id.node.to_string(),
            http: node.http,
            grpc: node.grpc,
            admin: node.admin,
            cluster: node.cluster,
            // The supervisor sets `pid` and `restarts` at each start.
            pid: 0,
            store: region.store.name(),
            config: files.config.clone(),
            restarts: 0,
            announced: Arc::clone(&self.announced),
        });
        let name = node.id.node.to_string();
        ChildSupervisor { ready_message, ..self.supervisor(name, command, files.log.clone()) }
    }

    fn supervisor(&self, name: String, command: Vec<OsString>, log: PathBuf) -> ChildSupervisor {
        let executable = self.executable.clone();
        let stop = self.stop.clone();
        let restart = self.restart;
        ChildSupervisor { name, executable, command, log, restart, stop, ready_message: None }
    }
}

/// Listens for the signals that stop the cluster. The future returns the name of the first one.
fn stop_signal() -> io::Result<impl Future<Output = &'static str>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => "SIGINT",
            _ = terminate.recv() => "SIGTERM",
            _ = hang_up.recv() => "SIGHUP",
        }
    })
}

fn failure_of(ended: Result<Result<(), CliError>, JoinError>) -> Option<CliError> {
    let failed = |error| format!("the supervisor of a child process failed: {error}");
    ended.unwrap_or_else(|error| Err(CliError::broken(failed(error)))).err()
}

/// Whether a program of this name is in `PATH`.
fn is_installed(program: &str) -> bool {
    env::var_os("PATH")
        .is_some_and(|path| env::split_paths(&path).any(|dir| dir.join(program).is_file()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_line_format_is_stable() {
        let line = ReadyMessage {
            region: "eu".into(),
            node: "eu-0".into(),
            http: "127.0.0.1:18000".parse().expect("an address"),
            grpc: "127.0.0.1:18001".parse().expect("an address"),
            admin: "127.0.0.1:18002".parse().expect("an address"),
            cluster: "127.0.0.1:18003".parse().expect("an address"),
            pid: 4711,
            store: "memory".into(),
            config: "/tmp/eu-0/node.toml".into(),
            restarts: 0,
            announced: Arc::new(Semaphore::new(0)),
        };
        let text = serde_json::to_string(&line).expect("is JSON");
        assert_eq!(
            text,
            r#"{"region":"eu","node":"eu-0","http":"127.0.0.1:18000","grpc":"127.0.0.1:18001","admin":"127.0.0.1:18002","cluster":"127.0.0.1:18003","pid":4711,"store":"memory","config":"/tmp/eu-0/node.toml","restarts":0}"#
        );
    }

    #[test]
    fn finds_programs_in_path() {
        assert!(is_installed("sh"));
        assert!(!is_installed("tidegate-no-such-program"));
    }
}

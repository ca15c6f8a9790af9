//! The composition root: where configuration becomes a running node.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, FusedFuture as _},
};
use tidegate_core::time::DATA_VERSION;
use tidegate_limiter::{
    Limiter, LimiterControl, LimiterTasks,
    telemetry::{Metrics, ReloadResult},
};
use tidegate_listener::{Listener, drain_abandoned};
use tidegate_system::clock;
#[cfg(feature = "webhooks")]
use tidegate_webhook::Webhooks;
use tokio::{
    net::TcpListener,
    sync::{oneshot, watch},
};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::{
    api::{
        self,
        admin::Admin as _,
        http::{Api, Gateway, IsReady},
    },
    config::NodeConfig,
    telemetry::{TraceSettings, Tracer},
};

use address::{ReservedAddress, listen};
use callers::CallerAddresses;
use customers::NodeCustomers;
use descriptors::NodeDescriptors;
use http_address::HttpAddress;
use listeners::{CallerGate, Listeners};
use parts::{faults, http_tls, listener_tls, token_verifier};
use policies::{InitialPolicies, NodePolicies};
use reload::{ListenerCertificate, TokenFile, TokenKeys};
use status::NodeStatus;
use supervise::{task_result, unexpected_end};

pub use check::{check_durability, check_files};
pub use descriptors::{DescriptorError, is_yaml, read_descriptors};
pub use error::ServerError;
pub use listeners::{MAX_ADMIN_CONNECTIONS, RESERVED_CONNECTIONS};
pub use store_check::{StoreFinding, StoreReport, WorkingLimits, check_store};
pub use wan::WanLinks;

mod address;
mod billed_usage;
mod callers;
mod canary;
mod check;
mod customers;
mod descriptors;
#[cfg(feature = "envoy")]
mod envoy;
mod error;
mod http_address;
mod listeners;
mod metrics;
mod parts;
mod policies;
mod problems;
mod reload;
mod status;
mod store_check;
mod supervise;
#[cfg(test)]
mod tests;
mod wan;

/// Node options that do not come from the configuration file.
#[derive(Debug, Default)]
pub struct Options {
    /// Enables `/v1/faults`.
    pub enable_faults: bool,
    /// Simulated round trips to other regions.
    pub wan: Option<WanLinks>,
    /// Trace export settings, or `None` to disable tracing.
    pub traces: Option<TraceSettings>,
    /// Set if the process was started as `ratelimit`.
    #[cfg(feature = "envoy")]
    pub ratelimit: Option<crate::config::ratelimit::RatelimitConfig>,
}

/// A node that has started its limiter and reserved its addresses, and does not serve requests yet.
pub struct Server {
    addresses: CallerAddresses,
    admin: TcpListener,
    status: Arc<NodeStatus>,
    tasks: LimiterTasks,
    tracer: Option<Tracer>,
    config: NodeConfig,
}

/// Tells a node to stop, and what it should then return.
type StopCause = oneshot::Receiver<Result<(), ServerError>>;

impl Server {
    /// Reads the files that the configuration names, and reserves the addresses. Must be called within a tokio runtime.
    pub fn bind(
        config: NodeConfig,
        options: Options,
    ) -> BoxFuture<'static, Result<Self, ServerError>> {
        Self::assemble(config, options).boxed()
    }

    async fn assemble(config: NodeConfig, options: Options) -> Result<Self, ServerError> {
        let mut source = None;
        if let Some(own) = config.policies.clone() {
            let first = InitialPolicies::load(&own, &config).await?;
            source = Some((own, first));
        }
        let newest =
            source.as_ref().map(|(_, first)| Arc::clone(&first.state.rollout.newest().set));
        let customers = NodeCustomers::load(&config, newest.unwrap_or_default());
        let policies = source.as_mut().map(|(own, first)| {
            first.state.directory = customers.as_ref().and_then(|it| it.directory.outline());
            first.state.in_force(own)
        });
        let descriptors = descriptors::read_configured(&config)?;
        let token_keys = TokenKeys::new(token_verifier(&config)?);
        let tls = listener_tls(&config)?.map(Arc::new);
        #[cfg(feature = "webhooks")]
        let notifier = parts::notifier(&config)?;
        let metrics = Arc::new(Metrics::new());
        if config.listen.grpc.is_some() {
            metrics.envoy.turn_on(config.envoy.near_limit_per_million);
        }
        if config.envoy.dir.is_some() {
            metrics.envoy.count_load(ReloadResult::Loaded);
        }
        let limiter = Limiter::builder()
            .config(config.limiter.clone())
            .policies(policies.unwrap_or_default().with_descriptors(descriptors.into()))
            .metrics(Arc::clone(&metrics))
            .faults(options.enable_faults.then(|| faults(&config, options.wan.as_ref())));
        // This may take seconds. Meanwhile, connections are refused.
        let limiter = limiter.prepare().await?;

        let http =
            HttpAddress::reserve(&config.listen.http, http_tls(&config, tls.as_ref())).await?;
        #[cfg(feature = "envoy")]
        let grpc = ReservedAddress::if_set("listen.grpc", config.listen.grpc)?;
        #[cfg(feature = "webhooks")]
        let webhook = ReservedAddress::if_set(
            "webhook.listen",
            config.webhook.as_ref().map(|own| own.listen),
        )?;
        let admin = listen("listen.admin", config.listen.admin).await?;
        #[cfg(feature = "envoy")]
        let ratelimit = match options.ratelimit {
            Some(process) => Some(envoy::RatelimitParts::bind(process, &config).await?),
            None => None,
        };

        // Spawning announces this node to its peers, so finish all validation first.
        #[cfg(feature = "webhooks")]
        config.webhook.iter().try_for_each(tidegate_webhook::check_files)?;
        let tasks = limiter.spawn()?;
        let control = || Arc::clone(tasks.control());
        let limiter = tasks.control().limiter();
        let own = tasks.control().config();
        if let Some(customers) = &customers {
            limiter.set_directory(customers.clone());
        }
        #[cfg(feature = "webhooks")]
        let webhooks = config.webhook.as_ref().map(|webhook| Webhooks::new(webhook, own, limiter));
        let status = Arc::new(NodeStatus {
            control: control(),
            fleet: tasks.fleet().clone(),
            gate: CallerGate::new(control()),
            listeners: Listeners::new(&config.listen),
            policies: source.map(|(own, first)| {
                NodePolicies::new(
                    own,
                    config.clone(),
                    first,
                    control(),
                    tasks.fleet().clone(),
                    customers.clone(),
                )
            }),
            customers,
            descriptors: NodeDescriptors::new(config.clone(), control()),
            certificate: ListenerCertificate::new(tls, Arc::clone(&metrics)),
            token_keys,
            #[cfg(feature = "webhooks")]
            webhooks: webhooks.transpose()?.map(Arc::new),
            #[cfg(feature = "webhooks")]
            notifier,
            admin_token: TokenFile::new(
                "tokens in listen.admin_token_file",
                config.listen.admin_token.clone(),
            ),
            read_token: TokenFile::new(
                "tokens in listen.read_token_file",
                config.listen.read_token.clone(),
            ),
            check_token: TokenFile::new(
                "tokens in listen.check_token_file",
                config.listen.check_token.clone(),
            ),
            service_token: TokenFile::new(
                "tokens in listen.token_file",
                config.listen.token.clone(),
            ),
        });
        status.report_problems();
        let tracer = options
            .traces
            .map(|settings| Tracer::new(settings, &own.id, &metrics, limiter.clock()));
        let addresses = CallerAddresses {
            http,
            #[cfg(feature = "envoy")]
            grpc,
            #[cfg(feature = "envoy")]
            ratelimit,
            #[cfg(feature = "webhooks")]
            webhook,
        };
        Ok(Self { addresses, admin, status, tasks, tracer, config })
    }

    /// Returns the HTTP address, or an error for a Unix socket. Connections are refused until the node is ready.
    pub fn http_address(&self) -> io::Result<SocketAddr> {
        self.addresses.http.socket_address()
    }

    /// Returns the admin listener's address.
    pub fn admin_address(&self) -> io::Result<SocketAddr> {
        self.admin.local_addr()
    }

    /// Tells load balancers and clients to move away while continuing to serve checks. Completes after `listen.drain`.
    ///
    /// Await this in the `stop` future passed to [`run`](Self::run) to avoid breaking active connections.
    pub fn drain(&self) -> impl Future<Output = ()> + use<> {
        let status = Arc::clone(&self.status);
        let time = self.config.listen.drain;
        async move {
            // If the gate never opened, there are no clients to drain.
            if time.is_zero() || !status.gate.has_opened() {
                return;
            }
            info!(?time, "draining: `/readyz` returns 503, and clients are asked to disconnect");
            status.gate.drain();
            status.listeners.http.drain();
            tokio::time::sleep(time).await;
        }
    }

    /// Serves requests until `stop` completes, then shuts down gracefully: stops accepting connections, finishes
    /// in-flight requests, flushes changes to other regions and writes a final snapshot.
    ///
    /// Each time `reload` returns `true`, policies, certificates and JWT keys are reloaded.
    ///
    /// # Errors
    ///
    /// Fails if an essential component fails. The shutdown is still graceful.
    pub async fn run(
        self,
        stop: impl Future<Output = ()>,
        reload: impl AsyncFnMut() -> bool,
    ) -> Result<(), ServerError> {
        let control = Arc::clone(&self.status.control);
        let requests = watch::Sender::new(());
        let (begin_stop, stop_begun) = oneshot::channel();
        let mut running = self.launch(requests.clone(), stop_begun);

        let cause = tokio::select! {
            // The node's watchers must subscribe before a reload is forwarded.
            biased;
            ended = &mut running => return ended,
            () = stop => Ok(()),
            () = forward_requests(reload, &requests, &control) => {
                Err(unexpected_end("the reload signal handler", Ok(())))
            }
        };
        // The node may be stopping already, after a failure.
        let _ = begin_stop.send(cause);
        running.await
    }

    /// Neither generic nor `async`, or each crate that runs a node would compile all of it again.
    fn launch(
        self,
        requests: watch::Sender<()>,
        stop: StopCause,
    ) -> BoxFuture<'static, Result<(), ServerError>> {
        self.serve(requests, stop).boxed()
    }

    async fn serve(self, requests: watch::Sender<()>, stop: StopCause) -> Result<(), ServerError> {
        let Self { addresses, admin, status, mut tasks, tracer, config } = self;
        let limiter = status.control.limiter();
        let incarnation = limiter.engine().incarnation();
        info!(
            region = %incarnation.id.region, node = %incarnation.id.node, boot = incarnation.boot.0,
            http = %addresses.http.shown()?, admin = %admin.local_addr()?, store = ?limiter.store(),
            policy_hash = %limiter.policies().hash, time_zones = DATA_VERSION, "started"
        );
        let (stop_http, http_stopped) = watch::channel(false);
        let (stop_admin, admin_stopped) = watch::channel(false);
        let api = Api {
            limiter: Arc::new(limiter.clone()),
            region: incarnation.id.region.clone(),
            gateway: Gateway::new(
                config.identity.clone(),
                status.token_keys.verifier.clone(),
                Arc::clone(limiter.metrics()),
                limiter.clock(),
            ),
            customers: status.customers(),
            unix_now: Arc::new(clock::unix_time),
            token: config.listen.token.clone(),
            check_token: config.listen.check_token.clone(),
            admin_token: config.listen.admin_token.clone(),
            is_ready: config.listen.health.then(|| is_ready(&status.gate)),
            tracer: tracer.clone(),
        };
        let http = callers::serve(addresses, api, &config, &status, http_stopped);
        let mut http = Box::pin(http).fuse();
        let operators = Arc::clone(&status.listeners.admin);
        let admin = Listener::tcp(admin, http_tls(&config, status.certificate.tls.as_ref()));
        let admin = api::admin::serve(admin, status.clone(), operators, until(admin_stopped));
        let mut admin = tokio::spawn(admin);
        let stop_saving = CancellationToken::new();
        let customers = status.customers.clone();
        let saving = customers.map(|it| tokio::spawn(it.keep_saving(stop_saving.clone())));
        let stop_saving = stop_saving.drop_guard();
        let mut reloads = Box::pin(async {
            tokio::select! {
                () = policies::keep_current(requests.subscribe(), status.policies.as_ref()) => "the policy watcher",
                () = status.follow_customers(requests.subscribe()) => "the customer directory's watcher",
                () = status.descriptors.clone().keep_reloading(requests.subscribe()) => "the descriptor watcher",
                () = status.certificate.clone().keep_reloading(requests.subscribe()) => "the certificate watcher",
                () = status.token_keys.clone().keep_reloading(requests.subscribe()) => "the JWT key watcher",
                () = status.admin_token.clone().keep_reloading(requests.subscribe()) => "the admin token watcher",
                () = status.read_token.clone().keep_reloading(requests.subscribe()) => "the read-only token watcher",
                () = status.service_token.clone().keep_reloading(requests.subscribe()) => "the service token watcher",
                () = status.check_token.clone().keep_reloading(requests.subscribe()) => "the check token watcher",
                () = status.deliver_events() => "event delivery",
            }
        });

        // These tasks should run forever. If one exits, shut down the node.
        let stopped = tokio::select! {
            Ok(cause) = stop => cause,
            error = tasks.failure() => Err(error.into()),
            ended = &mut http => Err(match ended {
                Err(error) => error,
                Ok(()) => unexpected_end("the HTTP server for checks", Ok(())),
            }),
            ended = &mut admin => Err(unexpected_end("the admin server", task_result(ended))),
            what = &mut reloads => Err(unexpected_end(what, Ok(()))),
        };
        // Shut down gracefully even after a failure, so that no admitted usage is lost.
        match &stopped {
            Ok(()) => info!("stopping"),
            Err(error) => error!("{error}; stopping"),
        }
        status.gate.drain();
        stop_http.send_replace(true);
        drop(stop_saving);
        // Keep peers and the store available until the last request completes.
        let deadline = tokio::time::Instant::now() + MAX_DRAIN_TIME;
        let http_result = if http.is_terminated() {
            Ok(())
        } else {
            tokio::time::timeout_at(deadline, &mut http).await.unwrap_or_else(|_| {
                warn!("some requests were not finished after {MAX_DRAIN_TIME:?}; they are dropped");
                Ok(())
            })
        };
        if tokio::time::timeout_at(deadline, drain_abandoned()).await.is_err() {
            warn!("some abandoned checks were not released in time; their grants will expire");
        }
        // The next process may take the state directory once the tasks have stopped.
        if let Some(saving) = saving
            && !matches!(tokio::time::timeout_at(deadline, saving).await, Ok(Ok(())))
        {
            warn!(
                "the copy of the customer directory was not written; it may lack the last changes"
            );
        }
        let handed_over = tasks.stop().await;
        stop_admin.send_replace(true);
        if let Some(tracer) = tracer {
            tracer.stop().await;
        }
        stopped?;
        http_result?;
        handed_over?;
        info!("stopped");
        Ok(())
    }
}

/// Forwards the requests of `reload` to the watchers and the limiter, until `reload` returns false.
async fn forward_requests(
    mut reload: impl AsyncFnMut() -> bool,
    requests: &watch::Sender<()>,
    control: &LimiterControl,
) {
    while reload().await {
        requests.send_replace(());
        control.request_reload();
    }
}

/// Tells load balancers on `listen.http` whether to send checks here.
fn is_ready(gate: &Arc<CallerGate>) -> IsReady {
    let gate = Arc::clone(gate);
    Arc::new(move || gate.accepts_checks())
}

/// How long shutdown waits for in-flight requests.
const MAX_DRAIN_TIME: Duration = Duration::from_secs(10);

async fn until(mut stopped: watch::Receiver<bool>) {
    // A dropped sender also ends the wait.
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

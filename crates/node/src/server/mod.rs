//! The composition root: where configuration becomes a running node.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::FusedFuture as _};
use tidegate_core::time::DATA_VERSION;
use tidegate_limiter::{
    Limiter, LimiterControl, LimiterTasks,
    telemetry::{Metrics, ReloadResult},
};
use tidegate_listener::Listener;
use tidegate_system::clock;
#[cfg(feature = "webhooks")]
use tidegate_webhook::Webhooks;
use tokio::{net::TcpListener, sync::watch};
use tracing::{error, info, warn};

use crate::{
    api::{
        self,
        http::{Api, Gateway, IsReady},
    },
    config::NodeConfig,
    telemetry::{TraceSettings, Tracer},
};

use address::{ReservedAddress, listen};
use callers::CallerAddresses;
use descriptors::NodeDescriptors;
use http_address::HttpAddress;
use listeners::{CallerGate, Listeners};
use parts::{faults, http_tls, listener_tls, token_verifier};
use policies::{FirstPolicies, NodePolicies};
use reload::{ListenerCertificate, TokenFile, TokenKeys};
use status::NodeStatus;
use supervise::{task_result, unexpected_end};

pub use check::check_files;
pub use descriptors::{DescriptorError, is_yaml, read_descriptors};
pub use error::ServerError;
pub use listeners::{MAX_CONNECTIONS_BESIDE_CALLERS, MAX_OPERATORS};
pub use store_check::{StoreFinding, StoreReport, WorkingLimits, check_store};
pub use wan::WanLinks;

mod address;
mod callers;
mod canary;
mod check;
mod descriptors;
#[cfg(feature = "envoy")]
mod envoy;
mod error;
mod http_address;
mod listeners;
mod metrics;
mod parts;
mod policies;
mod reload;
mod status;
mod store_check;
mod supervise;
#[cfg(test)]
mod tests;
mod wan;

/// Options of a node beside its configuration.
#[derive(Debug, Default)]
pub struct Options {
    /// Offer `/v1/faults`.
    pub enable_faults: bool,
    /// Simulated round trips to other regions.
    pub wan: Option<WanLinks>,
    /// Where traces are sent. `None`: they are off.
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

impl Server {
    /// Reads the files that the configuration names, and reserves the addresses. Must be called within a tokio runtime.
    pub async fn bind(config: NodeConfig, options: Options) -> Result<Self, ServerError> {
        let mut source = None;
        let mut policies = None;
        if let Some(own) = config.policies.clone() {
            let mut first = FirstPolicies::load(&own, &config).await?;
            policies = Some(first.state.in_force(&own));
            source = Some((own, first));
        }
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

        // Peers learn of this node now, so a start that fails should have failed before.
        #[cfg(feature = "webhooks")]
        config.webhook.iter().try_for_each(tidegate_webhook::check_files)?;
        let tasks = limiter.spawn()?;
        let control = || Arc::clone(tasks.control());
        let limiter = tasks.control().limiter();
        let own = tasks.control().config();
        #[cfg(feature = "webhooks")]
        let webhooks = config.webhook.as_ref().map(|webhook| Webhooks::new(webhook, own, limiter));
        let status = Arc::new(NodeStatus {
            control: control(),
            queries: tasks.queries().clone(),
            gate: CallerGate::new(control()),
            listeners: Listeners::new(&config.listen),
            policies: source
                .map(|(own, first)| NodePolicies::new(own, config.clone(), first, control())),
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
            service_token: TokenFile::new(
                "tokens in listen.token_file",
                config.listen.token.clone(),
            ),
        });
        status.report_to_fleet();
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

    /// The address for checks. Connections are refused until the node can decide. An error if it is a Unix socket.
    pub fn http_address(&self) -> io::Result<SocketAddr> {
        self.addresses.http.socket_address()
    }

    /// The address for operators.
    pub fn admin_address(&self) -> io::Result<SocketAddr> {
        self.admin.local_addr()
    }

    /// Makes load balancers and clients leave this node, while it still answers checks. Completes after `listen.drain`.
    ///
    /// `stop` of [`run`](Self::run) awaits this, so that a stopping node breaks no connection that is in use.
    pub fn drain(&self) -> impl Future<Output = ()> + use<> {
        let status = Arc::clone(&self.status);
        let time = self.config.listen.drain;
        async move {
            // Before that, no client can have sent a check.
            if time.is_zero() || !status.gate.has_opened() {
                return;
            }
            info!(?time, "draining: `/readyz` is a 503, and clients are asked to leave");
            status.gate.drain();
            status.listeners.http.drain();
            tokio::time::sleep(time).await;
        }
    }

    /// Serves requests until `stop` completes, then stops in order. It refuses new connections, answers current
    /// requests, sends other regions the remaining changes, and writes the last snapshot. `reload` requests a reload of
    /// policies, certificates and keys for tokens.
    ///
    /// # Errors
    ///
    /// The failure of a part that the node cannot run without. It stops in order then too.
    pub async fn run(
        self,
        stop: impl Future<Output = ()>,
        reload: impl AsyncFnMut() -> bool,
    ) -> Result<(), ServerError> {
        let Self { addresses, admin, status, mut tasks, tracer, config } = self;
        let limiter = status.control.limiter();
        let incarnation = limiter.engine().incarnation();
        info!(
            region = %incarnation.id.region, node = %incarnation.id.node, boot = incarnation.boot.0,
            http = %addresses.http.shown()?, admin = %admin.local_addr()?, store = ?limiter.store(),
            policy_hash = %limiter.policies().hash, time_zones = DATA_VERSION, "started"
        );
        if config.policies.is_none() && config.envoy.dir.is_none() && !addresses.has_xds() {
            warn!(
                "there is no policy, so every request is allowed: name a policy file in `policies`"
            );
        }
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
            unix_now: Arc::new(clock::unix_time),
            token: config.listen.token.clone(),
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
        let requests = watch::Sender::new(());
        let mut reloads = Box::pin(async {
            tokio::select! {
                () = forward_requests(reload, &requests, &status.control) => "the wait for reload signals",
                () = policies::keep_current(requests.subscribe(), status.policies.as_ref()) => "the watcher of policies",
                () = status.descriptors.clone().keep_reloading(requests.subscribe()) => "the watcher of descriptors",
                () = status.certificate.clone().keep_reloading(requests.subscribe()) => "the watcher of certificates",
                () = status.token_keys.clone().keep_reloading(requests.subscribe()) => "the watcher of keys for tokens",
                () = status.admin_token.clone().keep_reloading(requests.subscribe()) => "the watcher of the admin token",
                () = status.service_token.clone().keep_reloading(requests.subscribe()) => "the watcher of the service token",
                () = status.deliver_events() => "the delivery of events",
            }
        });

        // All of these run for as long as the node does; if one ends, the node must.
        let stopped = tokio::select! {
            () = stop => Ok(()),
            error = tasks.failure() => Err(error.into()),
            ended = &mut http => Err(match ended {
                Err(error) => error,
                Ok(()) => unexpected_end("the HTTP server for checks", Ok(())),
            }),
            ended = &mut admin => Err(unexpected_end("the HTTP server for operators", task_result(ended))),
            what = &mut reloads => Err(unexpected_end(what, Ok(()))),
        };
        // Stop in order after a failure too, so that no answered check is lost.
        match &stopped {
            Ok(()) => info!("stopping"),
            Err(error) => error!("{error}; stopping"),
        }
        status.gate.drain();
        stop_http.send_replace(true);
        // Peers and store are needed until the last request is answered.
        let answered = if http.is_terminated() {
            Ok(())
        } else {
            tokio::time::timeout(MAX_DRAIN_TIME, &mut http).await.unwrap_or_else(|_| {
                warn!("some requests were not finished after {MAX_DRAIN_TIME:?}; they are dropped");
                Ok(())
            })
        };
        let handed_over = tasks.stop().await;
        stop_admin.send_replace(true);
        if let Some(tracer) = tracer {
            tracer.stop().await;
        }
        stopped?;
        answered?;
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

/// How long requests under way may take to be answered when the node stops.
const MAX_DRAIN_TIME: Duration = Duration::from_secs(10);

async fn until(mut stopped: watch::Receiver<bool>) {
    // If the sender is gone, so is the reason to go on.
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

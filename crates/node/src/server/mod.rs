//! The composition root: where configuration becomes a running node.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt as _, future::FusedFuture as _};
use parking_lot::Mutex;
use rand::{SeedableRng, rngs::StdRng};
use tidegate_core::{
    engine::Engine,
    ids::{Boot, RegionName, RegionNumber, Secret, Session},
    time::DATA_VERSION,
};
use tokio::{net::TcpListener, sync::watch, task};
use tracing::{error, info, warn};

use crate::{
    api::{
        self,
        http::{Api, Gateway, IsReady},
        listener::Listener,
    },
    clock::{self, SystemClock},
    config::{self, NodeConfig},
    guard::Mutexes,
    membership::Membership,
    service::{Limiter, LimiterSettings},
    store::Store,
    telemetry::{Metrics, ReloadResult, TraceSettings, Tracer},
    transport::{self, Transport},
    webhook::Webhooks,
};

use address::{ReservedAddress, listen};
use callers::CallerAddresses;
use http_address::HttpAddress;
use parts::{
    engine_settings, faults, http_tls, listener_tls, membership_config, read, remove_own_seeds,
    store, token_verifier,
};
use policies::NodePolicies;
use ratelimit::RatelimitParts;
use reload_state::ReloadState;
use replication::ReplicationDriver;
use resets::AnnouncedResets;
use round_trip::LateMeasurement;
use snapshots::Snapshots;
use supervise::{exchange_result, run_as_task, task_result, unexpected_end};
use view::{CallerAccess, Listeners, View};

pub use check::check_files;
pub use descriptors::{is_yaml, read_descriptors};
pub use error::ServerError;
pub use front::run_front;
pub use store_check::{StoreFinding, StoreReport, WorkingLimits, check_store};
pub use view::{CONNECTIONS_BESIDE_CALLERS_MAX, OPERATORS_MAX};
pub use wan::{WanError, WanLinks};

mod address;
mod advertise;
mod callers;
mod canary;
mod certificates;
mod check;
mod clocks;
mod departed;
mod descriptors;
#[cfg(test)]
mod documented_counters;
mod error;
mod front;
mod heal;
mod http_address;
mod metrics;
mod mismatch;
mod parts;
mod policies;
mod policy_drift;
mod ratelimit;
mod readiness;
mod regions;
mod reload_state;
mod replication;
mod resets;
mod rights;
mod round_trip;
mod snapshots;
mod store_calls;
mod store_check;
mod supervise;
#[cfg(test)]
mod tests;
mod token_keys;
mod view;
mod wan;
mod xds;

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
    pub ratelimit: Option<config::ratelimit::RatelimitConfig>,
}

/// A node that has reserved its addresses, and does not serve requests yet.
pub struct Server {
    http: HttpAddress,
    grpc: Option<ReservedAddress>,
    webhook: Option<ReservedAddress>,
    admin: TcpListener,
    ratelimit: Option<RatelimitParts>,
    limiter: Limiter,
    store: Arc<Store>,
    view: Arc<View>,
    peers: ReplicationDriver,
    tracer: Option<Tracer>,
    late_measurement: Option<LateMeasurement>,
    config: NodeConfig,
    clock: SystemClock,
}

impl Server {
    /// Reads the files that the configuration names, and reserves the addresses. Must be called within a tokio runtime.
    pub async fn bind(mut config: NodeConfig, options: Options) -> Result<Self, ServerError> {
        let node_policies = match &config.policies {
            Some(source) => Some(Arc::new(
                NodePolicies::load(source, &config).await.map_err(ServerError::Policies)?,
            )),
            None => None,
        };
        let policies = node_policies.as_deref().map(NodePolicies::in_force).unwrap_or_default();
        let descriptors =
            descriptors::read_configured(&config).map_err(ServerError::Descriptors)?;
        let policies = Arc::new(policies.with_descriptors(descriptors.into()));
        let tokens = token_verifier(&config)?.map(Arc::new);
        let tls = listener_tls(&config)?.map(Arc::new);
        // This may take seconds. Meanwhile, connections are refused.
        let advertise = match &mut config.cluster {
            Some(cluster) => {
                let advertise = advertise::address(cluster).await?;
                remove_own_seeds(cluster, advertise);
                Some(advertise)
            }
            None => None,
        };
        let late_measurement = round_trip::fit_timeouts(&mut config).await?;
        let http =
            HttpAddress::reserve(&config.listen.http, http_tls(&config, tls.as_ref())).await?;
        let grpc = config
            .listen
            .grpc
            .map(|address| ReservedAddress::new("listen.grpc", address))
            .transpose()?;
        let webhook =
            config.webhook.as_ref().map(|own| ReservedAddress::new("webhook.listen", own.listen));
        let webhook = webhook.transpose()?;
        let admin = listen("listen.admin", config.listen.admin).await?;
        let ratelimit = match options.ratelimit {
            Some(process) => Some(RatelimitParts::bind(process, &config).await?),
            None => None,
        };

        let clock = SystemClock::start();
        let boot = Boot(SystemClock::boot_number(rand::random()));
        let session = Session { id: config.id.clone(), boot };
        let (store, kept_secret, lock) = store(&config, clock)?;
        let store = Arc::new(store);
        let metrics = Arc::new(Metrics::new());
        if config.listen.grpc.is_some() {
            metrics.envoy.turn_on(config.envoy.near_limit_per_million);
        }
        if config.envoy.folder.is_some() {
            metrics.envoy.count_load(ReloadResult::Loaded);
        }

        let settings = engine_settings(&config, &session);
        let random = Box::new(StdRng::from_rng(&mut rand::rng()));
        let engine: Engine<Mutexes> =
            Engine::new(settings, clock.now(), clock.cluster_guess(), random)
                .expect("its shards and buckets are constants");
        let engine = Arc::new(engine);

        // Without a cluster, only nodes at the same store need the secret. Redis keeps it over restarts, and so does a
        // snapshot.
        let configured = config.cluster.as_ref().map(|cluster| cluster.secret);
        let secret = configured.or(kept_secret).unwrap_or_else(|| Secret(rand::random()));
        let limiter = Limiter::new(
            Arc::clone(&engine),
            Arc::clone(&store),
            Arc::clone(&policies),
            LimiterSettings {
                secret,
                remember: clock::span(config.remember),
                deadline: config.listen.deadline,
            },
            Arc::clone(&metrics),
            clock,
        );
        let webhooks =
            Webhooks::new(&config, &store, &limiter, clock).map_err(ServerError::Webhooks)?;
        let faults = options.enable_faults.then(|| faults(&config, options.wan.as_ref()));
        let mut cluster = None;
        if let (Some(settings), Some(advertise)) = (&config.cluster, advertise) {
            let socket = UdpSocket::bind(settings.listen).map_err(|source| {
                let address = settings.listen.into();
                ServerError::Listen { field: "cluster.listen", address, source }
            })?;
            let (transport, events) = Transport::start(transport::TransportSettings {
                identity: config.id.clone(),
                boot,
                secret: settings.secret,
                socket,
                advertise,
                ca_pem: read("cluster.ca", &settings.ca)?,
                cert_pem: read("cluster.cert", &settings.cert)?,
                key_pem: read("cluster.key", &settings.key)?,
                faults: faults.clone(),
            })?;
            let membership = Membership::start(
                membership_config(&config, settings, advertise, &session, &policies),
                &transport,
            )?;
            cluster = Some((transport, events, membership));
        }
        let peers = ReplicationDriver::new(Arc::clone(&engine), clock, limiter.clone(), cluster);
        let tracer =
            options.traces.map(|settings| Tracer::new(settings, &config.id, &metrics, clock));
        let region_names = config.cluster.as_ref().map(|cluster| cluster.region_names.clone());
        let region_names = region_names.unwrap_or_default();
        let is_present = |region: &&RegionName| {
            let regions = config.cluster.as_ref().and_then(|cluster| cluster.regions.as_ref());
            regions.is_some_and(|regions| regions.has_now(RegionNumber::of(region)))
        };
        let present_regions = region_names.iter().filter(is_present).cloned().collect();
        let view = Arc::new(View {
            version: env!("CARGO_PKG_VERSION"),
            engine,
            limiter: limiter.clone(),
            store: Arc::clone(&store),
            metrics,
            clock,
            network: peers.network(),
            faults,
            policies: node_policies,
            webhooks: webhooks.map(Arc::new),
            policy_reload: ReloadState::new("policies"),
            descriptor_reload: ReloadState::new("descriptors"),
            policy_change: Mutex::default(),
            certificate_reload: ReloadState::new("certificates"),
            tls,
            listener_certificate_reload: ReloadState::new("certificates of `listen.cert`"),
            admin_token: config.listen.admin_token.clone(),
            tokens,
            token_key_reload: ReloadState::new("keys for tokens"),
            snapshots: Snapshots::new(&config, lock),
            listeners: Listeners::new(&config.listen),
            draining: watch::Sender::new(false),
            secret_agreed: watch::Sender::new(config.cluster.is_some()),
            callers: watch::Sender::new(CallerAccess::Refused),
            mismatches: Mutex::default(),
            announced_resets: AnnouncedResets::default(),
            region_names,
            present_regions,
            is_trust_assumed: config.store.is_trust_assumed(),
            opens_unproven: config.cluster.as_ref().is_some_and(|cluster| cluster.opens_unproven),
        });
        Ok(Self {
            http,
            grpc,
            webhook,
            admin,
            ratelimit,
            limiter,
            store,
            view,
            peers,
            tracer,
            late_measurement,
            config,
            clock,
        })
    }

    /// The address for checks. Connections are refused until the node can decide. An error if it is a Unix socket.
    pub fn http_address(&self) -> io::Result<SocketAddr> {
        self.http.socket_address()
    }

    /// The address for operators.
    pub fn admin_address(&self) -> io::Result<SocketAddr> {
        self.admin.local_addr()
    }

    /// Makes load balancers and clients leave this node, while it still answers checks. Completes after `listen.drain`.
    ///
    /// `stop` of [`run`](Self::run) awaits this, so that a stopping node breaks no connection that is in use.
    pub fn drain(&self) -> impl Future<Output = ()> + use<> {
        let (view, time) = (Arc::clone(&self.view), self.config.listen.drain);
        async move {
            // Before that, no client can have sent a check.
            if time.is_zero() || *view.callers.borrow() != CallerAccess::Accepted {
                return;
            }
            info!(?time, "draining: `/readyz` is a 503, and clients are asked to leave");
            view.draining.send_replace(true);
            view.listeners.http.drain();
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
        let Self {
            http,
            grpc,
            webhook,
            admin,
            ratelimit,
            limiter,
            store,
            view,
            peers,
            tracer,
            late_measurement,
            config,
            clock,
        } = self;
        info!(
            region = %config.id.region, node = %config.id.node, boot = view.engine.session().boot.0,
            http = %http.shown()?, admin = %admin.local_addr()?, store = ?store,
            policy_hash = %limiter.policies().hash, time_zones = DATA_VERSION, "started"
        );
        let has_xds = ratelimit.as_ref().is_some_and(RatelimitParts::has_xds);
        if config.policies.is_none() && config.envoy.folder.is_none() && !has_xds {
            warn!(
                "there is no policy, so every request is allowed: name a policy file in `policies`"
            );
        }
        let (stop_http, http_stopped) = watch::channel(false);
        let (stop_upkeep, upkeep_stopped) = watch::channel(false);
        let (stop_rest, rest_stopped) = watch::channel(false);
        let api = Api {
            limiter: Arc::new(limiter.clone()),
            region: config.id.region.clone(),
            gateway: Gateway::new(
                config.identity.clone(),
                view.tokens.clone(),
                Arc::clone(&view.metrics),
                clock,
            ),
            unix_now: Arc::new(clock::unix_time),
            token: config.listen.token.clone(),
            is_ready: config.listen.health.then(|| is_ready(&view)),
            tracer: tracer.clone(),
        };
        let http = Box::pin(callers::serve(
            CallerAddresses { http, grpc, webhook },
            ratelimit,
            api,
            &config.envoy,
            &view,
            http_stopped,
        ));
        let operators = Arc::clone(&view.listeners.admin);
        let rest = until(rest_stopped.clone());
        let admin = Listener::tcp(admin, http_tls(&config, view.tls.as_ref()));
        let admin = tokio::spawn(api::admin::serve(admin, view.clone(), operators, rest));
        let calls = {
            let (view, stop) = (Arc::clone(&view), until(upkeep_stopped.clone()));
            async move { Box::pin(store_calls::run(&view, stop)).await }
        };
        let upkeep = {
            let (limiter, store, view, config) =
                (limiter.clone(), Arc::clone(&store), Arc::clone(&view), config.clone());
            async move {
                let parts = async {
                    tokio::join!(
                        Box::pin(readiness::upkeep(&limiter, &store, &view, &config, clock)),
                        heal::watch(&view.engine, clock),
                        async {
                            if let Some(measurement) = late_measurement {
                                measurement.advise(&store).await;
                            }
                        },
                        async {
                            if let Some(snapshots) = &view.snapshots {
                                snapshots.keep_writing(&limiter, &store).await;
                            }
                        },
                    );
                };
                tokio::select! {
                    () = parts => {}
                    () = until(upkeep_stopped) => {}
                }
            }
        };
        let exchange = Box::pin(peers.run(until(rest_stopped)));
        let asked = watch::Sender::new(());
        let policies = Box::pin(policies::keep_current(asked.subscribe(), &view));
        let mut descriptors =
            Box::pin(descriptors::keep_reloading(asked.subscribe(), &config, &view));
        let certificates = certificates::keep_reloading(asked.subscribe(), &config, &view);
        let certificates = Box::pin(certificates);
        let token_keys = token_keys::keep_reloading(asked.subscribe(), &view);
        let reload = keep_asking(reload, &asked);

        let network = Arc::clone(&view.network);
        let (upkeep, exchange) = (run_as_task(upkeep).fuse(), run_as_task(exchange).fuse());
        let calls = run_as_task(calls).fuse();
        let (http, down) = (http.fuse(), network.transport_down());
        tokio::pin!(upkeep, exchange, down, reload, policies, certificates, token_keys);
        tokio::pin!(http, admin, calls, stop);
        // All of these run for as long as the node does; if one ends, the node must.
        let stopped = tokio::select! {
            () = &mut stop => Ok(()),
            down = &mut down => Err(down.into()),
            ended = &mut exchange => Err(match exchange_result(ended) {
                Err(error) => error,
                Ok(()) => unexpected_end("replication with peers", Ok(())),
            }),
            ended = &mut http => Err(match ended {
                Err(error) => error,
                Ok(()) => unexpected_end("the HTTP server for checks", Ok(())),
            }),
            ended = &mut admin => Err(unexpected_end("the HTTP server for operators", task_result(ended))),
            ended = &mut upkeep => Err(unexpected_end("maintenance of the store", ended)),
            ended = &mut calls => Err(unexpected_end("background calls to the store", ended)),
            () = &mut reload => Err(unexpected_end("the wait for reload signals", Ok(()))),
            () = &mut policies => Err(unexpected_end("the watcher of policies", Ok(()))),
            () = &mut descriptors => Err(unexpected_end("the watcher of descriptors", Ok(()))),
            () = &mut certificates => Err(unexpected_end("the watcher of certificates", Ok(()))),
            () = &mut token_keys => Err(unexpected_end("the watcher of keys for tokens", Ok(()))),
        };
        // Stop in order after a failure too, so that no answered check is lost.
        match &stopped {
            Ok(()) => info!("stopping"),
            Err(error) => error!("{error}; stopping"),
        }
        view.draining.send_replace(true);
        stop_http.send_replace(true);
        // Peers and store are needed until the last request is answered.
        let answer = async {
            let answered = if http.is_terminated() {
                Ok(())
            } else {
                tokio::select! {
                    ended = &mut http => ended,
                    () = tokio::time::sleep(LAST_ANSWERS_MAX) => {
                        warn!("some requests were not finished after {LAST_ANSWERS_MAX:?}; they are dropped");
                        Ok(())
                    }
                    ended = &mut upkeep => ended.map_err(ServerError::from),
                }
            };
            // From here on, only the last background calls use the store, and no periodic snapshot is written.
            stop_upkeep.send_replace(true);
            if !upkeep.is_terminated() {
                // A panic is logged already.
                let _ended = (&mut upkeep).await;
            }
            if !calls.is_terminated() {
                let _ended = (&mut calls).await;
            }
            stop_rest.send_replace(true);
            answered
        };
        let exchange = async {
            if exchange.is_terminated() { Ok(()) } else { exchange_result(exchange.await) }
        };
        let (answered, replicated) = tokio::join!(answer, exchange);
        if let Some(snapshots) = &view.snapshots {
            snapshots.write_last(&limiter, &store).await;
        }
        if let Some(tracer) = tracer {
            tracer.stop().await;
        }
        stopped?;
        answered?;
        replicated?;
        info!("stopped");
        Ok(())
    }
}

/// Runs `work` on a thread that may block on a disk, and waits for it. Replication and upkeep continue meanwhile.
async fn run_blocking(what: &str, work: impl FnOnce() + Send + 'static) {
    if let Err(broken) = task::spawn_blocking(work).await {
        error!(%broken, "{what} failed: this is a bug");
    }
}

/// Forwards the requests of `reload` to `asked`, until `reload` returns false.
async fn keep_asking(mut reload: impl AsyncFnMut() -> bool, asked: &watch::Sender<()>) {
    while reload().await {
        asked.send_replace(());
    }
}

/// Tells load balancers on `listen.http` whether to send checks here.
fn is_ready(view: &Arc<View>) -> IsReady {
    let view = Arc::clone(view);
    Arc::new(move || view.accepts_checks())
}

/// How long requests under way may take to be answered when the node stops.
const LAST_ANSWERS_MAX: Duration = Duration::from_secs(10);

async fn until(mut stopped: watch::Receiver<bool>) {
    // If the sender is gone, so is the reason to go on.
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

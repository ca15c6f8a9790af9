//! The composition root: where configuration becomes a running node.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt as _, future::FusedFuture as _};
use parking_lot::Mutex;
use rand::{SeedableRng, rngs::StdRng};
use tidegate_core::{
    engine::{Engine, EngineSettings},
    ids::{Boot, RegionName, RegionNumber, Secret, Session},
    policy::PolicySet,
    store::BUCKETS,
    store_guard::CallAdmissionSettings,
    time::DATA_VERSION,
};
use tokio::{
    net::{TcpListener, TcpSocket},
    sync::watch,
    task,
};
use tracing::{error, info, warn};

use crate::{
    api::{
        self,
        http::{Api, Gateway, IsReady, ResetStyle},
        listener::{Listener, ServerTls},
    },
    clock::{self, SystemClock},
    config::{self, ClusterConfig, ConfigError, ListenAddress, NodeAddress, NodeConfig, RedisTls},
    faults::{Baseline, FaultInjector},
    guard::Mutexes,
    jwt::TokenVerifier,
    membership::{self, Membership, MembershipError, NodeFacts},
    service::{Limiter, LimiterSettings},
    store::{RedisSettings, RedisTlsConnector, Store, snapshot::Lock},
    telemetry::{Metrics, ReloadResult, TraceSettings, Tracer},
    transport::{self, Transport, TransportError},
    webhook::Webhooks,
};

use callers::CallerAddresses;
use http_address::HttpAddress;
use ratelimit::RatelimitParts;
use reload_state::ReloadState;
use replication::ReplicationDriver;
use snapshots::{InitialStore, Snapshots};
use store_calls::StoreCaller;
use supervise::{exchange_result, run_as_task, task_result, unexpected_end};
use view::{CallerAccess, Listeners, View};

pub use check::check_files;
pub use descriptors::{is_yaml, read_descriptors};
pub use front::run_front;
use policies::NodePolicies;
use resets::AnnouncedResets;
pub use view::CONNECTIONS_BESIDE_CALLERS_MAX;
pub use wan::{WanError, WanLinks};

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
mod front;
mod heal;
mod http_address;
mod metrics;
mod mismatch;
mod policies;
mod policy_drift;
mod ratelimit;
mod readiness;
mod regions;
mod reload_state;
mod replication;
mod resets;
mod rights;
mod snapshots;
mod store_calls;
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

/// Why a node cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The configuration is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The policies are wrong, or their source does not answer.
    #[error("{0}")]
    Policies(String),
    /// The files of Envoy's descriptors are wrong.
    #[error("{0}")]
    Descriptors(String),
    /// A file with the secrets of a sender of webhooks is wrong.
    #[error("{0}")]
    Webhooks(String),
    /// The file with the simulated round trips is wrong.
    #[error(transparent)]
    Wan(#[from] WanError),
    /// An address cannot be listened on.
    #[error("cannot listen on {address} (`{field}`): {source}; is another process using it?")]
    Listen {
        /// The setting.
        field: &'static str,
        /// The address.
        address: ListenAddress,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file that the configuration names cannot be read.
    #[error("cannot read {} (`{field}`): {source}", path.display())]
    File {
        /// The setting.
        field: &'static str,
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The certificate of the listeners is wrong.
    #[error("{0}")]
    ListenerTls(String),
    /// A certificate for connections to a gRPC server is wrong.
    #[error("{0}")]
    ClientTls(String),
    /// The name that peers should dial has no address.
    #[error(
        "cannot look up `{name}` (`cluster.advertise`): {error}. In Kubernetes, the name of a pod needs a headless \
         service with `publishNotReadyAddresses: true`"
    )]
    Advertise {
        /// The name.
        name: String,
        /// The operating system's error.
        error: io::Error,
    },
    /// The snapshot belongs to another process.
    #[error(
        "{} (`store.snapshot`) is in use by another process: give each node a file of its own, or stop the \
         other node first",
        path.display()
    )]
    SnapshotTaken {
        /// The file.
        path: PathBuf,
    },
    /// The snapshot has more than the store may hold.
    #[error(
        "the snapshot in {} (`store.snapshot`) has {records} live records, which do not fit into \
         `store.records_max` = {records_max}, split evenly over 64 shards. Set it back to its value when the \
         snapshot was written, or move the file away to start with an empty store",
        path.display()
    )]
    SnapshotTooLarge {
        /// The file.
        path: PathBuf,
        /// Live records in it.
        records: u64,
        /// The setting.
        records_max: usize,
    },
    /// The store's URL, or a file that comes with it, is wrong.
    #[error("`store` is wrong: {0}")]
    Store(String),
    /// The file with the keys for tokens cannot be used.
    #[error("`identity.jwt.keys` is wrong: {0}")]
    TokenKeys(String),
    /// QUIC cannot start: certificates, mostly.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// Membership cannot start.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// A listener broke while running.
    #[error("the server stopped: {0}")]
    Broken(#[from] io::Error),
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

        let mut settings = EngineSettings::new(session.clone());
        settings.cells_max = config.counts_max;
        if let config::StoreBackend::Redis(redis) = &config.store {
            settings.call_max = Some(clock::span(redis.timeout));
            settings.fence = clock::span(redis.fence);
            if redis.url.is_cluster() {
                settings.buckets = BUCKETS;
            }
        }
        if let Some(cluster) = &config.cluster {
            settings.gossip = clock::span(cluster.gossip);
            settings.clock_error = clock::span(cluster.clock_error);
            settings.reclaim_after = clock::span(cluster.reclaim_after);
            settings.expects_peers = !cluster.seeds.is_empty();
            settings.regions = cluster.regions.clone().unwrap_or(settings.regions);
            settings.opens_unproven = cluster.opens_unproven;
        }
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
        let peers =
            ReplicationDriver::new(Arc::clone(&engine), clock, &config, limiter.clone(), cluster);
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
    /// requests, sends peers the remaining counts, and writes the last snapshot. `reload` requests a reload of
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
            reset: ResetStyle::default(),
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
        let caller = StoreCaller { engine: &view.engine, store: &store, limiter: &limiter, clock };
        let upkeep = {
            let (limiter, store, view, config) =
                (limiter.clone(), Arc::clone(&store), Arc::clone(&view), config.clone());
            async move {
                let caller =
                    StoreCaller { engine: &view.engine, store: &store, limiter: &limiter, clock };
                let parts = async {
                    tokio::join!(
                        Box::pin(readiness::upkeep(&limiter, &store, &view, &config, clock)),
                        Box::pin(caller.run(|| false)),
                        heal::watch(&view.engine, clock),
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
        let exchange = peers.run(until(rest_stopped));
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
        let (http, down) = (http.fuse(), network.transport_down());
        tokio::pin!(upkeep, exchange, down, reload, policies, certificates, token_keys);
        tokio::pin!(http, admin, stop);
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
            () = &mut reload => Err(unexpected_end("the wait for reload signals", Ok(()))),
            () = &mut policies => Err(unexpected_end("the watcher of policies", Ok(()))),
            () = &mut descriptors => Err(unexpected_end("the watcher of descriptors", Ok(()))),
            () = &mut certificates => Err(unexpected_end("the watcher of certificates", Ok(()))),
            () = &mut token_keys => Err(unexpected_end("the watcher of keys for tokens", Ok(()))),
        };
        // In order in any case, so that no answered check is lost with this run.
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
            // From here on, nothing else calls the store or writes a snapshot.
            stop_upkeep.send_replace(true);
            if !upkeep.is_terminated() {
                // A panic is logged already.
                let _ended = (&mut upkeep).await;
            }
            caller.leave().await;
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

/// Removes this node itself from its seeds, as far as it is visible there.
fn remove_own_seeds(cluster: &mut ClusterConfig, advertise: SocketAddr) {
    let [listen, advertise] = [cluster.listen, advertise].map(NodeAddress::Address);
    let ours = [listen, advertise, cluster.advertise.clone()];
    cluster.seeds.retain(|seed| !ours.contains(seed));
}

fn token_verifier(config: &NodeConfig) -> Result<Option<TokenVerifier>, ServerError> {
    let tokens = config.identity.jwt.clone().map(TokenVerifier::new).transpose();
    tokens.map_err(ServerError::TokenKeys)
}

fn listener_tls(config: &NodeConfig) -> Result<Option<ServerTls>, ServerError> {
    let tls = config.listen.tls.as_ref().map(ServerTls::read).transpose();
    tls.map_err(ServerError::ListenerTls)
}

/// The certificate of `listen.http` and `listen.admin`.
fn http_tls(config: &NodeConfig, tls: Option<&Arc<ServerTls>>) -> Option<Arc<ServerTls>> {
    config.listen.tls.as_ref().filter(|files| !files.grpc_only).and(tls).cloned()
}

fn store_tls(redis: &config::RedisConfig) -> Result<Option<RedisTlsConnector>, ServerError> {
    let tls = redis.tls.as_ref().map(|RedisTls { ca, client }| {
        let client = client.as_ref().map(|(cert, key)| (&**cert, &**key));
        RedisTlsConnector::read(ca.as_deref(), client)
    });
    tls.transpose().map_err(ServerError::Store)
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

/// An address that no other process can listen on, and that refuses connections as yet.
struct ReservedAddress {
    field: &'static str,
    address: SocketAddr,
    socket: TcpSocket,
}

impl ReservedAddress {
    /// How many connections may wait to be accepted.
    const BACKLOG: u32 = 1024;

    fn new(field: &'static str, address: SocketAddr) -> Result<Self, ServerError> {
        let reserve = || {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // As for any listener: connections of the run before may linger.
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            Ok(socket)
        };
        let socket = reserve().map_err(|source| {
            let address = address.into();
            ServerError::Listen { field, address, source }
        })?;
        Ok(Self { field, address, socket })
    }

    /// Accepts connections from now on. Fails if another process reserved the address at the same time.
    fn listen(self) -> Result<TcpListener, ServerError> {
        let Self { field, address, socket } = self;
        let listener = socket.listen(Self::BACKLOG);
        listener.map_err(|source| ServerError::Listen { field, address: address.into(), source })
    }
}

async fn listen(field: &'static str, address: SocketAddr) -> Result<TcpListener, ServerError> {
    let listener = TcpListener::bind(address).await;
    listener.map_err(|source| ServerError::Listen { field, address: address.into(), source })
}

fn read(field: &'static str, path: &Path) -> Result<Vec<u8>, ServerError> {
    fs::read(path).map_err(|source| ServerError::File { field, path: path.into(), source })
}

/// Creates the regional store. Also returns the secret of its records, if it has kept one, and the lock on its
/// snapshot, if there is one.
fn store(
    config: &NodeConfig,
    clock: SystemClock,
) -> Result<(Store, Option<Secret>, Option<Lock>), ServerError> {
    let redis = match &config.store {
        config::StoreBackend::Memory(memory) => {
            let cluster = config.cluster.as_ref().map(|cluster| cluster.secret);
            let InitialStore { store, secret, lock } =
                snapshots::memory_store(memory, cluster, clock)?;
            return Ok((Store::Memory(store), secret, lock));
        }
        config::StoreBackend::Redis(redis) => redis,
    };
    let settings = RedisSettings {
        url: redis.url.clone(),
        tls: store_tls(redis)?,
        namespace: redis.namespace.clone(),
        calls: CallAdmissionSettings {
            breaker: redis.breaker,
            calls_max: redis.calls_max,
            timeout: clock::span(redis.timeout),
        },
    };
    Ok((Store::on_redis(settings, clock), None, None))
}

fn faults(config: &NodeConfig, wan: Option<&WanLinks>) -> Arc<FaultInjector> {
    let links = wan.map_or(&[][..], |wan| &wan.links);
    let baseline: BTreeMap<_, _> = links
        .iter()
        .map(|link| {
            let baseline = link.round_trip.map(Baseline::of_round_trip).unwrap_or_default();
            (link.region.clone(), baseline)
        })
        .collect();
    let random = Box::new(StdRng::from_rng(&mut rand::rng()));
    let faults = FaultInjector::new(config.id.region.clone(), baseline, random);
    for link in links {
        for address in &link.addresses {
            faults.learn(*address, &link.region);
        }
    }
    Arc::new(faults)
}

fn membership_config(
    config: &NodeConfig,
    cluster: &ClusterConfig,
    advertise: SocketAddr,
    session: &Session,
    policies: &PolicySet,
) -> membership::MembershipConfig {
    membership::MembershipConfig {
        identity: config.id.clone(),
        boot: session.boot,
        advertise,
        seeds: cluster.seeds.iter().map(NodeAddress::to_string).collect(),
        regions: cluster.regions.clone(),
        facts: NodeFacts {
            policy_hash: policies.hash.to_string(),
            secret_proof: mismatch::secret_proof(&cluster.secret, session),
            ..NodeFacts::default()
        },
    }
}

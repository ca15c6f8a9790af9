//! Extra components for `ratelimit` mode: envoyproxy/ratelimit's ports and the xDS client.

use std::{
    io,
    net::IpAddr,
    sync::{Arc, Once},
    time::Duration,
};

use async_trait::async_trait;
use axum::http::HeaderMap;
use tidegate_envoy::{
    ports::{self, RatelimitBackend},
    rate_limit::{RateLimitRequest, RateLimitResponse},
    xds_client::XdsClient,
};
use tidegate_limiter::{Limiter, ProblemKind};
use tidegate_listener::connections;
use tidegate_system::client_tls::tls_config;
use tokio::{net::TcpListener, sync::watch, task::JoinSet, time};
use tonic::Status;

use crate::{
    api::{
        admin::Admin as _,
        grpc::RateLimitService,
        http::{Api, IsReady},
    },
    config::{NodeConfig, ratelimit::RatelimitConfig},
    server::{ServerError, listen, listeners::Listeners, status::NodeStatus, until},
};

/// How long to wait for the first descriptors even if they are optional, so that a new replica does not start out
/// allowing everything.
const INITIAL_DESCRIPTORS_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum connection age on these ports.
const CONNECTION_AGE: Duration = Duration::from_secs(86_400);

/// The HTTP ports of envoyproxy/ratelimit. They have no TLS, since probes and scrapers use none.
struct RatelimitPorts {
    http: TcpListener,
    debug: TcpListener,
    metrics: Option<(TcpListener, String)>,
}

impl RatelimitPorts {
    async fn bind(config: &RatelimitConfig) -> Result<Self, ServerError> {
        let metrics = match &config.metrics {
            Some((address, path)) => {
                Some((listen("PROMETHEUS_ADDR", *address).await?, path.clone()))
            }
            None => None,
        };
        let http = listen("PORT", config.http).await?;
        let debug = listen("DEBUG_PORT", config.debug).await?;
        Ok(Self { http, debug, metrics })
    }

    /// Spawns a server for each port, with the connection limit of the corresponding native listener.
    fn serve(
        self,
        backend: &Arc<dyn RatelimitBackend>,
        listeners: &Listeners,
        servers: &mut JoinSet<io::Result<()>>,
        stopped: &watch::Receiver<bool>,
    ) {
        let metrics = self.metrics.map(|(port, path)| {
            (port, ports::metrics(Arc::clone(backend), path), &listeners.admin)
        });
        let others = [
            (self.http, ports::http(Arc::clone(backend)), &listeners.http),
            (self.debug, ports::debug(Arc::clone(backend)), &listeners.admin),
        ];
        for (port, service, bound) in others.into_iter().chain(metrics) {
            let connections = bound.beside(CONNECTION_AGE);
            let stop = until(stopped.clone());
            servers.spawn(connections::serve(port.into(), service, (), connections, stop));
        }
    }
}

/// The `ratelimit` components, bound but not yet running.
pub(super) struct RatelimitParts {
    ports: RatelimitPorts,
    process: RatelimitConfig,
    config: NodeConfig,
}

impl RatelimitParts {
    pub(super) async fn bind(
        process: RatelimitConfig,
        config: &NodeConfig,
    ) -> Result<Self, ServerError> {
        let tls = process.xds.as_ref().and_then(|xds| xds.tls.as_ref());
        tls.map(tls_config).transpose()?;
        Ok(Self { ports: RatelimitPorts::bind(&process).await?, process, config: config.clone() })
    }

    /// Spawns the HTTP servers and xDS client on `servers`. Returns the health check once the node can accept calls.
    pub(super) async fn start(
        self,
        api: &Arc<Api<Limiter>>,
        status: &Arc<NodeStatus>,
        servers: &mut JoinSet<io::Result<()>>,
        stopped: &watch::Receiver<bool>,
    ) -> IsReady {
        let Self { ports, mut process, config } = self;
        let xds = process.xds.take();
        let backend: Arc<dyn RatelimitBackend> = Arc::new(NodeBackend {
            service: RateLimitService::new(
                Arc::clone(api),
                &config.envoy,
                Arc::clone(status.control.limiter().metrics()),
            ),
            status: Arc::clone(status),
            deadline: status.control.config().deadline,
            process,
            store_warning: Once::new(),
        });
        ports.serve(&backend, &status.listeners, servers, stopped);
        if let Some(xds) = xds {
            let is_optional = xds.is_optional;
            let (has_loaded, loaded) = watch::channel(false);
            let descriptors = Arc::clone(&status.descriptors);
            let control = Arc::clone(&status.control);
            let client = Arc::new(XdsClient {
                xds,
                activate: Box::new(move |documents| Ok(descriptors.activate(documents)?)),
                on_outage: Box::new(move |text| {
                    control.board().set(ProblemKind::PolicySource, text);
                }),
                has_loaded,
            });
            let stop = until(stopped.clone());
            servers.spawn(async move {
                tokio::select! {
                    () = client.run() => {}
                    () = stop => {}
                }
                Ok(())
            });
            if time::timeout(INITIAL_DESCRIPTORS_TIMEOUT, until(loaded.clone())).await.is_err() {
                // A server that does not know the node keeps the stream open, and sends nothing.
                tracing::warn!(
                    "no valid descriptors have arrived over xDS yet, so nothing is limited: check CONFIG_GRPC_XDS_SERVER_URL and CONFIG_GRPC_XDS_NODE_ID"
                );
                if !is_optional {
                    until(loaded).await;
                }
            }
        }
        Arc::new(move || backend.is_healthy())
    }
}

struct NodeBackend {
    service: RateLimitService<Limiter>,
    status: Arc<NodeStatus>,
    deadline: Duration,
    process: RatelimitConfig,
    store_warning: Once,
}

impl NodeBackend {
    /// Warns once, listing the variables to check, if the store has only ever failed.
    fn warn_of_unusable_store(&self) {
        let store = self.status.control.limiter().store();
        if !store.has_worked() && store.last_error().is_some() {
            self.store_warning.call_once(|| {
                tracing::warn!(
                    "this process has not been able to use Redis yet: check REDIS_URL, REDIS_TYPE, REDIS_AUTH and REDIS_TLS"
                );
            });
        }
    }
}

#[async_trait]
impl RatelimitBackend for NodeBackend {
    async fn decide(
        &self,
        request: RateLimitRequest,
        headers: &HeaderMap,
        peer: IpAddr,
    ) -> Result<RateLimitResponse, Status> {
        if !self.status.gate.has_opened() {
            return Err(Status::unavailable(
                "the node is starting or waiting for descriptors over xDS",
            ));
        }
        self.service.authenticate(headers)?;
        self.service.decide(&request, self.deadline, headers, peer).await
    }

    fn is_healthy(&self) -> bool {
        let Self { status, process, .. } = self;
        self.warn_of_unusable_store();
        let lacks_store = process.needs_store && !status.control.limiter().store().is_reachable();
        let lacks_descriptors =
            process.needs_descriptors && status.policies().descriptors.is_empty();
        status.gate.accepts_checks() && !lacks_store && !lacks_descriptors
    }

    fn descriptors(&self) -> String {
        self.status.policies().descriptors.dump()
    }

    fn stats(&self) -> String {
        self.status.metrics().envoy.stats()
    }

    fn metrics(&self) -> String {
        self.status.render_metrics()
    }
}

//! The front: a process with the ports of envoyproxy/ratelimit that counts nothing, and passes calls on to nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use axum::http::HeaderMap;
use prometheus_client::{encoding::text, metrics::gauge::ConstGauge, registry::Registry};
use tidegate_envoy::{
    front::{self, FrontConfig, NodePool},
    ports::RatelimitBackend,
    rate_limit::{RateLimitRequest, RateLimitResponse},
};
use tidegate_grpc::client;
use tidegate_limiter::telemetry::Metrics;
use tidegate_listener::{Listener, connections};
use tokio::{sync::watch, task::JoinSet, time};
use tonic::Status;
use tracing::info;

use super::ratelimit::RatelimitPorts;
use crate::{
    config::{NodeConfig, ratelimit::RatelimitConfig},
    server::{
        LAST_ANSWERS_MAX, ServerError, listen, listener_tls,
        listeners::Listeners,
        reload::ListenerCertificate,
        supervise::{task_result, unexpected_end},
        until,
    },
};

/// How long a node may take for a request to `/json`.
const JSON_TIMEOUT: Duration = Duration::from_secs(1);
const ON_THE_NODES: &str = "this is a front: query the nodes of TIDEGATE_FRONT\n";

/// Runs a front until `stop` completes. It then drains for `listen.drain`, and answers the calls under way.
///
/// # Errors
///
/// If a certificate or an address cannot be used, or a listener fails.
pub async fn run_front(
    config: &NodeConfig,
    process: &RatelimitConfig,
    front: &FrontConfig,
    stop: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    front.tls.as_ref().map(client::connector).transpose().map_err(ServerError::Input)?;
    let tls = listener_tls(config)?.map(Arc::new);
    let ports = RatelimitPorts::bind(process).await?;
    let address = config.listen.grpc.expect("GRPC_PORT has a default");
    let grpc = listen("listen.grpc", address).await?;
    info!(grpc = %grpc.local_addr()?, nodes = ?front.nodes, "started as a front");

    let nodes = Arc::new(NodePool::new(front));
    let state = Arc::new(FrontBackend { nodes: Arc::clone(&nodes), is_draining: false.into() });
    let backend: Arc<dyn RatelimitBackend> = state.clone();
    let (listeners, mut servers) = (Listeners::new(&config.listen), JoinSet::new());
    let (stop_servers, stopped) = watch::channel(false);
    ports.serve(&backend, &listeners, &mut servers, &stopped);
    let service = front::service(Arc::clone(&nodes), Arc::new(move || backend.is_healthy()));
    let (grpc, bound) = (Listener::tcp(grpc, tls.clone()), Arc::clone(&listeners.grpc));
    servers.spawn(connections::serve(grpc, service, (), bound, until(stopped)));
    let certificate = ListenerCertificate::new(tls, Arc::new(Metrics::new()));
    let drain = async {
        stop.await;
        state.is_draining.store(true, Relaxed);
        listeners.http.drain();
        time::sleep(config.listen.drain).await;
    };
    tokio::select! {
        () = drain => {}
        () = nodes.maintain() => {}
        () = certificate.keep_reloading(watch::channel(()).1) => {}
        Some(ended) = servers.join_next() => return Err(unexpected_end("a listener", task_result(ended))),
    }
    stop_servers.send_replace(true);
    let _ = time::timeout(LAST_ANSWERS_MAX, servers.join_all()).await;
    info!("stopped");
    Ok(())
}

struct FrontBackend {
    nodes: Arc<NodePool>,
    is_draining: AtomicBool,
}

#[async_trait]
impl RatelimitBackend for FrontBackend {
    async fn decide(
        &self,
        request: RateLimitRequest,
        headers: &HeaderMap,
    ) -> Result<RateLimitResponse, Status> {
        client::decode(
            &self.nodes.call(client::encode(&request), headers, Some(JSON_TIMEOUT)).await?,
        )
    }

    fn is_healthy(&self) -> bool {
        !self.is_draining.load(Relaxed) && !self.nodes.healthy().is_empty()
    }

    fn descriptors(&self) -> String {
        ON_THE_NODES.into()
    }

    fn stats(&self) -> String {
        ON_THE_NODES.into()
    }

    fn metrics(&self) -> String {
        let (mut registry, nodes) = (Registry::with_prefix("tidegate_front"), &self.nodes);
        registry.register("nodes", "Healthy nodes", ConstGauge::new(nodes.healthy().len() as i64));
        registry.register("answers", "Calls that a node has decided", nodes.answered.clone());
        registry.register("errors", "Calls that ended with an error", nodes.failed.clone());
        let mut metrics = String::new();
        text::encode(&mut metrics, &registry).expect("a string takes all text");
        metrics
    }
}

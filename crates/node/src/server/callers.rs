//! Serves callers over HTTP and gRPC, from when the node can decide until it stops.

use std::sync::Arc;

use tidegate_limiter::Limiter;
use tidegate_listener::Listener;
use tokio::{sync::watch, task::JoinSet};
use tracing::info;

use super::{
    ReservedAddress, ServerError,
    http_address::HttpAddress,
    is_ready,
    ratelimit::RatelimitParts,
    status::NodeStatus,
    supervise::{task_result, unexpected_end},
    until,
};
use crate::{
    api::{self, grpc::RateLimitService, http::Api},
    config::EnvoyConfig,
};

/// The addresses that open when the node can decide.
pub(super) struct CallerAddresses {
    pub(super) http: HttpAddress,
    pub(super) grpc: Option<ReservedAddress>,
    pub(super) webhook: Option<ReservedAddress>,
}

/// Completes when the node has `stopped` and all requests are answered, or when a listener fails.
pub(super) async fn serve(
    CallerAddresses { http, grpc, webhook }: CallerAddresses,
    ratelimit: Option<RatelimitParts>,
    api: Api<Limiter>,
    envoy: &EnvoyConfig,
    status: &Arc<NodeStatus>,
    stopped: watch::Receiver<bool>,
) -> Result<(), ServerError> {
    let stop = || until(stopped.clone());
    let (api, connections) = (Arc::new(api), status.listeners.clone());
    let mut servers = JoinSet::new();
    let may_open = async {
        let is_ready = match ratelimit {
            Some(parts) => parts.start(&api, status, &mut servers, &stopped).await,
            None => is_ready(&status.gate),
        };
        status.control.started().await;
        is_ready
    };
    let is_ready = tokio::select! {
        biased;
        () = stop() => return Ok(()),
        is_ready = may_open => is_ready,
    };
    let http = http.listen().await?;
    let grpc = grpc.map(ReservedAddress::listen).transpose()?;
    let webhook = webhook.map(ReservedAddress::listen).transpose()?;
    info!(http = %http.address()?, "checks are accepted");
    status.gate.open();

    servers.spawn(api::http::serve(http, Arc::clone(&api), connections.http, stop()));
    if let Some(grpc) = grpc {
        info!(grpc = %grpc.local_addr()?, "calls over gRPC are accepted");
        let listener = Listener::tcp(grpc, status.certificate.tls.clone());
        let service = Arc::new(RateLimitService::new(
            api,
            envoy,
            Arc::clone(status.control.limiter().metrics()),
        ));
        servers.spawn(api::grpc::serve(listener, service, is_ready, connections.grpc, stop()));
    }
    if let Some((listener, webhooks)) = webhook.zip(status.webhooks.clone()) {
        info!(webhook = %listener.local_addr()?, "webhooks are accepted");
        let listener = Listener::tcp(listener, None);
        servers.spawn(api::webhook::serve(
            listener,
            Arc::clone(&webhooks),
            connections.webhook,
            stop(),
        ));
        let stopped = stopped.clone();
        servers.spawn(async move {
            webhooks.run(stopped).await;
            Ok(())
        });
    }
    while let Some(ended) = servers.join_next().await {
        task_result(ended)
            .map_err(|error| unexpected_end("the HTTP server for checks", Err(error)))?;
    }
    Ok(())
}

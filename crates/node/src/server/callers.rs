//! Serves HTTP and gRPC clients from readiness until shutdown.

use std::sync::Arc;

use tidegate_limiter::Limiter;
use tokio::{sync::watch, task::JoinSet};
use tracing::info;

use super::{
    ServerError,
    http_address::HttpAddress,
    status::NodeStatus,
    supervise::{task_result, unexpected_end},
    until,
};
use crate::{
    api::{self, http::Api},
    config::NodeConfig,
};

/// Addresses that start listening once the node is ready.
pub(super) struct CallerAddresses {
    pub(super) http: HttpAddress,
    #[cfg(feature = "envoy")]
    pub(super) grpc: Option<super::ReservedAddress>,
    /// Set if the process was started as `ratelimit`. Its ports are open from the start.
    #[cfg(feature = "envoy")]
    pub(super) ratelimit: Option<super::envoy::RatelimitParts>,
    #[cfg(feature = "webhooks")]
    pub(super) webhook: Option<super::ReservedAddress>,
}

/// Runs until `stopped` is set and in-flight requests complete, or until a listener fails.
pub(super) async fn serve(
    addresses: CallerAddresses,
    api: Api<Limiter>,
    #[cfg_attr(not(feature = "envoy"), expect(unused_variables))] config: &NodeConfig,
    status: &Arc<NodeStatus>,
    stopped: watch::Receiver<bool>,
) -> Result<(), ServerError> {
    let stop = || until(stopped.clone());
    let api = Arc::new(api);
    let connections = status.listeners.clone();
    let mut servers = JoinSet::new();
    #[cfg(feature = "envoy")]
    let mut is_ready = super::is_ready(&status.gate);
    let may_open = async {
        #[cfg(feature = "envoy")]
        if let Some(parts) = addresses.ratelimit {
            is_ready = parts.start(&api, status, &mut servers, &stopped).await;
        }
        status.control.started().await;
        if let Some(customers) = &status.customers {
            customers.loaded().await;
        }
    };
    tokio::select! {
        biased;
        () = stop() => return Ok(()),
        () = may_open => {}
    }
    let http = addresses.http.listen().await?;
    #[cfg(feature = "envoy")]
    let grpc = addresses.grpc.map(super::ReservedAddress::listen).transpose()?;
    #[cfg(feature = "webhooks")]
    let webhook = addresses.webhook.map(super::ReservedAddress::listen).transpose()?;
    info!(http = %http.address()?, "checks are accepted");
    if let Ok(address) = http.address()?.to_string().parse() {
        let (receipts, stop) = (api::receipt_log::serve(address, Arc::clone(&api.limiter)), stop());
        servers.spawn(async {
            tokio::select! {
                () = receipts => Ok(()),
                () = stop => Ok(()),
            }
        });
    }
    status.gate.open();
    servers.spawn(api::http::serve(http, Arc::clone(&api), connections.http, stop()));
    #[cfg(feature = "envoy")]
    if let Some(grpc) = grpc {
        info!(grpc = %grpc.local_addr()?, "calls over gRPC are accepted");
        let listener = tidegate_listener::Listener::tcp(grpc, status.certificate.tls.clone());
        let metrics = Arc::clone(status.control.limiter().metrics());
        let service = Arc::new(api::grpc::RateLimitService::new(api, &config.envoy, metrics));
        servers.spawn(api::grpc::serve(listener, service, is_ready, connections.grpc, stop()));
    }
    #[cfg(feature = "webhooks")]
    if let Some((listener, webhooks)) = webhook.zip(status.webhooks.clone()) {
        info!(webhook = %listener.local_addr()?, "webhooks are accepted");
        let queues = Arc::clone(&webhooks);
        let stopped = stopped.clone();
        servers.spawn(api::webhook::serve(listener.into(), queues, connections.webhook, stop()));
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

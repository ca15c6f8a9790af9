//! The admin API: health, readiness, cluster status, metrics, fault injection and the console.

use std::{future::Future, io, net::IpAddr, sync::Arc};

use axum::{
    Extension, Router,
    extract::{Request, State},
    http::{StatusCode, header::CONTENT_TYPE},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use futures_util::future::BoxFuture;
use tidegate_cluster::faults::FaultInjector;
use tidegate_core::{
    ids::Secret,
    policy::{Limit, PolicySet},
};
use tidegate_customers::Customers;
use tidegate_limiter::{
    AdjustmentError,
    fleet::{Fleet, ResolvedCaller},
    telemetry::{Metrics, MetricsSample},
};
use tidegate_listener::{
    Connections, HttpService, ListenAddress, Listener, UNIX_PEER, connections, method_not_allowed,
    not_found, problem::HttpProblem, response,
};
use tidegate_system::secret::BearerToken;
#[cfg(feature = "webhooks")]
use tidegate_webhook::Webhooks;
use utoipa::OpenApi;

use super::openapi;
use crate::audit::Actor;

pub use tidegate_limiter::{
    NodeProblem, ProblemKind,
    control::{ClusterView, ConnectionState, NodeView, Readiness, RemoteRegionView},
};

pub use policies::{CanaryView, PolicyControl, PolicyStatus, VersionView};

mod access;
mod callers;
mod console;
mod credit;
mod export;
mod faults;
mod free_memory;
mod import;
mod incidents;
mod json_body;
mod nodes;
mod overrides;
mod page;
mod policies;
mod query_errors;
mod regions;
mod reset;
mod selector;
#[cfg(test)]
mod tests;
mod usage;
#[cfg(feature = "webhooks")]
mod webhooks;

/// The node as seen by the admin API. All methods except `usage` and `reset` return immediately from memory.
pub trait Admin: Send + Sync + 'static {
    /// Whether checks should be sent here.
    fn ready(&self) -> Readiness;

    /// Returns the node's problems, including warnings.
    fn problems(&self) -> Vec<NodeProblem>;

    /// The cluster as this node sees it.
    fn cluster(&self) -> ClusterView;

    /// Resets each caller's usage of a limit, and returns the regions that have missed that.
    fn reset<'a>(
        &'a self,
        limits: &'a [(ResolvedCaller<'a>, &'a Limit)],
    ) -> BoxFuture<'a, Result<Vec<String>, AdjustmentError>>;

    /// The operations that span all regions; `None` without a limiter.
    fn fleet(&self) -> Option<Fleet>;

    /// The customer directory, if there is one.
    fn customers(&self) -> Customers;

    /// Returns the active policies.
    fn policies(&self) -> Arc<PolicySet>;

    /// The source of the policies and their canary; `None` if the node has no source.
    fn policy_control(&self) -> Option<&dyn PolicyControl>;

    /// The webhook queues, or `None` unless the process is `tidegate webhook`.
    #[cfg(feature = "webhooks")]
    fn webhooks(&self) -> Option<&Webhooks>;

    /// Returns the node's metrics.
    fn metrics(&self) -> &Metrics;

    /// The admin token, required for mutations and caller data. If `None`, those are restricted to local clients.
    fn token(&self) -> Option<&BearerToken>;

    /// The read-only token, which grants access to caller data but not to mutations.
    fn read_token(&self) -> Option<&BearerToken>;

    /// The service token, which resets need if there is no admin token.
    fn service_token(&self) -> Option<&BearerToken>;

    /// The key that callers are hashed with.
    fn hash_key(&self) -> Secret;

    /// Fault injection; `None` unless it was enabled at the start.
    fn faults(&self) -> Option<&FaultInjector>;

    /// All metrics, in Prometheus' text format.
    fn render_metrics(&self) -> String;
}

type AdminState = State<Arc<dyn Admin>>;

#[derive(OpenApi)]
#[openapi(paths(
    healthz,
    readyz,
    metrics,
    cluster,
    nodes::fleet_status,
    regions::regions,
    regions::change_regions,
    reset::reset,
    credit::credit,
    overrides::list_overrides,
    overrides::set_overrides,
    overrides::remove_overrides,
    overrides::restore_overrides,
    nodes::accept_customers,
    free_memory::free,
    callers::top,
    export::export,
    import::import,
    incidents::list_incidents,
    incidents::accept_incidents,
    callers::search,
    usage::usage,
    callers::caller,
    policies::status,
    policies::command,
    faults::read,
    faults::set,
    faults::clear
))]
struct Endpoints;

/// This listener's part of the OpenAPI document.
pub(super) fn document() -> utoipa::openapi::OpenApi {
    let document = Endpoints::openapi();
    #[cfg(feature = "webhooks")]
    let document = document.merge_from(webhooks::Endpoints::openapi());
    document
}

/// The endpoints that involve all regions.
fn fleet_routes<S>(fleet: Fleet) -> Router<S> {
    Router::new()
        .route("/v1/top", get(callers::top))
        .route("/v1/export", get(export::export))
        .route("/v1/import", post(import::import))
        // Uses `POST` to keep names out of URLs.
        .route("/v1/callers/search", post(callers::search))
        .route("/v1/callers/{policy}/{id}", get(callers::caller))
        .route("/v1/callers/usage", post(usage::usage))
        .route("/v1/cluster/status", get(nodes::fleet_status))
        .route("/v1/traffic", get(nodes::traffic))
        .route("/v1/credit", post(credit::credit))
        .route("/v1/customers/accept", post(nodes::accept_customers))
        .route("/v1/store/free", post(free_memory::free))
        .route("/v1/cluster/regions", get(regions::regions).post(regions::change_regions))
        .merge(incidents::routes())
        .merge(overrides::routes())
        .with_state(fleet)
}

/// Builds the admin API for a listener bound to `address`.
pub fn service(admin: Arc<dyn Admin>, address: IpAddr) -> HttpService {
    let guard = from_fn_with_state((Arc::clone(&admin), address), require_admin);
    let router =
        admin.fleet().map_or_else(Router::new, fleet_routes).layer(Extension(admin.customers()));
    #[cfg(feature = "webhooks")]
    let router = router.merge(webhooks::routes());
    let router = router
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/v1/access", get(permissions))
        .route("/v1/cluster", get(cluster))
        .route("/v1/reset", post(reset::reset))
        .route("/v1/faults", get(faults::read).put(faults::set).delete(faults::clear))
        .route("/metrics", get(metrics))
        .route("/openapi.json", get(openapi::get))
        .merge(policies::routes())
        .merge(console::routes())
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(guard)
        .with_state(admin);
    HttpService::new(router).with_peer()
}

/// Serves the admin API until `shutdown` completes and in-flight requests finish.
pub async fn serve(
    listener: Listener,
    admin: Arc<dyn Admin>,
    connections: Arc<Connections>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let address = match listener.address()? {
        ListenAddress::Tcp(address) => address.ip(),
        ListenAddress::Unix(_) => UNIX_PEER,
    };
    let service = service(admin, address);
    connections::serve(listener, service, (), connections, shutdown).await
}

/// Requires admin access for requests that mutate state or expose callers. `address` is the listener's address.
async fn require_admin(
    State((node, address)): State<(Arc<dyn Admin>, IpAddr)>,
    request: Request,
    next: Next,
) -> Result<Response, HttpProblem> {
    let (mut head, body) = request.into_parts();
    if !access::is_public(&head) {
        // A foreign page cannot know the token, and browsers never attach it on their own. So the token defeats both
        // CSRF and DNS rebinding, under any host name and behind proxies that rewrite `Host`.
        if node.token().is_none() {
            // Browsers send no `Origin` with a GET, so only `Host` reveals a foreign page.
            page::check(&head, address.to_canonical().is_loopback() || head.method.is_safe())?;
        }
        let actor =
            access::check(&head, node.token(), node.read_token(), node.service_token(), address)?;
        head.extensions.insert(actor);
    }
    Ok(next.run(Request::from_parts(head, body)).await)
}

/// Tells the console whether to offer changes.
async fn permissions(Extension(actor): Extension<Actor>) -> Response {
    response::json(StatusCode::OK, &serde_json::json!({ "read_only": actor.is_read_only() }))
}

/// Check that the process is running.
#[utoipa::path(
    get, path = "/healthz", operation_id = "health", tag = "operators",
    responses((status = 200, description = "`ok`", body = String)),
)]
async fn healthz() -> &'static str {
    "ok\n"
}

/// Check that the node is ready for clients.
///
/// A node is not ready while it is starting, stopping, or unable to reach its store. With `listen.health = true`,
/// `/healthz` and `/readyz` are also served on `listen.http`, as plain text. There the node stays ready during a
/// store outage, even across a restart.
#[utoipa::path(
    get, path = "/readyz", operation_id = "readiness", tag = "operators",
    responses(
        (status = 200, description = "Ready.", body = Readiness, example = json!({
            "ready": true, "store": "ok", "sync": "done", "peers": {"us": "connected"}, "reasons": [],
            "problems": []
        })),
        (status = 503, description = "Not ready.", body = Readiness),
    ),
)]
async fn readyz(State(node): AdminState) -> Response {
    let readiness = node.ready();
    let status = if readiness.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    response::json(status, &readiness)
}

/// Read this node's view of the cluster.
#[utoipa::path(
    get, path = "/v1/cluster", tag = "operators",
    responses((status = 200, description = "The nodes and regions.", body = ClusterView)),
)]
async fn cluster(State(node): AdminState) -> Response {
    response::json(StatusCode::OK, &node.cluster())
}

/// Read the metrics.
#[utoipa::path(
    get, path = "/metrics", tag = "operators",
    responses((status = 200, description = "[The metrics](metrics.md), in Prometheus text format.", body = String)),
)]
async fn metrics(State(node): AdminState) -> Response {
    ([(CONTENT_TYPE, MetricsSample::MEDIA_TYPE)], node.render_metrics()).into_response()
}

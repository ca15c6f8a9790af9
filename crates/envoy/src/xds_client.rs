//! The xDS client: receives descriptors from a management server, as the state of the world over ADS.
//!
//! See [the protocol](https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol).

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{body::Body, http::uri::Authority};
use futures_util::stream;
use prost::Message as _;
use tidegate_core::policy::Draft;
use tidegate_grpc::client::{self, GrpcTarget, ResponseMessages};
use tidegate_system::{client_tls::ClientTls, sanitize::sanitize};
use tokio::{
    sync::{mpsc, watch},
    task,
    time::{self, Instant},
};
use tonic::{Code, Status};
use tracing::{error, info, warn};

use crate::{
    rate_limit::rate_limit::Unit,
    xds::{
        DiscoveryRequest, DiscoveryResponse, ErrorDetail, Node, RATE_LIMIT_CONFIG, RateLimitConfig,
        RateLimitDescriptor, RateLimitPolicy, STREAM_RESOURCES,
    },
};

/// The largest response, in bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The first pause before a new connection. It doubles after each failure.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// The longest pause before a new connection.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The pause before a repeated NACK. Some servers answer each NACK at once with the same resources.
const NACK_PAUSE: Duration = Duration::from_secs(1);

/// The management server that sends descriptors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XdsConfig {
    /// Its host and port.
    pub server: Authority,
    /// `None`: plain text.
    pub tls: Option<ClientTls>,
    /// The name by which it selects the descriptors.
    pub node_id: String,
    /// Whether calls are accepted before it has sent any.
    pub is_optional: bool,
}

/// Puts documents in force if all are valid, or returns their mistakes. Each has the name of its source. It may block.
pub type LoadDescriptors = Box<dyn Fn(&[(String, Draft)]) -> Result<(), String> + Send + Sync>;

/// Puts in force what the management server sends. The last valid descriptors stay while it is unreachable.
pub struct XdsClient {
    /// The server.
    pub xds: XdsConfig,
    /// Takes each response.
    pub put_in_force: LoadDescriptors,
    /// Becomes true with the first valid response.
    pub has_loaded: watch::Sender<bool>,
}

impl XdsClient {
    /// Subscribes again and again, with exponential back-off. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut pause = PAUSE_MIN;
        loop {
            let began = Instant::now();
            let Err(status) = self.subscribe().await;
            if began.elapsed() > PAUSE_MAX {
                pause = PAUSE_MIN;
            }
            warn!(
                "no descriptors arrive from {} (CONFIG_GRPC_XDS_SERVER_URL), those in force stay: {}",
                self.xds.server,
                sanitize(status.message())
            );
            time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    /// Answers the responses of one stream, until it fails.
    async fn subscribe(self: &Arc<Self>) -> Result<Infallible, Status> {
        let target = GrpcTarget { server: self.xds.server.clone(), tls: self.xds.tls.clone() };
        let mut connection = target.connect().await.map_err(Status::unavailable)?;
        // Each stream begins without a version: a server that has restarted may reuse one for other resources.
        let mut request = DiscoveryRequest {
            node: Some(Node { id: self.xds.node_id.clone(), user_agent_name: "tidegate".into() }),
            type_url: RATE_LIMIT_CONFIG.into(),
            ..Default::default()
        };
        let (requests, mut queue) = mpsc::channel(1);
        let send = async |request: &DiscoveryRequest| {
            let sent = requests.send(Ok::<_, Infallible>(client::encode(request))).await;
            sent.map_err(|_| Status::unavailable("the server has closed the stream"))
        };
        send(&request).await?;
        let body = Body::from_stream(stream::poll_fn(move |cx| queue.poll_recv(cx)));
        let response = connection.sender.send_request(target.request(STREAM_RESOURCES, body)).await;
        let response = response.map_err(|error| client::broken(&error))?;
        let mut responses = ResponseMessages::new(response, RESPONSE_BYTES_MAX)?;
        let mut rejected = None;
        while let Some(message) = responses.next().await? {
            let DiscoveryResponse { version_info, resources, type_url, nonce } =
                client::decode(&message)?;
            if type_url != RATE_LIMIT_CONFIG {
                continue;
            }
            request.response_nonce = nonce;
            if rejected.as_ref() == Some(&resources) {
                time::sleep(NACK_PAUSE).await;
            } else if let Err(message) = self.load(resources.clone()).await {
                request.error_detail =
                    Some(ErrorDetail { code: Code::InvalidArgument.into(), message });
                rejected = Some(resources);
            } else {
                info!(version = sanitize(&version_info), "descriptors arrived by xDS");
                (request.version_info, request.error_detail, rejected) = (version_info, None, None);
                self.has_loaded.send_replace(true);
            }
            send(&request).await?;
        }
        Err(Status::unavailable("the server has ended the stream"))
    }

    /// Puts all resources in force, or none. Large sets take long, so it uses another thread.
    async fn load(self: &Arc<Self>, resources: Vec<prost_types::Any>) -> Result<(), String> {
        let client = Arc::clone(self);
        let load = move || {
            let documents: Result<Vec<_>, _> = resources.iter().map(document).collect();
            let documents =
                documents.inspect_err(|error| error!("descriptors not reloaded: {error}"))?;
            (client.put_in_force)(&documents)
        };
        task::spawn_blocking(load).await.map_err(|error| error.to_string())?
    }
}

/// The name of a resource, and its content in the shape of a descriptor file.
fn document(resource: &prost_types::Any) -> Result<(String, Draft), String> {
    if resource.type_url != RATE_LIMIT_CONFIG {
        let found = sanitize(&resource.type_url);
        return Err(format!("expected resources of the type {RATE_LIMIT_CONFIG}, found {found}"));
    }
    // The decoder bounds the depth.
    let RateLimitConfig { name, domain, descriptors } =
        RateLimitConfig::decode(&*resource.value)
            .map_err(|error| format!("a resource cannot be read: {error}"))?;
    let source =
        format!("xDS resource {}", sanitize(if name.is_empty() { &domain } else { &name }));
    Ok((source, table([("domain", text(domain)), ("descriptors", list(descriptors, descriptor))])))
}

fn descriptor(descriptor: RateLimitDescriptor) -> Draft {
    table([
        ("key", text(descriptor.key)),
        ("value", text(descriptor.value)),
        ("rate_limit", descriptor.rate_limit.map(limit)),
        ("descriptors", list(descriptor.descriptors, self::descriptor)),
        ("shadow_mode", flag(descriptor.shadow_mode)),
        ("detailed_metric", flag(descriptor.detailed_metric)),
        ("quota_mode", flag(descriptor.quota_mode)),
    ])
}

fn limit(limit: RateLimitPolicy) -> Draft {
    let unit = match Unit::try_from(limit.unit) {
        Ok(Unit::Unknown) => String::new(),
        Ok(unit) => unit.as_str_name().to_lowercase(),
        Err(_) => limit.unit.to_string(),
    };
    let quantity = Draft::integer(limit.requests_per_unit.into());
    table([
        ("unit", text(unit)),
        ("requests_per_unit", (!limit.unlimited).then_some(quantity)),
        ("unlimited", flag(limit.unlimited)),
        ("name", text(limit.name)),
        ("replaces", list(limit.replaces, |other| table([("name", text(other.name))]))),
    ])
}

/// A table of the fields that are present. In Protocol Buffers, a default means that a field is absent.
fn table<const N: usize>(fields: [(&str, Option<Draft>); N]) -> Draft {
    Draft::table(fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
}

fn text(text: String) -> Option<Draft> {
    (!text.is_empty()).then(|| Draft::text(text))
}

fn flag(is_on: bool) -> Option<Draft> {
    is_on.then(|| Draft::flag(true))
}

fn list<T>(items: Vec<T>, draft: fn(T) -> Draft) -> Option<Draft> {
    (!items.is_empty()).then(|| Draft::list(items.into_iter().map(draft).collect()))
}

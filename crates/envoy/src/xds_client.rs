//! The xDS client: receives descriptors from a management server, as the state of the world over ADS.
//!
//! See [the protocol](https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol).

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    BoxError,
    http::uri::{Authority, PathAndQuery},
};
use futures_util::stream;
use prost::Message as _;
use tidegate_policy::{DescriptorDocument, DescriptorTable, Located};
use tidegate_system::{client_tls::ClientTls, grpc_client, sanitize::sanitize};
use tokio::{
    sync::{mpsc, watch},
    task,
    time::{self, Instant},
};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;
use tracing::{error, info};

use crate::{
    rate_limit::rate_limit::Unit,
    xds::{
        DiscoveryRequest, DiscoveryResponse, ErrorDetail, Node, RATE_LIMIT_CONFIG, RateLimitConfig,
        RateLimitDescriptor, RateLimitPolicy, STREAM_RESOURCES,
    },
};

/// The largest response, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// The initial reconnect delay. Doubles after each failure.
const MIN_PAUSE: Duration = Duration::from_millis(250);
/// The maximum reconnect delay.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// The delay before repeating a NACK. Some servers respond to every NACK by immediately resending the same resources.
const NACK_PAUSE: Duration = Duration::from_secs(1);

/// The management server that sends descriptors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XdsConfig {
    /// The server's host and port.
    pub server: Authority,
    /// TLS settings, or `None` for plaintext.
    pub tls: Option<ClientTls>,
    /// The node ID that the server uses to select descriptors.
    pub node_id: String,
    /// Whether to accept calls before any descriptors have arrived.
    pub is_optional: bool,
}

/// Activates the documents if all are valid, or returns their errors. Each is paired with the name of its source. May
/// block.
pub type LoadDescriptors =
    Box<dyn Fn(&[(String, DescriptorDocument)]) -> Result<(), BoxError> + Send + Sync>;

/// Applies updates from the management server, and keeps the last valid descriptors while it is unreachable.
pub struct XdsClient {
    /// The server.
    pub xds: XdsConfig,
    /// Called with the documents in each response.
    pub activate: LoadDescriptors,
    /// Called with the reason when the server is lost or sends nonsense, and with `None` once descriptors have loaded.
    pub on_outage: Box<dyn Fn(Option<String>) + Send + Sync>,
    /// Becomes true with the first valid response.
    pub has_loaded: watch::Sender<bool>,
}

impl XdsClient {
    /// Subscribes, reconnecting with exponential backoff. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut pause = MIN_PAUSE;
        loop {
            let began = Instant::now();
            let Err(status) = self.subscribe().await;
            if began.elapsed() > MAX_PAUSE {
                pause = MIN_PAUSE;
            }
            (self.on_outage)(Some(format!(
                "cannot receive descriptors from {} (CONFIG_GRPC_XDS_SERVER_URL), keeping the current ones: {}",
                self.xds.server,
                grpc_client::describe(&status)
            )));
            time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
            pause = MAX_PAUSE.min(2 * pause);
        }
    }

    /// ACKs or NACKs each response on one stream until the stream fails.
    async fn subscribe(self: &Arc<Self>) -> Result<Infallible, Status> {
        let mut client = grpc_client::lazy(self.xds.server.clone(), self.xds.tls.clone())
            .max_decoding_message_size(MAX_RESPONSE_BYTES);
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;

        // Each stream begins without a version: a server that has restarted may reuse one for other resources.
        let mut request = DiscoveryRequest {
            node: Some(Node { id: self.xds.node_id.clone(), user_agent_name: "tidegate".into() }),
            type_url: RATE_LIMIT_CONFIG.into(),
            ..Default::default()
        };
        let (requests, mut queue) = mpsc::channel(1);
        let send = async |request: &DiscoveryRequest| {
            let sent = requests.send(request.clone()).await;
            sent.map_err(|_| Status::unavailable("the server has closed the stream"))
        };
        send(&request).await?;
        let call = Request::new(stream::poll_fn(move |cx| queue.poll_recv(cx)));
        let path = PathAndQuery::from_static(STREAM_RESOURCES);
        let mut responses = client.streaming(call, path, ProstCodec::new()).await?.into_inner();

        let mut rejected = None;
        while let Some(response) = responses.message().await? {
            let DiscoveryResponse { version_info, resources, type_url, nonce } = response;
            if type_url != RATE_LIMIT_CONFIG {
                continue;
            }
            request.response_nonce = nonce;
            if rejected.as_ref() == Some(&resources) {
                time::sleep(NACK_PAUSE).await;
            } else if let Err(error) = self.load(resources.clone()).await {
                let message = error.to_string();
                request.error_detail =
                    Some(ErrorDetail { code: Code::InvalidArgument.into(), message });
                rejected = Some(resources);
            } else {
                info!(version = sanitize(&version_info), "received descriptors over xDS");
                (request.version_info, request.error_detail, rejected) = (version_info, None, None);
                self.has_loaded.send_replace(true);
                (self.on_outage)(None);
            }
            send(&request).await?;
        }
        Err(Status::unavailable("the server has ended the stream"))
    }

    /// Activates the resources atomically, on a blocking thread because large sets are slow to load.
    async fn load(self: &Arc<Self>, resources: Vec<prost_types::Any>) -> Result<(), BoxError> {
        let client = Arc::clone(self);
        let load = move || {
            let documents: Result<Vec<_>, _> = resources.iter().map(document).collect();
            let documents = documents.inspect_err(|error| {
                error!("descriptors not reloaded: {error}");
                let text =
                    "the xDS server has sent invalid descriptors, which the node's log describes";
                (client.on_outage)(Some(text.to_owned()));
            })?;
            (client.activate)(&documents)
        };
        task::spawn_blocking(load).await?
    }
}

#[derive(Debug, thiserror::Error)]
enum ResourceError {
    #[error("expected resources of the type {RATE_LIMIT_CONFIG}, found {0}")]
    UnexpectedType(String),
    #[error("a resource cannot be read: {0}")]
    Decode(#[from] prost::DecodeError),
}

/// A resource's name, and its content in descriptor file format.
fn document(resource: &prost_types::Any) -> Result<(String, DescriptorDocument), ResourceError> {
    if resource.type_url != RATE_LIMIT_CONFIG {
        return Err(ResourceError::UnexpectedType(sanitize(&resource.type_url)));
    }
    // The decoder bounds the depth.
    let RateLimitConfig { name, domain, descriptors } = RateLimitConfig::decode(&*resource.value)?;
    let source =
        format!("xDS resource {}", sanitize(if name.is_empty() { &domain } else { &name }));
    let table = DescriptorTable {
        domain: text(domain),
        descriptors: list(descriptors, descriptor),
        ..DescriptorTable::default()
    };
    Ok((source, Box::new(table).into()))
}

fn descriptor(descriptor: RateLimitDescriptor) -> DescriptorTable {
    DescriptorTable {
        key: text(descriptor.key),
        value: text(descriptor.value),
        rate_limit: descriptor.rate_limit.map(|policy| Box::new(limit(policy)).into()),
        descriptors: list(descriptor.descriptors, self::descriptor),
        shadow_mode: Some(descriptor.shadow_mode.into()),
        detailed_metric: Some(descriptor.detailed_metric.into()),
        quota_mode: Some(descriptor.quota_mode.into()),
        ..DescriptorTable::default()
    }
}

fn limit(limit: RateLimitPolicy) -> DescriptorTable {
    let unit = match Unit::try_from(limit.unit) {
        Ok(Unit::Unknown) => String::new(),
        Ok(unit) => unit.as_str_name().to_lowercase(),
        Err(_) => limit.unit.to_string(),
    };
    DescriptorTable {
        unit: text(unit),
        requests_per_unit: Some(u64::from(limit.requests_per_unit).into()),
        unlimited: Some(limit.unlimited.into()),
        name: text(limit.name),
        replaces: list(limit.replaces, |other| DescriptorTable {
            name: text(other.name),
            ..DescriptorTable::default()
        }),
        ..DescriptorTable::default()
    }
}

/// In Protocol Buffers, an empty string means that the field is absent.
fn text(text: String) -> Option<Located<String>> {
    (!text.is_empty()).then(|| text.into())
}

fn list<T>(
    items: Vec<T>,
    table: fn(T) -> DescriptorTable,
) -> Option<Located<Vec<Located<Box<DescriptorTable>>>>> {
    let tables: Vec<_> = items.into_iter().map(|item| Box::new(table(item)).into()).collect();
    (!tables.is_empty()).then(|| tables.into())
}

//! Envoy's protocols: the messages of its gRPC services, descriptors, xDS, and the ports of envoyproxy/ratelimit.
//!
//! The services that need a node's gateway settings are in the node's `api/grpc`.

use std::sync::Arc;

use axum::Router;
use tidegate_listener::HttpService;

pub use messages::{FILE_DESCRIPTOR_SET, authorization, rate_limit, xds};

pub mod call;
pub mod descriptors;
mod health;
mod messages;
pub mod ports;
pub mod xds_client;

/// The maximum size of a reflection request, which holds only a service or file name.
const MAX_REFLECTION_BYTES: usize = 1 << 10;

/// Reports whether the process is ready to serve calls.
pub type IsReady = Arc<dyn Fn() -> bool + Send + Sync>;

/// Serves the gRPC methods of `router`, with health checks and reflection.
pub fn service(router: Router, is_ready: IsReady) -> HttpService {
    let router = router.merge(health::routes(is_ready)).merge(reflection());
    HttpService::new(router.fallback(call::unknown)).without_request_ids()
}

/// Describes the services to tools like `grpcurl`, in both versions of that protocol.
fn reflection() -> Router {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let stable = builder().build_v1().expect("the descriptors are constants");
    let alpha = builder().build_v1alpha().expect("the descriptors are constants");
    let path =
        |version| format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
    Router::new()
        .route_service(&path("v1"), stable.max_decoding_message_size(MAX_REFLECTION_BYTES))
        .route_service(&path("v1alpha"), alpha.max_decoding_message_size(MAX_REFLECTION_BYTES))
}

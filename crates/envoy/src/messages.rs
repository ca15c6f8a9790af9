//! The subset of Envoy's gRPC messages that Tidegate uses.
//!
//! Generated from the files in `proto`, with the service names and field numbers of [Envoy's
//! API](https://www.envoyproxy.io/docs/envoy/latest/api-v3/service/service). Client-controlled strings are represented
//! as bytes, because they may be invalid UTF-8.
//!
//! After editing those files or upgrading prost, run `cargo run -p tidegate-envoy-codegen`.

#![allow(missing_docs, unused_qualifications, clippy::module_inception, reason = "generated code")]

/// Both services as an encoded `FileDescriptorSet`, for reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/descriptors.bin");

/// The service called by Envoy's `ext_authz` filter.
pub mod authorization {
    /// The path of its only method.
    pub const CHECK: &str = "/envoy.service.auth.v3.Authorization/Check";

    include!("generated/envoy.service.auth.v3.rs");
}

/// The service called by Envoy's `ratelimit` filter.
pub mod rate_limit {
    /// The path of its only method.
    pub const SHOULD_RATE_LIMIT: &str =
        "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

    include!("generated/envoy.service.ratelimit.v3.rs");
}

/// xDS messages for receiving descriptors from a management server.
pub mod xds {
    /// The path of the state-of-the-world method.
    pub const STREAM_RESOURCES: &str =
        "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
    /// The type URL of [`RateLimitConfig`].
    pub const RATE_LIMIT_CONFIG: &str =
        "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig";

    include!("generated/xds.rs");
}

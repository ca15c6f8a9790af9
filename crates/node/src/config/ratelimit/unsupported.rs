//! The variables of envoyproxy/ratelimit that have no effect here, and what an operator can do about each.

use super::environment::Environment;
use crate::config::parse_flag;

const STATSD: &str = "StatsD is not available; set USE_PROMETHEUS=true and scrape PROMETHEUS_ADDR";
const CALENDARS: &str = "windows of descriptors are aligned to 1970, and a month has 30 days; for calendar windows, write a policy with window = \"month\"";

/// Space-separated variable names and the advice for them. A trailing `*` is a wildcard.
const UNSUPPORTED: &[(&str, &str)] = &[
    ("USE_STATSD USE_DOG_STATSD* STATSD_HOST STATSD_PORT STATS_FLUSH_INTERVAL", STATSD),
    ("EXTRA_TAGS", "add labels in the scrape configuration of Prometheus"),
    ("DISABLE_STATS", "metrics are always counted; remove it"),
    (
        "PROMETHEUS_MAPPER_YAML PROMETHEUS_RESPONSE_TIME_AS_MILLISECONDS SANITIZE_DESCRIPTOR_METRIC_DOTS",
        "metrics have the names and units of the default mapping; rename them in Prometheus if necessary",
    ),
    ("GRPC_MAX_CONNECTION_AGE_GRACE", "old connections close once their calls complete; remove it"),
    ("GRPC_MAX_CONCURRENT_STREAMS", "each connection allows 100 concurrent calls; remove it"),
    (
        "GRPC_SERVER_TLS_CA_CERT",
        "envoyproxy/ratelimit does not read it either; set GRPC_CLIENT_TLS_CACERT to require client certificates",
    ),
    (
        "CONFIG_GRPC_XDS_NODE_METADATA CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS",
        "let the management server identify this process by CONFIG_GRPC_XDS_NODE_ID and its certificate",
    ),
    (
        "CONFIG_GRPC_XDS_SERVER_CONNECT_RETRY_INTERVAL XDS_CLIENT_BACKOFF_*",
        "the reconnect backoff grows from 0.25 s to 10 s; remove it",
    ),
    ("XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES", "responses can be up to 64 MiB; remove it"),
    ("LOCAL_CACHE_SIZE_IN_BYTES", "the cache of records has a fixed size; remove it"),
    ("EXPIRATION_JITTER_MAX_SECONDS", "Tidegate sets the expiry of its keys itself; remove it"),
    ("WEEK_RATE_LIMIT_RESET_DAY YEAR_RATE_LIMIT_START_MONTH", CALENDARS),
    (
        "LIMIT_PER_UNIT_HEADERS_ENABLED LIMIT_REQUEST_*",
        "these headers are not sent; use LIMIT_RESPONSE_HEADERS_ENABLED, or enable_x_ratelimit_headers in Envoy",
    ),
    ("QUOTA_MODE", "write quota_mode: true in the descriptors"),
    (
        "RESPONSE_DYNAMIC_METADATA",
        "responses have no dynamic metadata; remove anything that depends on it",
    ),
    ("REDIS_PERSECOND*", "all limits are counted in the Redis of REDIS_URL; remove it"),
    (
        "REDIS_POOL_* REDIS_PIPELINE_* REDIS_CLUSTER_PIPELINE_PARALLELISM REDIS_MAX_INFLIGHT",
        "calls share one pipelined connection to each server; store.max_calls in the TIDEGATE_CONFIG file bounds \
         them",
    ),
    (
        "REDIS_IO_TIMEOUT REDIS_TCP_KEEPALIVE REDIS_TCP_USER_TIMEOUT REDIS_STARTUP_* \
         REDIS_CLOSE_CONNECTION_ON_READONLY_ERROR",
        "Tidegate probes Redis and reconnects by itself; REDIS_TIMEOUT bounds a call",
    ),
    (
        "REDIS_HEALTH_CHECK_PING_INTERVAL REDIS_HEALTH_CHECK_FAILURE_THRESHOLD",
        "set REDIS_HEALTH_CHECK_ACTIVE_CONNECTION=true",
    ),
    ("REDIS_AWS_IAM_*", "let a sidecar write user:token to REDIS_AUTH_FILE, and renew it there"),
    (
        "REDIS_TLS_SKIP_HOSTNAME_VERIFICATION",
        "the name is always verified; write a name of the server's certificate in REDIS_URL, or as \
         store.tls_name in the TIDEGATE_CONFIG file",
    ),
    ("MEMCACHE_*", "counts are in Redis; remove it"),
];

/// Rejects the variables that ask for calendar windows. Counting other windows would get every quota wrong.
pub(super) fn reject_calendars(environment: &mut Environment) {
    let enabled = environment.values().iter().filter(|(name, value)| {
        name.starts_with("USE_CALENDAR_") && !value.is_empty() && parse_flag(value) != Some(false)
    });
    for name in enabled.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        environment.reject::<()>(&name, format_args!("is not supported: {CALENDARS}"));
    }
}

/// One line for each variable that is set and has no effect.
pub(super) fn warnings(environment: &Environment) -> Vec<String> {
    let values = environment.values();
    // Disabling an unsupported feature with `false` or `0` needs no warning.
    let in_use = values.iter().filter(|(_, value)| parse_flag(value) != Some(false));
    let mut warnings: Vec<_> = in_use
        .filter_map(|(name, _)| Some(format!("{name} is not supported: {}", advice(name)?)))
        .collect();
    if !values.contains_key("USE_STATSD") && !values.contains_key("USE_PROMETHEUS") {
        warnings.push(format!("USE_STATSD is true by default, and is not supported: {STATSD}"));
    }
    warnings
}

fn advice(name: &str) -> Option<&'static str> {
    let matches = |pattern: &str| {
        pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
    };
    let row = UNSUPPORTED.iter().find(|(names, _)| names.split_whitespace().any(matches));
    row.map(|(_, advice)| *advice)
}

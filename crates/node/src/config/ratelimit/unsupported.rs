//! The variables of envoyproxy/ratelimit that have no effect here, and what an operator can do about each.

use super::environment::Environment;
use crate::config::parse_flag;

const STATSD: &str = "there is no statsd; set USE_PROMETHEUS=true and scrape PROMETHEUS_ADDR";

/// Names, separated by spaces, with their advice. A `*` at the end stands for anything.
const UNSUPPORTED: &[(&str, &str)] = &[
    ("USE_STATSD USE_DOG_STATSD* STATSD_HOST STATSD_PORT STATS_FLUSH_INTERVAL", STATSD),
    ("EXTRA_TAGS", "add labels in the scrape configuration of Prometheus"),
    ("DISABLE_STATS", "metrics are always counted; remove it"),
    (
        "PROMETHEUS_MAPPER_YAML PROMETHEUS_RESPONSE_TIME_AS_MILLISECONDS SANITIZE_DESCRIPTOR_METRIC_DOTS",
        "metrics have the names and units of the default mapping; rename them in Prometheus if necessary",
    ),
    (
        "GRPC_MAX_CONNECTION_AGE_GRACE",
        "an old connection ends when its calls are answered; remove it",
    ),
    ("GRPC_MAX_CONCURRENT_STREAMS", "a connection has up to 100 calls at a time; remove it"),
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
        "the pause before a new connection grows from 0.25 s to 10 s; remove it",
    ),
    ("XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES", "a response may have 64 MiB; remove it"),
    ("LOCAL_CACHE_SIZE_IN_BYTES", "the cache of records has a fixed size; remove it"),
    ("EXPIRATION_JITTER_MAX_SECONDS", "Tidegate sets the expiry of its keys itself; remove it"),
    (
        "USE_CALENDAR_* WEEK_RATE_LIMIT_RESET_DAY YEAR_RATE_LIMIT_START_MONTH",
        "windows of descriptors are aligned to 1970; for calendar windows, write a policy with window = \"month\"",
    ),
    (
        "LIMIT_PER_UNIT_HEADERS_ENABLED LIMIT_REQUEST_*",
        "these headers are not sent; use LIMIT_RESPONSE_HEADERS_ENABLED, or enable_x_ratelimit_headers in Envoy",
    ),
    ("QUOTA_MODE", "write quota_mode: true in the descriptors"),
    ("RESPONSE_DYNAMIC_METADATA", "answers have no dynamic metadata; remove what depends on it"),
    ("REDIS_PERSECOND*", "all limits are counted in the Redis of REDIS_URL; remove it"),
    (
        "REDIS_POOL_* REDIS_PIPELINE_* REDIS_CLUSTER_PIPELINE_PARALLELISM REDIS_MAX_INFLIGHT",
        "calls share one pipelined connection to each server; store.max_calls in the file of TIDEGATE_CONFIG bounds \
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
    (
        "REDIS_AWS_IAM_*",
        "let a sidecar write user:token into the file of REDIS_AUTH_FILE, and renew it there",
    ),
    (
        "REDIS_TLS_SKIP_HOSTNAME_VERIFICATION",
        "the name is always verified; write a name of the server's certificate in REDIS_URL, or as \
         store.tls_name in the file of TIDEGATE_CONFIG",
    ),
    ("MEMCACHE_*", "counts are in Redis; remove it"),
];

/// One line for each variable that is set and has no effect.
pub(super) fn warnings(environment: &Environment) -> Vec<String> {
    let values = environment.values();
    // `false` and `0` turn off what does not exist here.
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

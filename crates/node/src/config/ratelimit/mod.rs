//! Configuration for `ratelimit` mode, read from envoyproxy/ratelimit's environment variables.
//!
//! See `docs/reference/envoy-descriptors.md`.

use std::{
    collections::BTreeMap,
    env, fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
};

use axum::http::{HeaderName, uri::Authority};
use rustls::pki_types::ServerName;
use tidegate_envoy::xds_client::XdsConfig;
use tidegate_system::client_tls::ClientTls;

use super::NodeConfig;

use environment::Environment;

mod environment;
mod node;
#[cfg(test)]
mod tests;
mod unsupported;

/// Everything that the environment sets.
#[derive(Debug)]
pub struct RatelimitSettings {
    /// The node configuration.
    pub node: NodeConfig,
    /// Settings specific to `ratelimit` mode.
    pub process: RatelimitConfig,
    /// The filter for logs, unless `RUST_LOG` is set.
    pub log_filter: &'static str,
    /// Whether logs are JSON.
    pub logs_json: bool,
    /// Set if traces are on.
    pub traces: Option<RatelimitTraces>,
    /// One line for each variable that has no effect.
    pub warnings: Vec<String>,
    /// The variables behind the node's settings.
    pub names: VariableNames,
}

/// The ports, the health check and the xDS client of the process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RatelimitConfig {
    /// The address of `/healthcheck` and `/json`.
    pub http: SocketAddr,
    /// The address of `/rlconfig` and `/stats`.
    pub debug: SocketAddr,
    /// The address and the path of metrics, if they are served.
    pub metrics: Option<(SocketAddr, String)>,
    /// Whether the process is unhealthy while it has no domain.
    pub needs_descriptors: bool,
    /// Whether the process is unhealthy while Redis is unreachable.
    pub needs_store: bool,
    /// Set if descriptors come from a management server.
    pub xds: Option<XdsConfig>,
}

impl RatelimitConfig {
    /// Returns the number of admin ports: `DEBUG_PORT`, plus `PROMETHEUS_ADDR` if enabled.
    pub fn operator_ports(&self) -> usize {
        1 + usize::from(self.metrics.is_some())
    }
}

/// The `TRACING_*` variables.
#[derive(Debug, Clone, PartialEq)]
pub struct RatelimitTraces {
    /// The share of new traces that is sampled: 0 to 1.
    pub ratio: f64,
    /// The attributes of the resource, such as `service.name`.
    pub attributes: Vec<(&'static str, String)>,
}

/// Maps node settings to the environment variables that set them.
#[derive(Debug, Default)]
pub struct VariableNames(BTreeMap<&'static str, &'static str>);

impl VariableNames {
    fn add(&mut self, setting: &'static str, variable: &'static str) {
        self.0.insert(setting, variable);
    }

    fn of(&self, setting: &str) -> Option<&'static str> {
        self.0.get(setting).copied()
    }

    /// Replaces setting names in a message with their variable names.
    pub fn translate(&self, error: &str) -> String {
        let ends_word = |c: char| !c.is_ascii_alphanumeric() && c != '.' && c != '_';
        let translate = |piece: &str| {
            let word = piece.trim_end_matches(ends_word);
            format!("{}{}", self.of(word).unwrap_or(word), &piece[word.len()..])
        };
        // `store.url` is assembled from several variables.
        let error =
            error.replace("password in `store.url`", "password in `REDIS_AUTH` or `store.url`");
        error.split_inclusive(ends_word).map(translate).collect()
    }
}

/// Every problem in the environment and in the file that it names, displayed one per line.
#[derive(Debug, thiserror::Error)]
#[error("{}", problems.join("\n"))]
pub struct EnvironmentError {
    problems: Vec<String>,
}

impl RatelimitSettings {
    /// Reads the environment and the `TIDEGATE_CONFIG` file.
    ///
    /// # Errors
    ///
    /// Returns every error found, each with its variable name.
    pub fn from_environment() -> Result<Self, EnvironmentError> {
        let values = env::vars_os().map(|(name, value)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        });
        Self::read(Environment::new(values.collect(), any_address()))
    }

    fn read(mut environment: Environment) -> Result<Self, EnvironmentError> {
        let environment = &mut environment;
        let mut names = VariableNames::default();
        unsupported::reject_calendars(environment);
        let mut warnings = unsupported::warnings(environment);
        let mut node = node::config(environment, &mut names);
        let process = process(environment);
        if let Some(node) = &mut node {
            node.listen.ratelimit_http = Some(process.http);
            descriptors(environment, &mut names, node, process.xds.is_some());
        }
        let log_filter = log_filter(environment);
        let log_format = environment.tolerate(|it| it.word("LOG_FORMAT", &["text", "json"]));
        let logs_json = log_format == Some("json");
        let traces = traces(environment, &mut warnings);
        warnings.append(&mut environment.warnings);
        match node {
            Some(node) if environment.errors.is_empty() => {
                Ok(Self { node, process, log_filter, logs_json, traces, warnings, names })
            }
            _ => Err(EnvironmentError { problems: std::mem::take(&mut environment.errors) }),
        }
    }
}

/// Returns the wildcard address. In Go, `0.0.0.0` includes IPv6, which IPv6-only clusters rely on.
fn any_address() -> IpAddr {
    let only_v6 = fs::read_to_string("/proc/sys/net/ipv6/bindv6only");
    let is_dual = only_v6.is_ok_and(|text| text.trim() == "0")
        && TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
    if is_dual { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

fn process(environment: &mut Environment) -> RatelimitConfig {
    let metrics = environment.is_on("USE_PROMETHEUS").then(|| {
        let path = environment.parsed("PROMETHEUS_PATH", "a path such as /metrics", |path| {
            path.starts_with('/').then(|| path.to_owned())
        });
        let address = environment.tolerate(|it| it.joined_address("PROMETHEUS_ADDR", 9090));
        address.map(|address| (address, path.unwrap_or("/metrics".into())))
    });
    RatelimitConfig {
        http: environment.address("HOST", "PORT", 8080),
        debug: environment.address("DEBUG_HOST", "DEBUG_PORT", 6070),
        metrics: metrics.flatten(),
        needs_descriptors: environment.is_on("HEALTHY_WITH_AT_LEAST_ONE_CONFIG_LOADED"),
        needs_store: environment.is_on("REDIS_HEALTH_CHECK_ACTIVE_CONNECTION"),
        xds: xds(environment),
    }
}

/// Overlays the descriptor variables on `[envoy]`.
fn descriptors(
    environment: &mut Environment,
    names: &mut VariableNames,
    node: &mut NodeConfig,
    has_xds: bool,
) {
    let envoy = &mut node.envoy;
    let parts_of_folder = ["RUNTIME_ROOT", "RUNTIME_SUBDIRECTORY", "RUNTIME_APPDIRECTORY"];
    let is_folder_set = parts_of_folder.iter().any(|name| environment.text(name).is_some());
    if has_xds {
        envoy.dir = None;
    } else if envoy.dir.is_none() || is_folder_set {
        let root = environment.text_or("RUNTIME_ROOT", "/srv/runtime_data/current");
        let middle = environment.text_or("RUNTIME_SUBDIRECTORY", "");
        // With an empty value, envoyproxy/ratelimit reads the subdirectory itself.
        let default = if environment.is_empty("RUNTIME_APPDIRECTORY") { "" } else { "config" };
        let last = environment.text_or("RUNTIME_APPDIRECTORY", default);
        let parts = [&*root, middle.trim_start_matches('/'), last.trim_start_matches('/')];
        envoy.dir = Some(parts.iter().collect());
        names.add("envoy.descriptors", "RUNTIME_ROOT/RUNTIME_SUBDIRECTORY/RUNTIME_APPDIRECTORY");
    }
    // Polling follows symlinks, which covers both watch modes.
    environment.flag("RUNTIME_WATCH_ROOT");
    for (setting, name) in [
        (&mut envoy.ignore_dot_files, "RUNTIME_IGNOREDOTFILES"),
        (&mut envoy.settings.merge_domains, "MERGE_DOMAIN_CONFIG"),
        (&mut envoy.settings.shadow, "SHADOW_MODE"),
    ] {
        *setting = environment.flag(name).unwrap_or(*setting);
    }
    names.add("envoy.merge_domains", "MERGE_DOMAIN_CONFIG");
    if let Some(stops) = environment.flag("STOP_CACHE_KEY_INCREMENT_WHEN_OVERLIMIT") {
        envoy.settings.count_denied = !stops;
    }
    if let Some(ratio) = environment.ratio("NEAR_LIMIT_RATIO") {
        envoy.near_limit_per_million = (ratio * 1e6).round() as u32;
    }
    if let Some(is_on) = environment.flag("LIMIT_RESPONSE_HEADERS_ENABLED") {
        let mut header = |name, default: &str| {
            let parse = |text: &str| HeaderName::try_from(text).is_ok().then(|| text.to_owned());
            let found = environment.tolerate(|it| it.parsed(name, "the name of a header", parse));
            found.unwrap_or(default.into())
        };
        envoy.headers = is_on.then(|| {
            [
                header("LIMIT_LIMIT_HEADER", "RateLimit-Limit"),
                header("LIMIT_REMAINING_HEADER", "RateLimit-Remaining"),
                header("LIMIT_RESET_HEADER", "RateLimit-Reset"),
            ]
        });
    }
}

fn xds(environment: &mut Environment) -> Option<XdsConfig> {
    let is_optional = environment.is_on("FORCE_START_WITHOUT_INITIAL_CONFIG");
    environment.word("CONFIG_TYPE", &["FILE", "GRPC_XDS_SOTW"]).filter(|kind| *kind != "FILE")?;
    let server = environment.parsed("CONFIG_GRPC_XDS_SERVER_URL", "host:port", grpc_target);
    let has_tls = environment.is_on("CONFIG_GRPC_XDS_SERVER_USE_TLS");
    Some(XdsConfig {
        server: server.unwrap_or(Authority::from_static("localhost:18000")),
        tls: has_tls.then(|| xds_tls(environment)),
        node_id: environment.text_or("CONFIG_GRPC_XDS_NODE_ID", "default"),
        is_optional,
    })
}

fn xds_tls(environment: &mut Environment) -> ClientTls {
    let variables = [
        "CONFIG_GRPC_XDS_SERVER_TLS_CACERT",
        "CONFIG_GRPC_XDS_CLIENT_TLS_CERT",
        "CONFIG_GRPC_XDS_CLIENT_TLS_KEY",
    ];
    let [ca, cert, key] = variables;
    ClientTls {
        ca: environment.path(ca),
        client: environment.key_pair(cert, key),
        server_name: server_name(environment, "CONFIG_GRPC_XDS_SERVER_TLS_SAN"),
        variables,
    }
}

/// Parses a gRPC target, in which the scheme, host and port are all optional.
fn grpc_target(text: &str) -> Option<Authority> {
    let mut schemes = ["dns:///", "passthrough:///"].into_iter();
    let server = with_host(schemes.find_map(|scheme| text.strip_prefix(scheme)).unwrap_or(text));
    let has_port = server.contains(':') && !server.ends_with(']');
    let text = if has_port { server } else { format!("{server}:443") };
    let server: Authority = text.parse().ok()?;
    (!server.host().is_empty() && server.port().is_some() && !text.contains('@')).then_some(server)
}

/// Expands an address such as `:6379` to localhost, as Go does.
fn with_host(address: &str) -> String {
    // A login may begin with a colon too.
    let lacks_host = address.starts_with(':') && !address.contains('@');
    format!("{}{address}", if lacks_host { "localhost" } else { "" })
}

/// A subject alternative name that a certificate must have.
fn server_name(environment: &mut Environment, name: &str) -> Option<ServerName<'static>> {
    environment.parsed(name, "a DNS name or an IP address", |text| text.to_owned().try_into().ok())
}

fn log_filter(environment: &mut Environment) -> &'static str {
    let levels = ["trace", "debug", "info", "warn", "warning", "error", "fatal", "panic"];
    match environment.word("LOG_LEVEL", &levels) {
        // Libraries would log each frame.
        Some("trace" | "debug") => "info,tidegate=debug",
        Some("info") => "info",
        Some("error" | "fatal" | "panic") => "error",
        _ => "warn",
    }
}

fn traces(environment: &mut Environment, warnings: &mut Vec<String>) -> Option<RatelimitTraces> {
    environment.is_on("TRACING_ENABLED").then_some(())?;
    if environment.word("TRACING_EXPORTER_PROTOCOL", &["http", "grpc"]) == Some("grpc") {
        let message = "TRACING_EXPORTER_PROTOCOL=grpc is not supported, so traces are off: set it to http, and use \
                       the collector's port 4318";
        warnings.push(message.into());
        return None;
    }
    let mut attributes =
        vec![("service.name", environment.text_or("TRACING_SERVICE_NAME", "RateLimit"))];
    for (attribute, name) in [
        ("service.namespace", "TRACING_SERVICE_NAMESPACE"),
        ("service.instance.id", "TRACING_SERVICE_INSTANCE_ID"),
    ] {
        attributes.extend(environment.text(name).map(|value| (attribute, value)));
    }
    Some(RatelimitTraces {
        ratio: environment.ratio("TRACING_SAMPLING_RATE").unwrap_or(1.0),
        attributes,
    })
}

//! Trace settings from the standard OpenTelemetry environment variables.
//!
//! The SDK silently replaces invalid values with defaults, so they are validated here first.

use std::{collections::BTreeMap, env, ops::RangeInclusive, str::FromStr, time::Duration};

use hyper::Uri;
use tidegate_client::{Certificates, internal::Connector};

/// The upper bound on the span queue size.
const MAX_QUEUE: usize = 1 << 16;

/// The trace settings that the SDK does not read itself.
#[derive(Debug, Clone)]
pub struct TraceSettings {
    /// The collector's URL for traces.
    pub(super) url: Uri,
    pub(super) connector: Connector,
    /// The export timeout.
    pub(super) timeout: Duration,
    /// The maximum number of queued spans.
    pub(super) max_queue_length: usize,
    pub(super) service_name: Option<String>,
    /// Whether the caller decides if a request is sampled.
    pub(super) follows_caller: bool,
    /// The sampling ratio for new traces, or `None` to leave it to the SDK.
    pub(super) ratio: Option<f64>,
    /// Additional resource attributes.
    pub(super) attributes: Vec<(&'static str, String)>,
    /// Variables that have no effect.
    pub(super) unused: Vec<String>,
}

/// Invalid or unsupported tracing variables.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", errors.join("\n"))]
pub struct BadTraceSettings {
    /// Error messages, each prefixed with its variable name.
    pub errors: Vec<String>,
}

impl TraceSettings {
    /// Reads the environment, returning `None` if tracing is disabled.
    ///
    /// # Errors
    ///
    /// Fails if a variable is invalid or unsupported.
    pub fn from_environment() -> Result<Option<Self>, BadTraceSettings> {
        Self::read(environment())
    }

    /// Reads the environment with tracing enabled by default, using the given sampling ratio and attributes.
    ///
    /// # Errors
    ///
    /// Fails if a variable is invalid or unsupported.
    pub fn turned_on(
        ratio: f64,
        attributes: Vec<(&'static str, String)>,
    ) -> Result<Option<Self>, BadTraceSettings> {
        let mut values = environment();
        values.entry("OTEL_TRACES_EXPORTER".into()).or_insert("otlp".into());
        let ratio = Some(ratio);
        let follows_caller = true;
        Ok(Self::read(values)?.map(|settings| Self {
            ratio,
            attributes,
            follows_caller,
            ..settings
        }))
    }

    pub(super) fn read(values: BTreeMap<String, String>) -> Result<Option<Self>, BadTraceSettings> {
        let variables = OtelVariables(values);
        if !variables.traces_are_on() {
            return Ok(None);
        }
        let unused = variables.check().map_err(|errors| BadTraceSettings { errors })?;
        let url = variables.url();
        let connector = variables.connector(&url)?;
        let timeout = variables.of_exporter("TIMEOUT").and_then(|millis| millis.parse().ok());
        let max_queue_length =
            variables.get("OTEL_BSP_MAX_QUEUE_SIZE").and_then(|max| max.parse().ok());
        Ok(Some(Self {
            url,
            connector,
            timeout: Duration::from_millis(timeout.unwrap_or(10_000)),
            max_queue_length: max_queue_length.unwrap_or(2_048),
            service_name: variables.get("OTEL_SERVICE_NAME").map(str::to_owned),
            follows_caller: variables
                .get("OTEL_TRACES_SAMPLER")
                .is_none_or(|sampler| sampler.starts_with("parentbased_")),
            ratio: None,
            attributes: Vec::new(),
            unused,
        }))
    }
}

/// Collects the `OTEL_*` variables.
fn environment() -> BTreeMap<String, String> {
    let variables = env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok().filter(|name| name.starts_with("OTEL_"))?;
        Some((name, value.to_string_lossy().into_owned()))
    });
    variables.collect()
}

struct OtelVariables(BTreeMap<String, String>);

impl OtelVariables {
    /// The value of a variable. An empty one counts as not set.
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| &**value).filter(|value| !value.is_empty())
    }

    /// Reads an exporter variable, preferring the trace-specific one to the generic one.
    fn of_exporter(&self, name: &str) -> Option<&str> {
        let for_traces = self.get(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"));
        for_traces.or_else(|| self.get(&format!("OTEL_EXPORTER_OTLP_{name}")))
    }

    /// Whether a collector is named, and traces are not turned off.
    fn traces_are_on(&self) -> bool {
        let is_disabled = self.get("OTEL_SDK_DISABLED");
        let is_disabled = is_disabled.is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let exporter = self.get("OTEL_TRACES_EXPORTER");
        let has_collector = exporter.is_some() || self.of_exporter("ENDPOINT").is_some();
        has_collector && exporter != Some("none") && !is_disabled
    }

    /// Validates all variables and returns the names of those that have no effect.
    fn check(&self) -> Result<Vec<String>, Vec<String>> {
        let mut unused = Vec::new();
        let mut errors = Vec::new();
        for (name, value) in self.0.iter().filter(|(_, value)| !value.is_empty()) {
            match self.expected(name, value) {
                // The value may be secret.
                Some((false, expected)) => errors.push(format!("{name}: expected {expected}")),
                // Disabling an unsupported feature with `none` needs no warning.
                None if value != "none" => unused.push(name.clone()),
                _ => {}
            }
        }
        if errors.is_empty() { Ok(unused) } else { Err(errors) }
    }

    /// Returns whether `value` is valid and a description of valid values, or `None` if the variable has no effect.
    fn expected(&self, name: &str, value: &str) -> Option<(bool, &'static str)> {
        let of_exporter = name.strip_prefix("OTEL_EXPORTER_OTLP_");
        let of_exporter = of_exporter.map(|name| name.strip_prefix("TRACES_").unwrap_or(name));
        let sampler = self.get("OTEL_TRACES_SAMPLER").unwrap_or_default();
        let sampler = sampler.strip_prefix("parentbased_").unwrap_or(sampler);
        Some(match of_exporter.unwrap_or(name) {
            "OTEL_SDK_DISABLED" | "OTEL_SERVICE_NAME" => (true, ""),
            "OTEL_TRACES_EXPORTER" => (value == "otlp", "`otlp` or `none`"),
            "OTEL_PROPAGATORS" => (value.contains("tracecontext"), "a list with `tracecontext`"),
            "OTEL_TRACES_SAMPLER" => (
                ["always_on", "always_off", "traceidratio"].contains(&sampler),
                "`always_on`, `always_off` or `traceidratio`, or one of them after `parentbased_`",
            ),
            "OTEL_TRACES_SAMPLER_ARG" if sampler == "traceidratio" => {
                (is_number(value, 0.0..=1.0), "a number from 0 to 1")
            }
            "OTEL_BSP_MAX_QUEUE_SIZE"
            | "OTEL_BSP_MAX_EXPORT_BATCH_SIZE"
            | "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT" => {
                (is_number(value, 1..=MAX_QUEUE), "a number from 1 to 65536")
            }
            "OTEL_BSP_SCHEDULE_DELAY" | "TIMEOUT" => {
                (is_number(value, 1..=600_000), "milliseconds from 1 to 600000")
            }
            "OTEL_RESOURCE_ATTRIBUTES" => {
                (are_pairs(value), "a list such as `team=edge,stage=test`")
            }
            "HEADERS" => (are_pairs(value), "a list such as `api-key=abc,tenant=x%20y`"),
            "ENDPOINT" => (
                is_url(value),
                "a URL such as http://collector:4318, with credentials in OTEL_EXPORTER_OTLP_HEADERS",
            ),
            "PROTOCOL" => (value == "http/protobuf", "`http/protobuf` (usually on port 4318)"),
            "COMPRESSION" => (value == "none", "`none`"),
            // Their files are read later.
            "CERTIFICATE" | "CLIENT_CERTIFICATE" | "CLIENT_KEY" => (true, ""),
            _ => return None,
        })
    }

    /// The collector's URL for traces.
    fn url(&self) -> Uri {
        let for_all = self.get("OTEL_EXPORTER_OTLP_ENDPOINT").unwrap_or("http://localhost:4318");
        let for_all = format!("{}/v1/traces", for_all.trim_end_matches('/'));
        let url = self.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").unwrap_or(&for_all);
        url.parse().expect("it is checked")
    }

    /// Builds the collector's connector from the certificate variables.
    fn connector(&self, url: &Uri) -> Result<Connector, BadTraceSettings> {
        let invalid = |name: &str, reason: &str| BadTraceSettings {
            errors: vec![format!("OTEL_EXPORTER_OTLP_{name}: {reason}")],
        };
        let read = |name: &str| {
            let wrong = |error| invalid(name, &format!("cannot be read: {error}"));
            self.of_exporter(name)
                .map(|path| tidegate_system::certs::read_pem(path).map(Vec::from).map_err(wrong))
                .transpose()
        };
        let ca = read("CERTIFICATE")?;
        let certificate = read("CLIENT_CERTIFICATE")?;
        let key = read("CLIENT_KEY")?;
        if certificate.is_some() != key.is_some() {
            let message = "set both this and OTEL_EXPORTER_OTLP_CLIENT_KEY, or neither";
            return Err(invalid("CLIENT_CERTIFICATE", message));
        }
        let client = certificate.as_deref().zip(key.as_deref());
        Connector::new(url, &Certificates { ca: ca.as_deref(), client })
            .map_err(|error| invalid("CERTIFICATE", &error.to_string()))
    }
}

fn is_number<T: FromStr + PartialOrd>(value: &str, range: RangeInclusive<T>) -> bool {
    value.parse().is_ok_and(|number| range.contains(&number))
}

/// Whether this is a list such as `a=b,c=d`.
fn are_pairs(value: &str) -> bool {
    let mut pairs = value.split_terminator(',').map(|pair| pair.split_once('='));
    pairs.all(|pair| pair.is_some_and(|(key, value)| !key.trim().is_empty() && !value.is_empty()))
}

/// Whether this is a URL for HTTP, without credentials.
fn is_url(value: &str) -> bool {
    let url = value.parse::<Uri>().unwrap_or_default();
    matches!(url.scheme_str(), Some("http" | "https")) && !value.contains('@')
}

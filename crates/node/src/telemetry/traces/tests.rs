//! Tests with an in-process node and collector.

use std::{collections::BTreeMap, fs, future::pending, net::SocketAddr, time::Duration};

use axum::{Router, body::Bytes};
use http_body_util::{BodyExt as _, Full};
use hyper::{HeaderMap, Method, Request, StatusCode};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
    },
    common::v1::{KeyValue, any_value::Value as AnyValue},
    trace::v1::{Span, span::SpanKind},
};
use prost::Message as _;
use serde_json::Value;
use tidegate_core::ids::NodeId;
use tidegate_limiter::telemetry::{Metrics, SpanResult};
use tidegate_system::clock::SystemClock;
use tokio::{
    net::TcpListener,
    sync::{mpsc, oneshot},
    time,
};

use super::{BadTraceSettings, TraceSettings, Tracer};
use crate::{
    config::NodeConfig,
    server::{Options, Server},
};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT: &str = "b7ad6b7169203331";
const TENANT: &str = "acme-the-tenant";

/// A request that the collector has received.
struct Export {
    headers: HeaderMap,
    body: Bytes,
}

/// Starts a collector that replies with `response`. Returns its URL and a channel of received requests.
async fn collector(response: ExportTraceServiceResponse) -> (String, mpsc::Receiver<Export>) {
    let (received, exports) = mpsc::channel(16);
    let take = async move |headers: HeaderMap, body: Bytes| {
        received.send(Export { headers, body }).await.unwrap();
        response.encode_to_vec()
    };
    let routes = Router::new().route("/v1/traces", axum::routing::post(take));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async { axum::serve(listener, routes).await });
    (url, exports)
}

fn read(variables: &[(&str, &str)]) -> Result<Option<TraceSettings>, BadTraceSettings> {
    let owned = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    TraceSettings::read(owned.collect())
}

fn settings(variables: &[(&str, &str)]) -> TraceSettings {
    read(variables).unwrap().expect("traces are on")
}

fn texts(attributes: &[KeyValue]) -> BTreeMap<&str, &str> {
    let pairs = attributes.iter().map(|pair| {
        match pair.value.as_ref().and_then(|value| value.value.as_ref()) {
            Some(AnyValue::StringValue(text)) => (&*pair.key, &**text),
            other => panic!("{other:?} is no text"),
        }
    });
    pairs.collect()
}

const POLICIES: &str = r#"
[[policy]]
name = "each-tenant"
key = ["tenant", "user"]
[[policy.limit]]
name = "quota"
quota = 1
window = "400d"
"#;

/// Sends a request to a node. Waits until the node accepts connections.
async fn send(
    node: SocketAddr,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> (StatusCode, Value) {
    let client = Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>();
    loop {
        let mut request = Request::builder().method(&method).uri(format!("http://{node}{path}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        match client.request(request.body(body.to_owned().into()).unwrap()).await {
            Ok(response) => {
                let status = response.status();
                let body = response.into_body().collect().await.unwrap().to_bytes();
                return (status, serde_json::from_slice(&body).unwrap_or_default());
            }
            Err(error) if error.is_connect() => time::sleep(Duration::from_millis(5)).await,
            Err(error) => panic!("{error:?}"),
        }
    }
}

#[tokio::test]
async fn spans_join_parent_trace_and_hide_tenant_name() {
    let (url, mut exports) = collector(ExportTraceServiceResponse::default()).await;
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("policies.toml"), POLICIES).unwrap();
    let config = "region = \"eu\"\nnode = \"eu-0\"\npolicies = \"policies.toml\"\n\
                  [listen]\nhttp = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n";
    let traces = settings(&[("OTEL_EXPORTER_OTLP_ENDPOINT", &url)]);
    let options = Options { traces: Some(traces), ..Options::default() };
    let server = Server::bind(NodeConfig::parse(config, home.path()).unwrap(), options).await;
    let server = server.unwrap();
    let node = server.http_address().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let running = tokio::spawn(server.run(async { drop(stopped.await) }, async || pending().await));

    let sampled = format!("00-{TRACE}-{PARENT}-01");
    let caller = [("traceparent", &*sampled), ("tracestate", "a=1"), ("x-tenant-id", TENANT)];
    for expected in [200, 429] {
        let (status, _) = send(node, Method::GET, "/v1/authorize/x", &caller, "").await;
        assert_eq!(status, expected);
    }
    let unsampled = format!("00-{TRACE}-{PARENT}-00");
    let (status, _) =
        send(node, Method::GET, "/v1/authorize/x", &[("traceparent", &*unsampled)], "").await;
    assert_eq!(status, 200);
    let body = r#"{"attributes":{"user":"u"},"cost":1,"ttl_ms":60000}"#;
    let (status, reserved) = send(node, Method::POST, "/v1/reserve", &caller, body).await;
    assert_eq!(status, 200);
    let body = format!(r#"{{"reservation":{},"actual":0}}"#, reserved["reservation"]);
    let (status, _) = send(node, Method::POST, "/v1/settle", &caller, &body).await;
    assert_eq!(status, 200);

    // The authorize calls and this check take the fast path, bypassing hyper.
    let body = r#"{"attributes":{"user":"v"}}"#;
    let (status, _) = send(node, Method::POST, "/v1/check", &caller, body).await;
    assert_eq!(status, 200);

    // Shutdown flushes the remaining spans.
    stop.send(()).unwrap();
    running.await.unwrap().unwrap();
    let Export { headers, body } = exports.try_recv().expect("one request");
    assert!(exports.try_recv().is_err(), "one request only");
    assert_eq!(headers["content-type"], "application/x-protobuf");
    assert!(!body.windows(TENANT.len()).any(|part| part == TENANT.as_bytes()));

    let mut request = ExportTraceServiceRequest::decode(body).unwrap();
    let process = request.resource_spans.remove(0);
    let version = env!("CARGO_PKG_VERSION");
    let resource = [
        ("service.name", "tidegate"),
        ("service.version", version),
        ("tidegate.node", "eu-0"),
        ("tidegate.region", "eu"),
    ];
    assert_eq!(texts(&process.resource.unwrap().attributes), resource.into());
    let spans = &process.scope_spans[0].spans;
    let names: Vec<_> = spans.iter().map(|span| &*span.name).collect();
    let check = ["rate_limit.store", "rate_limit.check"];
    assert_eq!(names, [&check[..], &check, &check, &["rate_limit.settle"], &check].concat());
    for span in spans {
        assert_eq!(span.trace_id, 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c_u128.to_be_bytes());
        assert_eq!(span.trace_state, "a=1");
        assert!((1..=span.end_time_unix_nano).contains(&span.start_time_unix_nano));
    }
    let [store, allowed, _, denied, ..] = &spans[..] else { panic!("{spans:?}") };
    assert_eq!(allowed.parent_span_id, 0xb7ad_6b71_6920_3331_u64.to_be_bytes());
    assert_eq!(store.parent_span_id, allowed.span_id);
    assert_eq!([allowed.kind, store.kind], [SpanKind::Server as i32, SpanKind::Internal as i32]);
    assert_eq!(texts(&store.attributes), [("store.kind", "memory")].into());
    let attributes = |span: &Span, status| {
        let attributes = texts(&span.attributes);
        let tenant = attributes["tenant.id"].to_owned();
        let expected = BTreeMap::from([
            ("algorithm.type", "fixed-window"),
            ("rate_limit.limit", "quota"),
            ("rate_limit.policy", "each-tenant"),
            ("rate_limit.status", status),
            ("tenant.id", &*tenant),
        ]);
        assert_eq!(attributes, expected);
        tenant
    };
    assert_eq!(attributes(allowed, "allowed"), attributes(denied, "denied"));
    assert_eq!(texts(&spans[6].attributes), [("rate_limit.status", "settled")].into());
}

/// How many spans were exported and dropped.
fn exported_and_dropped(metrics: &Metrics) -> [u64; 2] {
    [SpanResult::Exported, SpanResult::Dropped].map(|result| metrics.spans(result).get())
}

/// A tracer that has made this many spans.
fn tracer_with(spans: usize, variables: &[(&str, &str)], metrics: &Metrics) -> Tracer {
    let node = NodeId::new("eu", "eu-0").unwrap();
    let clock = SystemClock::start();
    let tracer = Tracer::new(settings(variables), &node, metrics, clock);
    for _ in 0..spans {
        let span = tracer.caller(&HeaderMap::new()).and_then(|caller| caller.begin("a span"));
        drop(span.expect("all are sampled"));
    }
    tracer
}

#[tokio::test]
async fn counts_rejected_spans_as_dropped() {
    let partial_success =
        Some(ExportTracePartialSuccess { rejected_spans: 2, error_message: "too old".into() });
    let (url, _exports) = collector(ExportTraceServiceResponse { partial_success }).await;
    let metrics = Metrics::new();
    tracer_with(10, &[("OTEL_EXPORTER_OTLP_ENDPOINT", &url)], &metrics).stop().await;
    assert_eq!(exported_and_dropped(&metrics), [8, 2]);

    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let dead = format!("http://{closed}/v1/traces");
    let variables =
        [("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", &*dead), ("OTEL_EXPORTER_OTLP_TIMEOUT", "50")];
    let metrics = Metrics::new();
    tracer_with(3, &variables, &metrics).stop().await;
    assert_eq!(exported_and_dropped(&metrics), [0, 3]);
}

#[tokio::test]
async fn hung_collector_does_not_grow_queue_or_block_shutdown() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let variables = [("OTEL_EXPORTER_OTLP_ENDPOINT", &*url), ("OTEL_BSP_MAX_QUEUE_SIZE", "7")];
    let metrics = Metrics::new();
    let tracer = tracer_with(30, &variables, &metrics);
    // At most 7 wait, and 7 are being sent.
    let [exported, dropped] = exported_and_dropped(&metrics);
    assert!(exported == 0 && dropped >= 16, "{dropped}");
    time::timeout(Duration::from_secs(4), tracer.stop()).await.expect("it stops after 2 s");
}

#[test]
fn endpoint_enables_tracing_unless_disabled() {
    let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318/base/");
    let is_on = |variables: &[(&str, &str)]| read(variables).unwrap().is_some();
    assert!(is_on(&[endpoint]));
    assert!(is_on(&[("OTEL_TRACES_EXPORTER", "otlp")]));
    assert!(!is_on(&[("OTEL_SERVICE_NAME", "x"), ("OTEL_EXPORTER_OTLP_ENDPOINT", "")]));
    assert!(!is_on(&[endpoint, ("OTEL_SDK_DISABLED", "True")]));
    assert!(!is_on(&[endpoint, ("OTEL_TRACES_EXPORTER", "none")]));

    let url = |variables: &[(&str, &str)]| settings(variables).url.to_string();
    assert_eq!(url(&[endpoint]), "http://collector:4318/base/v1/traces");
    assert_eq!(url(&[("OTEL_TRACES_EXPORTER", "otlp")]), "http://localhost:4318/v1/traces");
    let own = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "https://collector/t");
    assert_eq!(url(&[endpoint, own]), "https://collector/t");
}

#[test]
fn rejects_unsupported_values_and_lists_unused_variables() {
    let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318");
    for (variable, wrong) in [
        ("OTEL_TRACES_EXPORTER", "zipkin"),
        ("OTEL_PROPAGATORS", "b3,baggage"),
        ("OTEL_TRACES_SAMPLER", "xray"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
        ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/json"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "collector:4318"),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://user:password@collector"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "password"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s"),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/nowhere"),
        ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "/dev/null"),
        ("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "0"),
        ("OTEL_BSP_SCHEDULE_DELAY", "0"),
        ("OTEL_RESOURCE_ATTRIBUTES", "edge"),
    ] {
        let errors = read(&[endpoint, (variable, wrong)]).unwrap_err().errors;
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert!(errors[0].starts_with(&format!("{variable}: ")), "{errors:?}");
        assert!(!errors[0].contains("password"), "{errors:?}");
    }
    let wrong_share =
        [endpoint, ("OTEL_TRACES_SAMPLER", "traceidratio"), ("OTEL_TRACES_SAMPLER_ARG", "1%")];
    let errors = read(&wrong_share).unwrap_err().to_string();
    assert_eq!(errors, "OTEL_TRACES_SAMPLER_ARG: expected a number from 0 to 1");

    let others = [
        endpoint,
        ("OTEL_METRICS_EXPORTER", "otlp"),
        ("OTEL_LOGS_EXPORTER", "none"),
        ("OTEL_SERVICE_NAME", "limits"),
        // Only `traceidratio` reads it.
        ("OTEL_TRACES_SAMPLER_ARG", "0.01"),
    ];
    let settings = settings(&others);
    assert_eq!(settings.unused, ["OTEL_METRICS_EXPORTER", "OTEL_TRACES_SAMPLER_ARG"]);
    assert_eq!(settings.service_name.as_deref(), Some("limits"));
}

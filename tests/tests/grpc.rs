//! Tests `listen.grpc` on a real node with a tonic client. See `gateways.rs` for tests with Envoy.

use std::{sync::Arc, time::Duration};

use hyper::{Uri, body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::{ClientConfig, RootCertStore, pki_types::PrivateKeyDer};
use tidegate_envoy::rate_limit::{
    Code::{Ok as Passes, OverLimit},
    Descriptor, Entry, RateLimit, RateLimitOverride, RateLimitRequest, RateLimitResponse,
    SHOULD_RATE_LIMIT,
    rate_limit::Unit,
};
use tidegate_tests::{
    SOON, child, ensure, eventually,
    redis_server::RedisServer,
    site::{Site, TestNode},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinHandle,
    time::{Instant, timeout},
};
use tokio_rustls::TlsConnector;
use tonic::{Code, Request, Status, body::Body, client::Grpc, codegen::tokio_stream};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use tonic_prost::ProstCodec;
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest,
};
use tower::{service_fn, util::BoxCloneService};

mod descriptors;
mod quota_mode;

const MEMORY: &str = "kind = 'memory'";
const POLICIES: &str = r#"
[[policy]]
name = "users"
match = { domain = "shop", user = "*" }
key = ["user"]
on_store_failure = "closed"
limit = [{ name = "loose", quota = 1000, window = "400d" }, { name = "tight", quota = 10, window = "365d" }]

[[policy]]
name = "teams"
match = { team = "*" }
key = ["team"]
limit = [{ name = "team", quota = 5, window = "400d" }]

[[policy]]
name = "plan"
match = { undated = "*" }
key = ["undated"]
limit = [{ name = "monthly", quota = 5, window = "month", anchor = "since" }]

[[policy]]
name = "trial"
match = { trial = "*" }
key = []
shadow = true
limit = [{ name = "trial", quota = 1, window = "400d" }]
"#;

/// Starts a node with the given `[listen]` and `[store]` settings, and returns it with its gRPC port.
async fn serve(site: &Site, listen: &str, store: &str) -> (TestNode, u16) {
    let spec = site.spec("eu", "eu-0");
    let port = site.port();
    let mut config = format!(
        "region = 'eu'\npolicies = 'policies.toml'\n[listen]\nhttp = '127.0.0.1:{}'\nadmin = '127.0.0.1:{}'\n\
         grpc = '127.0.0.1:{port}'\ndrain = '0s'\n{listen}\n[store]\n{store}",
        spec.http, spec.admin
    );
    if store.contains("url") {
        config += &spec.cluster_of_one();
    }
    let node = site.serve(&spec, &config);
    eventually(SOON, "gRPC is open", async || {
        ensure(node.process.log().contains("calls over gRPC are accepted"), || node.process.log())
    })
    .await;
    (node, port)
}

fn origin() -> Uri {
    Uri::from_static("http://tidegate")
}

async fn dial(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).await.expect("the node listens");
    // Otherwise each call waits 40 ms for an acknowledgement.
    stream.set_nodelay(true).expect("a fresh connection");
    stream
}

/// A single connection that never reconnects.
pub(crate) struct Channel {
    service: BoxCloneService<hyper::Request<Body>, hyper::Response<Incoming>, hyper::Error>,
    connection: JoinHandle<hyper::Result<()>>,
}

impl Channel {
    async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> hyper::Result<Self> {
        let (mut sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        let service = BoxCloneService::new(service_fn(move |request| sender.send_request(request)));
        Ok(Self { service, connection: tokio::spawn(connection) })
    }

    pub(crate) async fn to(port: u16) -> Self {
        Self::over(dial(port).await).await.expect("the node speaks HTTP/2")
    }

    pub(crate) async fn call(
        &self,
        path: &str,
        request: Request<RateLimitRequest>,
    ) -> Result<RateLimitResponse, Status> {
        let mut client = Grpc::with_origin(self.service.clone(), origin());
        Ok(client
            .unary(request, path.parse().expect("a path"), ProstCodec::default())
            .await?
            .into_inner())
    }

    async fn check(&self, descriptors: &[Descriptor]) -> Result<RateLimitResponse, Status> {
        self.call(SHOULD_RATE_LIMIT, request(descriptors, Some(SOON))).await
    }
}

/// Whether a call on this connection succeeds.
async fn is_served(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> bool {
    let Ok(channel) = Channel::over(stream).await else { return false };
    channel.check(&[descriptor("other", "", None)]).await.is_ok()
}

/// Builds a request with a default descriptor cost of 2.
fn request(descriptors: &[Descriptor], timeout: Option<Duration>) -> Request<RateLimitRequest> {
    let mut request = Request::new(RateLimitRequest {
        domain: "shop".into(),
        descriptors: descriptors.into(),
        hits_addend: 2,
        ..Default::default()
    });
    if let Some(timeout) = timeout {
        request.set_timeout(timeout);
    }
    request
}

fn descriptor(key: &str, value: impl Into<Vec<u8>>, hits_addend: Option<u64>) -> Descriptor {
    let entries = vec![Entry { key: key.into(), value: value.into() }];
    Descriptor { entries, hits_addend, ..Default::default() }
}

#[tokio::test]
async fn descriptors_form_one_check_with_separate_statuses() {
    let redis = RedisServer::start().await.unwrap();
    for store in [MEMORY.into(), format!("kind = 'redis'\nurl = '{}'\ntimeout = '2s'", redis.url())]
    {
        let site = Site::new(POLICIES);
        let (node, port) = serve(&site, "deadline = '4s'", &store).await;
        let channel = Channel::to(port).await;
        let descriptors = [
            descriptor("other", "x", None),
            descriptor("user", "ann", None),
            descriptor("team", "red", Some(3)),
            descriptor("trial", "x", None),
        ];
        for code in [Passes, OverLimit] {
            let response = channel.check(&descriptors).await.unwrap();
            let statuses: Vec<_> = response
                .statuses
                .iter()
                .map(|status| (status.code(), status.limit_remaining))
                .collect();
            // Envoy would advertise the shadow limit if its status described it.
            assert_eq!(statuses, [(Passes, 0), (Passes, 8), (code, 2), (Passes, 0)]);
            assert_eq!(
                (response.overall_code(), &response.statuses[0].current_limit),
                (code, &None)
            );
            let tight = RateLimit {
                name: "tight".into(),
                requests_per_unit: 10,
                unit: Unit::Year.into(),
                unit_multiplier: None,
            };
            assert_eq!(response.statuses[1].current_limit, Some(tight));
        }
        // Two descriptors of one caller are charged once.
        for (cost, code) in [(0, Passes), (3, Passes), (3, OverLimit), (1, Passes)] {
            let twice = vec![descriptor("team", "blue", Some(cost)); 2];
            assert_eq!(channel.check(&twice).await.unwrap().overall_code(), code, "{cost}");
        }
        assert_eq!(node.node.used(&[("team", "blue")]).await, Ok(4));
        node.stop().await;
    }
}

#[tokio::test]
async fn resumed_node_skips_abandoned_checks_but_not_reports() {
    let site = Site::new(POLICIES);
    let (node, port) = serve(&site, "", MEMORY).await;
    let channel = Channel::to(port).await;
    channel.check(&[descriptor("other", "x", None)]).await.unwrap();

    child::pause_and_wait(node.process.pid());
    // While the last call waits, the client sends the resets for the others.
    for (team, cost) in [("check", None), ("report", Some(3)), ("last", None)] {
        let mut request = request(&[descriptor("team", team, cost)], Some(SOON));
        request.get_mut().hits_addend = 1;
        let call = channel.call(SHOULD_RATE_LIMIT, request);
        assert!(timeout(Duration::from_millis(200), call).await.is_err());
    }
    child::resume(node.process.pid());

    let used = async |team: &str| node.node.used(&[("team", team)]).await;
    eventually(SOON, "the report is counted", async || {
        ensure(used("report").await? == 3, String::new)
    })
    .await;
    assert_eq!(used("check").await, Ok(0));
}

#[tokio::test]
async fn misconfiguration_errors_and_bad_client_input_is_denied() {
    let site = Site::new(POLICIES);
    let (node, port) = serve(&site, "", MEMORY).await;
    let channel = Channel::to(port).await;
    let red = descriptor("team", "red", None);
    for (descriptors, code, text) in [
        (vec![], Code::InvalidArgument, "expected 1 to 256"),
        (
            vec![red.clone(), Descriptor { is_negative_hits: true, ..red.clone() }],
            Code::Unimplemented,
            "[1].is_negative_hits",
        ),
        (
            vec![Descriptor {
                limit: Some(RateLimitOverride { unit: Unit::Hour.into(), ..Default::default() }),
                ..red
            }],
            Code::Unimplemented,
            "[0].limit",
        ),
    ] {
        let status = channel.check(&descriptors).await.unwrap_err();
        assert!(status.code() == code && status.message().contains(text), "{status}");
    }
    assert_eq!(
        channel.call("/no.Such/Method", request(&[], None)).await.unwrap_err().code(),
        Code::Unimplemented
    );
    let undated = [descriptor("team", "red", None), descriptor("undated", "acme", None)];
    assert_eq!(channel.check(&undated).await.unwrap().overall_code(), OverLimit);
    assert_eq!(node.node.used(&[("team", "red")]).await, Ok(0));
    // Each user has two limits.
    for (users, code) in [(128, Passes), (129, OverLimit)] {
        let many: Vec<_> =
            (0..users).map(|user| descriptor("user", user.to_string(), None)).collect();
        assert_eq!(channel.check(&many).await.unwrap().overall_code(), code);
    }
    for (value, cost, code) in [
        (vec![0xff], 5, Passes),
        (vec![0xff], 1, OverLimit),
        (vec![b'x'], u64::MAX, OverLimit),
        (vec![b'x'; 100_000], 1, Passes),
        (vec![b'x'; 300_000], 1, OverLimit),
    ] {
        let response = channel.check(&[descriptor("team", value, Some(cost))]).await.unwrap();
        assert_eq!(response.overall_code(), code);
    }
    node.stop().await;
}

#[tokio::test]
async fn waits_for_frozen_store_until_grpc_deadline() {
    let site = Site::new(POLICIES);
    let redis = RedisServer::start().await.unwrap();
    let store = format!("kind = 'redis'\nurl = '{}'\ntimeout = '5s'", redis.url());
    let (_node, port) = serve(&site, "deadline = '10s'", &store).await;
    let channel = Channel::to(port).await;
    let ann = [descriptor("user", "ann", Some(0))];
    assert_eq!(channel.check(&ann).await.unwrap().overall_code(), Passes);
    redis.pause().unwrap();
    // A check is shed at half its deadline if earlier calls, which may be background work, have filled the send window.
    for (timeout, millis) in [(None, 7), (Some(Duration::from_millis(200)), 95)] {
        let began = Instant::now();
        let response = channel.call(SHOULD_RATE_LIMIT, request(&ann, timeout)).await.unwrap();
        // The store timeout would only have fired after 5 s.
        assert!((millis..5_000).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
        assert_eq!(response.overall_code(), OverLimit);
    }
}

#[tokio::test]
async fn gateways_take_no_concurrency_slots() {
    let site = Site::new(
        "[[policy]]\nname = 'p'\nkey = ['user']\nlimit = [\
         { name = 'slots', algorithm = 'concurrency', quota = 1, window = '1h' },\
         { name = 'rate', quota = 100, window = '400d' }]",
    );
    let redis = RedisServer::start().await.expect("redis-server");
    for store in [MEMORY.to_owned(), tidegate_tests::site::store_with_long_timeout(&redis.url())] {
        let (served, port) = serve(&site, "deadline = '5s'", &store).await;
        served.node.ready(SOON).await;
        let channel = Channel::to(port).await;
        let through_gateways = async || {
            let headers = [("X-User-ID", "ann")];
            let http = served.node.request(hyper::Method::GET, "/v1/authorize/a", &headers, "");
            let grpc =
                channel.check(&[descriptor("user", "ann", Some(1))]).await.expect("a response");
            [http.await.status == 200, grpc.overall_code == i32::from(Passes)]
        };

        for _ in 0..3 {
            assert_eq!(through_gateways().await, [true; 2]);
        }
        let usages = served.node.usages(&[("user", "ann")]).await.expect("a response");
        assert_eq!([&usages[0]["used"], &usages[1]["used"]], [0, 6]);

        // An application gets the only slot.
        let body = r#"{"attributes":{"user":"ann"}}"#;
        let check = served.node.request(hyper::Method::POST, "/v1/check", &[], body).await;
        assert_eq!(check.status, 200);
        assert_eq!(through_gateways().await, [false; 2]);
        served.stop().await;
    }
}

#[tokio::test]
async fn serves_reflection_and_health() {
    let site = Site::new(POLICIES);
    let (node, port) = serve(&site, "", MEMORY).await;
    let channel = Channel::to(port).await;
    let list = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut reflection = ServerReflectionClient::with_origin(channel.service.clone(), origin());
    let mut responses =
        reflection.server_reflection_info(tokio_stream::once(list)).await.unwrap().into_inner();
    let services = format!("{:?}", responses.message().await);
    for service in ["ratelimit.v3.RateLimitService", "auth.v3.Authorization", "v1.Health"] {
        assert!(services.contains(service), "{services}");
    }

    let mut health = HealthClient::with_origin(channel.service, origin());
    let named = |service: &str| HealthCheckRequest { service: service.into() };
    assert_eq!(
        health.check(named("ratelimit")).await.unwrap().get_ref().status(),
        ServingStatus::Serving
    );
    assert_eq!(health.check(named("other")).await.unwrap_err().code(), Code::NotFound);
    let mut watch = health.watch(named("")).await.unwrap().into_inner();
    node.stop().await;
    for status in [Some(ServingStatus::Serving), Some(ServingStatus::NotServing), None] {
        assert_eq!(watch.message().await.unwrap().map(|response| response.status()), status);
    }
}

#[tokio::test]
async fn connections_have_separate_limit_and_max_age() {
    let site = Site::new(POLICIES);
    let (node, port) =
        serve(&site, "max_connections = 1\ngrpc_connection_age = '4s'", MEMORY).await;
    let channel = Channel::to(port).await;
    channel.check(&[descriptor("other", "", None)]).await.unwrap();
    let mut http = TcpStream::connect(&node.node.http).await.unwrap();
    let mut response = String::new();
    http.write_all(b"GET /check HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n").await.unwrap();
    timeout(SOON, http.read_to_string(&mut response)).await.expect("it is answered").unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    assert_eq!(node.node.metric(r#"tidegate_http_connections{listener="grpc"}"#).await, Ok(1.0));
    timeout(SOON, channel.connection).await.expect("it ends").unwrap().expect("in order");
    eventually(SOON, "its place is free", async || {
        ensure(is_served(dial(port).await).await, String::new)
    })
    .await;
}

#[tokio::test]
async fn client_ca_requires_client_certificate() {
    let site = Site::new(POLICIES);
    let made = rcgen::generate_simple_self_signed(["tidegate".to_owned()]).unwrap();
    site.write("both.pem", &made.cert.pem());
    site.write("both.key", &made.signing_key.serialize_pem());
    let (_node, port) =
        serve(&site, "cert = 'both.pem'\nkey = 'both.key'\nclient_ca = 'both.pem'", MEMORY).await;
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(tidegate_system::certs::crypto_provider());
    let builder =
        builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let known = builder.clone().with_client_auth_cert(vec![made.cert.der().clone()], key).unwrap();
    for (config, is_known) in [(known, true), (builder.with_no_client_auth(), false)] {
        let stream = TlsConnector::from(Arc::new(config))
            .connect("tidegate".try_into().unwrap(), dial(port).await);
        assert_eq!(is_served(stream.await.unwrap()).await, is_known);
    }
    assert!(!is_served(dial(port).await).await);
}

//! Tests over real sockets: peer addresses, large bodies and shutdown.

use tidegate_listener::Connections;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    task::JoinHandle,
};

use super::*;

/// A request served by hyper.
pub(super) const QUERY: &str = "GET /check HTTP/1.1\r\nHost: t\r\n\r\n";
/// A request served by the fast path.
pub(super) const CHECK: &str =
    "POST /v1/check HTTP/1.1\r\nHost: t\r\nContent-Length: 17\r\n\r\n{\"attributes\":{}}";

pub(super) struct HttpTestServer {
    pub(super) address: std::net::SocketAddr,
    pub(super) limiter: Arc<FakeLimiter>,
    stop: oneshot::Sender<()>,
    served: JoinHandle<std::io::Result<()>>,
}

pub(super) async fn start() -> HttpTestServer {
    start_within(Connections::new(100)).await
}

pub(super) async fn start_within(connections: Arc<Connections>) -> HttpTestServer {
    start_with(FakeLimiter::deciding(admitted()), connections).await
}

pub(super) async fn start_with(
    limiter: FakeLimiter,
    connections: Arc<Connections>,
) -> HttpTestServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let limiter = Arc::new(limiter);
    let (stop, stopped) = oneshot::channel::<()>();
    let api = api(limiter.clone());
    let stopped = async move { stopped.await.unwrap() };
    let served = tokio::spawn(crate::api::http::serve(listener.into(), api, connections, stopped));
    HttpTestServer { address, limiter, stop, served }
}

/// Sends a request with `Connection: close` and returns the whole response.
pub(super) async fn send_and_read(server: &HttpTestServer, head: &str, body: &[u8]) -> String {
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let head =
        format!("{head}\r\nHost: t\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(body).await.unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.unwrap();
    reply
}

#[tokio::test]
async fn uses_socket_peer_address() {
    let server = start().await;
    let reply = send_and_read(&server, "GET /v1/authorize/x HTTP/1.1", b"").await;
    assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
    let (asked, _) = server.limiter.asked.lock().pop().unwrap();
    assert_eq!(asked.last().unwrap(), &("ip".to_owned(), "127.0.0.1".to_owned()));

    let head = "GET /v1/authorize/x HTTP/1.1\r\nX-Forwarded-For: 198.51.100.7";
    send_and_read(&server, head, b"").await;
    let (asked, _) = server.limiter.asked.lock().pop().unwrap();
    assert_eq!(asked.last().unwrap().1, "198.51.100.7", "loopback is trusted here");
}

#[tokio::test]
async fn an_oversized_body_gets_a_413_with_its_reason() {
    let server = start().await;
    let reply = send_and_read(&server, "POST /v1/check HTTP/1.1", &vec![b' '; 4 << 20]).await;
    assert!(reply.starts_with("HTTP/1.1 413 Payload Too Large\r\n"), "{reply}");
    assert!(reply.contains("application/problem+json"), "{reply}");
    assert_eq!(*server.limiter.asked.lock(), []);
}

#[tokio::test]
async fn accepts_attributes_up_to_head_limit() {
    let server = start().await;
    let token = "k".repeat(60_000);
    for head in [
        format!("GET /v1/authorize/x HTTP/1.1\r\nX-API-Key: {token}"),
        format!("GET /check?api_key={token} HTTP/1.1"),
        format!("GET /v1/usage?api_key={token} HTTP/1.1"),
    ] {
        let reply = send_and_read(&server, &head, b"").await;
        assert!(!reply.starts_with("HTTP/1.1 4"), "{reply}");
        let (asked, _) = server.limiter.asked.lock().pop().unwrap();
        assert_eq!(asked[0], ("api_key".to_owned(), token.clone()));
    }
    let path = "/p".repeat(30_000);
    send_and_read(&server, &format!("GET /v1/authorize{path} HTTP/1.1"), b"").await;
    let (asked, _) = server.limiter.asked.lock().pop().unwrap();
    assert_eq!(asked[0], ("route".to_owned(), path));
}

#[tokio::test]
async fn advertises_http2_limits() {
    const MAX_CONCURRENT_STREAMS: u16 = 3;
    const INITIAL_WINDOW_SIZE: u16 = 4;
    const MAX_HEADER_LIST_SIZE: u16 = 6;
    let server = start().await;
    let mut client = TcpStream::connect(server.address).await.unwrap();
    // The connection preface and an empty SETTINGS frame.
    client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let mut head = [0; 9];
    client.read_exact(&mut head).await.unwrap();
    assert_eq!(head[3], 4, "the first frame has the settings");
    let mut settings = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
    client.read_exact(&mut settings).await.unwrap();
    let reported: std::collections::BTreeMap<u16, u32> = settings
        .as_chunks::<6>()
        .0
        .iter()
        .map(|s| (u16::from_be_bytes([s[0], s[1]]), u32::from_be_bytes([s[2], s[3], s[4], s[5]])))
        .collect();
    for (setting, value) in [
        (MAX_CONCURRENT_STREAMS, 100),
        (INITIAL_WINDOW_SIZE, 64 << 10),
        (MAX_HEADER_LIST_SIZE, 16 << 10),
    ] {
        assert_eq!(reported.get(&setting), Some(&value), "{reported:?}");
    }
}

#[tokio::test]
async fn shutdown_closes_idle_connections() {
    for request in [QUERY, CHECK] {
        let server = start().await;
        let mut idle = TcpStream::connect(server.address).await.unwrap();
        idle.write_all(request.as_bytes()).await.unwrap();
        let response = read_one_response(&mut idle).await;
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
        server.stop.send(()).unwrap();
        server.served.await.unwrap().unwrap();
        assert!(TcpStream::connect(server.address).await.is_err(), "nobody listens any more");
    }
}

#[tokio::test]
async fn serves_check_that_races_with_shutdown() {
    let server = start().await;
    let mut client = TcpStream::connect(server.address).await.unwrap();
    client.write_all(CHECK.as_bytes()).await.unwrap();
    read_one_response(&mut client).await;
    // The node sees both at once.
    client.write_all(CHECK.as_bytes()).await.unwrap();
    server.stop.send(()).unwrap();
    let response = read_one_response(&mut client).await;
    assert!(response.contains("\r\nconnection: close\r\n"), "{response}");
    server.served.await.unwrap().unwrap();
}

/// A short inspection interval, so that timeouts fire quickly.
pub(super) const QUICK: Duration = Duration::from_millis(200);

#[tokio::test]
async fn incomplete_head_times_out() {
    let connections = Connections::with(QUICK, u64::MAX, 1);
    let server = start_within(connections.clone()).await;
    let mut slow = TcpStream::connect(server.address).await.unwrap();
    slow.write_all(b"GET /check HTTP/1.1\r\nHost: t\r\nX-Slow: ").await.unwrap();
    let mut reply = Vec::new();
    assert_eq!(slow.read_to_end(&mut reply).await.unwrap(), 0, "closed without an answer");
    assert_eq!(connections.stats().stalled, 1);
    // The permit is available to another client.
    let reply = send_and_read(&server, "GET /check HTTP/1.1", b"").await;
    assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
}

/// Reads one response from a keep-alive connection.
pub(super) async fn read_one_response(stream: &mut TcpStream) -> String {
    let mut response = String::new();
    loop {
        let mut some = [0; 4_096];
        let n = stream.read(&mut some).await.unwrap();
        assert_ne!(n, 0, "cut off after {response:?}");
        response.push_str(std::str::from_utf8(&some[..n]).unwrap());
        if let Some((head, body)) = response.split_once("\r\n\r\n") {
            let head = head.to_ascii_lowercase();
            let length = head.split_once("content-length: ").unwrap().1;
            let length: usize = length.split("\r\n").next().unwrap().parse().unwrap();
            if body.len() == length {
                return response;
            }
        }
    }
}

#[tokio::test]
async fn closes_idle_or_trickling_keep_alive_connection() {
    for (request, trickle) in [(QUERY, false), (QUERY, true), (CHECK, false), (CHECK, true)] {
        let connections = Connections::with(QUICK, u64::MAX, 1);
        let server = start_within(connections.clone()).await;
        let mut idle = TcpStream::connect(server.address).await.unwrap();
        for _ in 0..3 {
            idle.write_all(request.as_bytes()).await.unwrap();
            let response = read_one_response(&mut idle).await;
            assert!(
                response.starts_with("HTTP/1.1 200 OK\r\n"),
                "a connection is kept: {response}"
            );
        }
        if trickle {
            idle.write_all(&request.as_bytes()[..1]).await.unwrap();
        }
        let mut rest = Vec::new();
        idle.read_to_end(&mut rest).await.unwrap();
        assert_eq!(connections.stats().stalled, u64::from(trickle));
    }
}

#[tokio::test]
async fn responds_503_over_connection_limit() {
    let connections = Connections::new(2);
    let server = start_within(connections.clone()).await;
    let mut held = Vec::new();
    for n in 1..=2 {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(b"GET /check HTTP/1.1\r\nHost: t\r\n\r\n").await.unwrap();
        stream.read_exact(&mut [0; 15]).await.unwrap();
        assert_eq!(connections.stats().open, n);
        held.push(stream);
    }
    let mut further = TcpStream::connect(server.address).await.unwrap();
    let mut reply = String::new();
    further.read_to_string(&mut reply).await.unwrap();
    assert!(reply.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{reply}");
    assert!(reply.contains("application/problem+json") && reply.contains("too many"), "{reply}");
    assert_eq!(connections.stats().rejected, 1);

    // A client that sends before being accepted also gets the response rather than a reset. There is no await between
    // connecting and sending, so the node sees both at once.
    let mut asking = std::net::TcpStream::connect(server.address).unwrap();
    std::io::Write::write_all(&mut asking, b"GET /check HTTP/1.1\r\nHost: t\r\n\r\n").unwrap();
    asking.set_nonblocking(true).unwrap();
    let mut asking = TcpStream::from_std(asking).unwrap();
    let mut reply = String::new();
    asking.read_to_string(&mut reply).await.expect("no reset");
    assert!(reply.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{reply}");
    assert_eq!(connections.stats().rejected, 2);

    // Existing connections are still served, and closing one frees a permit.
    held[0]
        .write_all(b"GET /check HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut reply = String::new();
    held[0].read_to_string(&mut reply).await.unwrap();
    assert!(reply.contains("HTTP/1.1 200 OK"), "{reply}");
    while connections.stats().open == 2 {
        tokio::task::yield_now().await;
    }
    let reply = send_and_read(&server, "GET /check HTTP/1.1", b"").await;
    assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
}

/// Opens a connection and completes one request on it.
async fn used_connection(server: &HttpTestServer) -> TcpStream {
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(QUERY.as_bytes()).await.unwrap();
    let response = read_one_response(&mut stream).await;
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    stream
}

#[tokio::test]
async fn untrusted_listener_evicts_oldest_idle_connection() {
    let connections = Connections::with(Duration::from_secs(3_600), u64::MAX, 3).allow_untrusted();
    let server = start_within(connections.clone()).await;
    // Once the node sends 100 Continue, this request is in flight.
    let mut busy = TcpStream::connect(server.address).await.unwrap();
    let head =
        "POST /v1/check HTTP/1.1\r\nHost: t\r\nExpect: 100-continue\r\nContent-Length: 17\r\n\r\n";
    busy.write_all(head.as_bytes()).await.unwrap();
    busy.read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()]).await.unwrap();
    let mut oldest = used_connection(&server).await;
    let mut newer = used_connection(&server).await;

    let _newest = used_connection(&server).await;
    assert_eq!(oldest.read_to_end(&mut Vec::new()).await.unwrap(), 0);
    for (stream, rest) in [(&mut busy, r#"{"attributes":{}}"#), (&mut newer, QUERY)] {
        stream.write_all(rest.as_bytes()).await.unwrap();
        assert!(read_one_response(stream).await.starts_with("HTTP/1.1 200 OK\r\n"));
    }
    let stats = connections.stats();
    assert_eq!((stats.open, stats.rejected, stats.stalled), (3, 0, 1));
}

#[tokio::test]
async fn trusted_listener_evicts_only_after_idle_period() {
    let connections = Connections::with(QUICK, u64::MAX, 1);
    let server = start_within(connections.clone()).await;
    let _idle = used_connection(&server).await;
    while send_and_read(&server, "GET /check HTTP/1.1", b"").await.starts_with("HTTP/1.1 503 ") {
        tokio::time::sleep(QUICK / 4).await;
    }
    // The much later idle timeout would not have counted as stalled.
    assert_eq!(connections.stats().stalled, 1);
}

#[tokio::test]
async fn rust_client_parses_responses() {
    let server = start().await;
    let client = tidegate_client::Client::builder()
        .node(format!("http://{}", server.address))
        .timeout(Duration::from_secs(10))
        .build()
        .unwrap();
    let response = client.send_check(&[("api_key", "k")]).await.unwrap();
    assert!(response.allowed);
    assert_eq!(response.decision.remaining, Some(4187));
    assert_eq!(response.decision.limits[0].consistency, None);
    let error = client
        .send_check(tidegate_client::Charge::new(&[("api_key", "k")]).cost(u64::MAX))
        .await
        .unwrap_err();
    let tidegate_client::Error::Rejected(problem) = &error else { panic!("{error:?}") };
    assert_eq!((problem.status, &*problem.errors[0].field), (400, "cost"));
}

//! HTTP/2 clients that try to exhaust the memory for bodies, responses and headers.

use hyper_util::rt::{TokioExecutor, TokioIo};
use tidegate_listener::Connections;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{
    serving::{HttpTestServer, QUICK, send_and_read, start, start_within},
    *,
};

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// An HTTP/2 client that can violate the protocol.
struct RawHttp2Client {
    stream: TcpStream,
    next: u32,
}

impl RawHttp2Client {
    /// Connects with a zero flow control window, so that no response body can be sent.
    async fn connect(server: &HttpTestServer) -> Self {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let initial_window_size = [0, 4, 0, 0, 0, 0];
        let settings = frame(4, 0, 0, &initial_window_size);
        stream
            .write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &settings[..]].concat())
            .await
            .unwrap();
        Self { stream, next: 1 }
    }

    /// Sends a `POST`. If `body` is `None`, the stream is left open.
    async fn post(&mut self, path: &str, body: Option<&[u8]>) -> std::io::Result<()> {
        let fields =
            [(":method", "POST"), (":path", path), (":scheme", "http"), (":authority", "t")];
        let head: Vec<u8> = fields.iter().flat_map(|(name, value)| literal(name, value)).collect();
        let mut frames = frame(1, END_HEADERS, self.next, &head);
        let mut parts = body.unwrap_or_default().chunks(16 << 10).peekable();
        while let Some(part) = parts.next() {
            let flags = if parts.peek().is_none() { END_STREAM } else { 0 };
            frames.extend(frame(0, flags, self.next, part));
        }
        self.next += 2;
        self.stream.write_all(&frames).await
    }

    /// Reads until the node closes the connection.
    async fn closed(mut self) {
        let mut rest = Vec::new();
        // A reset ends it too.
        let _ = self.stream.read_to_end(&mut rest).await;
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes an HPACK literal field without indexing or Huffman coding.
fn literal(name: &str, value: &str) -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    [vec![0], text(name), text(value)].concat()
}

fn batch(checks: usize) -> Vec<u8> {
    let checks = vec![r#"{"attributes":{"api_key":"k"}}"#; checks].join(",");
    format!(r#"{{"checks":[{checks}]}}"#).into_bytes()
}

async fn honest_requests_pass(server: &HttpTestServer) {
    let check = send_and_read(server, "POST /v1/check HTTP/1.1", br#"{"attributes":{}}"#).await;
    assert!(check.starts_with("HTTP/1.1 200 OK\r\n"), "{check}");
    let response = send_and_read(server, "POST /v1/check/batch HTTP/1.1", &batch(1_000)).await;
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    assert!(response.ends_with("]}]}"), "it is whole");
}

#[tokio::test]
async fn unsent_bodies_consume_no_budget() {
    let server = start().await;
    let mut attackers = Vec::new();
    for _ in 0..11 {
        let mut outsider = RawHttp2Client::connect(&server).await;
        for n in 0..100 {
            let path = if n % 2 == 0 { "/v1/check" } else { "/v1/check/batch" };
            outsider.post(path, None).await.unwrap();
        }
        attackers.push(outsider);
    }
    // A ping ACK proves that the node has read the earlier frames.
    for outsider in &mut attackers {
        outsider.stream.write_all(&frame(6, 0, 0, b"finished")).await.unwrap();
        let mut seen = Vec::new();
        while !seen.ends_with(b"finished") {
            assert_ne!(outsider.stream.read_buf(&mut seen).await.unwrap(), 0, "closed");
        }
    }
    honest_requests_pass(&server).await;
}

#[tokio::test]
async fn closes_http2_client_that_does_not_read() {
    let connections = Connections::with(QUICK, u64::MAX, 100);
    let server = start_within(connections.clone()).await;
    let mut outsider = RawHttp2Client::connect(&server).await;
    outsider.post("/v1/check", Some(br#"{"attributes":{}}"#)).await.unwrap();
    outsider.closed().await;
    assert_eq!(connections.stats().stalled, 1);
}

#[tokio::test]
async fn sheds_connections_with_unread_responses() {
    // Inspections never run here, so only the pending response limit closes connections.
    let connections = Connections::with(Duration::from_secs(3_600), 4 << 20, 1_000);
    let server = start_within(connections.clone()).await;
    let mut attackers = Vec::new();
    let batch = batch(1_000);
    while connections.stats().stalled < 20 {
        let mut outsider = RawHttp2Client::connect(&server).await;
        // Any more would exceed the initial connection window.
        for _ in 0..2 {
            // It may be closed already.
            let _ = outsider.post("/v1/check/batch", Some(&batch)).await;
        }
        attackers.push(outsider);
        honest_requests_pass(&server).await;
    }
    attackers.remove(0).closed().await;
    let open = connections.stats().open;
    assert!(open <= 8, "{open} connections hold answers");
}

#[tokio::test]
async fn rejects_more_than_100_header_fields() {
    let server = start().await;
    let stream = TokioIo::new(TcpStream::connect(server.address).await.unwrap());
    let (mut client, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    for (fields, status) in [(100, 200), (101, 431)] {
        let mut request = Request::get(format!("http://{}/check", server.address));
        for n in 0..fields {
            request = request.header(format!("x-{n}"), "");
        }
        let request = request.body(http_body_util::Empty::<bytes::Bytes>::new()).unwrap();
        assert_eq!(client.send_request(request).await.unwrap().status(), status);
    }
}

#[tokio::test]
async fn client_can_finish_sending_a_rejected_request() {
    let server = start().await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let headers = "a: b\r\n".repeat(200);
    let head = format!("GET /v1/authorize HTTP/1.1\r\n{headers}");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 431"), "{response}");

    // A closed socket would respond to the first write with a reset, failing the later ones.
    for _ in 0..20 {
        stream.write_all(headers.as_bytes()).await.unwrap();
    }
}

#[tokio::test]
async fn rejects_browser_posts_except_to_authorize() {
    let server = start().await;
    let status = async |path: &str| {
        // An ordinary request that would otherwise qualify for the fast path.
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: t\r\nOrigin: http://t\r\nContent-Length: 17\r\n\r\n{{\"attributes\":{{}}}}"
        );
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut line = [0; 12];
        stream.read_exact(&mut line).await.unwrap();
        String::from_utf8_lossy(&line).into_owned()
    };
    for path in ["/v1/refund", "/v1/settle", "/v1/reserve", "/v1/check", "/v1/check/batch"] {
        assert_eq!(status(path).await, "HTTP/1.1 403", "{path}");
    }
    assert_eq!(*server.limiter.asked.lock(), []);
    assert_eq!(status("/v1/authorize/login").await, "HTTP/1.1 200");
    let reply =
        send_and_read(&server, "POST /v1/authorize/login HTTP/1.1\r\nOrigin: http://t", b"").await;
    assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
}

#[tokio::test]
async fn rejects_connect_method() {
    let server = start().await;
    let reply = send_and_read(&server, "CONNECT /v1/authorize/ HTTP/1.1", b"").await;
    assert!(reply.starts_with("HTTP/1.1 405 Method Not Allowed\r\n"), "{reply}");
    assert!(reply.contains("application/problem+json"), "{reply}");
    assert_eq!(*server.limiter.asked.lock(), []);
}

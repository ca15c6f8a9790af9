//! Tests for TLS, Unix sockets and health checks on the client listener.

use std::{fs, future::pending, io, os::unix::net::UnixListener, path::Path};

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use tempfile::TempDir;
use tidegate_client::{Certificates, Client, ClientBuilder, Error};
use tidegate_listener::{Connections, ListenTls, Listener, ServerTls};
use tokio::{
    io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UnixStream},
    time::{sleep, timeout},
};
use tokio_rustls::TlsConnector;

use super::{
    serving::{CHECK, QUICK},
    *,
};

/// Serves checks on this listener for as long as the test runs.
fn serve(listener: Listener, connections: Arc<Connections>) -> Arc<FakeLimiter> {
    serve_with(FakeLimiter::deciding(admitted()), listener, connections)
}

fn serve_with(
    limiter: FakeLimiter,
    listener: Listener,
    connections: Arc<Connections>,
) -> Arc<FakeLimiter> {
    let limiter = Arc::new(limiter);
    let api = api(limiter.clone());
    tokio::spawn(crate::api::http::serve(listener, api, connections, pending()));
    limiter
}

/// Writes and returns a self-signed certificate for 127.0.0.1.
fn new_certificate(home: &Path, name: &str) -> String {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(home.join(format!("{name}.pem")), made.cert.pem()).unwrap();
    fs::write(home.join(format!("{name}.key")), made.signing_key.serialize_pem()).unwrap();
    made.cert.pem()
}

struct TlsServer {
    home: TempDir,
    url: String,
    address: std::net::SocketAddr,
    certificate: String,
    tls: Arc<ServerTls>,
}

async fn tls_server(connections: Arc<Connections>, client_ca: Option<&str>) -> TlsServer {
    let home = tempfile::tempdir().unwrap();
    let certificate = new_certificate(home.path(), "node");
    let client_ca = client_ca.map(|pem| {
        fs::write(home.path().join("clients.pem"), pem).unwrap();
        home.path().join("clients.pem")
    });
    let cert = home.path().join("node.pem");
    let key = home.path().join("node.key");
    let tls = Arc::new(ServerTls::read(&ListenTls::new(cert, key, client_ca)).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    serve(Listener::tcp(listener, Some(Arc::clone(&tls))), connections);
    TlsServer { home, url: format!("https://{address}"), address, certificate, tls }
}

/// A client that trusts this certificate.
fn client(url: &str, ca: &str) -> Client {
    let certificates = Certificates { ca: Some(ca.as_bytes()), client: None };
    builder(url).certificates(certificates).build().unwrap()
}

fn builder<'a>(url: &str) -> ClientBuilder<'a> {
    let timeout = Duration::from_secs(10);
    Client::builder().node(url).timeout(timeout).connect_timeout(timeout)
}

#[tokio::test]
async fn serves_https_across_certificate_reload() {
    let server = tls_server(Connections::new(10), None).await;
    let old = server.certificate;
    assert!(client(&server.url, &old).send_check(&[]).await.unwrap().allowed);
    let outsider = builder(&server.url).build().unwrap().send_check(&[]).await;
    assert!(matches!(outsider, Err(Error::Unreachable { .. })), "{outsider:?}");

    assert!(!server.tls.reload().unwrap());
    let new = new_certificate(server.home.path(), "node");
    assert!(server.tls.reload().unwrap());
    assert!(client(&server.url, &new).send_check(&[]).await.unwrap().allowed);
    assert!(client(&server.url, &old).send_check(&[]).await.is_err());

    fs::write(server.home.path().join("node.key"), "no key").unwrap();
    let wrong = server.tls.reload().unwrap_err().to_string();
    assert!(wrong.contains("listen.key") && wrong.contains("node.key"), "{wrong}");
    assert!(client(&server.url, &new).send_check(&[]).await.unwrap().allowed);
}

#[tokio::test]
async fn requires_client_certificate_if_configured() {
    let clients = tempfile::tempdir().unwrap();
    let certificate = new_certificate(clients.path(), "client");
    let key = fs::read(clients.path().join("client.key")).unwrap();
    let server = tls_server(Connections::new(10), Some(&certificate)).await;
    assert!(client(&server.url, &server.certificate).send_check(&[]).await.is_err());
    let certificates = Certificates {
        ca: Some(server.certificate.as_bytes()),
        client: Some((certificate.as_bytes(), &key)),
    };
    let client = builder(&server.url).certificates(certificates).build().unwrap();
    assert!(client.send_check(&[]).await.unwrap().allowed);
    let client = builder(&server.url).certificates(certificates).http2().build().unwrap();
    assert!(client.send_check(&[]).await.unwrap().allowed);
}

#[tokio::test]
async fn stalled_handshake_times_out_without_blocking_others() {
    let connections = Connections::with(QUICK, u64::MAX, 2);
    let server = tls_server(connections.clone(), None).await;
    let mut silent = TcpStream::connect(server.address).await.unwrap();
    assert!(client(&server.url, &server.certificate).send_check(&[]).await.unwrap().allowed);
    assert_eq!(silent.read_to_end(&mut Vec::new()).await.unwrap(), 0);
    assert_eq!(connections.stats().stalled, 1);
}

/// Returns a limiter whose responses exceed the socket buffer.
fn long_responses() -> FakeLimiter {
    let limits = vec![limit("burst", 10, Micros::from_secs(1), Scope::Region)];
    let policy = policy(&"p".repeat(8 << 20), limits);
    let limits = vec![verdict(&policy, 0, 1, Micros::from_millis(400))];
    let mut decision = admitted();
    decision.binding = Some(0);
    decision.limits = limits;
    FakeLimiter::deciding(decision)
}

/// Sends a check without reading the response, and waits for the node to disconnect.
async fn read_nothing(mut client: impl AsyncWrite + Unpin, connections: &Connections) {
    client.write_all(CHECK.as_bytes()).await.unwrap();
    client.flush().await.unwrap();
    let closed = async {
        while connections.stats().stalled == 0 {
            sleep(QUICK / 10).await;
        }
    };
    timeout(50 * QUICK, closed).await.expect("the client loses its place");
}

#[tokio::test]
async fn disconnects_client_that_does_not_read() {
    let connections = Connections::with(QUICK, u64::MAX, 1);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    serve_with(long_responses(), listener.into(), Arc::clone(&connections));
    read_nothing(TcpStream::connect(address).await.unwrap(), &connections).await;

    let home = tempfile::tempdir().unwrap();
    let certificate = new_certificate(home.path(), "node");
    let cert = home.path().join("node.pem");
    let key = home.path().join("node.key");
    let tls = Arc::new(ServerTls::read(&ListenTls::new(cert, key, None)).unwrap());
    let connections = Connections::with(QUICK, u64::MAX, 1);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    serve_with(long_responses(), Listener::tcp(listener, Some(tls)), Arc::clone(&connections));
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(tidegate_system::certs::crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect(address).await.unwrap();
    let connector = TlsConnector::from(Arc::new(config));
    let client = connector.connect("127.0.0.1".try_into().unwrap(), stream).await.unwrap();
    read_nothing(client, &connections).await;
}

#[tokio::test]
async fn serves_unix_socket() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("http.sock");
    // A process that dies leaves its file behind.
    drop(UnixListener::bind(&path).unwrap());
    let listener = Listener::unix(&path).await.unwrap();
    let in_use = Listener::unix(&path).await.unwrap_err();
    assert_eq!(in_use.kind(), io::ErrorKind::AddrInUse);

    let limiter = serve(listener, Connections::new(10));
    let mut stream = UnixStream::connect(&path).await.unwrap();
    let request = "GET /v1/authorize/x HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.unwrap();
    assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
    let (asked, _) = limiter.asked.lock().pop().unwrap();
    assert!(asked.contains(&("ip".to_owned(), "0.0.0.0".to_owned())), "{asked:?}");

    let other = home.path().join("file");
    fs::write(&other, "text").unwrap();
    assert!(Listener::unix(&other).await.is_err());
    assert_eq!(fs::read_to_string(&other).unwrap(), "text", "no other file is replaced");
}

#[tokio::test]
async fn serves_health_checks_if_enabled() {
    let limiter = || Arc::new(FakeLimiter::deciding(admitted()));
    let without = service(api(limiter()));
    assert_eq!(get(&without, "/healthz").await.problem(), (404, vec![]));
    for (is_ready, status, body) in [(true, 200, "ready\n"), (false, 503, "not ready\n")] {
        let is_ready: IsReady = Arc::new(move || is_ready);
        let api = Api { is_ready: Some(is_ready), ..api(limiter()) };
        let front = service(api);
        assert_eq!(get(&front, "/healthz").await.status, 200);
        let reply = get(&front, "/readyz").await;
        assert_eq!((reply.status.as_u16(), &*reply.body), (status, body));
        assert_eq!(post(&front, "/readyz", "").await.problem(), (405, vec![]));
        assert_eq!(get(&front, "/unknown").await.problem(), (404, vec![]));
    }
}

//! Connections to other gRPC servers: the management server for xDS, and etcd.

use std::{error::Error, sync::Arc, time::Duration};

use axum::{
    body::Body,
    http::{
        HeaderMap, HeaderValue, Method, Request, StatusCode, Uri,
        header::{CONTENT_TYPE, TE},
        uri::Authority,
    },
};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::{
    Response,
    body::Incoming,
    client::conn::http2::{Builder, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::ServerName;
use tidegate_system::{
    client_tls::{ClientTls, tls_config},
    sanitize::sanitize,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task, time,
};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::call::{MEDIA_TYPE, PREFIX_BYTES};

pub use super::call::{decode, encode};

/// How long a connection may take to open, with its handshakes.
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// How often a silent connection is tested. Servers in Go close a connection with two pings in five minutes.
const PING_EVERY: Duration = Duration::from_secs(310);

/// An open connection in HTTP/2.
pub struct GrpcConnection {
    /// Sends calls.
    pub sender: SendRequest<Body>,
    /// Drives the connection.
    _task: AbortOnDropHandle<()>,
}

/// A server, and how to connect to it.
#[derive(Debug, Clone)]
pub struct GrpcTarget {
    /// Its host and port.
    pub server: Authority,
    /// `None`: plain text.
    pub tls: Option<ClientTls>,
}

impl GrpcTarget {
    /// Connects to the server. Certificates are read anew, so that they can be replaced.
    pub async fn connect(&self) -> Result<GrpcConnection, String> {
        let address = self.server.as_str();
        let connect = async {
            let stream = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
            stream.set_nodelay(true).map_err(|error| error.to_string())?;
            let Some(tls) = self.tls.clone() else { return handshake(stream).await };
            let host = self.server.host().trim_matches(['[', ']']).to_owned();
            let name = tls.server_name.clone().map_or_else(|| ServerName::try_from(host), Ok);
            let name = name.map_err(|error| error.to_string())?;
            let connector = task::spawn_blocking(move || connector(&tls)).await;
            let stream = connector.map_err(|error| error.to_string())??.connect(name, stream).await;
            handshake(stream.map_err(|error| format!("TLS failed: {error}"))?).await
        };
        let connected = time::timeout(CONNECT_MAX, Box::pin(connect)).await;
        connected.unwrap_or_else(|_| Err(format!("no connection within {CONNECT_MAX:?}")))
    }

    /// A call of the method with this path.
    pub fn request(&self, path: &'static str, body: Body) -> Request<Body> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let uri = Uri::builder().scheme(scheme).authority(self.server.clone()).path_and_query(path);
        let mut request = Request::new(body);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri.build().expect("its parts are valid");
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
        request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        request
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<GrpcConnection, String> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.timer(TokioTimer::new()).keep_alive_interval(PING_EVERY);
    let opened = builder.handshake(TokioIo::new(stream)).await;
    let (sender, connection) = opened.map_err(|error| with_causes(&error))?;
    // Its calls report the error.
    let task = AbortOnDropHandle::new(tokio::spawn(async { drop(connection.await) }));
    Ok(GrpcConnection { sender, _task: task })
}

/// Reads the files for TLS with HTTP/2. An error names the variable.
pub fn connector(tls: &ClientTls) -> Result<TlsConnector, String> {
    let mut config = tls_config(tls)?;
    config.alpn_protocols = vec![b"h2".into()];
    Ok(Arc::new(config).into())
}

/// The status of a call whose connection has failed.
pub fn broken(error: &hyper::Error) -> Status {
    Status::unavailable(with_causes(error))
}

/// The text of an error with its causes: that of hyper alone does not name the cause.
fn with_causes(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", with_causes(cause)),
        None => sanitize(&error.to_string()),
    }
}

/// The messages of a response.
pub struct ResponseMessages {
    body: Incoming,
    received: BytesMut,
    bytes_max: usize,
}

impl ResponseMessages {
    /// Reads messages of at most `bytes_max` each. Fails if the head of the response has an error.
    pub fn new(response: Response<Incoming>, bytes_max: usize) -> Result<Self, Status> {
        if response.status() != StatusCode::OK {
            return Err(Status::unavailable(format!("HTTP status {}", response.status())));
        }
        require_ok(response.headers())?;
        Ok(Self { body: response.into_body(), received: BytesMut::new(), bytes_max })
    }

    /// The next message with its prefix, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some([_, length @ ..]) = self.received.first_chunk::<PREFIX_BYTES>() {
                let length = u32::from_be_bytes(*length) as usize;
                if length > self.bytes_max {
                    let message = format!("a message has more than {} bytes", self.bytes_max);
                    return Err(Status::resource_exhausted(message));
                }
                if self.received.len() >= PREFIX_BYTES + length {
                    return Ok(Some(self.received.split_to(PREFIX_BYTES + length).freeze()));
                }
            }
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            let frame = frame.map_err(|error| broken(&error))?;
            frame.trailers_ref().map_or(Ok(()), require_ok)?;
            self.received.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        }
    }

    /// The only message of a response, with its prefix.
    pub async fn only(mut self) -> Result<Bytes, Status> {
        // A response that is dropped before its end would reset its stream.
        match (self.next().await?, self.next().await?) {
            (Some(message), None) => Ok(message),
            _ => Err(Status::unavailable("expected exactly one message in the response")),
        }
    }
}

fn require_ok(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(
        Ok(()),
        |status| {
            // Without the other headers.
            Err(Status::new(status.code(), status.message()))
        },
    )
}

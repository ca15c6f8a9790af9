//! Tonic clients for xDS and etcd, over [the node's TLS settings](crate::client_tls).

use std::{error::Error, iter, sync::Arc, time::Duration};

use hyper::http::uri::Authority;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::{net::TcpStream, task, time};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tonic::{Status, client::Grpc, transport::Channel};
use tower::{BoxError, service_fn};

use crate::{
    client_tls::{ClientTls, tls_config},
    sanitize::sanitize,
};

/// Includes the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Go servers close a connection that pings twice within five minutes.
const PING_INTERVAL: Duration = Duration::from_secs(310);

/// Creates a client that connects on its first call, in plaintext if `tls` is `None`.
///
/// Each connection rereads the certificates, so they can be rotated.
pub fn lazy(server: Authority, tls: Option<ClientTls>) -> Grpc<Channel> {
    let uri = |scheme| format!("{scheme}://{server}").parse().expect("the authority is valid");
    // Only the origin says `https`, or tonic would want to do the handshake itself.
    let endpoint = Channel::builder(uri("http"))
        .origin(uri(if tls.is_some() { "https" } else { "http" }))
        .http2_keep_alive_interval(PING_INTERVAL);

    let connector = service_fn(move |_| {
        let connecting = Box::pin(connect(server.clone(), tls.clone()));
        async move {
            match time::timeout(CONNECT_TIMEOUT, connecting).await {
                Ok(stream) => stream.map(TokioIo::new),
                Err(_) => Err(format!("no connection within {CONNECT_TIMEOUT:?}").into()),
            }
        }
    });
    Grpc::new(endpoint.connect_with_connector_lazy(connector))
}

async fn connect(
    server: Authority,
    tls: Option<ClientTls>,
) -> Result<Either<TcpStream, TlsStream<TcpStream>>, BoxError> {
    let stream = TcpStream::connect(server.as_str()).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Either::Left(stream)) };

    let host = server.host().trim_matches(['[', ']']).to_owned();
    let name = tls.server_name.clone().map_or_else(|| ServerName::try_from(host), Ok)?;
    let mut config = task::spawn_blocking(move || tls_config(&tls)).await??;
    config.alpn_protocols = vec![b"h2".into()];

    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    Ok(Either::Right(stream.map_err(|error| format!("TLS failed: {error}"))?))
}

/// Describes a failed call for the log. Adds the root cause, since tonic's message may be just "transport error".
pub fn describe(status: &Status) -> String {
    let message = status.message();
    let root_cause = iter::successors(status.source(), |&error| Error::source(error)).last();
    match root_cause.map(ToString::to_string) {
        Some(cause) if !message.contains(&cause) => sanitize(&format!("{message}: {cause}")),
        _ => sanitize(message),
    }
}

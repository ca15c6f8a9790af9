//! HTTP connections to one node.

use std::{collections::VecDeque, error::Error as _, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Request, Response, http::Extensions};
use hyper_util::{
    client::legacy::{
        Client, Error as HttpError,
        connect::{CaptureConnection, capture_connection},
    },
    rt::{TokioExecutor, TokioTimer},
};
use tokio::{
    net::TcpSocket,
    runtime::{self, Handle},
    select,
};

use super::{NodeSettings, NodeUrl};
use crate::{
    call::Call,
    connector::{Connector, ShutdownHandle},
    error::{Error, is_resource_exhaustion, root_cause},
    sync::{Mutex, lock},
    timer::sleep_excluding_stalls,
};

/// The response to the largest batch is about 5 MB.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Shorter than the node's idle timeout, so that the client closes first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of runtimes for which connections are kept. The oldest is evicted first.
const MAX_RUNTIMES: usize = 256;

type HttpClient = Client<Connector, Full<Bytes>>;
pub(super) type HttpResult = Result<Response<Bytes>, Error>;

#[derive(Debug)]
pub(super) struct ConnectionPool {
    /// The node's name in errors.
    name: String,
    url: Arc<NodeUrl>,
    connector: Connector,
    settings: NodeSettings,
    /// A connection is driven by the runtime that opened it. If runtimes shared connections, one
    /// that is blocked or idle would look like a frozen node to the others.
    clients: Mutex<VecDeque<(runtime::Id, HttpClient)>>,
}

/// A request in flight.
pub(super) struct PendingResponse {
    pool: Arc<ConnectionPool>,
    connection: CaptureConnection,
    response: Pin<Box<dyn Future<Output = HttpResult> + Send>>,
}

impl ConnectionPool {
    pub(super) fn new(
        name: String,
        url: Arc<NodeUrl>,
        connector: Connector,
        settings: NodeSettings,
    ) -> Arc<Self> {
        Arc::new(Self { name, url, connector, settings, clients: Mutex::default() })
    }

    pub(super) fn send(self: &Arc<Self>, call: Call) -> PendingResponse {
        let mut request = self.url.request(&call);
        let connection = capture_connection(&mut request);
        let response = Box::pin(Arc::clone(self).round_trip(request, call));
        PendingResponse { pool: Arc::clone(self), connection, response }
    }

    async fn round_trip(self: Arc<Self>, request: Request<Full<Bytes>>, call: Call) -> HttpResult {
        let client = self.client();
        let response = match client.request(request).await {
            // The node closes a new connection if this process stalls for too long before using it.
            Err(error) if was_never_written(&error) => {
                client.request(self.url.request(&call)).await
            }
            result => result,
        };

        let (head, body) = response.map_err(|error| self.classify(&error))?.into_parts();
        match Limited::new(body, MAX_RESPONSE_BYTES).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) => {
                Err(Error::Interrupted { url: self.name.clone(), reason: root_cause(&*error) })
            }
        }
    }

    /// Returns the HTTP client of the current runtime.
    fn client(&self) -> HttpClient {
        let runtime = Handle::current().id();
        let mut clients = lock(&self.clients);
        if let Some((_, client)) = clients.iter().find(|(id, _)| *id == runtime) {
            return client.clone();
        }

        let mut builder = Client::builder(TokioExecutor::new());
        builder
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            // Both of the node's lanes use this pool.
            .pool_max_idle_per_host(2 * self.settings.max_connections);
        #[cfg(feature = "http2")]
        builder.http2_only(self.settings.http2);
        let client = builder.build(self.connector.clone());

        clients.push_front((runtime, client.clone()));
        clients.truncate(MAX_RUNTIMES);
        client
    }

    fn classify(&self, error: &HttpError) -> Error {
        let url = self.name.clone();
        let reason = root_cause(error);
        if !error.is_connect() {
            return Error::Interrupted { url, reason };
        }

        // A resolver that runs out of file descriptors reports an unknown name instead.
        let is_local = is_resource_exhaustion(error)
            || TcpSocket::new_v4().is_err_and(|error| is_resource_exhaustion(&error));
        if is_local { Error::Overloaded { reason } } else { Error::Unreachable { url, reason } }
    }
}

impl PendingResponse {
    /// Half-closes the connection, so that the node skips a check that it has not started, but can
    /// still respond to one that it has. If that is impossible, it aborts the request and returns `None`.
    pub(super) fn abandon(self) -> Option<Self> {
        // Other requests share an HTTP/2 connection.
        if self.pool.settings.http2 {
            return None;
        }

        let mut extras = Extensions::new();
        if let Some(connected) = &*self.connection.connection_metadata() {
            connected.poison();
            connected.get_extras(&mut extras);
        }
        extras.get::<ShutdownHandle>()?.half_close().then_some(self)
    }

    /// Waits for the whole response. May be called again only after [`Error::TimedOut`].
    pub(super) async fn wait(&mut self, timeout: Duration) -> HttpResult {
        let expiry = async {
            // The connector has its own timeout.
            self.connection.wait_for_connection_metadata().await;
            sleep_excluding_stalls(timeout).await;
        };
        select! {
            biased;
            result = &mut self.response => result,
            () = expiry => {
                // The idle connections may be dead too, and each would cost a request to find out.
                lock(&self.pool.clients).clear();
                Err(Error::TimedOut { url: self.pool.name.clone(), after: timeout })
            }
        }
    }
}

fn was_never_written(error: &HttpError) -> bool {
    error.source().and_then(|cause| cause.downcast_ref()).is_some_and(hyper::Error::is_canceled)
}

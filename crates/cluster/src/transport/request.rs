//! Request-response calls to peers, each on a bidirectional stream. Used for admin queries, never for checks.

use std::{sync::Arc, time::Duration};

use quinn::{RecvStream, SendStream};
use tidegate_core::ids::{Incarnation, NodeId};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{MAX_FRAME_BYTES, Transport, TransportInner, connection::PeerConnection};

/// Maximum in-flight requests per peer.
pub(super) const MAX_REQUESTS: u32 = 64;
/// Capacity of the incoming request queue, shared by all peers.
const MAX_WAITING: usize = 256;
/// The longest response, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// How long a request may hold its stream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Frames have the priority 0, so they never wait behind a long response.
const REQUEST_PRIORITY: i32 = -1;

/// A request that a peer has sent.
#[derive(Debug)]
pub struct PeerRequest {
    /// The sender.
    pub from: Incarnation,
    /// At most [`MAX_FRAME_BYTES`] bytes.
    pub bytes: Vec<u8>,
    /// Takes the response, of at most 64 MiB. If this is dropped, the request fails.
    pub response: oneshot::Sender<Vec<u8>>,
}

/// The reason that a request to a peer got no response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// There is no connection to the peer.
    #[error("the connection has ended")]
    Disconnected,
    /// The stream could not be opened.
    #[error(transparent)]
    Open(#[from] quinn::ConnectionError),
    /// The request could not be sent.
    #[error(transparent)]
    Write(#[from] quinn::WriteError),
    /// The response was truncated or exceeded 64 MiB.
    #[error(transparent)]
    Read(#[from] quinn::ReadToEndError),
    /// The peer closed the stream without responding.
    #[error("{0} sent no response")]
    NoResponse(NodeId),
}

impl Transport {
    /// Sends a request to a peer and waits for the response.
    ///
    /// Callers should apply a timeout and keep polling, because an unread response uses up the flow control window that
    /// frames share.
    pub async fn request(&self, to: &Incarnation, bytes: &[u8]) -> Result<Vec<u8>, RequestError> {
        let link = self.inner.usable_link(to).ok_or(RequestError::Disconnected)?;
        let (mut send, mut recv) = link.connection.open_bi().await?;
        send.write_all(bytes).await?;
        // Fails only if the stream was finished before.
        let _ = send.finish();
        let response = recv.read_to_end(MAX_RESPONSE_BYTES).await?;
        if response.is_empty() {
            Err(RequestError::NoResponse(to.id.clone()))
        } else {
            Ok(response)
        }
    }

    /// Subscribes to incoming requests, replacing any previous subscriber.
    pub fn requests(&self) -> mpsc::Receiver<PeerRequest> {
        let (sender, receiver) = mpsc::channel(MAX_WAITING);
        *self.inner.requests.lock() = Some(sender);
        receiver
    }
}

/// Reads a request, and writes its response. After any failure, the stream ends without one.
pub(super) async fn serve(
    inner: Arc<TransportInner>,
    link: Arc<PeerConnection>,
    (mut send, mut recv): (SendStream, RecvStream),
) {
    let steps = async {
        let bytes = recv.read_to_end(MAX_FRAME_BYTES).await.ok()?;
        let (response, response_rx) = oneshot::channel();
        let from = link.incarnation.clone();
        inner.requests.lock().as_ref()?.try_send(PeerRequest { from, bytes, response }).ok()?;
        send.set_priority(REQUEST_PRIORITY).ok()?;
        let response = response_rx.await.ok().filter(|_| inner.may_use(&link))?;
        send.write_chunk(response.into()).await.ok()
    };
    if timeout(REQUEST_TIMEOUT, steps).await.is_err() {
        // Dropping the stream would finish it, making a partial response look complete.
        let _ = send.reset(0_u32.into());
    }
}

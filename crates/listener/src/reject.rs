//! Responds with 503 to clients over the connection limit.
//!
//! Closing a socket with unread data resets it, which can discard a response that the client has already received.
//! Rejected connections are therefore drained briefly before closing (a lingering close).

use std::{
    io,
    sync::{Arc, LazyLock},
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink},
    sync::Semaphore,
    time,
};

use super::socket::{AcceptedStream, ByteStream};

/// The maximum number of rejected connections lingering per listener. Any more are closed immediately, and may see a
/// reset instead of the response.
pub const MAX_LINGERING: usize = 64;
/// How long a rejected connection may linger.
const MAX_LINGER: Duration = Duration::from_secs(2);
/// How much to drain: enough for a head and the largest check body.
const MAX_BYTES: usize = 64 << 10;

/// The response to a client over the connection limit.
static RESPONSE: LazyLock<String> = LazyLock::new(|| {
    const BODY: &str = "{\"type\":\"about:blank\",\"title\":\"Service Unavailable\",\"status\":503,\
         \"detail\":\"too many connections are open already\",\"errors\":[]}";
    format!(
        "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/problem+json\r\n\
         retry-after: 1\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{BODY}",
        BODY.len()
    )
});

/// Rejects clients over a listener's connection limit.
#[derive(Debug, Clone)]
pub(super) struct OverflowResponder {
    permits: Arc<Semaphore>,
    max_linger: Duration,
}

impl OverflowResponder {
    pub(super) fn new() -> Self {
        Self::with_linger(MAX_LINGER)
    }

    fn with_linger(max_linger: Duration) -> Self {
        Self { permits: Arc::new(Semaphore::new(MAX_LINGERING)), max_linger }
    }

    /// Sends a 503 and closes the connection, without blocking.
    pub(super) fn reject(&self, stream: AcceptedStream) {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            // Best effort: a new socket's buffer almost always has space for a short response.
            let _ = stream.write_at_once(RESPONSE.as_bytes());
            return;
        };
        let parting = time::timeout(self.max_linger, linger_close(stream.into_bytes()));
        tokio::spawn(async move {
            // Client connection errors are not actionable here.
            let _ = parting.await;
            drop(permit);
        });
    }
}

/// Sends the response, then drains the stream until EOF or the byte limit.
async fn linger_close(mut stream: Box<dyn ByteStream>) -> io::Result<()> {
    stream.write_all(RESPONSE.as_bytes()).await?;
    stream.shutdown().await?;
    copy(&mut stream.take(MAX_BYTES as u64), &mut sink()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::{
        net::{TcpListener, TcpStream},
        task::yield_now,
    };

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Returns the client and server ends of a connection.
    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    async fn until_all_left(rejections: &OverflowResponder) {
        let left = async {
            while rejections.permits.available_permits() < MAX_LINGERING {
                yield_now().await;
            }
        };
        time::timeout(TIMEOUT, left).await.expect("all places are free in time");
    }

    #[tokio::test]
    async fn rejected_client_gets_503_and_clean_close() {
        let rejections = OverflowResponder::new();
        let (mut client, ours) = pair().await;
        // This request arrives before the response and is never parsed.
        client.write_all(&[b'x'; 20_000]).await.unwrap();
        ours.readable().await.unwrap();
        rejections.reject(AcceptedStream::Tcp(ours));
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("no reset");
        assert_eq!(response, *RESPONSE);
        drop(client);
        until_all_left(&rejections).await;
    }

    #[tokio::test]
    async fn lingering_close_times_out() {
        let rejections = OverflowResponder::with_linger(Duration::from_millis(50));
        let (mut client, ours) = pair().await;
        rejections.reject(AcceptedStream::Tcp(ours));
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, *RESPONSE);
        until_all_left(&rejections).await;
    }

    #[tokio::test]
    async fn lingering_close_stops_at_byte_limit() {
        // Longer than the test timeout, so only the byte limit can close the connection.
        let rejections = OverflowResponder::with_linger(10 * TIMEOUT);
        let (mut client, ours) = pair().await;
        rejections.reject(AcceptedStream::Tcp(ours));
        let talk = async { while client.write_all(&[b'x'; 4_096]).await.is_ok() {} };
        time::timeout(TIMEOUT, talk).await.expect("it is cut off");
        until_all_left(&rejections).await;
    }

    #[tokio::test]
    async fn responds_without_lingering_when_at_capacity() {
        let rejections = OverflowResponder::with_linger(10 * TIMEOUT);
        let mut stay = Vec::new();
        for _ in 0..MAX_LINGERING {
            let (client, ours) = pair().await;
            rejections.reject(AcceptedStream::Tcp(ours));
            stay.push(client);
        }
        assert_eq!(rejections.permits.available_permits(), 0);
        let (mut further, ours) = pair().await;
        rejections.reject(AcceptedStream::Tcp(ours));
        let mut response = String::new();
        further.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, *RESPONSE);
        drop(stay);
        until_all_left(&rejections).await;
    }
}

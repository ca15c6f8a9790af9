//! Refuses clients beyond the connection limit, with the reason (load shedding).
//!
//! Closing a socket with unread bytes resets it, and a reset can take from the client even an answer that has arrived.
//! So a refused client is read from for a short time after the answer, as far as bounds allow.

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

/// How many refused clients of one listener are read from at a time. Further ones are closed at once, and may see a
/// reset instead of the answer.
pub const MAX_TURNED_AWAY: usize = 64;
/// How long a refused client is read from.
const MAX_LISTEN: Duration = Duration::from_secs(2);
/// How many bytes of it are read: a head, and a body as long as a check may have.
const MAX_BYTES: usize = 64 << 10;

/// The answer to a client beyond the connection limit.
static RESPONSE: LazyLock<String> = LazyLock::new(|| {
    const BODY: &str = "{\"type\":\"about:blank\",\"title\":\"Service Unavailable\",\"status\":503,\
         \"detail\":\"too many connections are open already\",\"errors\":[]}";
    format!(
        "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/problem+json\r\n\
         retry-after: 1\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{BODY}",
        BODY.len()
    )
});

/// Refuses the clients of one listener beyond its connection limit.
#[derive(Debug, Clone)]
pub(super) struct OverflowResponder {
    permits: Arc<Semaphore>,
    max_linger: Duration,
}

impl OverflowResponder {
    pub(super) fn new() -> Self {
        Self::listening_for(MAX_LISTEN)
    }

    fn listening_for(max_linger: Duration) -> Self {
        Self { permits: Arc::new(Semaphore::new(MAX_TURNED_AWAY)), max_linger }
    }

    /// Sends the reason, and closes the connection; never waits.
    pub(super) fn reject(&self, stream: AcceptedStream) {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            // A fresh socket takes a short answer at once; if not, the client only sees the end.
            let _ = stream.write_at_once(RESPONSE.as_bytes());
            return;
        };
        let parting = time::timeout(self.max_linger, part(stream.into_bytes()));
        tokio::spawn(async move {
            // Errors are ignored: only the client could explain them.
            let _ = parting.await;
            drop(permit);
        });
    }
}

/// Answers, and reads on until the client has closed too or has sent too much.
async fn part(mut stream: Box<dyn ByteStream>) -> io::Result<()> {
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

    /// Both ends of a connection: the client's, the node's.
    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    async fn until_all_left(rejections: &OverflowResponder) {
        let left = async {
            while rejections.permits.available_permits() < MAX_TURNED_AWAY {
                yield_now().await;
            }
        };
        time::timeout(TIMEOUT, left).await.expect("all places are free in time");
    }

    #[tokio::test]
    async fn a_client_that_has_asked_reads_the_answer_and_an_orderly_end() {
        let rejections = OverflowResponder::new();
        let (mut client, ours) = pair().await;
        // It arrives before the answer, and is never read.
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
    async fn a_client_that_stays_is_left_after_a_while() {
        let rejections = OverflowResponder::listening_for(Duration::from_millis(50));
        let (mut client, ours) = pair().await;
        rejections.reject(AcceptedStream::Tcp(ours));
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, *RESPONSE);
        until_all_left(&rejections).await;
    }

    #[tokio::test]
    async fn a_client_that_does_not_stop_is_cut_off() {
        // Longer than the test may take: what ends it is the number of bytes.
        let rejections = OverflowResponder::listening_for(10 * TIMEOUT);
        let (mut client, ours) = pair().await;
        rejections.reject(AcceptedStream::Tcp(ours));
        let talk = async { while client.write_all(&[b'x'; 4_096]).await.is_ok() {} };
        time::timeout(TIMEOUT, talk).await.expect("it is cut off");
        until_all_left(&rejections).await;
    }

    #[tokio::test]
    async fn beyond_the_bound_they_are_answered_and_not_listened_to() {
        let rejections = OverflowResponder::listening_for(10 * TIMEOUT);
        let mut stay = Vec::new();
        for _ in 0..MAX_TURNED_AWAY {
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

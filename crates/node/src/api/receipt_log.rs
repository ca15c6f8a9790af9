//! Takes receipts from a gateway's access log, as syslog datagrams on the UDP port with the number of `listen.http`.
//!
//! That is the only way for nginx to act after a response without changing it. A receipt is signed, so its sender needs
//! no credential, and gets no reply.

use std::{convert::Infallible, io, net::SocketAddr, sync::Arc, time::Duration};

use tidegate_limiter::RateLimiter;
use tokio::{net::UdpSocket, task::JoinSet, time};
use tracing::{debug, warn};

/// nginx truncates longer messages.
const MAX_DATAGRAM_BYTES: usize = 4_096;
/// The refunds in progress. Further datagrams wait in the socket.
const MAX_REFUNDS: usize = 1_024;
const POLICY_POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Redeems the receipts that arrive. The port stays closed until a limit has `free_statuses`. Never returns.
pub(crate) async fn serve<L: RateLimiter>(address: SocketAddr, limiter: Arc<L>) {
    loop {
        if limiter.policies().billed_limits().any(|(_, limit)| !limit.free_statuses.is_empty()) {
            let Err(error) = receive(address, &limiter).await;
            warn!(
                "nginx's failed requests are billed, since UDP port {address} cannot take their receipts: {error}"
            );
            time::sleep(RETRY_INTERVAL).await;
        }
        time::sleep(POLICY_POLL_INTERVAL).await;
    }
}

async fn receive<L: RateLimiter>(address: SocketAddr, limiter: &Arc<L>) -> io::Result<Infallible> {
    let socket = UdpSocket::bind(address).await?;
    let mut refunds = JoinSet::new();
    let mut datagram = [0; MAX_DATAGRAM_BYTES];
    loop {
        while refunds.try_join_next().is_some() {}
        if refunds.len() >= MAX_REFUNDS {
            refunds.join_next().await;
        }
        let length = socket.recv(&mut datagram).await?;
        let Some((status, receipt)) = parse(&datagram[..length]) else { continue };

        let (limiter, receipt) = (Arc::clone(limiter), receipt.to_owned());
        refunds.spawn(async move {
            if let Err(error) = limiter.redeem(&receipt, status).await {
                debug!("a receipt from an access log was not refunded: {error}");
            }
        });
    }
}

/// Reads the last two words of a message, such as `<190>Mar 17 09:30:00 nginx: 502 5xx.80fd…`.
fn parse(message: &[u8]) -> Option<(u16, &str)> {
    let mut words = str::from_utf8(message).ok()?.split_ascii_whitespace().rev();
    let receipt = words.next()?;
    Some((words.next()?.parse().ok()?, receipt))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_ends_with_a_status_and_a_receipt() {
        assert_eq!(
            parse(b"<190>Mar  7 09:30:00 web nginx: 502 5xx.80fd\n"),
            Some((502, "5xx.80fd"))
        );
        for message in [&b""[..], b"5xx.80fd", b"nginx: - 5xx.80fd", b"502 \xff"] {
            assert_eq!(parse(message), None);
        }
    }
}

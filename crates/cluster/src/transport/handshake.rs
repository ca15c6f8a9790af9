//! Establishes and authenticates inbound and outbound connections.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quinn::{Connection, Incoming};
use tidegate_core::{Hello, ids::Incarnation};
use tidegate_system::{
    certs::{self, Subject},
    sanitize::sanitize,
};

use super::{
    TransportInner,
    admission::{HandshakeLimiter, HandshakeVerdict},
    border::Introduction,
    connection::{self, ConnectionParts, HelloStream, PeerConnection},
    credentials, hello,
    rejection::{CODE_GOODBYE, CODE_SUPERSEDED, ConnectError, Rejection},
};

/// How long a peer may take from the first datagram to the end of the hello.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Accepts connections until the endpoint is closed.
pub(super) async fn accept(inner: Arc<TransportInner>) {
    let gate = HandshakeLimiter::default();
    while let Some(incoming) = inner.endpoint.accept().await {
        let peer = incoming.remote_address();
        match gate.admit(peer.ip(), incoming.remote_address_validated()) {
            HandshakeVerdict::Accept(permit) => {
                let inner = inner.clone();
                tokio::spawn(async move {
                    if let Err(failure) = accept_handshake(&inner, incoming).await {
                        inner.record_failure(peer, &failure);
                    }
                    drop(permit);
                });
            }
            // Only fails for an already validated address, which never gets this verdict.
            HandshakeVerdict::Retry => drop(incoming.retry()),
            HandshakeVerdict::Ignore => {
                let detail = "too many peers are connecting at the same time";
                inner.record_failure(peer, &ConnectError::rejected(Rejection::Limit, detail));
                incoming.ignore();
            }
        }
    }
}

async fn accept_handshake(
    inner: &Arc<TransportInner>,
    incoming: Incoming,
) -> Result<(), ConnectError> {
    let mut started = None;
    let steps = async {
        let connection = incoming.accept()?.await?;
        let connection = &*started.insert(connection);
        let proven = proven_identity(inner, connection, &[])?;
        inner.admit_region(&proven.region).await?;
        let (mut send, mut recv) = connection.accept_bi().await?;
        let theirs = hello::read_hello(&mut recv).await?;
        check(inner, &proven, &theirs)?;
        inner.registry.check(&theirs.incarnation, connection.remote_address())?;

        // A node on a copy gets this hello too, since it learns from it that the original is in use.
        let (mut ours, complete) = inner.introduce();
        let terms = complete(theirs);
        let verdict = inner.check_stores(&terms);
        ours.stores.is_refusal = verdict.is_err();
        hello::write_hello(&mut send, &ours).await?;
        verdict.and(hello::read_step(&mut recv, hello::CONFIRM).await)?;
        Ok((terms, (send, recv)))
    };
    let met = tokio::time::timeout(HANDSHAKE_TIMEOUT, steps).await.unwrap_or_else(|_| {
        Err(ConnectError::rejected(Rejection::Timeout, "it did not finish the handshake in time"))
    });
    conclude(inner, started, met, None)
}

/// Dials `address` and exchanges hellos. Sets `is_alive` once the QUIC handshake completes. Dropping the future cancels
/// the attempt.
pub(super) async fn dial(
    inner: &Arc<TransportInner>,
    address: SocketAddr,
    is_alive: &AtomicBool,
) -> Result<(), ConnectError> {
    let mut started = None;
    let steps = async {
        let client = inner.credentials.borrow().client.clone();
        let connecting = inner.endpoint.connect_with(client, address, certs::SERVER_NAME);
        let connection = connecting.map_err(|e| ConnectError::Unreachable(e.to_string()))?.await?;
        is_alive.store(true, Ordering::Relaxed);
        let connection = &*started.insert(connection);
        let proven = proven_identity(inner, connection, &[address])?;
        inner.admit_region(&proven.region).await?;
        let (mut send, mut recv) = connection.open_bi().await?;
        let (ours, complete) = inner.introduce();
        hello::write_hello(&mut send, &ours).await?;
        let theirs = hello::read_hello(&mut recv).await?;
        check(inner, &proven, &theirs)?;
        let is_refused = theirs.stores.is_refusal;
        let terms = complete(theirs);
        inner.check_stores(&terms)?;
        // The peer may know more than it can prove, such as that this node's store has turned up late.
        if is_refused {
            let detail = "one of the two nodes uses a second store of its region".into();
            return Err(ConnectError::RejectedByPeer { reason: Rejection::SecondStore, detail });
        }
        Ok((terms, (send, recv)))
    };
    // A timeout means that the peer is unreachable, so it doesn't count as a rejection.
    let met = tokio::time::timeout(HANDSHAKE_TIMEOUT, steps).await;
    let met = met.unwrap_or_else(|_| Err(ConnectError::Unreachable("handshake timed out".into())));
    conclude(inner, started, met, Some(address))
}

/// Admits a connection, or closes it with the reason. Nothing is awaited in here, so an admitted connection is always
/// served.
fn conclude(
    inner: &Arc<TransportInner>,
    connection: Option<Connection>,
    met: Result<(Introduction, HelloStream), ConnectError>,
    dialled: Option<SocketAddr>,
) -> Result<(), ConnectError> {
    let Some(connection) = connection else { return met.map(|_| ()) };
    let result = met.and_then(|(terms, streams)| {
        let (link, ends) =
            PeerConnection::new(terms, connection.clone(), dialled.is_some(), streams);
        register_and_serve(inner, link, ends, dialled)
    });
    match &result {
        Err(ConnectError::Rejected { reason, detail }) => {
            connection.close(reason.code().into(), detail.as_bytes());
        }
        Err(ConnectError::Duplicate) if dialled.is_some() => {
            connection.close(CODE_SUPERSEDED.into(), b"connected already");
        }
        Err(ConnectError::RejectedByPeer { .. } | ConnectError::Unreachable(_)) => {
            connection.close(CODE_GOODBYE.into(), b"");
        }
        Err(ConnectError::Duplicate) | Ok(()) => {}
    }
    result
}

fn register_and_serve(
    inner: &Arc<TransportInner>,
    link: Arc<PeerConnection>,
    ends: ConnectionParts,
    dialled: Option<SocketAddr>,
) -> Result<(), ConnectError> {
    if let Some(faults) = &inner.faults {
        faults.learn(link.advertise, &link.incarnation.id.region);
    }
    // Checked again: it may have been quarantined since it introduced itself.
    let may = || inner.quarantine.check(&link.incarnation.id);
    let admitted = inner.registry.admit(&link, dialled, may);
    if matches!(admitted, Err(ConnectError::Duplicate)) && dialled.is_none() {
        tokio::spawn(connection::close_late(link.clone()));
    }
    let slot = admitted?;
    let is_foreign = link.incarnation.id.region != inner.incarnation.id.region;
    inner.has_met_other_region.fetch_or(is_foreign, Ordering::Relaxed);
    tokio::spawn(connection::serve(inner.clone(), link, ends, slot));
    Ok(())
}

/// Returns the identity in the peer's certificate, which TLS has already verified.
fn proven_identity(
    inner: &TransportInner,
    connection: &Connection,
    dialled: &[SocketAddr],
) -> Result<Subject, ConnectError> {
    let chain = credentials::peer_chain(connection);
    let Some(certificate) = chain.first() else {
        return Err(ConnectError::rejected(
            Rejection::NoCertificate,
            "it presented no certificate",
        ));
    };
    let proven = certs::identity(certificate).map_err(|e| {
        ConnectError::rejected(Rejection::IdentityMismatch, sanitize(&e.to_string()))
    })?;
    // Injected faults apply to the peer from here on, even if it is rejected.
    if let Some(faults) = &inner.faults {
        for address in dialled.iter().copied().chain([connection.remote_address()]) {
            faults.learn(address, &proven.region);
        }
    }
    Ok(proven)
}

/// Checks that the peer may use its certificate, belongs to this cluster, and is not this node itself.
fn check(inner: &TransportInner, proven: &Subject, theirs: &Hello) -> Result<(), ConnectError> {
    let Incarnation { id, boot } = &theirs.incarnation;
    if !proven.covers(id) {
        let detail = format!("it identifies itself as {id}, but its certificate is for {proven}");
        return Err(ConnectError::rejected(Rejection::IdentityMismatch, detail));
    }
    // Check the secret before the name, since another cluster may use the same CA and node names.
    inner.check_proofs(theirs)?;
    // So may a copy, which must be known as one before the original restarts and gives up its name.
    inner.border.learn(&theirs.stores);
    inner.quarantine.check(id)?;
    let own = &inner.incarnation;
    if *id != own.id {
        Ok(())
    } else if *boot == own.boot {
        Err(ConnectError::rejected(Rejection::Own, "this is our own address"))
    } else {
        let detail = format!("it identifies itself as {id}, which is this node's own name");
        Err(ConnectError::rejected(Rejection::DuplicateName, detail))
    }
}

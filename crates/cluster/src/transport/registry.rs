//! Tracks each peer's connection and resolves duplicate connections.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::SocketAddr,
    sync::Arc,
};

use parking_lot::Mutex;
use rand::seq::IteratorRandom as _;
use tidegate_core::ids::{Incarnation, NodeId, RegionName};
use tokio::sync::watch;

use super::{
    canonical,
    connection::PeerConnection,
    rejection::{ConnectError, Rejection},
};

/// How many peers may be connected.
pub(super) const MAX_PEERS: usize = 1024;
/// How many addresses of one peer are remembered; a peer behind a NAT gets a new one with every connection.
const MAX_ADDRESSES_PER_PEER: usize = 16;

/// The connected peers.
pub(super) struct Registry {
    own: NodeId,
    peers: Mutex<PeerTable>,
    /// Notifies whenever a peer may have become reachable or unreachable.
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct PeerTable {
    by_id: BTreeMap<NodeId, PeerEntry>,
    /// Maps dialed, observed and sibling-advertised addresses to nodes.
    by_address: HashMap<SocketAddr, NodeId>,
}

struct PeerEntry {
    link: Arc<PeerConnection>,
    addresses: BTreeSet<SocketAddr>,
    /// Whether the handshake is complete: immediately for the acceptor, and after `ACCEPTED` for the dialer.
    established: bool,
    /// Nothing has been received for a while; another connection may replace this one.
    silent: bool,
    events_sent: watch::Receiver<bool>,
}

/// The registry entry for an admitted connection.
pub(super) struct PeerSlot {
    /// Set when all events of this connection are sent.
    pub(super) events_sent: watch::Sender<bool>,
    /// The connection that this one replaced.
    pub(super) predecessor: Option<Predecessor>,
}

/// A superseded connection.
pub(super) struct Predecessor {
    pub(super) link: Arc<PeerConnection>,
    /// Becomes true when all its events are sent.
    pub(super) events_sent: watch::Receiver<bool>,
}

impl Registry {
    pub(super) fn new(own: NodeId) -> Self {
        Self { own, peers: Mutex::default(), changed: watch::Sender::new(()) }
    }

    /// Notifies whenever a peer may have become reachable or unreachable.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Bytes of messages that wait to be sent.
    pub(super) fn queued_bytes(&self) -> u64 {
        self.peers.lock().by_id.values().map(|peer| peer.link.queued_bytes() as u64).sum()
    }

    /// Admits a connection. `dialled` is the target address if it is outbound. `may` runs under the table lock, so once
    /// it starts failing, [`of_node`](Self::of_node) sees every connection that it let through.
    ///
    /// The dialer calls this before confirming and the acceptor afterwards, so a confirmation proves that the dialer
    /// has no other connection.
    pub(super) fn admit(
        &self,
        link: &Arc<PeerConnection>,
        dialled: Option<SocketAddr>,
        may: impl FnOnce() -> Result<(), ConnectError>,
    ) -> Result<PeerSlot, ConnectError> {
        let mut guard = self.peers.lock();
        may()?;
        let table = &mut *guard;
        let id = &link.incarnation.id;
        // Private networks of regions may overlap, so another region's node may advertise a sibling's address.
        let advertised = (id.region == self.own.region).then_some(link.advertise);
        let addresses = [link.remote].into_iter().chain(advertised).chain(dialled);
        let mut addresses: BTreeSet<SocketAddr> = addresses.map(canonical).collect();

        let full = table.by_id.len() >= MAX_PEERS;
        let mut predecessor = None;
        match table.by_id.get_mut(id) {
            None if full => {
                let detail = format!("{MAX_PEERS} peers are connected already");
                return Err(ConnectError::rejected(Rejection::Limit, detail));
            }
            None => {}
            Some(old) => {
                check_incarnation(old, &link.incarnation, link.remote)?;
                if !self.is_superseded(old, link) {
                    // Keep the duplicate's addresses, since they reach the same peer.
                    let room = MAX_ADDRESSES_PER_PEER.saturating_sub(old.addresses.len());
                    for address in addresses.into_iter().take(room) {
                        table.by_address.entry(address).or_insert_with(|| id.clone());
                        old.addresses.insert(address);
                    }
                    drop(guard);
                    self.changed.send_replace(());
                    return Err(ConnectError::Duplicate);
                }
                let few = old.addresses.len() < MAX_ADDRESSES_PER_PEER;
                if old.link.incarnation == link.incarnation && few {
                    addresses.append(&mut old.addresses);
                }
                predecessor = Some(Predecessor {
                    link: old.link.clone(),
                    events_sent: old.events_sent.clone(),
                });
                table.forget(id);
            }
        }

        let (events_sent, all_sent) = watch::channel(false);
        for address in &addresses {
            // An address belongs to the peer that authenticated there last.
            if let Some(before) = table.by_address.insert(*address, id.clone())
                && before != *id
                && let Some(other) = table.by_id.get_mut(&before)
            {
                other.addresses.remove(address);
            }
        }
        let peer = PeerEntry {
            link: link.clone(),
            addresses,
            established: !link.ours,
            silent: false,
            events_sent: all_sent,
        };
        table.by_id.insert(id.clone(), peer);
        drop(guard);
        self.changed.send_replace(());
        Ok(PeerSlot { events_sent, predecessor })
    }

    /// Preliminary check before responding to a hello. [`admit`](Self::admit) makes the final decision.
    pub(super) fn check(
        &self,
        incarnation: &Incarnation,
        remote: SocketAddr,
    ) -> Result<(), ConnectError> {
        let peers = self.peers.lock();
        peers
            .by_id
            .get(&incarnation.id)
            .map_or(Ok(()), |old| check_incarnation(old, incarnation, remote))
    }

    /// Whether the new connection should replace the old one.
    fn is_superseded(&self, old: &PeerEntry, new: &PeerConnection) -> bool {
        match (new.ours, old.link.ours) {
            _ if new.incarnation.boot != old.link.incarnation.boot => true,
            // This node dials a connected peer only to replace a silent connection.
            (true, _) => old.silent,
            // The peer dialled again, so it has given up the old one.
            (false, false) => true,
            // On a simultaneous dial, keep the connection opened by the node with the smaller name.
            (false, true) => old.established || old.silent || new.incarnation.id < self.own,
        }
    }

    /// Records that the acceptor uses this connection too. False if another has replaced it meanwhile.
    pub(super) fn accepted(&self, link: &PeerConnection) -> bool {
        self.with_current(link, |peer| peer.established = true)
    }

    /// Records whether a connection has been silent for a while.
    pub(super) fn set_silent(&self, link: &PeerConnection, silent: bool) {
        if self.with_current(link, |peer| peer.silent = silent) {
            self.changed.send_replace(());
        }
    }

    fn with_current(&self, link: &PeerConnection, change: impl FnOnce(&mut PeerEntry)) -> bool {
        let mut peers = self.peers.lock();
        let peer = peers.by_id.get_mut(&link.incarnation.id).filter(|peer| peer.link.is(link));
        peer.map(change).is_some()
    }

    /// Removes a connection that has ended, unless another has replaced it.
    pub(super) fn remove(&self, link: &PeerConnection) {
        let mut peers = self.peers.lock();
        if peers.by_id.get(&link.incarnation.id).is_some_and(|peer| peer.link.is(link)) {
            peers.forget(&link.incarnation.id);
            drop(peers);
            self.changed.send_replace(());
        }
    }

    /// Returns the established connection to an incarnation.
    pub(super) fn for_incarnation(&self, incarnation: &Incarnation) -> Option<Arc<PeerConnection>> {
        let peers = self.peers.lock();
        let peer = peers.by_id.get(&incarnation.id)?;
        (peer.established && peer.link.incarnation == *incarnation).then(|| peer.link.clone())
    }

    /// Returns the connection to a node, even if its handshake is incomplete.
    pub(super) fn of_node(&self, node: &NodeId) -> Option<Arc<PeerConnection>> {
        self.peers.lock().by_id.get(node).map(|peer| peer.link.clone())
    }

    /// The connection that an address leads to.
    pub(super) fn of_address(&self, address: SocketAddr) -> Option<Arc<PeerConnection>> {
        let peers = self.peers.lock();
        let id = peers.by_address.get(&canonical(address))?;
        peers.by_id.get(id).map(|peer| peer.link.clone())
    }

    /// Returns a random established, responsive connection to a region.
    pub(super) fn of_region(&self, region: &RegionName) -> Option<Arc<PeerConnection>> {
        let peers = self.peers.lock();
        let working = peers.by_id.values().filter(|peer| peer.established && !peer.silent);
        let links =
            working.map(|peer| &peer.link).filter(|link| link.incarnation.id.region == *region);
        links.choose(&mut rand::rng()).cloned()
    }

    /// Whether an address leads to a peer that is not silent.
    pub(super) fn is_reachable(&self, address: SocketAddr) -> bool {
        let peers = self.peers.lock();
        let id = peers.by_address.get(&canonical(address));
        id.and_then(|id| peers.by_id.get(id)).is_some_and(|peer| !peer.silent)
    }

    /// Returns all established connections, and whether each is silent.
    pub(super) fn all(&self) -> Vec<(Arc<PeerConnection>, bool)> {
        let peers = self.peers.lock();
        let standing = peers.by_id.values().filter(|peer| peer.established);
        standing.map(|peer| (peer.link.clone(), peer.silent)).collect()
    }
}

/// Rejects a process that uses a live peer's name from a different address.
///
/// Boot numbers can't distinguish a duplicate from a restart: a duplicate has a higher one, and a restart may have a
/// lower one if the clock was set back. The same address implies a restart, since two processes cannot share it. A node
/// that has moved must wait until its old connection closes or goes silent.
fn check_incarnation(
    old: &PeerEntry,
    incarnation: &Incarnation,
    remote: SocketAddr,
) -> Result<(), ConnectError> {
    let home = canonical(old.link.remote);
    let live = &old.link.incarnation;
    // One incarnation can have several addresses behind a load balancer or NAT.
    if incarnation == live || canonical(remote) == home || old.silent {
        return Ok(());
    }
    let detail = format!(
        "{live} is connected from {home}, so {incarnation} is rejected from another address"
    );
    Err(ConnectError::rejected(Rejection::DuplicateName, detail))
}

impl PeerTable {
    fn forget(&mut self, id: &NodeId) {
        for address in self.by_id.remove(id).into_iter().flat_map(|peer| peer.addresses) {
            if self.by_address.get(&address) == Some(id) {
                self.by_address.remove(&address);
            }
        }
    }
}

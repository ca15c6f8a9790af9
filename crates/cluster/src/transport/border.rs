//! Keeps out nodes that have the cluster's credentials, but do not belong in it: those of a region that is not admitted,
//! and those on a copy of a region's store.
//!
//! The handshake makes these checks, and each connection repeats them once a second. To the engine, a node that is kept
//! out looks partitioned.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tidegate_core::{
    Hello,
    ids::{CallerHasher, NodeId, RegionName, Secret},
    live_stores::{LiveStores, StoreId, StoreReport},
};
use tidegate_system::clock::{self, SystemClock};
use tokio::time;

use super::{
    TransportInner,
    connection::{Channel, PeerConnection},
    rejection::{CODE_SUPERSEDED, ConnectError, Rejection},
};

const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long after the start handshakes wait for the store, which knows the regions that were added later.
const MAX_START: Duration = Duration::from_secs(2);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state of this node's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreState {
    /// The first attempt to connect has not ended.
    Connecting,
    /// The node cannot reach it.
    Unavailable,
    /// The node uses it.
    InUse {
        /// Its name.
        id: StoreId,
        /// When its epoch began, in Unix microseconds.
        began: u64,
    },
}

/// The facts by which a transport admits peers.
pub trait BorderSource: Send + Sync {
    /// Whether nodes of this other region may connect.
    fn admits(&self, region: &RegionName) -> bool;

    /// The present state of this node's store.
    fn store(&self) -> StoreState;
}

pub(super) struct Border {
    source: Arc<dyn BorderSource>,
    clock: SystemClock,
    stores: Mutex<LiveStores>,
}

/// The terms on which a connection was admitted.
pub(super) struct Introduction {
    /// The secret that this node has proven.
    secret: Secret,
    /// Whether this node has named its store.
    has_store: bool,
    pub(super) theirs: Hello,
    /// The peer's store, according to its latest report.
    peer_store: Mutex<Option<StoreId>>,
}

impl Border {
    pub(super) fn new(source: Arc<dyn BorderSource>, node: &NodeId, address: &str) -> Self {
        let key =
            CallerHasher::new(&Secret([0; 16])).part(&node.to_string()).part(address).finish();
        Self { source, clock: SystemClock::start(), stores: Mutex::new(LiveStores::new(key.0[0])) }
    }

    /// Looks at this node's store, and returns the updated table.
    fn observed(&self) -> impl std::ops::DerefMut<Target = LiveStores> {
        let store = match self.source.store() {
            StoreState::InUse { id, began } => Some((id, began)),
            StoreState::Connecting | StoreState::Unavailable => None,
        };
        let mut stores = self.stores.lock();
        stores.observe(self.clock.now(), store);
        stores
    }

    pub(super) fn learn(&self, report: &StoreReport) {
        self.observed().learn(self.clock.now(), report);
    }
}

impl TransportInner {
    /// Checks a peer's region. A node that has just started first waits for its store.
    pub(super) async fn admit_region(&self, region: &RegionName) -> Result<(), ConnectError> {
        let Border { source, clock, .. } = &self.border;
        while (source.store() == StoreState::Connecting || self.check_region(region).is_err())
            && Duration::from_micros(clock.now().0) < MAX_START
        {
            time::sleep(START_POLL_INTERVAL).await;
        }
        self.check_region(region)
    }

    fn check_region(&self, region: &RegionName) -> Result<(), ConnectError> {
        let own = &self.incarnation.id.region;
        if region == own || self.border.source.admits(region) {
            return Ok(());
        }
        self.rejections.unlisted_region.set(region.clone());
        let detail = format!("region {own} does not admit region {region}");
        Err(ConnectError::rejected(Rejection::UnlistedRegion, detail))
    }

    /// Creates this node's hello. The closure completes the terms with the peer's.
    pub(super) fn introduce(&self) -> (Hello, impl FnOnce(Hello) -> Introduction + use<>) {
        let secret = self.secrets.lock()[0];
        let mut hello =
            Hello::new(self.incarnation.clone(), self.advertise, &self.hash_key, &secret);
        hello.stores = self.border.observed().full_report(self.border.clock.now());

        let has_store = hello.stores.own.is_some();
        let complete = move |mut theirs: Hello| {
            let peer_store = Mutex::new(std::mem::take(&mut theirs.stores).own);
            Introduction { secret, has_store, theirs, peer_store }
        };
        (hello, complete)
    }

    /// Checks that the peer has this cluster's hash key, and one of its secrets.
    pub(super) fn check_proofs(&self, theirs: &Hello) -> Result<(), ConnectError> {
        let what = if !self.secrets.lock().iter().any(|secret| theirs.proves_secret(secret)) {
            "secrets"
        } else if !theirs.proves_hash_key(&self.hash_key) {
            "hash keys"
        } else {
            return Ok(());
        };
        let (peer, own) = (&theirs.incarnation.id, &self.incarnation.id);
        Err(ConnectError::rejected(
            Rejection::OtherSecret,
            format!("{peer} and {own} have different {what}"),
        ))
    }

    /// Checks that neither node uses a store that another one of its region excludes.
    pub(super) fn check_stores(&self, terms: &Introduction) -> Result<(), ConnectError> {
        let (stores, now) = (self.border.stores.lock(), self.border.clock.now());
        let (own, theirs) = (stores.own(), *terms.peer_store.lock());
        // Nodes on one store share their counts anyway.
        if own == theirs {
            return Ok(());
        }

        let is_excluded =
            |store: Option<StoreId>| store.is_some_and(|id| stores.is_excluded(now, id));
        let node = if is_excluded(own) {
            &self.incarnation.id
        } else if is_excluded(theirs) {
            &terms.theirs.incarnation.id
        } else {
            return Ok(());
        };
        let last = if is_excluded(own) {
            &self.rejections.own_second_store
        } else {
            &self.rejections.second_store
        };
        last.set(node.clone());
        let detail =
            format!("{node} uses a second store of its region, and the first is still in use");
        Err(ConnectError::rejected(Rejection::SecondStore, detail))
    }

    /// Whether a connection may carry usage. One that began before this node had a store is closed once it has one,
    /// because the peer must judge that store before it sees any of its contents.
    pub(super) fn may_use(&self, link: &PeerConnection) -> bool {
        let is_judged =
            link.terms.has_store || !matches!(self.border.source.store(), StoreState::InUse { .. });
        if !is_judged {
            link.close(CODE_SUPERSEDED, "this node has reached its store");
        }
        is_judged
    }

    /// Handles a connected peer's report on its store.
    pub(super) fn receive_store_report(&self, link: &PeerConnection, bytes: &[u8]) {
        let Some(report) = StoreReport::decode_from(bytes) else {
            return self.counters.dropped_malformed.add(1);
        };
        self.border.learn(&report);
        *link.terms.peer_store.lock() = report.own;
    }
}

/// Reports this node's store to the peer, and closes the connection once its terms no longer hold.
pub(super) async fn watch(inner: Arc<TransportInner>, link: Arc<PeerConnection>) {
    let mut reviews = clock::ticks(REVIEW_INTERVAL);
    loop {
        reviews.tick().await;
        if !inner.may_use(&link) {
            return;
        }
        // Otherwise the peer would cut the connection when the old secret is removed.
        if link.terms.secret != inner.secrets.lock()[0] {
            return link.close(CODE_SUPERSEDED, "this node has a new secret");
        }

        let is_sibling = link.incarnation.id.region == inner.incarnation.id.region;
        let report = inner.border.observed().periodic_report(inner.border.clock.now(), is_sibling);
        if report != StoreReport::default() {
            let mut datagram = vec![Channel::StoreReport as u8];
            report.encode_to(&mut datagram);
            // The next report makes up for a lost one.
            let _ = link.connection.send_datagram(datagram.into());
        }

        let verdict = inner
            .check_proofs(&link.terms.theirs)
            .and_then(|()| inner.check_region(&link.incarnation.id.region))
            .and_then(|()| inner.check_stores(&link.terms));
        if let Err(failure @ ConnectError::Rejected { reason, .. }) = &verdict {
            link.close(reason.code(), &failure.to_string());
            return inner.record_failure(link.remote, failure);
        }
    }
}

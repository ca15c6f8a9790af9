//! Keeps ended sessions from circulating in gossip for ever.
//!
//! chitchat gossips about an ended session for ten minutes, counted from when this node first found it dead. A node
//! that starts meanwhile hears of the session, and begins its own ten minutes. So while nodes keep starting, no session
//! would be forgotten, and messages would grow until they are too large.
//!
//! A session is *hearsay* if this node has never seen it alive. The node lists such a session with a heartbeat of 0,
//! which no real session has. A peer that knows the session then still sees which data this node has. All other peers
//! skip it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use chitchat::{Chitchat, ChitchatId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::message;

/// How long a new session is passed on before it was seen alive. That takes two heartbeats, and must not delay a join.
pub(super) const TRUSTED_FOR: Duration = Duration::from_secs(5);
/// The heartbeat of hearsay in a digest.
const NO_HEARTBEAT: u64 = 0;

#[derive(Debug, Clone, Copy)]
enum Evidence {
    SeenAlive,
    FirstHeardOf(Instant),
}

/// The sessions that chitchat knows, and which of them are hearsay.
#[derive(Debug, Clone, Default)]
pub(super) struct Hearsay(Arc<Mutex<BTreeMap<ChitchatId, Evidence>>>);

impl Hearsay {
    /// Follows the sessions that chitchat knows now.
    pub(super) fn update(&self, now: Instant, chitchat: &Chitchat) {
        let (states, mut known) = (chitchat.node_states(), self.0.lock());
        let live: BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();
        known.retain(|id, _| states.contains_key(id));
        for id in states.keys() {
            let evidence = known.entry(id.clone()).or_insert(Evidence::FirstHeardOf(now));
            if live.contains(id) {
                *evidence = Evidence::SeenAlive;
            }
        }
    }

    /// A message of this node, with its hearsay marked.
    pub(super) fn mark(&self, now: Instant, outgoing: &[u8]) -> anyhow::Result<Vec<u8>> {
        let known = self.0.lock();
        message::edit_digest(outgoing, |id, heartbeat| match known.get(id) {
            Some(Evidence::FirstHeardOf(at)) if now - *at >= TRUSTED_FOR => Some(NO_HEARTBEAT),
            _ => Some(heartbeat),
        })
    }

    /// A message of a peer, without the peer's hearsay about sessions that this node does not know.
    pub(super) fn skip(&self, incoming: &[u8]) -> anyhow::Result<Vec<u8>> {
        let known = self.0.lock();
        message::edit_digest(incoming, |id, heartbeat| {
            (heartbeat != NO_HEARTBEAT || known.contains_key(id)).then_some(heartbeat)
        })
    }
}

//! Stops dead incarnations from circulating in gossip forever.
//!
//! chitchat gossips about a dead incarnation for ten minutes after first finding it dead. Each new node learns of it
//! and starts its own ten minutes. Under continuous churn nothing would ever be forgotten, and messages would outgrow
//! their size limit.
//!
//! An incarnation is *unconfirmed* if this node has known of it for 5 s without seeing it alive. Such incarnations are
//! listed with the sentinel heartbeat 0. Peers that already know the incarnation can still see which version we have,
//! and all others skip it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use chitchat::{Chitchat, ChitchatId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::message::{self, DigestEntry};

/// How long a new incarnation is relayed before it is confirmed. Confirmation takes three heartbeats and must not delay
/// a join.
pub(super) const TRUSTED_FOR: Duration = Duration::from_secs(5);
/// Sentinel heartbeat that marks an unconfirmed incarnation in a digest.
const NO_HEARTBEAT: u64 = 0;
/// A digest entry that stops chitchat from sending an incarnation's state.
const NOT_WANTED: DigestEntry =
    DigestEntry { heartbeat: NO_HEARTBEAT, last_gc_version: 0, max_version: u64::MAX };

#[derive(Debug, Clone, Copy)]
enum Evidence {
    SeenAlive,
    FirstSeen(Instant),
}

impl Evidence {
    fn is_unconfirmed(self, now: Instant) -> bool {
        matches!(self, Self::FirstSeen(at) if now - at >= TRUSTED_FOR)
    }
}

/// Tracks which of chitchat's incarnations this node has seen alive.
#[derive(Debug, Clone, Default)]
pub(super) struct Witness(Arc<Mutex<BTreeMap<ChitchatId, Evidence>>>);

impl Witness {
    /// Syncs with chitchat's current set of incarnations.
    pub(super) fn update(&self, now: Instant, chitchat: &Chitchat) {
        let (states, mut known) = (chitchat.node_states(), self.0.lock());
        let live: BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();
        known.retain(|id, _| states.contains_key(id));
        for id in states.keys() {
            let evidence = known.entry(id.clone()).or_insert(Evidence::FirstSeen(now));
            if live.contains(id) {
                *evidence = Evidence::SeenAlive;
            }
        }
    }

    /// Marks the unconfirmed incarnations in an outgoing message.
    pub(super) fn mark(&self, now: Instant, outgoing: &[u8]) -> anyhow::Result<Vec<u8>> {
        let known = self.0.lock();
        message::edit_digest(outgoing, |digest| {
            for (id, entry) in digest {
                if known.get(id).is_some_and(|evidence| evidence.is_unconfirmed(now)) {
                    entry.heartbeat = NO_HEARTBEAT;
                }
            }
        })
    }

    /// Edits an incoming message so that unconfirmed incarnations are neither learned nor sent back.
    pub(super) fn skip(&self, now: Instant, incoming: &[u8]) -> anyhow::Result<Vec<u8>> {
        let known = self.0.lock();
        message::edit_digest(incoming, |digest| {
            digest.retain(|id, entry| entry.heartbeat != NO_HEARTBEAT || known.contains_key(id));
            // Otherwise chitchat would include their state in every response, ahead of real updates.
            for (id, _) in known.iter().filter(|(_, evidence)| evidence.is_unconfirmed(now)) {
                digest.entry(id.clone()).or_insert(NOT_WANTED);
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> ChitchatId {
        ChitchatId::new(name, 1, ([127, 0, 0, 1], 7946).into())
    }

    const fn entry(heartbeat: u64) -> DigestEntry {
        DigestEntry { heartbeat, last_gc_version: 0, max_version: 9 }
    }

    /// A `Syn` with this digest.
    fn syn(entries: &[(&str, DigestEntry)]) -> Vec<u8> {
        let entries = entries.iter().map(|(name, entry)| (id(name), *entry));
        let empty = [0x53, 0xB0, 0, 0, 0, 0, 1, 0, b't'];
        let syn = message::edit_digest(&empty, |digest| digest.extend(entries)).unwrap();
        assert!(message::read(&syn).is_ok());
        syn
    }

    #[test]
    fn unconfirmed_incarnations_are_marked_and_filtered() {
        let start = Instant::now();
        let now = start + TRUSTED_FOR;
        let witness = Witness::default();
        witness.0.lock().extend([
            (id("alive"), Evidence::SeenAlive),
            (id("heard"), Evidence::FirstSeen(start)),
            (id("new"), Evidence::FirstSeen(now)),
        ]);

        let own = syn(&[("alive", entry(7)), ("heard", entry(7)), ("new", entry(7))]);
        let marked = syn(&[("alive", entry(7)), ("heard", entry(0)), ("new", entry(7))]);
        assert_eq!(witness.mark(now, &own).unwrap(), marked);

        let received = syn(&[("alive", entry(0)), ("ended", entry(0)), ("joined", entry(7))]);
        let skipped = syn(&[("alive", entry(0)), ("heard", NOT_WANTED), ("joined", entry(7))]);
        assert_eq!(witness.skip(now, &received).unwrap(), skipped);
    }
}

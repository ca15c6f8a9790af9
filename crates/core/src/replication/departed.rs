//! Departed sessions of this region: this node forwards their counts to the other nodes.
//!
//! A running node sends its own counts to all peers. Counts that only a sibling has received before the node died would
//! stay in the region. So the sibling sends them again, as changes of its own log.

use alloc::{collections::VecDeque, vec, vec::Vec};

use super::ShardAccess;
use crate::{ids::SessionIndex, memory};

/// Most departed sessions that wait to be forwarded. Beyond that, the oldest waits for a new peer's initial sync.
const DEPARTED_MAX: usize = 1_024;

/// A session whose slots are being put into the log.
#[derive(Debug)]
struct DepartedSession {
    session: SessionIndex,
    /// The next entry to examine in each shard; `None` where all were.
    places: Vec<Option<u32>>,
}

/// Departed sessions, first in, first out.
#[derive(Debug, Default)]
pub(super) struct DepartedSessions(VecDeque<DepartedSession>);

impl DepartedSessions {
    /// Adds a departed session.
    pub(super) fn add(&mut self, session: SessionIndex, shards: usize) {
        self.0.retain(|departed| departed.session != session);
        if self.0.len() == DEPARTED_MAX {
            self.0.pop_front();
        }
        self.0.push_back(DepartedSession { session, places: vec![Some(0); shards] });
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let places = self.0.iter().map(|departed| memory::of_vec(&departed.places));
        memory::of_queue(&self.0) + places.sum::<usize>()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a session waits to be forwarded.
    pub(super) fn contains(&self, session: SessionIndex) -> bool {
        self.0.iter().any(|departed| departed.session == session)
    }

    /// Appends the slots of the first session to the log, examining at most `budget` entries per shard.
    pub(super) fn replicate<S: ShardAccess>(&mut self, shards: &S, budget: usize) {
        let Some(departed) = self.0.front_mut() else { return };
        for (index, place) in departed.places.iter_mut().enumerate() {
            if let Some(from) = *place {
                *place =
                    shards.with(index, |shard| shard.touch_all(departed.session, from, budget));
            }
        }
        if departed.places.iter().all(Option::is_none) {
            self.0.pop_front();
        }
    }
}

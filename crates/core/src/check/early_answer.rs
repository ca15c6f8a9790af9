//! Checks whose client is answered before the store has replied.

use alloc::sync::Arc;
use core::sync::atomic::{AtomicU8, Ordering};

/// The client waits for the store's reply.
const WAITING: u8 = 0;
/// The store's reply is being evaluated, or has answered the client.
const REPLIED: u8 = 1;
/// The client was answered without the store. The request is admitted, or that is being decided.
const ADMITTED: u8 = 2;
/// The client was answered without the store: refused, and not counted.
const REFUSED: u8 = 3;

/// Whether the client of a check was answered before the store had replied.
///
/// The check's ticket and the task that answers the client share it, so that the check is counted once.
#[derive(Debug, Clone, Default)]
pub struct EarlyAnswer(Arc<AtomicU8>);

impl EarlyAnswer {
    /// Call this before the client is answered without the store. Returns false if the store's reply is being
    /// evaluated: then wait for its result, and try again if none comes.
    pub fn begin(&self) -> bool {
        self.replace(WAITING, ADMITTED).is_ok()
    }

    /// Records that the early answer was a refusal, which counted nothing.
    pub fn note_refusal(&self) {
        self.0.store(REFUSED, Ordering::Release);
    }

    /// Whether the client was answered, so that nothing more should be sent to the store for it.
    pub fn is_given(&self) -> bool {
        self.0.load(Ordering::Acquire) >= ADMITTED
    }

    /// Takes note of the store's reply. Returns whether the client was admitted, if it was answered before.
    pub(crate) fn handle_reply(&self) -> Option<bool> {
        match self.replace(WAITING, REPLIED) {
            Ok(_) | Err(REPLIED) => None,
            Err(answer) => Some(answer == ADMITTED),
        }
    }

    /// The reply has decided nothing, and another command follows.
    pub(crate) fn wait_again(&self) {
        // Without effect if the client was answered.
        let _ = self.replace(REPLIED, WAITING);
    }

    fn replace(&self, from: u8, to: u8) -> Result<u8, u8> {
        self.0.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire)
    }
}

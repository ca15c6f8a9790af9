//! Checks whose client gets a response before the store has replied.

use alloc::sync::Arc;
use core::sync::atomic::{AtomicU8, Ordering};

/// The client is waiting for the store's reply.
const WAITING: u8 = 0;
/// The store's reply is being evaluated, or has decided the check.
const REPLIED: u8 = 1;
/// The client was admitted without the store.
const ADMITTED: u8 = 2;
/// The client was denied without the store.
const DENIED: u8 = 3;

/// Arbitrates between a check's timeout and the store's reply: whichever comes first responds to the client.
///
/// Shared by the pending check and the task that waits on behalf of the client.
#[derive(Debug, Clone, Default)]
pub struct TimeoutRace(Arc<AtomicU8>);

impl TimeoutRace {
    /// Claims the right to respond with a decision that the store did not make. Returns false if the store's reply is
    /// being evaluated: wait for its result, and try again if none comes.
    ///
    /// [`Engine::decide_early`](crate::engine::Engine::decide_early) calls this for the decisions that it makes.
    pub fn claim(&self, allowed: bool) -> bool {
        self.replace(WAITING, if allowed { ADMITTED } else { DENIED }).is_ok()
    }

    /// Whether the client has its response, so that nothing more should be sent to the store for it.
    pub fn is_given(&self) -> bool {
        self.0.load(Ordering::Acquire) >= ADMITTED
    }

    /// Identifies the check for as long as any clone exists.
    pub(crate) fn id(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Records that the store has replied. If the reply is late, returns whether the client was admitted.
    pub(crate) fn handle_reply(&self) -> Option<bool> {
        match self.replace(WAITING, REPLIED) {
            Ok(_) | Err(REPLIED) => None,
            Err(response) => Some(response == ADMITTED),
        }
    }

    /// Resumes waiting after an inconclusive reply, before the next command is sent.
    pub(crate) fn wait_again(&self) {
        self.0.store(WAITING, Ordering::Release);
    }

    fn replace(&self, from: u8, to: u8) -> Result<u8, u8> {
        self.0.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire)
    }
}

//! Idempotency keys: a command is carried out once, however often it is sent, since the store keeps its answer.

use alloc::{collections::BTreeSet, vec::Vec};

use bincode::{Decode, Encode};
use hashbrown::HashMap;

use super::OperationReply;
use crate::{
    amount::Amounts,
    ids::{Caller, HoldId, RequestId},
    memory,
    sharding::mix,
    time::{Micros, StoreTime, WindowId},
};

/// The idempotency key of a command that is carried out once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Idempotency {
    /// Which request it is.
    pub id: RequestId,
    /// A fingerprint of the request, up to [`MAX_COUNT`](super::MAX_COUNT): only the same request gets the stored
    /// answer.
    pub fingerprint: u64,
    /// A number that is returned when the command is repeated.
    pub nonce: u64,
    /// How long the answer is stored. With zero it is not stored, and the command is only not carried out where it was
    /// before.
    pub ttl: Micros,
    /// Whether the answer is stored even if nothing was changed, for example after a refusal.
    pub denials: bool,
}

impl Idempotency {
    /// The key of a request that has neither a fingerprint nor a nonce, and whose refusal is not stored.
    pub(crate) const fn new(id: RequestId, ttl: Micros) -> Self {
        Self { id, fingerprint: 0, nonce: 0, ttl, denials: false }
    }

    /// The hold ID of a check's concurrency slots. It is derived from the nonce, so that a retry finds the same holds.
    pub(crate) const fn hold_id(nonce: u64) -> HoldId {
        let mixed = mix(nonce.wrapping_add(1)) >> 11;
        HoldId(if mixed == 0 { 1 } else { mixed })
    }

    /// The key under which the other places of a two-phase commit store the request, once the command with this nonce
    /// is decided. If the home has dropped its key and decides anew, this one is new as well.
    pub(super) const fn for_participants(self, nonce: u64) -> Self {
        let [low, high] = self.id.0;
        Self { id: RequestId([low ^ mix(nonce), high]), ..self }
    }
}

/// A store's record of such a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotencyRecord {
    /// The fingerprint of the request.
    pub fingerprint: u64,
    /// Its nonce.
    pub nonce: u64,
    /// When it was carried out, by the store's clock.
    pub at: StoreTime,
    /// Its answer.
    pub response: SavedOutcome,
    /// Its progress, if it was a report or a settlement.
    pub progress: Option<Progress>,
}

/// How far a reservation is settled. A report is like the final settlement of an empty reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub struct Progress {
    /// Units that the request has used so far.
    pub used: Amounts,
    /// Units of the reservation that stay charged. Use beyond them was charged as a report.
    pub kept: Amounts,
    /// Whether the request has ended.
    pub is_final: bool,
    /// A random number by which a node recognizes its own command.
    pub writer: u64,
}

/// A compare-and-set of the progress under an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProgressChange {
    /// The command is carried out only if these amounts are stored, and are not final; `None`: only if nothing is stored.
    /// Otherwise the reply is `Repeated`, or `IdempotencyMismatch` if nothing is stored.
    pub from: Option<Progress>,
    /// The new progress.
    pub to: Progress,
}

impl Progress {
    /// Whether a command that expects `expected` may replace it.
    pub(super) fn is_replaced_from(self, expected: Self) -> bool {
        !self.is_final && (self.used, self.kept) == (expected.used, expected.kept)
    }
}

/// The stored answer to a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedOutcome {
    /// Whether it was admitted.
    pub admitted: bool,
    /// In order: each operation's window and its reply, without entries.
    pub operations: Vec<(WindowId, OperationReply)>,
}

impl IdempotencyRecord {
    /// The progress of a settlement. Earlier versions stored only the final amount, as the nonce.
    pub(crate) fn settlement(&self) -> Progress {
        self.progress.unwrap_or(Progress {
            used: self.nonce.into(),
            kept: self.nonce.into(),
            is_final: true,
            writer: 0,
        })
    }

    fn memory_bytes(&self) -> usize {
        memory::of_vec(&self.response.operations)
    }
}

/// The caller beside whose records a request is stored, and the request's ID.
type IdempotencySlot = (Caller, RequestId);

/// The stored answers of a table, by request.
#[derive(Debug, Clone, Default)]
pub(super) struct IdempotencyTable {
    by_id: HashMap<IdempotencySlot, (StoreTime, IdempotencyRecord)>,
    by_end: BTreeSet<(StoreTime, IdempotencySlot)>,
    /// Heap bytes that they own.
    beside: usize,
}

impl IdempotencyTable {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.by_id.allocation_size() + memory::of_set(&self.by_end) + self.beside
    }

    pub(super) fn get(&self, id: &IdempotencySlot, now: StoreTime) -> Option<&IdempotencyRecord> {
        self.by_id.get(id).filter(|(until, _)| *until > now).map(|(_, remembered)| remembered)
    }

    pub(super) fn put(
        &mut self,
        id: IdempotencySlot,
        until: StoreTime,
        remembered: IdempotencyRecord,
    ) {
        self.forget(&id);
        self.beside += remembered.memory_bytes();
        self.by_end.insert((until, id));
        self.by_id.insert(id, (until, remembered));
    }

    /// Drops up to `budget` expired answers.
    pub(super) fn sweep(&mut self, now: StoreTime, budget: usize) {
        for _ in 0..budget {
            match self.by_end.first() {
                Some((until, id)) if *until <= now => self.forget(&id.clone()),
                _ => break,
            }
        }
    }

    fn forget(&mut self, id: &IdempotencySlot) {
        if let Some((until, remembered)) = self.by_id.remove(id) {
            self.beside -= remembered.memory_bytes();
            self.by_end.remove(&(until, *id));
        }
    }
}

//! Checks over callers of several shards, [charged in turn](ChargesInTurn).

use std::{
    array,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use tidegate_core::{
    ids::{Caller, Key},
    store::{ChargesInTurn, STORE_SHARDS, StoreCommand, StoreReply, StoreShard},
    store_guard::{CallTerms, Deadline, Flow, StoreFailure},
    time::MonoTime,
};

use super::RedisStore;
use crate::{CallStatus, StoreError};

/// The callers that a check over several shards has denied in this second or the last.
///
/// A flood of such checks would keep units of their other limits charged, which other callers may share. So they take a
/// two-phase commit, which charges nothing unless every limit has room.
pub(super) struct RecentDenials(Box<[AtomicU64; 1_024]>);

impl Default for RecentDenials {
    fn default() -> Self {
        Self(Box::new(array::from_fn(|_| AtomicU64::new(0))))
    }
}

impl RecentDenials {
    /// A caller's slot, and its content after a denial at `now`.
    fn entry(&self, caller: Caller, now: MonoTime) -> (&AtomicU64, u64) {
        let [low, high] = caller.0;
        (&self.0[high as usize % self.0.len()], low.wrapping_add(now.0 / 1_000_000))
    }

    fn contains(&self, caller: Caller, now: MonoTime) -> bool {
        let (slot, current) = self.entry(caller, now);
        current.wrapping_sub(slot.load(Relaxed)) <= 1
    }

    fn record(&self, command: &StoreCommand, reply: &StoreReply, now: MonoTime) {
        let StoreReply::Done { admitted: false, operations, .. } = reply else { return };
        for (denied, _) in command.operations.iter().zip(operations).filter(|(_, it)| !it.passes) {
            let (slot, current) = self.entry(denied.key.caller, now);
            slot.store(current, Relaxed);
        }
    }
}

fn shard_of(key: &Key) -> StoreShard {
    StoreShard::of(key.caller, STORE_SHARDS)
}

impl RedisStore {
    /// Applies a command over several shards, in the cheapest way that is safe.
    pub(super) async fn apply_across_shards(
        &self,
        command: &StoreCommand,
        terms: CallTerms,
    ) -> Result<StoreReply, StoreError> {
        let now = self.clock.now();
        let server = |key: &Key| u64::from(shard_of(key).0);
        let is_protected = |key: &Key| self.protected.contains(key.limit.group());
        let was_denied =
            command.operations.iter().any(|it| self.denials.contains(it.key.caller, now));

        let reply = match ChargesInTurn::new(command, server, is_protected).filter(|_| !was_denied)
        {
            Some(charges) => self.charge_in_turn(charges, terms).await,
            None => Box::pin(self.apply_two_phase(command, terms)).await,
        }?;
        self.denials.record(command, &reply, now);
        Ok(reply)
    }

    async fn charge_in_turn(
        &self,
        mut charges: ChargesInTurn,
        mut terms: CallTerms,
    ) -> Result<StoreReply, StoreError> {
        let result = loop {
            let (key, command) = charges.next_command();
            // The client has its own timer. Only the reply tells what there is to refund or to write back.
            let result = match self.schedule(shard_of(&key), &command, terms).await {
                CallStatus::Finished(result) => result,
                CallStatus::TimedOut(late) => late.await,
            };
            match result.map(|reply| charges.handle(reply)) {
                Ok(Some(reply)) => break Ok(reply),
                Ok(None) => {}
                Err(error) if charges.is_deciding() && !error.kind.was_not_applied() => {
                    return Err(error);
                }
                // This step has not left the node, but the command as a whole has.
                Err(error) if terms.flow == Flow::Commit && !error.kind.was_sent() => {
                    break Err(StoreError::new(StoreFailure::Unserved, error.to_string()));
                }
                // No bill has been charged, so the check counts as not applied.
                Err(error) => break Err(error.into_unapplied(StoreFailure::Unserved)),
            }

            // Later steps do not queue, so they can use the rest of the client's time.
            let deadline = terms.deadline.map(|by| Deadline { send_by: by.reply_by, ..by });
            terms = CallTerms { flow: Flow::Commit, deadline };
        };

        let refunds = charges.refunds();
        if !refunds.is_empty() {
            Box::pin(self.apply_to_each(&refunds)).await;
        }
        result
    }
}

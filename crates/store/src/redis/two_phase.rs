//! Commands over callers of several shards, by two-phase commit: read all of them, hold the charges if all have
//! capacity, then confirm or roll back.
//!
//! The core decides the order of the steps ([`TwoPhaseCommit`]). Here each step passes its server's guard, within the
//! remaining time.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tidegate_core::{
    ids::Key,
    store::{
        HoldId, STORE_SHARDS, StoreCommand, StoreReply, StoreShard, TwoPhaseCommit, TwoPhaseStep,
    },
    store_guard::{CallPriority, StoreFailure},
};
use tidegate_system::clock;
use tokio::time::Instant;

use super::RedisStore;
use crate::StoreError;

impl RedisStore {
    /// Applies a command over several shards.
    pub(super) async fn apply_two_phase(
        self: &Arc<Self>,
        command: &StoreCommand,
    ) -> Result<StoreReply, StoreError> {
        let server = |key: &Key| u64::from(StoreShard::of(key.caller, STORE_SHARDS).0);
        let id = HoldId((rand::random::<u64>() >> 11).max(1));
        let Some(mut commit) = TwoPhaseCommit::new(command, server, id) else {
            // Single-shard commands never reach this function.
            return Err(StoreError::rejected("two-phase commit requires multiple shards".into()));
        };
        let within = self.settings.timeout();
        let until = Instant::now() + within;
        let mut next = commit.begin();
        loop {
            next = match next {
                TwoPhaseStep::Read(commands) => {
                    commit.handle_reads(self.read_each(&commands, within).await?)
                }
                TwoPhaseStep::Send(key, command) => {
                    match self.at(&key, &command, until.duration_since(Instant::now())).await {
                        Ok(reply) => commit.handle(reply),
                        Err(error) => {
                            let is_charge = commit.charges();
                            let (done, undo) = commit.fail(!error.kind.was_not_applied());
                            self.apply_to_each(&undo, within).await;
                            // Unless everything was rolled back, the command may have been applied.
                            return Err(if done {
                                StoreFailure::Timeout.into()
                            } else if is_charge {
                                // At most an unconfirmed hold is left, which expires.
                                error.into_unapplied(StoreFailure::Unserved)
                            } else {
                                error
                            });
                        }
                    }
                }
                TwoPhaseStep::SendAll(commands) => {
                    let responses = self.apply_to_each(&commands, within).await;
                    commit.handle_all(responses)
                }
                // A hold that is not rolled back expires by itself.
                TwoPhaseStep::Done(reply, undo) => {
                    self.apply_to_each(&undo, within).await;
                    return Ok(reply);
                }
                TwoPhaseStep::Unknown(undo) => {
                    self.apply_to_each(&undo, within).await;
                    return Err(StoreFailure::Timeout.into());
                }
            };
        }
    }

    /// Sends the reads concurrently. They charge nothing, so even after a timeout the command was not applied.
    async fn read_each(
        self: &Arc<Self>,
        commands: &[(Key, StoreCommand)],
        within: Duration,
    ) -> Result<Vec<StoreReply>, StoreError> {
        let reads = commands.iter().map(|(key, command)| self.at(key, command, within));
        let replies: Result<_, StoreError> = join_all(reads).await.into_iter().collect();
        replies.map_err(|error| error.into_unapplied(StoreFailure::Unserved))
    }

    /// Sends each command to its shard's server, concurrently. Returns the responses; `None` for a failed call.
    async fn apply_to_each(
        self: &Arc<Self>,
        commands: &[(Key, StoreCommand)],
        within: Duration,
    ) -> Vec<Option<StoreReply>> {
        let each = commands.iter().map(|(key, command)| self.at(key, command, within));
        join_all(each).await.into_iter().map(Result::ok).collect()
    }

    async fn at(
        self: &Arc<Self>,
        key: &Key,
        command: &StoreCommand,
        within: Duration,
    ) -> Result<StoreReply, StoreError> {
        let shard = StoreShard::of(key.caller, STORE_SHARDS);
        // A part that is shed would waste the calls of the other parts.
        let mut permit = self.server_of(shard)?.access().admit(CallPriority::FailsClosed, None)?;
        let sent_at = clock::instant();
        let response = self.step_in_batch(shard, command, within).await.into_result();
        permit.record(clock::span(sent_at.elapsed()), response.as_ref().err());
        response
    }
}

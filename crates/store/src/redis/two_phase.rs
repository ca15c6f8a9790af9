//! Commands over callers of several shards, by two-phase commit: read all of them, hold the charges if all have
//! capacity, then confirm or roll back.
//!
//! The core decides the order of the steps ([`TwoPhaseCommit`]). The first step waits in the command's own queue, and
//! the later ones go ahead of all other work.

use futures_util::future::join_all;
use tidegate_core::{
    ids::Key,
    store::{
        HoldId, STORE_SHARDS, StoreCommand, StoreReply, StoreShard, TwoPhaseCommit, TwoPhaseStep,
    },
    store_guard::{CallTerms, Deadline, Flow, StoreFailure},
};

use super::RedisStore;
use crate::StoreError;

impl RedisStore {
    /// Applies a command over several shards.
    pub(super) async fn apply_two_phase(
        &self,
        command: &StoreCommand,
        mut terms: CallTerms,
    ) -> Result<StoreReply, StoreError> {
        let server = |key: &Key| u64::from(StoreShard::of(key.caller, STORE_SHARDS).0);
        let id = HoldId((rand::random::<u64>() >> 11).max(1));
        let Some(mut commit) = TwoPhaseCommit::new(command, server, id) else {
            // Single-shard commands never reach this function.
            return Err(StoreError::rejected("two-phase commit requires multiple shards".into()));
        };
        let mut next = commit.begin();
        loop {
            next = match next {
                TwoPhaseStep::Read(commands) => {
                    commit.handle_reads(self.read_each(&commands, terms).await?)
                }
                TwoPhaseStep::Send(key, command) => {
                    match self.at(&key, &command, terms).await {
                        Ok(reply) => commit.handle(reply),
                        Err(error) => {
                            let is_charge = commit.charges();
                            let (done, undo) = commit.fail(!error.kind.was_not_applied());
                            self.apply_to_each(&undo).await;
                            // Unless everything was rolled back, the command may have been applied.
                            return Err(if done {
                                StoreFailure::Timeout.into()
                            } else if is_charge {
                                // At most an unconfirmed hold is left, which expires.
                                // Even if this step was shed, the command as a whole was sent.
                                let error = error.into_unapplied(StoreFailure::Unserved);
                                if error.kind.was_sent() {
                                    error
                                } else {
                                    StoreError::new(StoreFailure::Unserved, error.to_string())
                                }
                            } else {
                                error
                            });
                        }
                    }
                }
                TwoPhaseStep::SendAll(commands) => {
                    let responses = self.apply_to_each(&commands).await;
                    commit.handle_all(responses)
                }
                // A hold that is not rolled back expires by itself.
                TwoPhaseStep::Done(reply, undo) => {
                    self.apply_to_each(&undo).await;
                    return Ok(reply);
                }
                TwoPhaseStep::Unknown(undo) => {
                    self.apply_to_each(&undo).await;
                    return Err(StoreFailure::Timeout.into());
                }
            };

            // Later steps do not queue, so they can use the rest of the client's time.
            let deadline = terms.deadline.map(|by| Deadline { send_by: by.reply_by, ..by });
            terms = CallTerms { flow: Flow::Commit, deadline };
        }
    }

    /// Sends the reads concurrently. They charge nothing, so even after a timeout the command was not applied.
    async fn read_each(
        &self,
        commands: &[(Key, StoreCommand)],
        terms: CallTerms,
    ) -> Result<Vec<StoreReply>, StoreError> {
        let reads = commands.iter().map(|(key, command)| self.at(key, command, terms));
        let replies: Result<_, StoreError> = join_all(reads).await.into_iter().collect();
        replies.map_err(|error| error.into_unapplied(StoreFailure::Unserved))
    }

    /// Sends each command to its shard's server, concurrently. Returns the responses; `None` for a failed call.
    pub(super) async fn apply_to_each(
        &self,
        commands: &[(Key, StoreCommand)],
    ) -> Vec<Option<StoreReply>> {
        // Confirmations and rollbacks are needed even if the client has stopped waiting.
        let by = self.clock.now() + self.timeout().times(2);
        let terms = CallTerms {
            flow: Flow::Commit,
            deadline: Some(Deadline { send_by: by, reply_by: by }),
        };
        let each = commands.iter().map(|(key, command)| self.at(key, command, terms));
        join_all(each).await.into_iter().map(Result::ok).collect()
    }

    async fn at(
        &self,
        key: &Key,
        command: &StoreCommand,
        terms: CallTerms,
    ) -> Result<StoreReply, StoreError> {
        let shard = StoreShard::of(key.caller, STORE_SHARDS);
        self.schedule(shard, command, terms).await.into_result()
    }
}

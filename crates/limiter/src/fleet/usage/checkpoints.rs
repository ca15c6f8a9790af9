//! Keeps the usage that Redis has not taken in the state directory, and resumes it at the next start.

use std::{io, path::PathBuf, time::Duration};

use tidegate_core::engine::WRITE_RETENTION;
use tidegate_system::files;
use tokio::{
    task,
    time::{self, Instant},
};
use tracing::info;

use crate::{
    config::StoreBackend,
    fleet::{
        Checkpoint, Fleet,
        peers::messages::{Ending, Hint},
    },
    state::disk_problem,
    telemetry::ProblemKind,
};

/// The pause between checkpoints. After one that took longer, the pause is as long as it took.
const INTERVAL: Duration = Duration::from_millis(250);
/// The pause while the store has everything. These checkpoints date a crash, and find a full disk before an outage does.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// The contents of the checkpoint on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Saved {
    /// Something that may have changed since.
    #[default]
    Backlog,
    /// Only that the store had everything.
    Nothing,
}

impl Fleet {
    /// Takes over what the previous process has left.
    pub(crate) fn resume(&self, mut checkpoint: Checkpoint) {
        let limiter = self.limiter();
        if checkpoint.has_usage() {
            info!("resuming the usage that the store had not taken before the restart");
            // The engine reports writes of this age as uncertain, so their windows must keep their gap.
            if limiter.cluster_time().since(checkpoint.saved_at) >= WRITE_RETENTION {
                checkpoint.verdicts.retain(|verdict| verdict.ending != Ending::HandedOver);
            }
        }

        for profile in checkpoint.profiles {
            limiter.callers().names.adopt(profile);
        }
        self.hold_hints(checkpoint.hints);
        self.add_verdicts(checkpoint.verdicts);
        self.resume_losses(checkpoint.losses);
    }

    /// Saves a checkpoint several times a second while the store is behind, and rarely otherwise. Never returns.
    pub(crate) async fn keep_checkpointing(&self) {
        let mut saved_at = Instant::now();
        while self.checkpoint_file().is_some() {
            let started = Instant::now();
            let is_current = self.saved.try_lock().is_some_and(|saved| *saved == Saved::Nothing)
                && saved_at.elapsed() < IDLE_INTERVAL
                && !self.has_backlog();
            if !is_current {
                self.checkpoint().await;
                saved_at = started;
            }
            time::sleep(started.elapsed().max(INTERVAL)).await;
        }
        std::future::pending::<()>().await;
    }

    /// Saves the present backlog, and returns whether it is on disk.
    pub(crate) async fn checkpoint(&self) -> bool {
        self.save(|fleet| {
            let limiter = fleet.limiter();
            let is_behind = fleet.is_behind();

            // Held hints move to the engine, so this order misses none.
            let mut hints = fleet.held_hints();
            if is_behind {
                let writes =
                    limiter.engine().checkpoint(&limiter.hash_key(), limiter.clock().now());
                hints.extend(fleet.pack(writes));
            }

            // A stopping node empties its queues, so this copy may be incomplete, or older than its final one.
            let ending = if is_behind { Ending::CrashedBehind } else { Ending::CrashedInSync };
            let is_stopping = fleet.hints.lock().is_stopping;
            (!is_stopping).then(|| fleet.new_checkpoint(hints, ending))
        })
        .await
    }

    /// Saves what a stopping node still holds, and returns whether it is on disk.
    pub(crate) async fn final_checkpoint(&self, hints: Vec<Hint>) -> bool {
        self.save(|fleet| Some(fleet.new_checkpoint(hints, Ending::HandedOver))).await
    }

    fn new_checkpoint(&self, hints: Vec<Hint>, ending: Ending) -> Checkpoint {
        let limiter = self.limiter();
        let profiles = match ending {
            Ending::CrashedInSync => Vec::new(),
            Ending::CrashedBehind | Ending::HandedOver => limiter.callers().names.unwritten(),
        };
        let mut verdicts = self.pending_verdicts();
        verdicts.push(self.own_verdict(ending));
        let losses = self.loss_evidence();
        Checkpoint { saved_at: limiter.cluster_time(), hints, profiles, verdicts, losses }
    }

    fn has_backlog(&self) -> bool {
        self.is_behind()
            || !self.held_hints().is_empty()
            || !self.pending_verdicts().is_empty()
            || self.has_unrecorded_losses()
    }

    /// The memory store has its snapshot instead.
    fn checkpoint_file(&self) -> Option<PathBuf> {
        let is_on_redis = matches!(self.control.config.store, StoreBackend::Redis(_));
        Some(self.control.state.lock().as_ref().filter(|_| is_on_redis)?.checkpoint_file())
    }

    /// Collects and writes a checkpoint on a thread that may block, and tracks whether the disk takes it.
    async fn save(
        &self,
        collect: impl FnOnce(&Self) -> Option<Checkpoint> + Send + 'static,
    ) -> bool {
        let Some(path) = self.checkpoint_file() else { return false };
        let fleet = self.clone();
        let file = path.clone();
        let write = task::spawn_blocking(move || {
            // Locked throughout, so that an older checkpoint never replaces a newer one.
            let mut saved = fleet.saved.lock();
            let Some(checkpoint) = collect(&fleet) else { return Ok(false) };

            let written = files::replace_with(&file, &checkpoint.encode());
            if written.is_err() && *saved == Saved::Nothing {
                // After a crash, it would claim that the store had everything.
                let _ = files::remove(&file);
            }
            let is_in_sync =
                matches!(&checkpoint.verdicts[..], [own] if own.ending == Ending::CrashedInSync);
            let is_empty = written.is_ok() && is_in_sync && checkpoint.hints.is_empty();
            *saved = if is_empty { Saved::Nothing } else { Saved::Backlog };
            written.map(|()| true)
        });
        let result = write.await.unwrap_or_else(|error| Err(io::Error::other(error)));

        let problem = result.as_ref().err().map(|error| disk_problem(&path, error));
        self.control.board().set(ProblemKind::Disk, problem);
        result.unwrap_or(false)
    }
}

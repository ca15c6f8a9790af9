//! Keeps the usage that Redis has not taken in the state directory, and resumes it at the next start.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use tidegate_core::{engine::SavedWrites, finality::SavedReporter};
use tidegate_system::files;
use tokio::{
    sync::Mutex,
    task,
    time::{self, Instant},
};
use tracing::info;

use crate::{
    background::lost_usage,
    callers::UtcTime,
    config::StoreBackend,
    control::LimiterControl,
    hints::{HeldHints, Hint},
    journal::JournalWriter,
    service::Limiter,
    state::disk_problem,
    telemetry::ProblemKind,
};
pub(crate) use file::Checkpoint;
use file::Entry;
pub(crate) use reports::Reports;
use writer::{CheckpointWriter, Entries, Save};

mod file;
mod reports;
mod writer;

/// The pause between checkpoints. After one that took longer, the pause is as long as it took.
const INTERVAL: Duration = Duration::from_millis(250);

/// The checkpoint on disk.
#[derive(Debug, Default)]
struct Saved {
    /// Whether it says only that the store had everything.
    is_empty: bool,
    writer: CheckpointWriter,
}

/// Saves and resumes this node's checkpoints. Clones share state.
#[derive(Clone)]
pub(crate) struct Checkpoints {
    limiter: Limiter,
    control: Arc<LimiterControl>,
    hints: Arc<HeldHints>,
    journal: Arc<JournalWriter>,
    saved: Arc<Mutex<Saved>>,
}

impl Checkpoints {
    pub(crate) fn new(
        control: Arc<LimiterControl>,
        hints: Arc<HeldHints>,
        journal: Arc<JournalWriter>,
    ) -> Self {
        Self { limiter: control.limiter().clone(), control, hints, journal, saved: Arc::default() }
    }

    /// Takes over what the previous process has left.
    pub(crate) fn resume(&self, checkpoint: Checkpoint) {
        let limiter = &self.limiter;
        if checkpoint.has_usage() {
            info!(saved_at = %UtcTime::from(checkpoint.saved_at), "resuming the usage that the store had not taken before the restart");
        }
        let Checkpoint { mut hints, profiles, reporter, .. } = checkpoint;
        for profile in profiles {
            limiter.callers().names.adopt(profile);
        }

        // The checkpoint itself says how its process has ended.
        let is_own = |hint: &Hint| hint.is_for(self.region());
        hints.retain(|hint| hint.has_writes() || !is_own(hint));
        hints.iter_mut().filter(|hint| is_own(hint)).for_each(|hint| hint.handoff = None);
        let has_writes = hints.iter().any(is_own) || self.control.is_moving_snapshot();
        self.hints.hold(hints);
        self.journal.reporter().resume(reporter, limiter.cluster_time(), has_writes);
    }

    /// Saves a checkpoint several times a second while the store is behind. Otherwise each report saves one. Never returns.
    pub(crate) async fn keep_saving(&self) {
        while self.checkpoint_file().is_some() {
            let started = Instant::now();
            let says_in_sync = self.saved.lock().await.is_empty;
            if !says_in_sync || self.has_backlog() {
                self.save_backlog().await;
            }
            time::sleep(started.elapsed().max(INTERVAL)).await;
        }
        std::future::pending::<()>().await;
    }

    /// Saves the present backlog, and returns whether it is on disk.
    pub(crate) async fn save_backlog(&self) -> bool {
        self.save(|this| {
            if !this.journal.is_behind() {
                // A checkpoint that says that the store had everything must also say what was dropped.
                lost_usage::log_engine_losses(&this.limiter);
            }

            // Usage is adopted before the reporter knows of it, and moves from hints to the engine. This order misses none.
            let reporter = this.journal.observe().checkpoint();
            this.new_save(this.hints.all(), reporter)
        })
        .await
    }

    /// Saves what a stopping node still holds, and returns whether it is on disk.
    pub(crate) async fn save_final(&self, hints: Vec<Hint>, is_with_sibling: bool) -> bool {
        self.save(move |this| {
            let mut reporter = this.journal.observe().checkpoint();
            if is_with_sibling {
                reporter.leave_to_sibling();
            }
            Save { is_final: true, ..this.new_save(hints, reporter) }
        })
        .await
    }

    fn new_save(&self, hints: Vec<Hint>, reporter: SavedReporter) -> Save {
        let saved_at = self.limiter.cluster_time();
        Save { saved_at, region: self.region().to_owned(), hints, reporter, is_final: false }
    }

    /// Pushes the writes and labels that the file lacks. Fails with `Interrupted` if the save must be abandoned.
    fn push_backlog(
        &self,
        save: &Save,
        entries: &mut Entries<'_>,
        saved: &mut SavedWrites,
    ) -> io::Result<()> {
        let limiter = &self.limiter;
        let is_behind = !save.reporter.is_in_sync();
        // The writes of a final save are in its hints.
        if is_behind && !save.is_final {
            let now = limiter.clock().now();
            limiter.engine().checkpoint_changes(
                &limiter.hash_key(),
                now,
                saved,
                |id, writes| entries.push(&Entry::Writes(id, writes)),
            )?;
        }
        if is_behind {
            for profile in limiter.callers().names.take_unsaved(entries.is_full) {
                entries.push(&Entry::Profile(profile))?;
            }
        }

        // A stopping node empties its queues, so this copy may be incomplete, or older than its final one.
        if !save.is_final && self.hints.lock().is_stopping {
            return Err(io::ErrorKind::Interrupted.into());
        }
        Ok(())
    }

    fn has_backlog(&self) -> bool {
        self.journal.is_behind()
            || !self.hints.all().is_empty()
            || self.journal.reporter().has_news()
    }

    fn region(&self) -> &str {
        self.control.config.id.region.as_str()
    }

    /// The memory store has its snapshot instead.
    fn checkpoint_file(&self) -> Option<PathBuf> {
        let is_on_redis = matches!(self.control.config.store, StoreBackend::Redis(_));
        Some(self.control.state.lock().as_ref().filter(|_| is_on_redis)?.checkpoint_file())
    }

    /// Collects and writes a checkpoint on a thread that may block, and tracks whether the disk takes it.
    async fn save(&self, collect: impl FnOnce(&Self) -> Save + Send + 'static) -> bool {
        let Some(path) = self.checkpoint_file() else { return false };
        let this = self.clone();
        let file = path.clone();
        // Locked throughout, so that an older checkpoint never replaces a newer one.
        let mut saved = Arc::clone(&self.saved).lock_owned().await;
        let write = task::spawn_blocking(move || {
            let save = collect(&this);
            let written = saved
                .writer
                .write(&file, &save, |entries, writes| this.push_backlog(&save, entries, writes));
            if written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
                return Ok(false);
            }

            if written.is_err() && saved.is_empty {
                // After a crash, it would claim that the store had everything.
                let _ = files::remove(&file);
            }
            saved.is_empty = written.is_ok() && save.reporter.is_in_sync() && save.hints.is_empty();
            written.map(|()| true)
        });
        let result = write.await.unwrap_or_else(|error| Err(io::Error::other(error)));

        let problem = result.as_ref().err().map(|error| disk_problem(&path, error));
        self.control.board().set(ProblemKind::Disk, problem);
        result.unwrap_or(false)
    }
}

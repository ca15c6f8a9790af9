//! Saves the directory's copy.

use std::{sync::Arc, time::Duration};

use tidegate_customers::cache;
use tidegate_system::files;
use tokio::{
    task,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{NodeCustomers, PAUSE_FACTOR, RETRY_INTERVAL, Task};

/// The pause between saves: a minute for a million keys.
const SAVE_PAUSE_PER_KEY: Duration = Duration::from_micros(60);

impl NodeCustomers {
    /// Keeps the copy current. A stop saves the last changes, or the next start could admit a revoked key again.
    pub(in crate::server) async fn keep_saving(self: Arc<Self>, stop: CancellationToken) {
        let Some(path) = &self.copy else { return };
        loop {
            tokio::select! {
                biased;
                () = self.is_unsaved.notified() => {}
                () = stop.cancelled() => return,
            }
            let (began, file, directory) =
                (Instant::now(), path.clone(), Arc::clone(&self.directory));
            let write = move || files::replace(&file, |out| cache::write(out, &directory));
            let written = task::spawn_blocking(write).await;
            let error = written.unwrap_or_else(|panic| Err(panic.into())).err();
            if let Some(error) = &error {
                if stop.is_cancelled() {
                    return warn!("{} lacks the last changes: {error}", path.display());
                }
                self.is_unsaved.notify_one();
            }
            let text = error.map(|it| {
                format!("cannot write {}, so a restart needs the source: {it}", path.display())
            });
            self.set_problem(Task::Save, text);

            // A large directory that changes all the time must not wear the disk out.
            let size_pause = SAVE_PAUSE_PER_KEY * self.directory.keys() as u32;
            let pause = RETRY_INTERVAL.max(size_pause).max(began.elapsed() * PAUSE_FACTOR);
            stop.run_until_cancelled(time::sleep(pause)).await;
        }
    }
}

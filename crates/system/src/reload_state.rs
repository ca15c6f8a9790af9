//! Reloads files and tracks the last failure, so that it is visible outside the log.

use std::fmt::Display;

use parking_lot::Mutex;
use tokio::{sync::watch, task};
use tracing::{error, info};

use crate::file_watch::FileWatch;

/// The result of the last policy or certificate reload.
#[derive(Debug)]
pub struct ReloadState {
    what: &'static str,
    /// Why it was rejected, if it was.
    rejected: Mutex<Option<String>>,
}

impl ReloadState {
    /// Creates a state with no error. `what` names the reloaded resource, such as "policies".
    pub const fn new(what: &'static str) -> Self {
        Self { what, rejected: Mutex::new(None) }
    }

    /// Records a successful reload.
    pub fn accept(&self) {
        if self.rejected.lock().take().is_some() {
            info!("{} are valid again and have been applied", self.what);
        }
    }

    /// Records a failed reload. `error` has one error per line.
    pub fn reject(&self, error: &str) {
        *self.rejected.lock() = Some(self.reason_of(error));
    }

    /// Records and logs a reload result, where `Ok(true)` means that something changed.
    pub fn record(&self, result: &Result<bool, impl Display>) {
        match result {
            Ok(has_changed) => {
                if *has_changed {
                    info!("{} reloaded", self.what);
                }
                self.accept();
            }
            Err(error) => {
                error!("{} not reloaded, the old ones stay in force: {error}", self.what);
                self.reject(&error.to_string());
            }
        }
    }

    /// Whether the last reload was rejected for the same reason.
    pub fn has_rejected(&self, error: &str) -> bool {
        self.reason() == Some(self.reason_of(error))
    }

    fn reason_of(&self, error: &str) -> String {
        let mut errors = error.lines();
        let first = errors.next().unwrap_or_default();
        let more = match errors.count() {
            0 => String::new(),
            more => format!(" (and {more} more, see the log)"),
        };
        let what = self.what;
        format!("{what} were not reloaded, the old ones stay in force: {first}{more}")
    }

    /// Whether the last reload was accepted.
    pub fn is_ok(&self) -> bool {
        self.rejected.lock().is_none()
    }

    /// Returns why the last reload failed, if it did.
    pub fn reason(&self) -> Option<String> {
        self.rejected.lock().clone()
    }
}

/// Calls `reload` whenever the files change or `requests` is signaled. Calls are sequential and may block. Never
/// returns.
pub async fn keep_reloading(
    mut files: FileWatch,
    mut requests: watch::Receiver<()>,
    reload: impl Fn() + Clone + Send + 'static,
) {
    loop {
        tokio::select! {
            // Without a sender no request will come, but the files may still change.
            Ok(()) = requests.changed() => {}
            () = files.changed() => {}
        }
        run_blocking("reloading files", reload.clone()).await;
    }
}

/// Runs `work` on the blocking pool and waits for it, so that disk I/O does not stall the runtime.
pub async fn run_blocking(what: &str, work: impl FnOnce() + Send + 'static) {
    if let Err(broken) = task::spawn_blocking(work).await {
        error!(%broken, "{what} failed: this is a bug");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_first_error_until_reload_succeeds() {
        let state = ReloadState::new("policies");
        assert!(state.is_ok() && state.reason().is_none());
        state.reject("p.toml:3: one");
        assert!(state.reason().is_some_and(|reason| reason.ends_with("force: p.toml:3: one")));
        state.reject("p.toml:3: one\np.toml:4: two\np.toml:5: three");
        let reason = state.reason().expect("it was rejected");
        assert!(reason.ends_with("p.toml:3: one (and 2 more, see the log)"), "{reason}");
        assert!(!state.is_ok());
        state.accept();
        assert!(state.is_ok() && state.reason().is_none());
    }
}

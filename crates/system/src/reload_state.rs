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
    rejection: Mutex<Option<Rejection>>,
}

#[derive(Debug)]
struct Rejection {
    /// It may quote the file, which may hold secrets, so only the log gets it.
    error: String,
    /// The part that anyone may see.
    public: String,
}

impl ReloadState {
    /// Creates a state with no error. `what` names the reloaded resource, such as "policies".
    pub const fn new(what: &'static str) -> Self {
        Self { what, rejection: Mutex::new(None) }
    }

    /// Records a successful reload.
    pub fn accept(&self) {
        *self.rejection.lock() = None;
    }

    /// Records and logs a failed reload. Of `error`, only a leading `file:line: ` becomes public.
    pub fn reject(&self, error: &str) {
        let has_line = |place: &&str| {
            place.rsplit_once(':').is_some_and(|(_, line)| line.parse::<usize>().is_ok())
        };
        let public = match error.split_once(": ").map(|(place, _)| place).filter(has_line) {
            Some(place) => format!("{place} has an error, which the node's log describes"),
            None => "the node's log has the error".to_owned(),
        };
        self.set(error, public);
    }

    /// Records and logs a failed reload, with a `reason` that is public because it quotes no value from a file.
    pub fn refuse(&self, reason: &str) {
        self.set(reason, reason.lines().next().unwrap_or_default().to_owned());
    }

    fn set(&self, error: &str, public: String) {
        error!("{} not reloaded, the old ones stay in force: {error}", self.what);
        *self.rejection.lock() = Some(Rejection { error: error.to_owned(), public });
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
            Err(error) => self.reject(&error.to_string()),
        }
    }

    /// Whether the last reload was rejected for the same reason.
    pub fn has_rejected(&self, error: &str) -> bool {
        self.rejection.lock().as_ref().is_some_and(|last| last.error == error)
    }

    /// Whether the last reload was accepted.
    pub fn is_ok(&self) -> bool {
        self.rejection.lock().is_none()
    }

    /// Returns why the last reload failed, if it did, in words that anyone may see.
    pub fn reason(&self) -> Option<String> {
        let rejection = self.rejection.lock();
        let (what, public) = (self.what, &rejection.as_ref()?.public);
        Some(format!("{what} were not reloaded, the old ones stay in force: {public}"))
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
    fn shows_only_the_place_of_an_error_until_a_reload_succeeds() {
        let state = ReloadState::new("policies");
        assert!(state.is_ok() && state.reason().is_none());
        for (error, shown) in [
            ("p.toml:3: found \"KEY\"\np.toml:4: KEY", "force: p.toml:3 has an error"),
            ("found \"KEY:3\": wrong", "force: the node's log"),
            ("KEY", "force: the node's log"),
        ] {
            state.reject(error);
            let reason = state.reason().expect("it was rejected");
            assert!(reason.contains(shown) && !reason.contains("KEY"), "{reason}");
            assert!(!state.is_ok() && state.has_rejected(error));
        }
        state.accept();
        assert!(state.is_ok() && state.reason().is_none());
    }
}

//! Converts the exit of a long-running task into a server error.

use std::io;

use tokio::task::JoinError;

use super::ServerError;

/// Flattens a task's join result.
pub(super) fn task_result(ended: Result<io::Result<()>, JoinError>) -> io::Result<()> {
    ended.unwrap_or_else(|broken| Err(io::Error::other(broken)))
}

/// Builds the error for a task that exited unexpectedly.
pub(super) fn unexpected_end(what: &str, ended: io::Result<()>) -> ServerError {
    let reason =
        ended.map_or_else(|error| format!("{what} failed: {error}"), |()| format!("{what} ended"));
    ServerError::Broken(io::Error::other(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn distinguishes_exit_error_and_panic() {
        let message = |ended| unexpected_end("the part", ended).to_string();
        assert_eq!(message(Ok(())), "the server stopped: the part ended");
        let failed = tokio::spawn(async { Err(io::Error::other("no more files")) });
        let failed = message(task_result(failed.await));
        assert!(failed.contains("the part failed: no more files"), "{failed}");
        let panicked = message(task_result(tokio::spawn(async { panic!("for the test") }).await));
        assert!(panicked.contains("for the test"), "{panicked}");
    }
}

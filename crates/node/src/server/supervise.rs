//! Supervises the long-running parts of a node: how each of them ended, and the error for it.

use std::io;

use tokio::task::JoinError;

use super::ServerError;

/// The result of a part that runs as its own task.
pub(super) fn task_result(ended: Result<io::Result<()>, JoinError>) -> io::Result<()> {
    ended.unwrap_or_else(|broken| Err(io::Error::other(broken)))
}

/// The error for a part that ended although it should not have.
pub(super) fn unexpected_end(what: &str, ended: io::Result<()>) -> ServerError {
    let reason =
        ended.map_or_else(|error| format!("{what} broke: {error}"), |()| format!("{what} ended"));
    ServerError::Broken(io::Error::other(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_end_a_panic_and_an_error_are_distinguished() {
        let message = |ended| unexpected_end("the part", ended).to_string();
        assert_eq!(message(Ok(())), "the server stopped: the part ended");
        let failed = tokio::spawn(async { Err(io::Error::other("no more files")) });
        let failed = message(task_result(failed.await));
        assert!(failed.contains("the part broke: no more files"), "{failed}");
        let panicked = message(task_result(tokio::spawn(async { panic!("for the test") }).await));
        assert!(panicked.contains("for the test"), "{panicked}");
    }
}

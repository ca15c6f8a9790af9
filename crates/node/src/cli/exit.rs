//! Exit codes, which scripts rely on.

use std::{fmt, process::ExitCode};

/// The four exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The command succeeded, or the request was allowed.
    Done = 0,
    /// The request was denied, or a guarantee was violated.
    No = 1,
    /// Invalid arguments, configuration or policies, or an address already in use.
    Usage = 2,
    /// The node cannot be reached.
    Unreachable = 3,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// Why a command failed: an exit code, and a message for an operator that includes any `anyhow` context.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct CliError {
    /// The exit code.
    pub(crate) exit: Exit,
    message: String,
}

impl CliError {
    /// Something went wrong; exit 1.
    pub(crate) fn broken(message: impl fmt::Display) -> Self {
        Self { exit: Exit::No, message: format!("{message:#}") }
    }

    /// The arguments or a file are wrong; exit 2.
    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self { exit: Exit::Usage, message: format!("{message:#}") }
    }

    /// The node cannot be reached; exit 3.
    pub(crate) fn unreachable(message: impl fmt::Display) -> Self {
        Self { exit: Exit::Unreachable, message: format!("{message:#}") }
    }

    /// Changes the message, and keeps the exit code.
    pub(crate) fn reworded(self, change: impl FnOnce(&str) -> String) -> Self {
        Self { message: change(&self.message), ..self }
    }
}

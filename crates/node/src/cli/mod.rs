//! CLI commands and their shared arguments, exit codes and output helpers.

use std::fmt;

use tidegate_node::telemetry::LogOutput;

use self::exit::CliError;

pub(crate) mod arguments;
pub(crate) mod caller;
pub(crate) mod canary;
pub(crate) mod certs;
pub(crate) mod commands;
pub(crate) mod connect;
pub(crate) mod customers;
pub(crate) mod exit;
pub(crate) mod export;
mod export_csv;
pub(crate) mod files;
pub(crate) mod held_customers;
pub(crate) mod import;
pub(crate) mod incidents;
pub(crate) mod open_files;
pub(crate) mod output;
pub(crate) mod overrides;
pub(crate) mod plan;
pub(crate) mod policy;
#[cfg(feature = "envoy")]
pub(crate) mod ratelimit;
pub(crate) mod ready;
pub(crate) mod regions;
pub(crate) mod request;
pub(crate) mod schema;
pub(crate) mod serve;
pub(crate) mod status;
pub(crate) mod store;
pub(crate) mod top;

/// Builds a current-thread runtime. Only `serve` needs more, and `dev` must spawn its children from a thread that lives
/// as long as the process.
pub(crate) fn runtime() -> Result<tokio::runtime::Runtime, CliError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| {
        CliError::broken(format_args!("cannot start: {error} (too many open files?)"))
    })
}

/// Prints an error or a hint for the operator.
pub(crate) fn print_error(what: &impl fmt::Display) {
    use std::io::Write;
    // If stderr is closed, the exit code still reports the failure.
    let _written =
        LogOutput.write_all(tidegate_text::printable(&format!("tidegate: {what}\n")).as_bytes());
}

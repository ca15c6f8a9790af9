//! Output and exit codes of the programs that run simulations.

use std::{
    error::Error,
    ffi::OsStr,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    thread,
};

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use tidegate_text::printable;

/// How often progress is printed to a log, in runs.
const PROGRESS: u64 = 100;

/// Whether all of a command's checks passed, or an input error.
pub type CommandResult = Result<bool, Box<dyn Error>>;

/// Returns 0 if all checks passed and 1 otherwise. On error, prints it and returns 2.
pub fn exit_code(program: &str, result: CommandResult) -> ExitCode {
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            print_error(&format!("{program}: {error}\n"));
            ExitCode::from(2)
        }
    }
}

/// Serializes a result as one line of JSON.
pub fn json_line(result: &impl Serialize) -> String {
    serde_json::to_string(result).expect("numbers and names can always be written as JSON") + "\n"
}

/// Returns a function that shows "`done` of `total` `what`": as a bar on a terminal, and as occasional lines in a log.
pub fn progress_reporter() -> impl Fn(u64, u64, &str) {
    let style = ProgressStyle::with_template("{bar:30} {msg}, {eta} left");
    let bar = ProgressBar::no_length().with_style(style.expect("the template is valid"));
    move |done, total, what| {
        let message = format!("{done} of {total} {what}");
        if done == total {
            bar.finish_and_clear();
        }
        if done == total || (bar.is_hidden() && done.is_multiple_of(PROGRESS)) {
            return print_error(&format!("{message}\n"));
        }
        bar.set_length(total);
        bar.set_position(done);
        bar.set_message(message);
    }
}

/// Returns the requested thread count, defaulting to the number of cores.
pub fn threads(jobs: Option<u16>) -> usize {
    jobs.map_or_else(|| thread::available_parallelism().map_or(1, usize::from), usize::from)
}

/// Quotes an argument for a shell.
pub fn quoted(argument: impl AsRef<OsStr>) -> String {
    let text = argument.as_ref().to_string_lossy();
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "/._-+,=%".contains(c);
    if !text.is_empty() && text.chars().all(is_safe) {
        text.into_owned()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}

/// A result could not be written.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum OutputError {
    #[error("{path}: {error}")]
    File { path: PathBuf, error: io::Error },
    #[error("stdout: {0}")]
    Stdout(io::Error),
}

/// Writes a file, including its path in any error.
pub fn write(path: &Path, text: &str) -> Result<(), OutputError> {
    fs::write(path, text).map_err(|error| OutputError::File { path: path.into(), error })
}

/// Prints to stderr, ignoring errors.
pub fn print_error(text: &str) {
    let _ = io::stderr().lock().write_all(printable(text).as_bytes());
}

/// Prints to stdout, ignoring a broken pipe. All stdout output goes through here.
pub fn print(text: &str) -> Result<(), OutputError> {
    match io::stdout().lock().write_all(printable(text).as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(OutputError::Stdout(error)),
        _ => Ok(()),
    }
}

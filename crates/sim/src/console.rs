//! Output and exit codes of the programs that run simulations.

use std::{
    error::Error,
    ffi::OsStr,
    fs,
    io::{self, IsTerminal, Write},
    path::Path,
    process::ExitCode,
    thread,
};

use serde::Serialize;

/// How often progress is printed to a log, in runs.
const PROGRESS: u64 = 100;

/// Whether everything that a command checks holds, or a mistake in its input.
pub type CommandResult = Result<bool, Box<dyn Error>>;

/// The exit code of a command: 0 if everything holds, else 1. A mistake is printed, and is 2.
pub fn exit_code(program: &str, result: CommandResult) -> ExitCode {
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(mistake) => {
            print_error(&format!("{program}: {mistake}\n"));
            ExitCode::from(2)
        }
    }
}

/// A result as one line of JSON.
pub fn json_line(result: &impl Serialize) -> String {
    serde_json::to_string(result).expect("numbers and names can always be written as JSON") + "\n"
}

/// Prints now and then how many runs are done. On a terminal, each line replaces the one before.
pub fn print_count(done: u64, total: u64, what: &str) {
    let is_terminal = io::stderr().is_terminal();
    if is_terminal || done.is_multiple_of(PROGRESS) || done == total {
        let end = if is_terminal && done < total { '\r' } else { '\n' };
        print_error(&format!("{done} of {total} {what}{end}"));
    }
}

/// The number of threads: as requested, else one for each core.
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

/// Writes a file; an error names it.
pub fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
}

/// Prints to stderr; if that fails, nothing can be done.
pub fn print_error(text: &str) {
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

/// Prints to stdout, and nothing else does. A closed stdout is no error.
pub fn print(text: &str) -> Result<(), String> {
    match io::stdout().lock().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(format!("stdout: {error}")),
        _ => Ok(()),
    }
}

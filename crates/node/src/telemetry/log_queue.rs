//! A bounded queue in front of stderr, so that a stalled log collector blocks only the thread that writes to it.
//!
//! `tracing-appender` does not fit: it bounds lines rather than bytes, and cannot report drops in the log.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, Write},
    mem,
    panic::{self, PanicHookInfo},
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use tracing::error;

/// New lines are dropped while this much output is waiting.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// How long a flush waits for the log collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: Mutex<Queue> = Mutex::new(Queue {
    has_writer: false,
    is_writing: false,
    lines: Vec::new(),
    bytes: 0,
    dropped: 0,
});
static LINE_QUEUED: Condvar = Condvar::new();
static BATCH_WRITTEN: Condvar = Condvar::new();

struct Queue {
    has_writer: bool,
    /// Whether the writer has taken lines that it has not finished writing.
    is_writing: bool,
    lines: Vec<Vec<u8>>,
    bytes: usize,
    dropped: u64,
}

/// The process's stderr, which never blocks after [`start_queue`](Self::start_queue).
///
/// Each write is kept or dropped as a whole, so pass complete lines.
#[derive(Debug, Clone, Copy)]
pub struct LogOutput;

impl LogOutput {
    /// Moves all further output, including panic messages, to a writer thread. Call it once, and call
    /// [`drain`](Self::drain) before the process exits.
    pub fn start_queue() -> io::Result<()> {
        thread::Builder::new().name("log-writer".into()).spawn(run_writer)?;
        QUEUE.lock().has_writer = true;
        panic::set_hook(Box::new(log_panic));
        Ok(())
    }

    /// Waits up to a second for queued lines to be written.
    pub fn drain() {
        let is_busy = |queue: &mut Queue| queue.is_writing || !queue.lines.is_empty();
        BATCH_WRITTEN.wait_while_for(&mut QUEUE.lock(), is_busy, FLUSH_TIMEOUT);
    }

    /// The number of lines that did not fit in the queue or could not be written.
    pub(crate) fn dropped_lines() -> u64 {
        QUEUE.lock().dropped
    }
}

impl Write for LogOutput {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = QUEUE.lock();
        if !queue.has_writer {
            drop(queue);
            io::stderr().write_all(line)?;
        } else if queue.bytes < MAX_QUEUED_BYTES {
            queue.bytes += line.len();
            queue.lines.push(line.to_vec());
            LINE_QUEUED.notify_one();
        } else {
            queue.dropped += 1;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes queued lines for as long as the process runs.
fn run_writer() {
    let mut reported = 0;
    let mut is_writable = true;
    loop {
        let lines = next_batch();

        // The queue was just emptied, so the report fits, and appears where the lines are missing. If stderr is closed,
        // each failed report would cause another one.
        let total = LogOutput::dropped_lines();
        if total > reported && is_writable {
            error!(
                lines = total - reported,
                total, "log lines were dropped: check the log collector"
            );
            reported = total;
        }

        // One write per line keeps lines intact in a pipe that other processes share.
        for line in lines {
            is_writable = io::stderr().write_all(&line).is_ok();
            if !is_writable {
                QUEUE.lock().dropped += 1;
            }
        }
        QUEUE.lock().is_writing = false;
        BATCH_WRITTEN.notify_all();
    }
}

/// Waits for lines, and takes them all.
fn next_batch() -> Vec<Vec<u8>> {
    let mut queue = QUEUE.lock();
    LINE_QUEUED.wait_while(&mut queue, |queue| queue.lines.is_empty());
    queue.is_writing = true;
    queue.bytes = 0;
    mem::take(&mut queue.lines)
}

/// Replaces the default panic hook, which would block a worker on stderr.
fn log_panic(info: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    let backtrace = Backtrace::capture();
    let message = match backtrace.status() {
        BacktraceStatus::Captured => format!("thread '{name}' {info}\n{backtrace}\n"),
        _ => format!("thread '{name}' {info}\n"),
    };
    let _queued = LogOutput.write_all(message.as_bytes());

    // A panic on the main thread ends the process without reaching the end of `main`.
    if name == "main" {
        LogOutput::drain();
    }
}

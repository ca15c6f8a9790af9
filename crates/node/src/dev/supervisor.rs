//! Supervises one child process: starts it, waits for it, restarts it, stops it.

use std::{
    ffi::OsString,
    fs::{File, OpenOptions},
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{exec_child::ExecChild, ready::ReadyMessage};
use crate::cli::exit::{CliError, Exit};

/// How long a child may take to stop after the signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The uptime after which a child is no longer considered to be crash-looping.
const HEALTHY_UPTIME: Duration = Duration::from_secs(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// How much of a dead child's log to show.
const TAIL_LINES: usize = 15;
const TAIL_BYTES: u64 = 8 * 1024;

/// The supervisor of one child.
pub(super) struct ChildSupervisor {
    /// The name used in messages, such as `eu-0`.
    pub(super) name: String,
    /// The current executable, which execs `command`.
    pub(super) executable: PathBuf,
    pub(super) command: Vec<OsString>,
    /// The file to which its output is appended.
    pub(super) log: PathBuf,
    /// Whether it is restarted when it dies.
    pub(super) restart: bool,
    /// Signals that the cluster stops.
    pub(super) stop: CancellationToken,
    /// Printed each time the child becomes ready. `None` for Redis.
    pub(super) ready_message: Option<ReadyMessage>,
}

impl ChildSupervisor {
    /// Supervises a child until the cluster stops. Returns an error if it dies and must not, or cannot, be restarted.
    pub(super) async fn run(self) -> Result<(), CliError> {
        let mut ever_ready = false;
        let mut pause = RestartBackoff::default();
        let mut restarts = 0;
        loop {
            let mut child = self.start()?;
            let born = Instant::now();
            let pid = child.id().expect("a child has an id until it was waited for");
            let announced = async {
                if let Some(message) = &self.ready_message {
                    ReadyMessage { pid, restarts, ..message.clone() }.print_when_ready().await;
                    ever_ready = true;
                }
                std::future::pending::<()>().await;
            };
            let status = tokio::select! {
                biased;
                () = self.stop.cancelled() => return self.end(child).await,
                status = child.wait() => status.map_err(|error| self.unwaitable(&error))?,
                () = announced => unreachable!("it waits for ever once it is ready"),
            };
            let fate = format!("{} died: {status}", self.name);
            if !ever_ready && status.code() == Some(Exit::Usage as i32) {
                // Its configuration is wrong, or its address in use: a restart would fail the same way.
                return Err(CliError::usage(self.with_tail(&fate)));
            }
            if !self.restart {
                return Err(CliError::broken(self.with_tail(&fate)));
            }
            let wait = pause.after_uptime(born.elapsed());
            let fate = format!("{fate}; restarting in {wait:?}");
            tracing::warn!("{}", self.with_tail(&fate));
            tokio::select! {
                () = self.stop.cancelled() => return Ok(()),
                () = sleep(wait) => restarts += 1,
            }
        }
    }

    fn start(&self) -> Result<Child, CliError> {
        let output = || OpenOptions::new().create(true).append(true).open(&self.log);
        let spawn = || {
            Command::new(&self.executable)
                .args(ExecChild::arguments(std::process::id(), self.command.clone()))
                .stdin(Stdio::null())
                .stdout(output()?)
                .stderr(output()?)
                // Use a separate process group so that Ctrl-C reaches only `dev`, which then stops its children
                // gracefully.
                .process_group(0)
                .kill_on_drop(true)
                .spawn()
        };
        let child = spawn().map_err(|error: io::Error| {
            CliError::broken(format_args!("cannot start {}: {error}", self.name))
        })?;
        tracing::info!(name = self.name, pid = child.id(), log = %self.log.display(), "started");
        Ok(child)
    }

    /// Sends SIGTERM, then kills the child if it does not exit in time.
    async fn end(&self, mut child: Child) -> Result<(), CliError> {
        if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()))
            && let Err(error) = kill_process(pid, Signal::TERM)
        {
            tracing::debug!(name = self.name, %error, "already exited");
        }
        let ended = match timeout(STOP_TIMEOUT, child.wait()).await {
            Ok(ended) => ended,
            Err(_) => {
                let seconds = STOP_TIMEOUT.as_secs();
                tracing::warn!("{} did not stop within {seconds} s; killed", self.name);
                child.start_kill().map_err(|error| self.unwaitable(&error))?;
                child.wait().await
            }
        };
        ended.map(drop).map_err(|error| self.unwaitable(&error))
    }

    fn unwaitable(&self, error: &io::Error) -> CliError {
        CliError::broken(format_args!("cannot stop {} or wait for it to exit: {error}", self.name))
    }

    fn with_tail(&self, fate: &str) -> String {
        let log = self.log.display();
        match tail(&self.log) {
            Ok(lines) if lines.is_empty() => format!("{fate}; it logged nothing ({log})"),
            Ok(lines) => format!("{fate}; the end of {log}:\n{lines}"),
            Err(error) => format!("{fate}; its log {log} cannot be read: {error}"),
        }
    }
}

/// The last lines of a log, indented.
fn tail(log: &Path) -> io::Result<String> {
    let mut file = File::open(log)?;
    let start = file.metadata()?.len().saturating_sub(TAIL_BYTES);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(TAIL_LINES)..];
    Ok(last.iter().map(|line| format!("  | {line}")).collect::<Vec<_>>().join("\n"))
}

/// Restarts immediately at first, and backs off if the child keeps crashing.
#[derive(Debug, Default)]
struct RestartBackoff {
    /// The previous delay, or `None` before the first crash.
    last: Option<Duration>,
}

impl RestartBackoff {
    fn after_uptime(&mut self, uptime: Duration) -> Duration {
        let next = match self.last {
            Some(last) if uptime < HEALTHY_UPTIME => (last * 2).clamp(INITIAL_BACKOFF, MAX_BACKOFF),
            _ => Duration::ZERO,
        };
        *self.last.insert(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a supervisor that runs `script` in a shell, in its own directory.
    fn supervisor(home: &Path, script: &str, restart: bool) -> ChildSupervisor {
        let executable = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/exec-child");
        let command = ["sh", "-c", script].map(OsString::from).into();
        let log = home.join("log");
        let stop = CancellationToken::new();
        ChildSupervisor {
            name: "it".into(),
            executable,
            command,
            log,
            restart,
            stop,
            ready_message: None,
        }
    }

    #[tokio::test]
    async fn crash_reports_log_tail() {
        let home = tempfile::tempdir().expect("a directory");
        let failure = supervisor(home.path(), "echo last words; exit 7", false).run().await;
        let failure = failure.expect_err("it died");
        assert_eq!(failure.exit, Exit::No);
        let text = failure.to_string();
        assert!(
            text.contains("it died: exit status: 7") && text.contains("| last words"),
            "{text}"
        );
    }

    #[tokio::test]
    async fn config_error_is_fatal_regardless_of_restart() {
        for restart in [false, true] {
            let home = tempfile::tempdir().expect("a directory");
            let failure = supervisor(home.path(), "exit 2", restart).run().await;
            assert_eq!(failure.expect_err("it died").exit, Exit::Usage, "restart: {restart}");
        }
    }

    #[tokio::test]
    async fn restarts_until_config_error() {
        let home = tempfile::tempdir().expect("a directory");
        let script = "echo life; [ $(grep -c life \"$0\") -lt 3 ] && kill -9 $$; exit 2";
        let mut supervisor = supervisor(home.path(), script, true);
        supervisor.command.push(supervisor.log.clone().into());
        let failure = supervisor.run().await.expect_err("exit 2 is final before it was ever ready");
        assert_eq!(failure.exit, Exit::Usage);
        assert_eq!(failure.to_string().matches("| life").count(), 3);
    }

    #[tokio::test]
    async fn stops_child_with_sigterm() {
        let home = tempfile::tempdir().expect("a directory");
        let script = "trap 'echo told; exit 0' TERM; echo up; while :; do sleep 0.01; done";
        let supervisor = supervisor(home.path(), script, true);
        let log = supervisor.log.clone();
        let stop = supervisor.stop.clone();
        let kept = tokio::spawn(supervisor.run());
        while !std::fs::read_to_string(&log).is_ok_and(|text| text.contains("up")) {
            tokio::task::yield_now().await;
        }
        stop.cancel();
        kept.await.expect("no panic").expect("it was stopped");
        assert_eq!(std::fs::read_to_string(log).expect("reads"), "up\ntold\n");
    }

    #[test]
    fn restart_backoff_doubles_up_to_cap() {
        let mut pause = RestartBackoff::default();
        let short = Duration::from_millis(5);
        assert_eq!(pause.after_uptime(short), Duration::ZERO);
        assert_eq!(pause.after_uptime(short), INITIAL_BACKOFF);
        assert_eq!(pause.after_uptime(short), INITIAL_BACKOFF * 2);
        for _ in 0..10 {
            pause.after_uptime(short);
        }
        assert_eq!(pause.after_uptime(short), MAX_BACKOFF);
        assert_eq!(pause.after_uptime(HEALTHY_UPTIME), Duration::ZERO);
    }

    #[test]
    fn tail_returns_last_lines() {
        let home = tempfile::tempdir().expect("a directory");
        let log = home.path().join("log");
        let text: String = (0..5_000).map(|i| format!("line {i}\n")).collect();
        std::fs::write(&log, text).expect("writes");
        let shown = tail(&log).expect("reads");
        assert_eq!(shown.lines().count(), TAIL_LINES);
        assert_eq!(shown.lines().next_back(), Some("  | line 4999"));
    }
}

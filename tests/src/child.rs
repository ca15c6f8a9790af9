//! A child process that is killed when its test ends, and prints its log if the test fails.

use std::{
    ffi::OsString,
    fs::File,
    os::unix::fs::FileExt as _,
    path::Path,
    process::{ExitStatus, Stdio},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, test_kill_process, waitpid};
use tokio::{
    process::{Child, ChildStdout, Command},
    time,
};

use crate::{SOON, binary::tidegate, eventually, programs};

/// A running `tidegate`.
#[derive(Debug)]
pub struct Process {
    child: Child,
    name: String,
    /// The log stays open, since a failing test may remove its directory before the log is shown.
    log: File,
}

impl Process {
    /// Starts `tidegate` with these arguments. Standard error goes to `log`, and temporary files to `scratch`.
    ///
    /// # Panics
    ///
    /// If it cannot be started.
    pub fn start(name: &str, arguments: &[OsString], log: &Path, scratch: &Path) -> Self {
        Self::start_logging(name, arguments, log, scratch, None)
    }

    /// Starts `tidegate` with this log filter (`RUST_LOG`) instead of the test's.
    ///
    /// # Panics
    ///
    /// If it cannot be started.
    pub fn start_logging(
        name: &str,
        arguments: &[OsString],
        log: &Path,
        scratch: &Path,
        filter: Option<&str>,
    ) -> Self {
        let mut command = command(tidegate(), arguments, log, scratch);
        command.envs(filter.map(|filter| ("RUST_LOG", filter))).stdout(Stdio::piped());
        let child = command.spawn().expect("the executable starts");
        Self { child, name: name.into(), log: open_log(log) }
    }

    /// Starts another program in the directory `home`. All of its output goes to `log`.
    ///
    /// # Panics
    ///
    /// If it cannot be started.
    pub fn start_program(
        name: &str,
        program: &Path,
        arguments: &[OsString],
        log: &Path,
        home: &Path,
    ) -> Self {
        let mut command = command(program, arguments, log, home);
        command.env("HOME", home).current_dir(home).stdout(open_log(log));
        let child = command.spawn().expect("the executable starts");
        Self { child, name: name.into(), log: open_log(log) }
    }

    /// Starts `tidegate` through a `ratelimit` symlink in `home`, with only the given environment variables.
    ///
    /// # Panics
    ///
    /// If it cannot be started.
    pub fn start_ratelimit(name: &str, home: &Path, variables: &[(&str, &str)]) -> Self {
        let link = home.join("ratelimit");
        let log = home.join(format!("{name}.log"));
        if !link.exists() {
            std::os::unix::fs::symlink(tidegate(), &link).expect("a link can be made");
        }
        let mut command = command(&link, &[], &log, home);
        command.env_clear().envs(variables.iter().copied()).current_dir(home);
        Self {
            child: command.spawn().expect("the executable starts"),
            name: name.into(),
            log: open_log(&log),
        }
    }

    /// Takes the process's stdout.
    ///
    /// # Panics
    ///
    /// If called twice.
    pub fn stdout(&mut self) -> ChildStdout {
        self.child.stdout.take().expect("it is taken once")
    }

    /// Returns the process ID.
    pub fn pid(&self) -> i32 {
        self.child.id().expect("it has not been waited for").cast_signed()
    }

    /// Whether the process has exited.
    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().is_ok_and(|status| status.is_some())
    }

    /// Returns the log output so far.
    pub fn log(&self) -> String {
        let read = self.log.metadata().and_then(|file| {
            let mut bytes = vec![0; file.len() as usize];
            self.log.read_exact_at(&mut bytes, 0)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        });
        read.unwrap_or_else(|error| error.to_string())
    }

    /// Waits until the log contains `text`, and returns the log. A node may respond before it has written a line.
    pub async fn wait_for_log(&self, text: &str) -> String {
        eventually(SOON, &format!("{} logs {text:?}", self.name), async || {
            let log = self.log();
            if log.contains(text) { Ok(log) } else { Err(log) }
        })
        .await
    }

    /// Sends it SIGTERM.
    pub fn terminate(&self) {
        signal(self.pid(), Signal::TERM);
    }

    /// Sends it SIGINT, as Ctrl-C does.
    pub fn interrupt(&self) {
        signal(self.pid(), Signal::INT);
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(&mut self) {
        self.child.kill().await.expect("a child of ours can be killed");
    }

    /// Waits for the process to exit.
    ///
    /// # Panics
    ///
    /// On timeout.
    pub async fn wait_for_exit(&mut self, within: Duration) -> ExitStatus {
        match time::timeout(within, self.child.wait()).await {
            Ok(ended) => ended.expect("a child can be waited for"),
            Err(_) => panic!("{} did not end within {within:?}", self.name),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("--- log of {}:\n{}", self.name, self.log());
        }
    }
}

/// A command whose process ends with this test, even if the test is killed.
fn command(program: &Path, arguments: &[OsString], log: &Path, scratch: &Path) -> Command {
    let mut command = Command::new(tidegate());
    command
        .args(["exec-child", "--parent", &std::process::id().to_string(), "--"])
        .arg(program)
        .args(arguments)
        .env("TMPDIR", scratch)
        .env("PATH", programs::path())
        .stdin(Stdio::null())
        .stderr(open_log(log))
        // Use a separate process group so that Ctrl-C only reaches the test.
        .process_group(0)
        .kill_on_drop(true);
    command
}

fn open_log(log: &Path) -> File {
    File::options().create(true).read(true).append(true).open(log).expect("a log can be made")
}

/// Kills any process as `kill -9` does.
///
/// # Panics
///
/// If there is no such process.
pub fn kill(pid: i32) {
    signal(pid, Signal::KILL);
}

/// Pauses any process (SIGSTOP), until [`resume`].
///
/// # Panics
///
/// If there is no such process.
pub fn pause(pid: i32) {
    signal(pid, Signal::STOP);
}

/// Pauses a child of this process, and blocks until all of its threads have stopped.
///
/// # Panics
///
/// If there is no such child.
pub fn pause_and_wait(pid: i32) {
    pause(pid);
    waitpid(Pid::from_raw(pid), WaitOptions::UNTRACED).expect("the process is a child");
}

/// Resumes a paused process (SIGCONT).
///
/// # Panics
///
/// If there is no such process.
pub fn resume(pid: i32) {
    signal(pid, Signal::CONT);
}

/// Sends SIGHUP, which makes a node reload its files.
///
/// # Panics
///
/// If there is no such process.
pub fn hang_up(pid: i32) {
    signal(pid, Signal::HUP);
}

fn signal(pid: i32, signal: Signal) {
    let pid = Pid::from_raw(pid).expect("process ids are positive");
    kill_process(pid, signal).expect("the process runs");
}

/// Whether the process exists, possibly as a zombie.
pub fn runs(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid).is_ok())
}

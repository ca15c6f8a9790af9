//! Execs a program that is killed when its parent dies.
//!
//! The parent-death signal must be set in the child between fork and exec, so `dev` starts its children through this
//! wrapper.

use std::{ffi::OsString, os::unix::process::CommandExt, process::Command};

use clap::Args;

use crate::cli::exit::{CliError, Exit};

/// `tidegate exec-child --parent PID -- COMMAND ARGUMENTS…`.
#[derive(Debug, Args)]
pub(crate) struct ExecChild {
    /// The parent's process ID.
    #[arg(long, value_name = "PID")]
    parent: i32,
    /// The program to exec, and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl ExecChild {
    /// Builds the arguments that make this executable exec `command`.
    pub(super) fn arguments(parent: u32, command: Vec<OsString>) -> Vec<OsString> {
        let mut all: Vec<OsString> =
            ["exec-child", "--parent", &parent.to_string(), "--"].map(OsString::from).into();
        all.extend(command);
        all
    }
}

/// Execs the program, returning only on failure.
///
/// The kernel sends the signal when the forking *thread* exits, so that thread must live as long as the parent process.
pub(crate) fn run(args: &ExecChild) -> Result<Exit, CliError> {
    die_with_parent(args.parent)?;
    let (program, arguments) = args.command.split_first().expect("clap requires one at least");
    let error = Command::new(program).args(arguments).exec();
    Err(CliError::usage(format_args!("cannot start {}: {error}", program.display())))
}

#[cfg(target_os = "linux")]
fn die_with_parent(parent: i32) -> Result<(), CliError> {
    use rustix::process::{Signal, getppid, set_parent_process_death_signal};

    set_parent_process_death_signal(Some(Signal::KILL)).map_err(|error| {
        CliError::broken(format_args!("cannot set parent-death signal: {error}"))
    })?;
    // No signal arrives if the parent died before it was set up.
    match getppid() {
        Some(pid) if pid.as_raw_nonzero().get() == parent => Ok(()),
        _ => Err(CliError::broken(format_args!("the parent, process {parent}, is gone"))),
    }
}

/// Only Linux has a parent-death signal. Elsewhere, killing `dev` orphans its children.
#[cfg(not(target_os = "linux"))]
fn die_with_parent(_parent: i32) -> Result<(), CliError> {
    Ok(())
}

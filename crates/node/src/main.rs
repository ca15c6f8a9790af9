//! The `tidegate` binary.
//!
//! `cli` implements most commands, `dev` runs a local cluster and `bench` generates load. The server itself is in the
//! library. Results go to stdout and logs to stderr; see `cli::exit` for exit codes.

use std::{ffi::OsString, path::Path, process::ExitCode};

use clap::{CommandFactory as _, Parser, Subcommand};
use tidegate_core::ids::{NodeId, RegionName};
use tidegate_node::telemetry::LogOutput;

use bench::arguments::Bench;
use cli::{
    caller::{self, Credit, Reset, Usage},
    certs::Certs,
    commands::{self, Check},
    exit::{CliError, Exit},
    export::Export,
    import::Import,
    output,
    policy::{self, PolicyCommand},
    print_error,
    ready::Ready,
    regions::ClusterCommand,
    runtime,
    serve::Serve,
    status::Status,
    store::StoreCommand,
    top::Top,
};
use dev::arguments::Dev;

mod bench;
mod cli;
mod dev;
mod setup;

/// A multi-region, active-active rate limiter.
#[derive(Debug, Parser)]
#[command(name = "tidegate", version)]
struct Arguments {
    /// The subcommand to run.
    #[command(subcommand)]
    command: Command,
}

/// The `tidegate` subcommands.
#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node.
    Serve(Serve),
    /// Run a node that also receives webhooks and forwards them at the rate that policies allow.
    Webhook(Serve),
    /// Run a complete local cluster, for experiments and tests.
    Dev(Dev),
    /// Generate a cluster's secret, tokens and configuration, for hosts or Kubernetes.
    Setup(setup::Setup),
    /// Send a rate limit check to a node.
    Check(Check),
    /// Check whether a node is ready, and print the reasons if it is not.
    Ready(Ready),
    /// Show the health of every region and node. Exits 0 if healthy, and 1 otherwise.
    Status(Status),
    /// Show a caller's usage and recent denials.
    Usage(Usage),
    /// List the top callers across all regions by usage, share of quota or denials.
    Top(Top),
    /// Export every caller's usage for a window, summed across regions.
    Export(Export),
    /// Restore usage and labels from an export, or from a CSV of attributes and usage.
    Import(Import),
    /// List or accept the losses of usage that keep bills from being final.
    #[command(subcommand)]
    Incident(cli::incidents::IncidentCommand),
    /// Accept a large change to the customer directory.
    #[command(subcommand)]
    Customers(cli::held_customers::CustomersCommand),
    /// Reset a caller's usage and lift its bans in all regions. Billed usage is kept by default.
    Reset(Reset),
    /// Grant a caller extra units for the current window, in all regions.
    Credit(Credit),
    /// Block a caller, or change its tier or quotas, without a deployment.
    #[command(subcommand)]
    Override(cli::overrides::OverrideCommand),
    /// Load test nodes and report latency and throughput.
    Bench(Bench),
    /// Generate certificates for mutual TLS between nodes.
    #[command(subcommand)]
    Certs(Certs),
    /// Validate, explain, preview or roll out policies.
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Manage a running cluster.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Check that a Redis server is compatible, or free its memory.
    #[command(subcommand)]
    Store(StoreCommand),
    /// Print a JSON Schema for validating files in an editor.
    Schema {
        /// The kind of file.
        kind: cli::schema::FileKind,
    },
    /// Print a shell completion script.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Print the command reference as Markdown.
    #[command(hide = true)]
    MarkdownHelp,
    /// Run another program that dies with its parent process.
    #[command(hide = true)]
    ExecChild(dev::exec_child::ExecChild),
}

/// Appends each option's environment variable to its help, because clap-markdown omits them.
fn with_variables_in_help(command: clap::Command) -> clap::Command {
    command.mut_subcommands(with_variables_in_help).mut_args(|option| {
        let help = option.get_long_help().or(option.get_help());
        let Some((help, variable)) = help.zip(option.get_env()) else { return option };
        let help = format!("{help} (environment variable `{}`)", variable.display());
        option.long_help(help)
    })
}

/// Runs the command, and returns the exit code of the process.
fn main() -> ExitCode {
    let command_line: Vec<_> = std::env::args_os().collect();
    let ended = match ignored_arguments(&command_line) {
        #[cfg(feature = "envoy")]
        Some(ignored) => cli::ratelimit::run(ignored),
        #[cfg(not(feature = "envoy"))]
        Some(_) => {
            Err(CliError::usage(format!("`ratelimit` {}", tidegate_node::needs_feature("envoy"))))
        }
        None => match Arguments::try_parse() {
            Ok(arguments) => run(arguments.command),
            Err(error) => return usage(&error),
        },
    };

    // Draining first also makes room in the queue for the final message.
    LogOutput::drain();
    match ended {
        Ok(exit) => exit.into(),
        Err(failure) => {
            print_error(&failure);
            LogOutput::drain();
            failure.exit.into()
        }
    }
}

/// The number of arguments to ignore, if this command line starts `ratelimit`.
///
/// The name may be the first argument too: Docker appends the command `/bin/ratelimit` to an image's entry point.
fn ignored_arguments(command_line: &[OsString]) -> Option<usize> {
    let is_its_name = |word: &OsString| Path::new(word).ends_with("ratelimit");
    let last_name = command_line.iter().take(2).rposition(is_its_name)?;
    Some(command_line.len() - last_name - 1)
}

fn run(command: Command) -> Result<Exit, CliError> {
    match command {
        Command::Serve(serve) => serve.run(false),
        Command::Webhook(serve) => serve.run(true),
        Command::Dev(arguments) => {
            commands::start_logs(commands::LogFormat::Text)?;
            dev::run(&arguments)
        }
        Command::Setup(arguments) => setup::run(&arguments),
        Command::Cluster(ClusterCommand::Regions(arguments)) => {
            runtime()?.block_on(cli::regions::run(&arguments))
        }
        Command::Check(arguments) => runtime()?.block_on(commands::check(&arguments)),
        Command::Ready(arguments) => runtime()?.block_on(cli::ready::ready(&arguments)),
        Command::Status(arguments) => runtime()?.block_on(cli::status::status(&arguments)),
        Command::Usage(arguments) => runtime()?.block_on(caller::usage(&arguments)),
        Command::Top(arguments) => runtime()?.block_on(cli::top::top(&arguments)),
        Command::Import(arguments) => runtime()?.block_on(cli::import::import(&arguments)),
        Command::Export(arguments) => runtime()?.block_on(cli::export::export(&arguments)),
        Command::Incident(command) => runtime()?.block_on(cli::incidents::run(command)),
        Command::Customers(command) => runtime()?.block_on(cli::held_customers::run(command)),
        Command::Reset(arguments) => runtime()?.block_on(caller::reset(&arguments)),
        Command::Credit(arguments) => runtime()?.block_on(caller::credit(&arguments)),
        Command::Override(command) => runtime()?.block_on(cli::overrides::run(command)),
        Command::Bench(arguments) => {
            commands::start_logs(commands::LogFormat::Text)?;
            bench::run(&arguments)
        }
        Command::Schema { kind } => Ok(cli::schema::print(kind)),
        Command::Completions { shell } => {
            // The generator would offer hidden commands too.
            let all = Arguments::command();
            let mut shown = clap::Command::new("tidegate")
                .version(env!("CARGO_PKG_VERSION"))
                .subcommands(all.get_subcommands().filter(|one| !one.is_hide_set()).cloned());
            // Buffer the script, since the generator panics if stdout is closed.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut shown, "tidegate", &mut script);
            output::line(String::from_utf8_lossy(&script).trim_end());
            Ok(Exit::Done)
        }
        Command::MarkdownHelp => {
            let command = with_variables_in_help(Arguments::command());
            let options = clap_markdown::MarkdownOptions::new().show_footer(false);
            output::line(&clap_markdown::help_markdown_command_custom(&command, &options));
            Ok(Exit::Done)
        }
        Command::Certs(arguments) => certs(&arguments),
        Command::Policy(PolicyCommand::Check { file, customers, merge_domains }) => {
            policy::check(&file, customers.as_deref(), merge_domains)
        }
        Command::Policy(PolicyCommand::Explain(arguments)) => policy::explain(&arguments),
        Command::Policy(PolicyCommand::Plan(arguments)) => cli::plan::run(&arguments),
        Command::Policy(PolicyCommand::Canary(arguments)) => {
            runtime()?.block_on(cli::canary::run(&arguments))
        }
        Command::Store(StoreCommand::Check(arguments)) => {
            runtime()?.block_on(cli::store::check(&arguments))
        }
        Command::Store(StoreCommand::Free(arguments)) => {
            runtime()?.block_on(cli::store::free(&arguments))
        }
        Command::ExecChild(arguments) => dev::exec_child::run(&arguments),
    }
}

fn certs(arguments: &Certs) -> Result<Exit, CliError> {
    match arguments {
        Certs::Ca { out, validity } => cli::certs::write_ca(out, *validity)?,
        Certs::Region { ca, region, out, validity } => {
            let name = RegionName::new(region).map_err(CliError::usage)?;
            cli::certs::write_node(
                ca,
                &name,
                out.as_deref().unwrap_or(Path::new(region)),
                *validity,
            )?;
        }
        Certs::Node { ca, region, node, out, validity } => {
            let id = NodeId::new(region, node).map_err(CliError::usage)?;
            cli::certs::write_node(ca, &id, out, *validity)?;
        }
    }
    Ok(Exit::Done)
}

/// Prints help to stdout or a usage error to stderr, and returns the exit code.
fn usage(error: &clap::Error) -> ExitCode {
    // If help cannot be printed, that cannot be reported either.
    let _printed = error.print();
    if error.use_stderr() { Exit::Usage.into() } else { Exit::Done.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_ratelimit_in_argv0_or_argv1() {
        for (line, expected) in [
            ("/bin/ratelimit", Some(0)),
            ("ratelimit --old=1 serve", Some(2)),
            ("tidegate /bin/ratelimit", Some(0)),
            ("/bin/ratelimit /usr/local/bin/ratelimit -v", Some(1)),
            ("tidegate", None),
            ("tidegate serve --config ratelimit", None),
        ] {
            let words: Vec<_> = line.split(' ').map(OsString::from).collect();
            assert_eq!(ignored_arguments(&words), expected, "{line}");
        }
    }
}

//! `tidegate serve` and `tidegate webhook`. A start that is refused names everything that it lacks.

use std::{fs, path::PathBuf};

use clap::Args;
use tidegate_node::{
    config::NodeConfig,
    server::{Options, WanLinks, check_durability, check_files},
    telemetry::{LogFormat, TraceSettings},
};
use tracing::{
    subscriber::{self, NoSubscriber},
    warn,
};

use super::{
    commands::{run_node, start_log_queue, start_logs},
    customers::CustomerSettings,
    exit::{CliError, Exit},
    output, runtime,
};

/// `tidegate serve` and `tidegate webhook`.
#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// Configuration file. Default: a single region with the memory store, serving HTTP on 127.0.0.1:8080.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// A policy file, for a node with the default settings. It keeps its usage in `NAME.state` beside `NAME.toml`.
    #[arg(long, value_name = "FILE", conflicts_with = "config")]
    policies: Option<PathBuf>,
    /// A customer directory for `--policies`: a CSV file with the column `api_key`, or a TOML file with a `[customers]` table.
    #[arg(long, value_name = "FILE", requires = "policies", conflicts_with = "config")]
    customers: Option<PathBuf>,
    /// Validate the configuration and the files it references, then exit.
    #[arg(long)]
    check: bool,
    /// Enable PUT /v1/faults, which injects partitions, latency and packet loss between regions.
    #[arg(long)]
    enable_faults: bool,
    /// Log format.
    #[arg(long, value_enum, default_value_t, env = "TIDEGATE_LOG_FORMAT")]
    log_format: LogFormat,
    /// File of simulated latencies to other regions.
    #[arg(long, value_name = "FILE", hide = true)]
    wan: Option<PathBuf>,
}

impl Serve {
    /// Runs a node until shutdown, or only validates its files. `takes_webhooks` is set for `tidegate webhook`.
    pub(crate) fn run(&self, takes_webhooks: bool) -> Result<Exit, CliError> {
        start_logs(self.log_format)?;
        if self.check {
            return Ok(self.check_offline());
        }
        start_log_queue()?;
        match self.start(takes_webhooks) {
            Ok(()) => Ok(Exit::Done),
            Err(refusal) if refusal.exit == Exit::Usage => {
                Err(self.with_further_refusals(&refusal))
            }
            Err(failure) => Err(failure),
        }
    }

    fn load(&self) -> Result<NodeConfig, CliError> {
        let Some(policies) = &self.policies else {
            return NodeConfig::load(self.config.as_deref()).map_err(CliError::usage);
        };
        let customers = self.customers.as_deref().map(CustomerSettings::read).transpose()?;
        let tables = customers.map(|it| it.text("[customers]", "", " = ")).unwrap_or_default();
        NodeConfig::of_policies(policies, &tables).map_err(CliError::usage)
    }

    /// The settings as far as they can be known, even if the secret is still missing.
    fn load_leniently(&self) -> Option<NodeConfig> {
        self.load().ok().or_else(|| NodeConfig::load_assuming_secret(self.config.as_deref()?))
    }

    fn check_offline(&self) -> Exit {
        let mut errors = Vec::new();
        let config = self.load().inspect_err(|error| errors.push(error.to_string()));
        errors.extend(config.ok().or_else(|| self.load_leniently()).iter().flat_map(check_files));
        errors.extend(TraceSettings::from_environment().err().map(|error| error.to_string()));
        for error in &errors {
            output::line(error);
        }
        if errors.is_empty() { Exit::Done } else { Exit::Usage }
    }

    fn start(&self, takes_webhooks: bool) -> Result<(), CliError> {
        let config = self.load()?;
        if config.webhook.is_some() != takes_webhooks {
            return Err(CliError::usage(if takes_webhooks {
                "the configuration has no [webhook]: see config/webhook.example.toml"
            } else {
                "the configuration has [webhook]: run `tidegate webhook` with it, or remove that table"
            }));
        }
        config.forgotten_customers().map_or(Ok(()), |refusal| Err(CliError::usage(refusal)))?;
        let options = Options {
            enable_faults: self.enable_faults,
            wan: self.wan.as_deref().map(WanLinks::load).transpose().map_err(CliError::usage)?,
            traces: TraceSettings::from_environment().map_err(CliError::usage)?,
            #[cfg(feature = "envoy")]
            ratelimit: None,
        };

        let linked = self.config.as_deref().map_or(Ok(None), |file| config.link_state_dir(file));
        let link = linked.unwrap_or_else(|error| {
            warn!("set `state_dir`, because its default cannot be linked to the directory in use: {error}");
            None
        });
        run_node(config, options).inspect_err(|_| {
            // The directory may belong to another node, whose lock has refused this one.
            if let Some(link) = link {
                let _ = fs::remove_file(link);
            }
        })
    }

    /// Adds the refusals that would follow once the `first` is fixed.
    fn with_further_refusals(&self, first: &CliError) -> CliError {
        // The start has logged its warnings already.
        let further = subscriber::with_default(NoSubscriber::new(), || {
            let Some(config) = self.load_leniently() else { return Vec::new() };
            let of_store = runtime().ok().and_then(|it| it.block_on(check_durability(&config)));
            check_files(&config).into_iter().chain(of_store).collect()
        });

        let mut all = vec![first.to_string()];
        for refusal in further {
            if !all.iter().any(|known| known.contains(&refusal)) {
                all.push(refusal);
            }
        }
        match &all[..] {
            [only] => CliError::usage(only),
            _ => CliError::usage(format_args!(
                "cannot start until all of these are fixed:\n- {}",
                all.join("\n- ")
            )),
        }
    }
}

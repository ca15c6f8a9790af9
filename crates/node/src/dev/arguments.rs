//! The arguments of `tidegate dev`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::cli::arguments::RawUrl;

/// Where each region stores its counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum StoreChoice {
    /// In the node's memory.
    Memory,
    /// In one Redis per region.
    Redis,
}

/// Simulated latency between the regions of a local cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Wan {
    /// No added latency.
    None,
    /// Typical intercontinental latency.
    Typical,
}

/// `tidegate dev`.
#[derive(Debug, Args)]
pub(crate) struct Dev {
    /// Region names, up to 10.
    #[arg(long, value_delimiter = ',', default_value = "eu,us,ap", value_name = "NAME,…")]
    pub(crate) regions: Vec<String>,
    /// Policy file for all nodes. Default: an example that allows 5 requests per minute per API key and includes the
    /// policy for adapters.
    #[arg(long, value_name = "FILE")]
    pub(crate) policies: Option<PathBuf>,
    /// A customer directory: a CSV file with the column `api_key`, or a TOML file with a `[customers]` table.
    #[arg(long, value_name = "FILE")]
    pub(crate) customers: Option<PathBuf>,
    /// The first port. Node k of region i uses base+100k+10i for HTTP, and the next three ports.
    #[arg(long, default_value_t = 18000, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) base_port: u16,
    /// Where each region stores its counters.
    #[arg(long, value_enum, default_value_t = StoreChoice::Memory)]
    pub(crate) store: StoreChoice,
    /// Existing Redis servers, one per region in the order of `--regions`. Default: start one per region.
    #[arg(long, value_name = "URL", num_args = 1..)]
    pub(crate) redis_url: Vec<RawUrl>,
    /// Nodes in each region; more than one needs `--store redis`.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) nodes_per_region: u16,
    /// File containing the service token. Default: the token `tidegate-dev-token`, if a policy accepts request limits.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Simulated latency between regions.
    #[arg(long, value_enum, default_value_t = Wan::None)]
    pub(crate) wan: Wan,
    /// Restart processes that die.
    #[arg(long)]
    pub(crate) restart: bool,
}

//! The arguments of each command.

use std::{fmt, path::PathBuf, str::FromStr};

use anyhow::anyhow;
use clap::{Args, Subcommand, ValueEnum};
use tidegate_core::time::Micros;
use tidegate_node::config::parse_flag;

use super::commands::{LogFormat, without_credentials};

/// `tidegate serve` and `tidegate webhook`.
#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// Configuration file. Default: a single region with the memory store, serving HTTP on 127.0.0.1:8080.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Validate the configuration and the files it references, then exit.
    #[arg(long)]
    pub(crate) check: bool,
    /// Enable PUT /v1/faults, which injects partitions, latency and packet loss between regions.
    #[arg(long)]
    pub(crate) enable_faults: bool,
    /// Log format.
    #[arg(long, value_enum, default_value_t, env = "TIDEGATE_LOG_FORMAT")]
    pub(crate) log_format: LogFormat,
    /// File of simulated latencies to other regions.
    #[arg(long, value_name = "FILE", hide = true)]
    pub(crate) wan: Option<PathBuf>,
}

/// An unvalidated store URL whose `Debug` output omits credentials.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct RawUrl(pub(crate) String);

/// Accepts any text. The node's configuration validates the URL.
impl From<String> for RawUrl {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for RawUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&without_credentials(&self.0))
    }
}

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

/// Certificates (PEM) for a node whose URL begins with `https://`.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct TlsFiles {
    /// CA certificate used to verify an HTTPS node. Default: the system trust store.
    #[arg(long, value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate, if the node requires mutual TLS.
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key for the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<PathBuf>,
}

/// Credentials for the admin listener.
#[derive(Debug, Args)]
pub(crate) struct AdminAccess {
    /// File containing the admin token, if the node sets `listen.admin_token_file`. Commands that change nothing also
    /// accept the read-only token.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsFiles,
}

/// `tidegate check`.
#[derive(Debug, Args)]
pub(crate) struct Check {
    /// The node's URL, or several separated by commas.
    #[arg(long, default_value = "http://127.0.0.1:8080", env = "TIDEGATE_URL")]
    pub(crate) url: String,
    /// The cost of the request.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(..=tidegate_limiter::bounds::MAX_COST))]
    pub(crate) cost: u64,
    /// File containing the check token, if the node sets `listen.check_token_file`.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsFiles,
    /// Request attributes, such as `api_key=k route=/x`.
    #[arg(value_name = "NAME=VALUE", value_parser = attribute)]
    pub(crate) attributes: Vec<(String, String)>,
}

/// `tidegate ready`.
#[derive(Debug, Args)]
pub(crate) struct Ready {
    /// The node's admin URL (`listen.admin`).
    #[arg(long, default_value = "http://127.0.0.1:9090", env = "TIDEGATE_ADMIN_URL")]
    pub(crate) url: String,
    /// How long to wait for the node to become ready, such as 30s. Default: do not wait.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) wait: Option<std::time::Duration>,
    #[command(flatten)]
    pub(crate) tls: TlsFiles,
}

/// `tidegate status`.
#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// Print JSON instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
}

/// `tidegate usage`.
#[derive(Debug, Args)]
pub(crate) struct Usage {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// Also show a limit that an adapter or client sends with its checks, such as `{"name":"login","quota":5,"window":"1m"}`.
    #[arg(long, value_name = "JSON")]
    pub(crate) request_limit: Option<String>,
    /// Print JSON instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
    /// A name from a policy's `labels`, such as `acme`, or attributes, such as `api_key=k`.
    #[arg(required = true)]
    pub(crate) caller: Vec<String>,
}

/// The caller that a command changes.
#[derive(Debug, Args)]
pub(crate) struct CallerSelector {
    /// The caller's id, if several callers have the same name.
    #[arg(long, requires = "policy", conflicts_with = "caller")]
    pub(crate) id: Option<String>,
    /// A name from a policy's `labels`, such as `acme`, or attributes, such as `api_key=k`.
    #[arg(required_unless_present = "policy")]
    pub(crate) caller: Vec<String>,
}

/// The node through which a command reaches all regions.
#[derive(Debug, Args)]
pub(crate) struct AnyNode {
    /// Admin URL (`listen.admin`) of any node. Remote nodes require a token.
    #[arg(long, default_value = "http://127.0.0.1:9090", env = "TIDEGATE_ADMIN_URL")]
    pub(crate) url: String,
    #[command(flatten)]
    pub(crate) access: AdminAccess,
}

/// `tidegate reset`.
#[derive(Debug, Args)]
pub(crate) struct Reset {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// Reset only a limit that an adapter or client sends with its checks, such as `{"name":"login","quota":5,"window":"1m"}`.
    #[arg(long, value_name = "JSON")]
    pub(crate) request_limit: Option<String>,
    /// Reset only this policy. Required to reset a policy that is shared with other callers.
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// Reset only limits with this name. Required to erase billed usage. Default: all of the caller's bans, and all
    /// its limits that are not billed.
    #[arg(long, value_name = "NAME")]
    pub(crate) limit: Option<String>,
    /// List the limits that would be reset without resetting them.
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) selector: CallerSelector,
}

/// `tidegate credit`.
#[derive(Debug, Args)]
pub(crate) struct Credit {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// The policy, if more than one matches.
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// The limit, if the caller has several.
    #[arg(long, value_name = "NAME")]
    pub(crate) limit: Option<String>,
    /// Number of units to add.
    #[arg(long, value_name = "N")]
    pub(crate) amount: u64,
    /// A unique key, such as a support ticket number. Retrying with the same key does not add the credit again.
    #[arg(long, value_name = "KEY")]
    pub(crate) idempotency_key: Option<String>,
    /// Credit a customer or billing day that neither the customer directory nor the store knows.
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) selector: CallerSelector,
}

/// The limit whose callers a command lists, and the node that it queries.
#[derive(Debug, Args)]
pub(crate) struct ListedLimit {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// A policy with `labels`. Optional if there is only one.
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// A limit in that policy. Optional if there is only one.
    #[arg(long, value_name = "NAME")]
    pub(crate) limit: Option<String>,
}

/// `tidegate top`.
#[derive(Debug, Args)]
pub(crate) struct Top {
    #[command(flatten)]
    pub(crate) of: ListedLimit,
    /// Sort by usage, by denials in the last day, or by the share of quota used. `banned` lists active
    /// bans.
    #[arg(long, default_value = "used", value_parser = ["used", "denied", "share", "banned"])]
    pub(crate) by: String,
    /// Number of callers to list, up to 100.
    #[arg(long, default_value_t = 20, value_name = "N")]
    pub(crate) count: usize,
    /// Print JSON instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
}

/// `tidegate export`.
#[derive(Debug, Args)]
pub(crate) struct Export {
    #[command(flatten)]
    pub(crate) of: ListedLimit,
    /// The window to export.
    #[arg(long, default_value = "current", value_parser = ["current", "previous"])]
    pub(crate) window: String,
    /// Split each caller's row by day or by tier. The parts add up to the row, and cannot be imported.
    #[arg(long, value_parser = ["day", "tier"])]
    pub(crate) by: Option<String>,
    /// Output format: JSON Lines or CSV. Default: csv if --out ends in .csv, otherwise json.
    #[arg(long, value_parser = ["json", "csv"])]
    pub(crate) format: Option<String>,
    /// Output file, created only once the export is complete. Default: standard output.
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
    /// Export even if a region does not respond, or a node holds unwritten usage. The totals may then be wrong.
    #[arg(long)]
    pub(crate) allow_missing: bool,
    /// Export despite open incidents, such as evictions or a crash. Their rows are incomplete, and not final.
    #[arg(long)]
    pub(crate) allow_evictions: bool,
}

/// `tidegate import`.
#[derive(Debug, Args)]
pub(crate) struct Import {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// The policy to import into. Default: the one that the file names, or the only one.
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// The limit to import into. Default: the one that the file names, or the only one.
    #[arg(long, value_name = "NAME")]
    pub(crate) limit: Option<String>,
    /// List the rows that name no caller, or whose labels disagree with their `id`, and import the rest.
    #[arg(long)]
    pub(crate) skip_unknown: bool,
    /// Import customers and billing days that neither the customer directory nor the store knows.
    #[arg(long)]
    pub(crate) force: bool,
    /// An export in either format, or a CSV with a header such as `customer,used`.
    pub(crate) file: PathBuf,
}

/// The rate at which requests are sent.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum RequestRate {
    /// Requests per second, above zero.
    PerSecond(f64),
    /// As fast as responses arrive.
    Max,
}

impl FromStr for RequestRate {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        const RATES: std::ops::RangeInclusive<f64> = 0.001..=1e7;
        match (text, text.parse()) {
            ("max", _) => Ok(Self::Max),
            (_, Ok(rate)) if RATES.contains(&rate) => Ok(Self::PerSecond(rate)),
            _ => Err(anyhow!("expected requests per second, from 0.001 to 10000000, or `max`")),
        }
    }
}

/// `tidegate bench`.
#[derive(Debug, Args)]
pub(crate) struct Bench {
    /// Node URLs. Requests are distributed round-robin.
    #[arg(long, required = true, num_args = 1.., value_name = "URL")]
    pub(crate) url: Vec<String>,
    /// Requests per second, sent without waiting for earlier responses. `max` sends as fast as responses arrive.
    #[arg(long, value_name = "R|max")]
    pub(crate) rate: RequestRate,
    /// Find the highest sustainable rate, starting at --rate and running each step for --duration. A rate is
    /// sustainable if it meets --max-p99, and at most 0.1% of checks are degraded, failed or unsent.
    #[arg(long)]
    pub(crate) ramp: bool,
    /// The highest p99 latency that --ramp accepts.
    #[arg(long, default_value = "50ms", value_name = "TIME", value_parser = duration, requires = "ramp")]
    pub(crate) max_p99: std::time::Duration,
    /// How long to run, such as 10s or 500ms.
    #[arg(long, default_value = "10s", value_name = "TIME", value_parser = duration)]
    pub(crate) duration: std::time::Duration,
    /// Connections, each with one request at a time. With a rate, this is the maximum (default 4096). With `max`, all
    /// of them are used (default 64).
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) connections: Option<u32>,
    /// Draw an attribute at random from N values: key-0, key-1, … Can be repeated. For another format, also pass an
    /// --attribute in which `{}` stands for the number, such as `route=/items/{}`.
    #[arg(long, value_name = "NAME=N", value_parser = named_count)]
    pub(crate) vary: Vec<(String, u64)>,
    /// The cost of each check for limits that have this `unit`, such as tokens=800. Can be repeated.
    #[arg(long, value_name = "UNIT=N", value_parser = named_count)]
    pub(crate) cost: Vec<(String, u64)>,
    /// Short for `--vary api_key=N`.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: Option<u64>,
    /// An attribute to send with every request.
    #[arg(long = "attribute", value_name = "NAME=VALUE", value_parser = attribute)]
    pub(crate) attributes: Vec<(String, String)>,
    /// Print JSON on one line instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
    /// File containing the check token, if the node sets `listen.check_token_file`.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsFiles,
}

/// `tidegate certs`.
#[derive(Debug, Subcommand)]
pub(crate) enum Certs {
    /// Create a certificate authority (CA): ca.pem and ca.key.
    Ca {
        /// The directory to write to.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Validity period. Default: 3650d.
        #[arg(long, value_name = "TIME")]
        validity: Option<Micros>,
    },
    /// Issue a certificate shared by all nodes in a region: node.pem and node.key.
    Region {
        /// The directory with ca.pem and ca.key.
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
        /// The region.
        #[arg(long)]
        region: String,
        /// The directory to write to. Default: the region's name.
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Validity period, such as 90d, capped at the CA's expiry. Default: 365d.
        #[arg(long, value_name = "TIME")]
        validity: Option<Micros>,
    },
    /// Issue a certificate for a single node: node.pem and node.key.
    Node {
        /// The directory with ca.pem and ca.key.
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
        /// The node's region.
        #[arg(long)]
        region: String,
        /// The node's name.
        #[arg(long)]
        node: String,
        /// The directory to write to.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Validity period, such as 90d, capped at the CA's expiry. Default: 365d.
        #[arg(long, value_name = "TIME")]
        validity: Option<Micros>,
    },
}

/// `tidegate cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show or change the cluster's regions and their weights, without a restart.
    Regions(Box<super::regions::Regions>),
}

/// `tidegate store`.
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Check that a Redis server is compatible, and suggest fixes. Writes only temporary keys, which it then deletes.
    Check(Box<StoreCheck>),
    /// Delete a policy's usage in all regions, to free the memory that a flood has taken. Its callers start from zero.
    Free(Box<StoreFree>),
}

/// `tidegate store free`.
#[derive(Debug, Args)]
pub(crate) struct StoreFree {
    /// The policy's name or id, or `(request)` for all limits that only requests define.
    pub(crate) policy: String,
    /// Also free a policy that has a `billed` or `strict` limit, which erases its bills, or one that has been removed.
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) node: AnyNode,
}

/// `tidegate store check`. Each option mirrors the `[store]` setting of the same name.
#[derive(Debug, Args)]
pub(crate) struct StoreCheck {
    /// The server, as in `store.url`.
    #[arg(required_unless_present = "config")]
    pub(crate) url: Option<RawUrl>,
    /// Take the URL and all other settings from a node's configuration file.
    #[arg(long, value_name = "FILE", exclusive = true)]
    pub(crate) config: Option<PathBuf>,
    /// A key prefix that the Redis user can write to. Default: tidegate.
    #[arg(long, value_name = "NAME")]
    pub(crate) namespace: Option<String>,
    /// File containing the password, if it is not in the URL.
    #[arg(long, value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
    /// File containing the Sentinel password.
    #[arg(long, value_name = "FILE")]
    pub(crate) sentinel_password_file: Option<PathBuf>,
    /// The server's CA certificate or self-signed certificate. Default: the system trust store.
    #[arg(long, value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate, if the server requires mutual TLS.
    #[arg(long, value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key for the client certificate.
    #[arg(long, value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// The name in the server's TLS certificate, if it differs from the host name.
    #[arg(long, value_name = "NAME")]
    pub(crate) tls_name: Option<String>,
}

/// `tidegate policy`.
#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Validate a policy file or Envoy descriptors, printing one error per line.
    Check {
        /// A policy file, a YAML descriptor file, or a directory of either.
        file: PathBuf,
        /// A customer directory: a CSV file with the column `api_key`, or a TOML file with a `[customers]` table.
        #[arg(long, value_name = "FILE")]
        customers: Option<PathBuf>,
        /// Allow multiple descriptor files to share a domain.
        #[arg(long, env = "MERGE_DOMAIN_CONFIG", value_parser = ratelimit_flag)]
        merge_domains: bool,
    },
    /// Show which policies, tiers and overrides apply to a request, who its caller is, and why the others do not apply.
    Explain(Explain),
    /// List what a policy change does, and warn if it resets usage. Exits with 1 if the policies differ.
    Plan(Plan),
    /// Inspect or control a canary rollout of new policies across all regions.
    Canary(CanaryArguments),
}

/// `tidegate policy explain`.
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// A policy file or directory.
    pub(crate) file: PathBuf,
    /// The node's configuration, for its `[identity]` and `[customers]`.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// A customer directory: a CSV file with the column `api_key`, or a TOML file with a `[customers]` table.
    #[arg(long, value_name = "FILE")]
    pub(crate) customers: Option<PathBuf>,
    /// A header that the gateway sends to `/v1/authorize`, such as `X-API-Key: k`. May be repeated.
    #[arg(long = "header", short = 'H', value_name = "NAME: VALUE", value_parser = header_field)]
    pub(crate) headers: Vec<(String, String)>,
    /// Request attributes, such as `api_key=k route=/x`. A path is read as in a gateway's check.
    #[arg(value_name = "NAME=VALUE", value_parser = attribute)]
    pub(crate) attributes: Vec<(String, String)>,
}

/// `tidegate policy plan`.
#[derive(Debug, Args)]
pub(crate) struct Plan {
    /// The current policy file or directory.
    pub(crate) old: PathBuf,
    /// The new policies.
    pub(crate) new: PathBuf,
    /// CSV export of the PostgreSQL table, with a header: policy, client, tier, quotas, and optionally until and
    /// anchor.
    #[arg(long, value_name = "FILE")]
    pub(crate) rows: Option<PathBuf>,
    /// The nodes' `identity.ipv6_prefix`, if they set it. The `discard` line of a policy keyed by `ip` depends on it.
    #[arg(long, value_name = "BITS", value_parser = clap::value_parser!(u8).range(1..=128))]
    pub(crate) ipv6_prefix: Option<u8>,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// `tidegate policy canary`.
#[derive(Debug, Args)]
pub(crate) struct CanaryArguments {
    /// The action to perform.
    pub(crate) action: CanaryAction,
    /// Admin URL (`listen.admin`) of any node. Remote nodes require a token, except for `status`.
    #[arg(long, default_value = "http://127.0.0.1:9090", env = "TIDEGATE_ADMIN_URL")]
    pub(crate) url: String,
    #[command(flatten)]
    pub(crate) access: AdminAccess,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// The actions of `tidegate policy canary`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum CanaryAction {
    /// Start rolling out the source's new policies to the first share of callers, or retry after a rollback.
    Start,
    /// Show the policy source, the active policies and the canary's state.
    Status,
    /// Apply the new policies to all callers immediately.
    Promote,
    /// Roll all callers back to the old policies, even after a promotion.
    Abort,
}

/// Parses `name=value`. The value may contain `=`.
pub(super) fn attribute(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.into(), value.into())),
        _ => Err(anyhow!("expected name=value, such as api_key=k")),
    }
}

fn header_field(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once(':') {
        Some((name, value)) if !name.is_empty() && !name.contains([' ', '=']) => {
            Ok((name.into(), value.trim_ascii().into()))
        }
        _ => Err(anyhow!("expected a name, a colon and a value, such as 'X-API-Key: k'")),
    }
}

/// Parses an attribute's name and its number of distinct values, which is at least 1.
fn named_count(text: &str) -> anyhow::Result<(String, u64)> {
    match text.split_once('=').map(|(name, count)| (name, count.parse::<u64>())) {
        Some((name, Ok(count))) if !name.is_empty() && count > 0 => Ok((name.into(), count)),
        _ => Err(anyhow!("expected a name and a positive number, such as customer=1000")),
    }
}

/// Parses a duration of at most a day, as in a policy file.
pub(super) fn duration(text: &str) -> anyhow::Result<std::time::Duration> {
    match text.parse().map(Micros::as_millis) {
        Ok(millis @ 1..=86_400_000) => Ok(std::time::Duration::from_millis(millis)),
        _ => Err(anyhow!("expected an integer with a unit (ms, s, m, h, d), from 1ms to 24h")),
    }
}

/// Parses a boolean the same way as `tidegate ratelimit` parses environment variables.
fn ratelimit_flag(text: &str) -> Result<bool, &'static str> {
    if text.is_empty() { Ok(false) } else { parse_flag(text).ok_or("expected true or false") }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::{CommandFactory, Parser as _};

    use super::*;
    use crate::{Arguments, Command};

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn an_attribute_has_a_name_and_a_value() {
        assert_eq!(attribute("route=/a?b=c").unwrap(), ("route".into(), "/a?b=c".into()));
        assert_eq!(attribute("user=").unwrap(), ("user".into(), String::new()));
        assert!(attribute("=x").is_err());
        assert!(attribute("x").is_err());
    }

    #[test]
    fn a_duration_has_a_unit_and_bounds() {
        assert_eq!(duration("500ms").unwrap(), Duration::from_millis(500));
        assert_eq!(duration("2m").unwrap(), Duration::from_secs(120));
        for bad in ["", "10", "s", "0s", "1.5s", "25h", "99999999999999999h", "5 s", "1é"] {
            assert!(duration(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn regions_are_separated_by_commas_and_redis_urls_may_repeat() {
        let text = "tidegate dev --regions eu,us --policies p.toml --store redis --redis-url a b";
        let parsed = Arguments::try_parse_from(text.split(' ')).expect("fits the tree");
        let Command::Dev(dev) = parsed.command else { panic!("not dev: {parsed:?}") };
        assert_eq!(dev.regions, ["eu", "us"]);
        assert_eq!(dev.redis_url, ["a", "b"].map(|url| RawUrl(url.into())));
        assert_eq!(dev.base_port, 18000);
    }

    #[test]
    fn debug_output_redacts_password() {
        let words = "--regions eu --policies p --store redis --redis-url redis://me:word@host/0";
        let words = ["tidegate", "dev"].into_iter().chain(words.split(' '));
        let arguments = Arguments::try_parse_from(words).expect("right");
        let shown = format!("{arguments:?}");
        assert!(shown.contains("redis://host/0") && !shown.contains("word"), "{shown}");
    }

    #[test]
    fn a_rate_is_a_number_or_max() {
        assert_eq!("max".parse::<RequestRate>().unwrap(), RequestRate::Max);
        assert_eq!("2.5".parse::<RequestRate>().unwrap(), RequestRate::PerSecond(2.5));
        for bad in ["", "0", "-1", "NaN", "inf", "1e9", "fast"] {
            assert!(bad.parse::<RequestRate>().is_err(), "{bad:?}");
        }
    }
}

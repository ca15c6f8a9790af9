//! The arguments of `tidegate bench`.

use std::{path::PathBuf, str::FromStr};

use anyhow::anyhow;
use clap::Args;

use crate::cli::arguments::{TlsFiles, attribute, duration};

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

/// Parses an attribute's name and its number of distinct values, which is at least 1.
fn named_count(text: &str) -> anyhow::Result<(String, u64)> {
    match text.split_once('=').map(|(name, count)| (name, count.parse::<u64>())) {
        Some((name, Ok(count))) if !name.is_empty() && count > 0 => Ok((name.into(), count)),
        _ => Err(anyhow!("expected a name and a positive number, such as customer=1000")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_a_number_or_max() {
        assert_eq!("max".parse::<RequestRate>().unwrap(), RequestRate::Max);
        assert_eq!("2.5".parse::<RequestRate>().unwrap(), RequestRate::PerSecond(2.5));
        for bad in ["", "0", "-1", "NaN", "inf", "1e9", "fast"] {
            assert!(bad.parse::<RequestRate>().is_err(), "{bad:?}");
        }
    }
}

//! `tidegate bench`: generates load and measures latency and throughput.
//!
//! A fixed rate runs an *open loop*: requests are scheduled regardless of earlier responses, and latency is measured
//! from the scheduled time, which avoids coordinated omission. `max` runs a closed loop with one request in flight per
//! connection.
//!
//! Load is generated on a single thread, so it uses one core and has a constant cost per request.

use std::sync::Arc;

use tokio::task::LocalSet;

use self::{connection::Target, load::Load, requests::Requests, schedule::Schedule};
use crate::cli::{
    arguments::{Bench, RequestRate},
    exit::{CliError, Exit},
    files, output, runtime,
};

mod connection;
mod load;
mod pacer;
mod report;
mod requests;
mod schedule;

/// The default cap on in-flight requests in an open loop. Excess requests queue, and the wait counts as latency.
const OPEN_LOOP_CONNECTIONS: u32 = 4096;
const CLOSED_LOOP_CONNECTIONS: u32 = 64;

/// Runs the load, and prints the report.
pub(crate) fn run(args: &Bench) -> Result<Exit, CliError> {
    let targets = args.url.iter().map(|url| Target::parse(url, &args.tls).map_err(CliError::usage));
    let targets = targets.collect::<Result<Vec<_>, _>>()?;
    let requests = Requests::new(&args.attributes, args.keys).map_err(CliError::usage)?;
    let connections = args.connections.unwrap_or(match args.rate {
        RequestRate::PerSecond(_) => OPEN_LOOP_CONNECTIONS,
        RequestRate::Max => CLOSED_LOOP_CONNECTIONS,
    });
    let connections = connections.max(u32::try_from(targets.len()).unwrap_or(u32::MAX));
    let allowed = files::allow(connections);
    if allowed.connections < connections {
        tracing::warn!(
            files = allowed.files,
            "only {} of {connections} connections are used: raise the limit on open files (`ulimit -n`)",
            allowed.connections.max(1)
        );
    }
    let connections = allowed.connections.max(1);
    let schedule = Schedule::new(args.rate, args.duration);
    let load = Load { targets, requests: Arc::new(requests), schedule, connections };
    let report =
        LocalSet::new().block_on(&runtime()?, load.run()).map_err(CliError::unreachable)?;
    if let Some(error) = &report.first_error {
        tracing::warn!(errors = report.errors, "the first error: {error}");
    }
    if args.json {
        output::json(&report);
    } else {
        output::line(&report.table());
    }
    if report.completed() == 0 {
        return Err(CliError::unreachable("no request succeeded"));
    }
    Ok(Exit::Done)
}

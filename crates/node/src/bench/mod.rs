//! `tidegate bench`: generates load and measures latency and throughput.
//!
//! A fixed rate runs an *open loop*: requests are scheduled regardless of earlier responses, and latency is measured
//! from the scheduled time, which avoids coordinated omission. `max` runs a closed loop with one request in flight per
//! connection.
//!
//! Load is generated on a single thread, so it uses one core and has a constant cost per request.

use std::sync::Arc;

use hyper::header::HeaderValue;
use tokio::task::LocalSet;

use self::{
    arguments::{Bench, RequestRate},
    connection::Target,
    load::Load,
    ramp::Ramp,
    report::Report,
    requests::Requests,
    schedule::Schedule,
};
use crate::cli::{
    connect,
    exit::{CliError, Exit},
    files, output, runtime,
};

pub(crate) mod arguments;
mod connection;
mod load;
mod pacer;
mod ramp;
mod report;
mod requests;
mod schedule;

/// The default cap on in-flight requests in an open loop. Excess requests queue, and the wait counts as latency.
const OPEN_LOOP_CONNECTIONS: u32 = 4096;
const CLOSED_LOOP_CONNECTIONS: u32 = 64;

/// Runs the load, and prints the report.
pub(crate) fn run(args: &Bench) -> Result<Exit, CliError> {
    let targets = args.url.iter().map(|url| Target::parse(url, &args.tls).map_err(CliError::usage));
    let mut targets = targets.collect::<Result<Vec<_>, _>>()?;
    if let Some(file) = &args.token_file {
        let token = HeaderValue::try_from(connect::read_token(file)?).map_err(CliError::usage)?;
        for target in &mut targets {
            target.check_token = Some(token.clone());
        }
    }
    let mut vary = args.vary.clone();
    vary.extend(args.keys.map(|count| ("api_key".to_owned(), count)));
    let requests =
        Arc::new(Requests::new(&args.attributes, &vary, &args.cost).map_err(CliError::usage)?);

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

    let measure = |rate: RequestRate| -> Result<Report, CliError> {
        let schedule = Schedule::new(rate, args.duration);
        let load = Load {
            targets: targets.clone(),
            requests: Arc::clone(&requests),
            schedule,
            connections,
        };
        let report =
            LocalSet::new().block_on(&runtime()?, load.run()).map_err(CliError::unreachable)?;
        if let Some(error) = &report.first_error {
            tracing::warn!(errors = report.errors, "the first error: {error}");
        }
        for warning in report.warnings() {
            tracing::warn!("{warning}");
        }
        Ok(report)
    };

    if args.ramp {
        return run_ramp(args, measure);
    }
    let report = measure(args.rate)?;
    if args.json {
        output::json(&report);
    } else {
        output::line(&report.table());
    }
    ensure_store_tested(&report)?;
    Ok(Exit::Done)
}

/// Searches for the highest sustainable rate, and prints each step and the result.
fn run_ramp(
    args: &Bench,
    measure: impl Fn(RequestRate) -> Result<Report, CliError>,
) -> Result<Exit, CliError> {
    let RequestRate::PerSecond(first_rate) = args.rate else {
        return Err(CliError::usage("--ramp needs a starting rate, such as --rate 1000"));
    };
    let ramp = Ramp::search(first_rate, args.max_p99, |rate| {
        let report = measure(RequestRate::PerSecond(rate))?;
        if !args.json {
            output::line(&format!(
                "step      {rate:>12.0} per second: p99 {:.1?}, {:.2}% degraded, failed or unsent",
                report.p99(),
                report.failed_share() * 100.0
            ));
        }
        Ok(report)
    })?;

    if args.json {
        output::json(&ramp);
    } else {
        output::line(&ramp.table());
    }
    ensure_store_tested(&ramp.report)?;
    if ramp.sustainable_rate.is_none() {
        return Err(CliError::broken(
            "the starting rate was not sustained; address any warnings above, lower --rate or raise --max-p99",
        ));
    }
    Ok(Exit::Done)
}

/// Fails if the run exercised no limit, since its figures would say nothing about capacity.
fn ensure_store_tested(report: &Report) -> Result<(), CliError> {
    if report.completed() == 0 {
        return Err(CliError::unreachable("no request succeeded"));
    }
    if report.degraded == report.completed() {
        return Err(CliError::broken("every check was degraded, so the store was not tested"));
    }
    if !report.is_matched() {
        return Err(CliError::broken(
            "no check matched a policy with a limit, so the store was not tested. Send the attributes that your \
             policies match with --attribute and --vary; `tidegate policy explain` shows what applies",
        ));
    }
    Ok(())
}

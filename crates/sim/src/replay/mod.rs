//! Applies policies to access logs, as one node with no faults would, to show whom they would deny and what callers need.

use std::{
    io,
    path::{Path, PathBuf},
};

use tidegate_access_log::{LogError, LogFormat};
use tidegate_core::{
    policy::{Attributes, PolicySet},
    store::TableFull,
};
use tidegate_customers::Customers;

use coverage::Coverage;
use log::{MAX_REQUESTS, Request, RequestLog};
use names::CallerNames;
use node::{LoneNode, MAX_RECORDS, SECRET};
use tally::Tally;

pub use summary::{CallerDenials, LimitUsage, PolicyDenials, ReplaySummary};

mod coverage;
mod customers;
mod demand;
mod log;
mod names;
mod node;
mod summary;
mod tally;
#[cfg(test)]
mod tests;

/// How many requests pass between two reports of progress.
const PROGRESS_STEP: usize = 100_000;

/// A log cannot be replayed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ReplayError {
    #[error("the log contains no requests")]
    Empty,
    #[error("the log has more than {MAX_REQUESTS} requests: use a shorter excerpt")]
    TooManyRequests,
    #[error("the policies keep more than {MAX_RECORDS} counts at once: use a shorter excerpt")]
    TooManyRecords(#[from] TableFull),
    #[error("no method and path")]
    NotARequest,
    #[error(
        "--field: no request has a value for `{attribute}` in that column; the first line has: {known}"
    )]
    EmptyField { attribute: String, known: String },
    #[error("{0}")]
    Customers(String),
    #[error("{}: {error}", path.display())]
    InFile { path: PathBuf, error: Box<Self> },
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ReplayError {
    fn in_file(self, path: &Path) -> Self {
        Self::InFile { path: path.into(), error: self.into() }
    }
}

/// How to read the logs, and what to report.
#[derive(Debug, Default)]
pub struct ReplayOptions {
    /// The format of the logs.
    pub format: LogFormat,
    /// Attributes, `time` and `status`, each with the column that has it.
    pub fields: Vec<(String, String)>,
    /// The attributes that no request has, although the log cannot show that.
    pub without: Vec<String>,
    /// A customer directory: a CSV file, or a TOML file with a `[customers]` table.
    pub customers: Option<PathBuf>,
    /// How many of the most denied callers to name.
    pub top: usize,
}

/// How far a long replay has come, in requests.
#[derive(Debug, Clone, Copy)]
pub enum ReplayProgress {
    /// This many have been read.
    Read(usize),
    /// So many have been decided, of this total.
    Decided(usize, usize),
}

/// Replays logs as one. The path `-` is standard input.
pub fn replay(
    policies: &PolicySet,
    logs: &[PathBuf],
    options: &ReplayOptions,
    progress: impl Fn(ReplayProgress),
) -> Result<ReplaySummary, ReplayError> {
    let mut warnings = Vec::new();
    let (customers, policies) = match &options.customers {
        Some(path) => customers::load(path, policies, &mut warnings)?,
        None => (Customers::default(), policies.clone()),
    };

    let mut log = RequestLog::new(&policies, customers.by(), options);
    for path in logs {
        let skipped = log.read(path, &progress).map_err(|error| error.in_file(path))?;
        warnings.extend(skipped.map(|text| format!("{}: {text}", path.display())));
    }
    let span = log.finish()?;

    let coverage = Coverage::new(&log, &customers, &options.without);
    let (tested, untested) = coverage.split(&policies);
    warnings.extend(coverage.warnings(&tested));
    warnings.extend(log.gaps());
    warnings.extend(spread(&mut log, &tested, &customers));

    let mut node = LoneNode::new(span.0);
    let mut tally = Tally::new(&tested, CallerNames::new(customers.by(), &options.fields));
    for (done, request) in (1..).zip(log.requests()) {
        with_attributes(&log, request, &customers, |attributes| {
            let result = node.check(&tested, request.at, attributes)?;
            if let (Ok(decision), Some(status)) = (&result, request.status)
                && decision.allowed
            {
                node.refund(&tested, request.at, decision, status)?;
            }
            tally.count(request, attributes, result);
            Ok::<_, ReplayError>(())
        })?;
        if done % PROGRESS_STEP == 0 {
            progress(ReplayProgress::Decided(done, log.requests().len()));
        }
    }

    let mut summary = tally.summary(span, options.top);
    summary.untested = untested.iter().map(|(policy, _)| policy.clone()).collect();
    summary.missing = untested.into_iter().collect();
    summary.warnings.extend(warnings);
    Ok(summary)
}

/// Calls `with` on a request's attributes, including those from the directory.
fn with_attributes<T>(
    log: &RequestLog<'_>,
    request: &Request,
    customers: &Customers,
    with: impl FnOnce(&Attributes<'_>) -> T,
) -> T {
    let logged = log.attributes(request);
    with(&customers.find(&logged).added_to(&logged))
}

/// Spaces the requests within each second if a limit would notice their bunching, and then returns a warning.
fn spread(log: &mut RequestLog<'_>, policies: &PolicySet, customers: &Customers) -> Option<String> {
    let mut names = Vec::new();
    let mut fine = Vec::new();
    for policy in &policies.policies {
        let limits = policy.limits.iter().filter(|limit| coverage::needs_finer_clock(limit));
        names.extend(limits.clone().map(|limit| format!("{}/{}", policy.name, limit.name)));
        fine.extend(limits.take(1).map(|_| policy));
    }
    if fine.is_empty() {
        return None;
    }

    // By caller, or one caller's burst would squeeze together the requests of all others.
    let has_spread = log.spread(|log, request| {
        with_attributes(log, request, customers, |attributes| {
            let applying = fine.iter().filter(|policy| policy.applies_to(attributes));
            applying.fold(0, |hash, policy| hash ^ policy.caller(&SECRET, attributes).0[0])
        })
    });
    has_spread.then(|| format!(
        "the log has whole seconds, so each caller's requests are spread evenly within their second. Real bursts may \
         cause more denials under {}: log milliseconds to test those",
        names.join(", ")
    ))
}

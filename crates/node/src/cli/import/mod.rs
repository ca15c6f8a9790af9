//! `tidegate import`: validates a whole file, then sends its rows until every region has their usage.

use std::{cell::Cell, collections::HashMap, fmt::Write as _, io, path::PathBuf, time::Duration};

use clap::Args;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tidegate_limiter::fleet::{ImportOutcome, ImportStatus, MatchedBy};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};

use super::{
    connect,
    exit::{CliError, Exit},
    output, print_error,
    request::NodeListener,
};
use crate::cli::arguments::AnyNode;
use file::{ImportFile, LineErrors};
use spool::{Line, Spool};

mod file;
mod header;
mod spool;

const PATH: &str = "/v1/import";
/// The maximum file size: enough for an export of ten million callers.
const MAX_FILE_BYTES: u64 = 16 << 30;
/// A batch spends most of its time waiting for other regions.
const MAX_BATCHES_IN_FLIGHT: usize = 32;
const MAX_REPORTED_ERRORS: usize = 20;
/// The import gives up after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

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

pub(crate) async fn import(args: &Import) -> Result<Exit, CliError> {
    let file = tidegate_text::open(&args.file, MAX_FILE_BYTES).and_then(ImportFile::parse);
    let mut file = file.map_err(|error| connect::unreadable(&args.file, &error))?;
    // A failed script leaves an empty file, and only a CSV export's header shows that there was no usage.
    if file.lines.len == 0 && file.errors.is_empty() && !file.has_export_header {
        return Err(CliError::usage(format_args!(
            "{} has no rows, so nothing was imported",
            args.file.display()
        )));
    }
    let (policy, limit) = file.origin.unzip();
    let importer = Importer {
        node: NodeListener::admin(&args.node.url, &args.node.access),
        policy: args.policy.clone().or(policy),
        limit: args.limit.clone().or(limit),
        skips_unknown: args.skip_unknown,
        is_forced: args.force,
        has_retried: Cell::new(false),
        failing_since: Cell::new(None),
        turn: Mutex::new(()),
    };

    let validated = importer.validate(&mut file.lines, file.errors).await;
    let unknown = validated.map_err(|error| {
        error.reworded(|text| format!("nothing was imported from {}: {text}", args.file.display()))
    })?;
    for (number, error) in &unknown {
        print_error(&format_args!("skipped line {number}: {error}"));
    }
    if file.is_unterminated {
        print_error(&"the file has no final newline, so it may be truncated: check its last row");
    }
    for region in &file.missing_regions {
        print_error(&format_args!(
            "region {region} was missing from the export, so its usage may be too low"
        ));
    }

    let Summary { complete, ended, added } =
        importer.write(file.lines, &unknown).await.map_err(|error| {
            error
                .reworded(|text| format!("the import is incomplete, and safe to run again: {text}"))
        })?;
    if ended > 0 {
        print_error(&format_args!("{ended} rows were skipped because their window has ended"));
    }
    let qualifier = if importer.has_retried.get() { "at least " } else { "" };
    output::line(&format!("imported {complete} rows, added {qualifier}{added} units"));
    Ok(if complete == 0 && (ended > 0 || !unknown.is_empty()) { Exit::No } else { Exit::Done })
}

#[derive(Default)]
struct Summary {
    complete: u64,
    ended: u64,
    added: u128,
}

struct Importer<'a> {
    node: NodeListener<'a>,
    policy: Option<String>,
    limit: Option<String>,
    skips_unknown: bool,
    is_forced: bool,
    /// A failed request may have written usage that is not counted in the summary.
    has_retried: Cell<bool>,
    /// The first failure since the last request that succeeded.
    failing_since: Cell<Option<Instant>>,
    /// Failed batches are retried one at a time, since a slow store may have caused the failure.
    turn: Mutex<()>,
}

/// The rows of a batch, and the node's response for each.
type SentBatch = (Vec<Line>, Vec<ImportOutcome>);

#[derive(Clone, Copy)]
enum Pass {
    Validate,
    Write,
}

impl Importer<'_> {
    /// Checks each row against the node's policies and the other rows. `errors` are those found while parsing.
    /// Returns the rows to skip.
    async fn validate(
        &self,
        lines: &mut Spool,
        mut errors: LineErrors,
    ) -> Result<LineErrors, CliError> {
        let mut unknown = LineErrors::new();
        let mut first_lines = HashMap::new();
        let mut unverified = Vec::new();
        let mut is_rehashed = false;

        let no_lines = LineErrors::new();
        let mut batches = self.send_all(lines, &no_lines, Pass::Validate)?;
        while let Some((batch, outcomes)) = batches.try_next().await? {
            for (line, outcome) in batch.iter().zip(outcomes) {
                match outcome {
                    ImportOutcome::Invalid { error, unknown_caller: true } => {
                        unknown.insert(line.number, error);
                    }
                    ImportOutcome::Invalid { error, .. } => {
                        errors.insert(line.number, error);
                    }
                    ImportOutcome::Valid { id, window_id, matched_by, .. } => {
                        if let Some(first) = first_lines.insert((id.0, window_id), line.number) {
                            errors.insert(
                                line.number,
                                format!("duplicate of line {first}: keep one row per caller"),
                            );
                        }
                        is_rehashed |= matched_by == MatchedBy::Rehashed;
                        unverified.extend((matched_by == MatchedBy::Id).then_some(line.number));
                    }
                }
            }
        }

        if is_rehashed {
            let error = "it lacks key attributes, and other rows show that the hash key or the policy differs: \
                         add the attributes, or delete the row";
            unknown.extend(unverified.iter().map(|number| (*number, error.to_owned())));
        }
        if !self.skips_unknown && !unknown.is_empty() {
            errors.append(&mut unknown);
            let hint = "--skip-unknown leaves out the rows whose caller is unknown";
            return Err(invalid_lines(&errors).reworded(|text| format!("{text}\n{hint}")));
        }
        if errors.is_empty() { Ok(unknown) } else { Err(invalid_lines(&errors)) }
    }

    /// Sends all rows but the `skipped` ones, in rounds. Usually the first one writes, and the second one confirms.
    async fn write(&self, mut pending: Spool, skipped: &LineErrors) -> Result<Summary, CliError> {
        let mut summary = Summary::default();
        let mut stalled_since = None;

        loop {
            let before = pending.len;
            pending = self.run_round(&mut pending, skipped, &mut summary).await?;
            let Some(first) = pending.first_number else { return Ok(summary) };

            if pending.len < before {
                stalled_since = None;
            } else if stalled_since.get_or_insert_with(Instant::now).elapsed() > STALL_TIMEOUT {
                return Err(CliError::unreachable(format_args!(
                    "{before} rows, such as line {first}, still wait for replication or transfers; check `tidegate status`"
                )));
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Sends each row once, and returns those that are still pending.
    async fn run_round(
        &self,
        lines: &mut Spool,
        skipped: &LineErrors,
        summary: &mut Summary,
    ) -> Result<Spool, CliError> {
        let mut pending = Spool::default();
        let mut progress = output::Spinner::new();

        let mut batches = self.send_all(lines, skipped, Pass::Write)?;
        while let Some((batch, outcomes)) = batches.try_next().await? {
            for (line, outcome) in batch.iter().zip(outcomes) {
                let (status, added) = match outcome {
                    ImportOutcome::Valid { status, added, .. } => (status, added),
                    // The policies have changed since the validation.
                    ImportOutcome::Invalid { error, .. } => {
                        return Err(invalid_lines(&[(line.number, error)].into()));
                    }
                };
                summary.added += u128::from(added);
                match status {
                    ImportStatus::Pending => pending.push(line).map_err(CliError::broken)?,
                    ImportStatus::Complete => summary.complete += 1,
                    ImportStatus::Ended => summary.ended += 1,
                }
            }
            progress.update(format!(
                "{} rows confirmed, {} replicating",
                summary.complete, pending.len
            ));
        }
        Ok(pending)
    }

    /// Sends several batches at a time, and yields them in order.
    fn send_all(
        &self,
        lines: &mut Spool,
        skipped: &LineErrors,
        pass: Pass,
    ) -> Result<impl Stream<Item = Result<SentBatch, CliError>> + Unpin, CliError> {
        let send = move |batch: io::Result<Vec<Line>>| async move {
            let mut batch = batch.map_err(CliError::broken)?;
            batch.retain(|line| !skipped.contains_key(&line.number));
            let outcomes = match pass {
                Pass::Validate => self.send(&batch, true).await?,
                Pass::Write => self.send_with_retries(&batch).await?,
            };
            Ok((batch, outcomes))
        };
        let batches = lines.batches().map_err(CliError::broken)?;
        Ok(stream::iter(batches).map(send).buffered(MAX_BATCHES_IN_FLIGHT))
    }

    async fn send_with_retries(&self, batch: &[Line]) -> Result<Vec<ImportOutcome>, CliError> {
        let mut turn = None;
        loop {
            if turn.is_none() && self.failing_since.get().is_some() {
                turn = Some(self.turn.lock().await);
            }
            let error = match self.send(batch, false).await {
                Err(error) if error.exit == Exit::Unreachable => error,
                result => return result.inspect(|_| self.failing_since.set(None)),
            };

            self.has_retried.set(true);
            let since = self.failing_since.get().unwrap_or_else(Instant::now);
            self.failing_since.set(Some(since));
            if since.elapsed() > STALL_TIMEOUT {
                return Err(error);
            }
            if turn.is_some() {
                print_error(&format_args!("retrying: {error}"));
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn send(&self, batch: &[Line], dry_run: bool) -> Result<Vec<ImportOutcome>, CliError> {
        let rows: Vec<Value> =
            batch.iter().map(|line| line.json.parse().expect("rows are stored as JSON")).collect();
        let body = json!({ "policy": self.policy, "limit": self.limit, "dry_run": dry_run, "force": self.is_forced, "rows": rows });
        let (status, response) = self.node.reply(Method::POST, PATH, Some(body)).await?;

        if !status.is_success() {
            let error = self.node.error_of(PATH, status, &response);
            return Err(match status {
                StatusCode::NOT_FOUND => CliError::usage(error),
                _ if status.is_server_error() => CliError::unreachable(error),
                _ => error,
            });
        }
        let outcomes = serde_json::from_value::<Vec<_>>(response["rows"].clone()).ok();
        outcomes.filter(|outcomes| outcomes.len() == batch.len()).ok_or_else(|| {
            CliError::broken("unexpected response: use the same release as the node")
        })
    }
}

fn invalid_lines(errors: &LineErrors) -> CliError {
    let mut text = "the file is invalid".to_owned();
    for (number, error) in errors.iter().take(MAX_REPORTED_ERRORS) {
        let _ = write!(text, "\n  line {number}: {error}");
    }
    if errors.len() > MAX_REPORTED_ERRORS {
        let _ = write!(text, "\n  and {} more", errors.len() - MAX_REPORTED_ERRORS);
    }
    CliError::usage(text)
}

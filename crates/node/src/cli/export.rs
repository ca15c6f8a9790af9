//! `tidegate export`: every caller's usage in a window, as JSON Lines or CSV.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufWriter, IsTerminal as _, Write},
    mem,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{anyhow, bail};
use clap::Args;
use http_body_util::BodyExt as _;
use hyper::{HeaderMap, body::Incoming};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use tempfile::NamedTempFile;
use tidegate_limiter::{fleet::CallerQuota, internal::CallerId};
use tidegate_system::files::directory_of;
use tidegate_text::printable;
use tokio::time::timeout;

use super::{
    arguments::ListedLimit,
    exit::{CliError, Exit},
    export_csv::{EXPORT_COLUMNS, PART_COLUMNS, escape, label_column, write_csv},
    output::Spinner,
    print_error,
};

/// The idle timeout, long enough for the node to try a region three times.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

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

/// One line of the response body.
#[derive(Deserialize, Default)]
#[serde(default)]
struct ExportLine {
    /// Set in the last line of a failed export.
    error: Option<String>,
    id: String,
    labels: Option<BTreeMap<String, String>>,
    used: u64,
    regions: BTreeMap<String, u64>,
    window_start: String,
    window_end: String,
    missing_regions: Vec<String>,
    window_id: u64,
    policy: String,
    limit: String,
    quota: Option<CallerQuota>,
    credit: u64,
    credits: BTreeMap<String, u64>,
    #[serde(rename = "final")]
    is_final: bool,
    incomplete: bool,
    reserved: BTreeMap<String, u64>,
    fingerprint: String,
    overage: u64,
    part_source: Option<String>,
    day: Option<String>,
}

/// Writes the lines of an export, and counts them.
struct ExportWriter<W: Write> {
    to: BufWriter<W>,
    /// The label and region columns for CSV, or `None` for JSON.
    columns: Option<(Vec<String>, Vec<String>)>,
    /// Whether control characters in labels must be escaped.
    is_terminal: bool,
    callers: u64,
    /// The ID and the window of the last line, which the next one repeats if it is a further part.
    last_row: Option<(String, u64)>,
    nameless: u64,
    /// Rows that are not final.
    provisional: u64,
    /// Rows that may lack usage for good.
    incomplete: u64,
    missing: BTreeSet<String>,
    missing_nodes: Vec<String>,
    incidents: Vec<String>,
    orphaned_counts: Vec<String>,
    /// 0 to 1.
    progress: f64,
}

pub(crate) async fn export(args: &Export) -> Result<Exit, CliError> {
    let Export { of, window, by, format, out, allow_missing, allow_evictions } = args;
    let has_csv_name =
        out.as_ref().is_some_and(|file| file.extension().is_some_and(|end| end == "csv"));
    let is_csv = format.as_ref().map_or(has_csv_name, |format| format == "csv");
    let unwritable = |file: &Path, error: io::Error| {
        CliError::usage(format_args!("{}: {error}", file.display()))
    };
    let draft = out
        .as_ref()
        .map(|file| NamedTempFile::new_in(directory_of(file)).map_err(|e| unwritable(file, e)));
    let draft = draft.transpose()?;

    let gaps = format!("allow_missing={allow_missing}&allow_evictions={allow_evictions}");
    let split = by.as_ref().map(|by| format!("&by={by}")).unwrap_or_default();
    let path = format!("/v1/export?window={window}&{gaps}{split}{}", of.parameters());
    let (head, body) = of.node().open(&path, IDLE_TIMEOUT).await.map_err(with_hint)?.into_parts();
    let to: Box<dyn Write> = match &draft {
        Some(draft) => Box::new(draft.as_file()),
        None => Box::new(io::stdout()),
    };
    let mut writer =
        ExportWriter::new(to, &head.headers, is_csv, by.is_some()).map_err(CliError::broken)?;
    writer.is_terminal = draft.is_none() && io::stdout().is_terminal();
    let failed =
        |reason| with_hint(CliError::broken(format_args!("the export is incomplete: {reason}")));
    writer.copy(body).await.map_err(failed)?;
    writer.summarize();
    drop(writer);
    if let Some((draft, file)) = draft.zip(out.as_ref()) {
        draft.persist(file).map_err(|failure| unwritable(file, failure.error))?;
    }
    Ok(Exit::Done)
}

fn with_hint(error: CliError) -> CliError {
    error.reworded(|text| {
        let can_skip = text.contains(" is not ready: ")
            || (text.contains(" is missing: ") && text.contains("region "));
        if can_skip {
            format!("{text}; --allow-missing exports what is available")
        } else if text.contains(" may lack usage, because ") {
            format!("{text}; --allow-evictions exports what is left")
        } else {
            text.to_string()
        }
    })
}

impl<W: Write> ExportWriter<W> {
    fn new(to: W, headers: &HeaderMap, is_csv: bool, is_split: bool) -> csv::Result<Self> {
        let list = |name| -> Vec<String> {
            let text = headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
            text.split_terminator(',')
                .map(|one| percent_decode_str(one).decode_utf8_lossy().into())
                .collect()
        };
        let missing: BTreeSet<_> = list("tidegate-missing-regions").into_iter().collect();
        let mut regions = list("tidegate-regions");
        regions.extend(missing.iter().cloned());
        regions.sort_unstable();
        let mut to = BufWriter::new(to);
        let columns = is_csv.then(|| (list("tidegate-show"), regions));
        if let Some((labels, regions)) = &columns {
            let used = regions.iter().map(|region| format!("used_{region}"));
            let of_parts = PART_COLUMNS.into_iter().filter(|_| is_split);
            let rest = EXPORT_COLUMNS.into_iter().chain(of_parts).map(String::from);
            write_csv(
                &mut to,
                labels
                    .iter()
                    .map(|name| label_column(name))
                    .chain(["used".into()])
                    .chain(used)
                    .chain(rest),
            )?;
        }
        Ok(Self {
            to,
            columns,
            is_terminal: false,
            callers: 0,
            last_row: None,
            nameless: 0,
            provisional: 0,
            incomplete: 0,
            missing,
            missing_nodes: list("tidegate-missing-nodes"),
            incidents: list("tidegate-incidents"),
            orphaned_counts: list("tidegate-orphaned-counts"),
            progress: 0.0,
        })
    }

    /// Writes all lines of a body, and shows the progress. The error says why the export is incomplete.
    async fn copy(&mut self, mut body: Incoming) -> anyhow::Result<()> {
        let mut unread = Vec::new();
        let mut progress = Spinner::new();
        while let Some(frame) = timeout(IDLE_TIMEOUT, body.frame())
            .await
            .map_err(|_| anyhow!("timed out waiting for the node"))?
        {
            let frame = frame.map_err(|_| anyhow!("the connection to the node was closed"))?;
            unread.extend_from_slice(&frame.into_data().unwrap_or_default());
            let whole = unread.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            unread[..whole]
                .split_inclusive(|byte| *byte == b'\n')
                .try_for_each(|line| self.write(line))?;
            unread.drain(..whole);
            progress.update(format!("{:.0} %, {} callers", self.progress * 100.0, self.callers));
        }
        Ok(self.to.flush()?)
    }

    fn write(&mut self, text: &[u8]) -> anyhow::Result<()> {
        let line: ExportLine = serde_json::from_slice(text)?;
        if let Some(error) = line.error {
            bail!(error);
        }
        self.progress = line.id.parse::<CallerId>()?.export_progress();
        let row = Some((line.id.clone(), line.window_id));
        if mem::replace(&mut self.last_row, row) != self.last_row {
            self.callers += 1;
            self.nameless += u64::from(line.labels.is_none());
            self.provisional += u64::from(!line.is_final);
            self.incomplete += u64::from(line.incomplete);
        }
        let missing = line.missing_regions.join(" ");
        self.missing.extend(line.missing_regions);
        let Some((labels, regions)) = &self.columns else {
            if self.is_terminal {
                return Ok(writeln!(self.to, "{}", printable(str::from_utf8(text)?.trim_end()))?);
            }
            return Ok(self.to.write_all(text)?);
        };
        let mut values = line.labels.unwrap_or_default();
        let names = labels.iter().map(|name| {
            let value = escape(&values.remove(name).unwrap_or_default());
            if self.is_terminal {
                value.split('\n').map(printable).collect::<Vec<_>>().join("\\n")
            } else {
                value
            }
        });
        let parts = regions.iter().map(|region| line.regions.get(region).copied().unwrap_or(0));
        let used = [line.used].into_iter().chain(parts).map(|units| units.to_string());
        let quota = line.quota.map_or_else(String::new, |quota| match quota {
            CallerQuota::Unlimited => "unlimited".into(),
            CallerQuota::Units(units) => units.to_string(),
        });
        let rest = [
            line.window_start,
            line.window_end,
            line.id,
            missing,
            line.window_id.to_string(),
            line.policy,
            line.limit,
            quota,
            line.credit.to_string(),
            as_pairs(&line.credits),
            line.is_final.to_string(),
            as_pairs(&line.reserved),
            line.fingerprint,
            line.incomplete.to_string(),
            line.overage.to_string(),
        ];
        let of_part = line.part_source.map(|source| [source, line.day.unwrap_or_default()]);
        let rest = rest.into_iter().chain(of_part.into_iter().flatten());
        Ok(write_csv(&mut self.to, names.chain(used).chain(rest))?)
    }

    fn summarize(&self) {
        print_error(&format_args!("100 %, {} callers exported", self.callers));
        for region in &self.missing {
            print_error(&format_args!(
                "region {region} is missing: only the usage it has replicated to other regions is included"
            ));
        }
        for node in &self.missing_nodes {
            print_error(&format_args!(
                "node {node} is silent or not ready, or has crashed in this window: any usage that it has not written is missing"
            ));
        }
        if !self.incidents.is_empty() {
            let ids = self.incidents.join(", ");
            print_error(&format_args!(
                "this window has incidents, which `tidegate incident list` explains: {ids}"
            ));
        }
        if self.incomplete > 0 {
            print_error(&format_args!(
                "{} rows are incomplete: they may lack usage",
                self.incomplete
            ));
        }
        for count in &self.orphaned_counts {
            print_error(&format_args!(
                "no row is final, because the policies neither keep nor discard the billed count {count}: see `tidegate status`"
            ));
        }
        if self.provisional > 0 {
            print_error(&format_args!(
                "{} rows are not final: their window, a reservation or an incident is still open, or a region or node is missing",
                self.provisional
            ));
        } else if self.callers > 0 {
            print_error(&"all rows are final");
        }
        if self.nameless > 0 {
            print_error(&format_args!(
                "{} callers have no name, and only an id: their region is missing, its store has lost the name, or \
                 no request has had the attributes in `labels`",
                self.nameless
            ));
        }
    }
}

/// Formats amounts for one CSV field, such as `eu=5 us=3`.
fn as_pairs(amounts: &BTreeMap<String, u64>) -> String {
    let pairs: Vec<_> = amounts.iter().map(|(name, units)| format!("{name}={units}")).collect();
    pairs.join(" ")
}

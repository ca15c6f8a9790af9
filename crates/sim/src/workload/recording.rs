//! Parses and replays CSV request traces.
//!
//! The header names the columns, in any order. `time` (non-decreasing seconds since the load began, such as 0.0153) and
//! `region` are required. `caller` (or `key`) and `cost` are optional. Lines starting with `# ` are ignored.
//! The trace is held in memory, so its size is limited.

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc};

use tidegate_access_log::LogError;
use tidegate_text::{CsvReader, CsvRow};

use super::{Arrival, MAX_COST, ScenarioLoad};

/// The maximum size of a trace file.
pub const MAX_BYTES: u64 = 64 << 20;
/// The maximum number of requests in a trace.
const MAX_REQUESTS: usize = 1_000_000;
/// The maximum length of a caller's name, matching the server.
const MAX_CALLER_BYTES: usize = 512;
/// Parsing stops after this many errors.
const MAX_ERRORS_SHOWN: usize = 5;
/// The maximum request timestamp, in microseconds: 400 days.
const MAX_TIME: u64 = 400 * 86_400 * 1_000_000;
const HEADER_HINT: &str = "the first line names the columns, such as time,region,caller,cost";

/// A CSV trace or an access log could not be read.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RecordingError {
    #[error("unknown column `{0}`: {HEADER_HINT}")]
    UnknownColumn(String),
    #[error("`{0}` is listed twice: {HEADER_HINT}")]
    DuplicateColumn(String),
    #[error("there is no `{0}`: {HEADER_HINT}")]
    MissingColumn(String),
    #[error("{found} fields; the first line names {expected}")]
    FieldCount { found: usize, expected: usize },
    #[error("time {time} is before {last}, which is on an earlier line")]
    OutOfOrder { time: String, last: f64 },
    #[error("unknown region `{name}`; available: {known}")]
    UnknownRegion { name: String, known: String },
    #[error("the trace exceeds the maximum of {MAX_REQUESTS} requests")]
    TooManyRequests,
    #[error("a caller of {0} bytes; must be 1 to {MAX_CALLER_BYTES}")]
    CallerLength(usize),
    #[error("time `{0}`; write seconds since the load began, such as 12.0153")]
    InvalidTime(String),
    #[error("cost `{0}`; must be 1 to {MAX_COST}")]
    InvalidCost(String),
    #[error("`format`: {0}")]
    Format(LogError),
    #[error(
        "give `files` with one file for each region, such as {{ eu = \"eu.log\" }}, or `file` and the column `region`"
    )]
    AmbiguousFiles,
    #[error("the log contains no requests")]
    Empty,
    #[error("{path}: {error}")]
    InFile { path: PathBuf, error: Box<Self> },
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// One recorded request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedRequest {
    /// Microseconds since the load began.
    pub at: u64,
    /// The region's index.
    pub region: u32,
    /// The index into [`Recording::callers`], or 0 if that is empty.
    pub caller: u32,
    /// The request's cost.
    pub cost: u64,
}

/// A recorded load.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recording {
    /// The requests, in chronological order.
    pub requests: Vec<RecordedRequest>,
    /// Names of all callers, in the order of their first requests; empty if the file has no such column.
    pub callers: Vec<String>,
    /// The Unix time of a log's first request, in microseconds. `None` for a trace.
    pub logged_at: Option<u64>,
    /// A warning for each access log with lines that could not be read.
    pub warnings: Vec<String>,
}

/// The positions of a line's fields.
struct Columns {
    time: usize,
    region: usize,
    caller: Option<usize>,
    cost: Option<usize>,
    count: usize,
}

impl Columns {
    fn read(names: &[String]) -> Result<Self, RecordingError> {
        let mut found: BTreeMap<&str, usize> = BTreeMap::new();
        for (at, name) in names.iter().enumerate() {
            let known = ["time", "region", "caller", "key", "cost"]
                .into_iter()
                .find(|it| it.eq_ignore_ascii_case(name));
            let name = match known.ok_or_else(|| RecordingError::UnknownColumn(name.clone()))? {
                "key" => "caller",
                known => known,
            };
            if found.insert(name, at).is_some() {
                return Err(RecordingError::DuplicateColumn(name.into()));
            }
        }
        let column = |name: &str| {
            found.get(name).copied().ok_or_else(|| RecordingError::MissingColumn(name.into()))
        };
        let time = column("time")?;
        let region = column("region")?;
        let caller = found.get("caller").copied();
        let cost = found.get("cost").copied();
        Ok(Self { time, region, caller, cost, count: names.len() })
    }
}

/// Parses the lines of a recording.
pub(super) struct RecordingReader<'a> {
    regions: &'a [&'a str],
    pub(super) recording: Recording,
    callers: BTreeMap<String, u32>,
}

impl<'a> RecordingReader<'a> {
    pub(super) fn new(regions: &'a [&'a str]) -> Self {
        Self { regions, recording: Recording::default(), callers: BTreeMap::new() }
    }

    fn take(&mut self, columns: &Columns, fields: &[&str]) -> Result<(), RecordingError> {
        let fields: Vec<&str> = fields.iter().map(|field| field.trim()).collect();
        if fields.len() != columns.count {
            return Err(RecordingError::FieldCount {
                found: fields.len(),
                expected: columns.count,
            });
        }
        let at = microseconds(fields[columns.time])?;
        if let Some(last) = self.recording.requests.last().filter(|last| last.at > at) {
            let last = last.at as f64 / 1e6;
            return Err(RecordingError::OutOfOrder { time: fields[columns.time].into(), last });
        }
        let region = self.region(fields[columns.region])?;
        let caller = columns.caller.map_or(Ok(0), |at| self.caller(fields[at]))?;
        let cost = columns.cost.map_or(Ok(1), |at| cost(fields[at]))?;
        self.push(RecordedRequest { at, region, caller, cost })
    }

    pub(super) fn region(&self, name: &str) -> Result<u32, RecordingError> {
        let index = self.regions.iter().position(|region| *region == name);
        index.map(|index| index as u32).ok_or_else(|| RecordingError::UnknownRegion {
            name: name.into(),
            known: self.regions.join(", "),
        })
    }

    pub(super) fn push(&mut self, request: RecordedRequest) -> Result<(), RecordingError> {
        if self.recording.requests.len() == MAX_REQUESTS {
            return Err(RecordingError::TooManyRequests);
        }
        self.recording.requests.push(request);
        Ok(())
    }

    pub(super) fn caller(&mut self, name: &str) -> Result<u32, RecordingError> {
        if let Some(index) = self.callers.get(name) {
            return Ok(*index);
        }
        if name.is_empty() || name.len() > MAX_CALLER_BYTES {
            return Err(RecordingError::CallerLength(name.len()));
        }
        let index = self.recording.callers.len() as u32;
        self.recording.callers.push(name.to_owned());
        self.callers.insert(name.to_owned(), index);
        Ok(index)
    }
}

fn microseconds(field: &str) -> Result<u64, RecordingError> {
    let wrong = || RecordingError::InvalidTime(field.into());
    let seconds: f64 = field.parse().map_err(|_| wrong())?;
    let micros = libm::round(seconds * 1e6);
    if (0.0..=MAX_TIME as f64).contains(&micros) { Ok(micros as u64) } else { Err(wrong()) }
}

pub(super) fn cost(field: &str) -> Result<u64, RecordingError> {
    let cost = field.parse().ok().filter(|cost| (1..=MAX_COST).contains(cost));
    cost.ok_or_else(|| RecordingError::InvalidCost(field.into()))
}

impl Recording {
    /// Parses a recording against the scenario's region names. On failure, returns the first few errors.
    pub fn parse(text: &str, regions: &[&str]) -> Result<Self, Vec<String>> {
        let unreadable = |error: io::Error| vec![error.to_string()];
        // A spreadsheet's errors, such as `#N/A`, are no comments.
        let is_comment = |line: &str| line.split_whitespace().next() == Some("#");
        let text: String = text
            .split_inclusive('\n')
            .map(|line| if is_comment(line) { "\n" } else { line })
            .collect();
        let mut csv = CsvReader::new(text.as_bytes()).map_err(unreadable)?;
        let columns = Columns::read(csv.header())
            .map_err(|reason| vec![format!("line {}: {reason}", csv.header_line())])?;
        let mut reader = RecordingReader::new(regions);
        let mut errors = Vec::new();
        while let Some(CsvRow { line: n, fields, .. }) = csv.next_row().map_err(unreadable)? {
            if let Err(reason) = reader.take(&columns, &fields) {
                errors.push(format!("line {n}: {reason}"));
                if errors.len() == MAX_ERRORS_SHOWN {
                    break;
                }
            }
        }
        if errors.is_empty() && reader.recording.requests.is_empty() {
            errors.push("the trace contains no requests".to_owned());
        }
        if errors.is_empty() { Ok(reader.recording) } else { Err(errors) }
    }

    /// Requests per second, from the beginning of the load to the last request.
    pub fn per_second(&self) -> f64 {
        let last = self.requests.last().map_or(0, |last| last.at);
        self.requests.len() as f64 * 1e6 / last.max(1) as f64
    }

    /// Returns the mean cost of a request.
    pub fn mean_cost(&self) -> f64 {
        let sum: u64 = self.requests.iter().map(|request| request.cost).sum();
        sum as f64 / self.requests.len().max(1) as f64
    }
}

/// Replays a recording, request by request.
#[derive(Debug)]
pub struct Replay {
    recording: Arc<Recording>,
    first_subject: usize,
    start: u64,
    end: u64,
    /// The number of requests whose times were returned.
    replayed: usize,
}

impl Replay {
    /// The requests of a load from its `start` to its `end`; times are shifted by the start.
    pub(super) fn new(
        recording: Arc<Recording>,
        first_subject: usize,
        load: &ScenarioLoad,
    ) -> Self {
        let end = load.end.map_or(u64::MAX, |end| end.0);
        Self { recording, first_subject, start: load.start.0, end, replayed: 0 }
    }

    pub(super) fn next(&mut self) -> Option<u64> {
        let request = self.recording.requests.get(self.replayed)?;
        let at = self.start + request.at;
        if at >= self.end {
            return None;
        }
        self.replayed += 1;
        Some(at)
    }

    pub(super) fn arrival(&mut self) -> Arrival {
        let request = self.recording.requests[self.replayed.saturating_sub(1)];
        Arrival {
            region: request.region as usize,
            subject: self.first_subject + request.caller as usize,
            cost: request.cost,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGIONS: [&str; 2] = ["eu", "us"];

    fn parse(text: &str) -> Result<Recording, Vec<String>> {
        Recording::parse(text, &REGIONS)
    }

    #[test]
    fn accepts_reordered_and_optional_columns() {
        let all =
            "cost,region,time,key\n# a note\n\n3,us,0.25,b\n1, eu ,1.000001,a\n2,eu,1.000001,b\n";
        let recording = parse(all).expect("good");
        assert_eq!(recording.callers, ["b", "a"]);
        let of = |at, region, caller, cost| RecordedRequest { at, region, caller, cost };
        let expected = [of(250_000, 1, 0, 3), of(1_000_001, 0, 1, 1), of(1_000_001, 0, 0, 2)];
        assert_eq!(recording.requests, expected);
        assert!((recording.mean_cost() - 2.0).abs() < 1e-9);
        assert!((recording.per_second() - 3.0).abs() < 1e-4);

        let saved = parse("Time;Region;Caller\r\n0;eu;\"a;b\"\r\n;;\r\n").expect("good");
        assert_eq!(saved.callers, ["a;b"]);

        let bare = parse("time,region\n0,eu\n").expect("good");
        assert_eq!((bare.requests[0], bare.callers.len()), (of(0, 0, 0, 1), 0));
    }

    #[test]
    fn errors_include_line_numbers() {
        let bad = "time,region,caller,cost\n1,eu,a,1\n\n0.5,eu,a,1\n2,mars,a,1\nsoon,eu,a,1\n2,eu,a,0\n2,eu\n2,eu,,1\n";
        let message = parse(bad).expect_err("bad");
        let expected = ["line 4: time 0.5", "line 5: unknown region", "line 6: time `soon`"];
        for (line, expected) in message.iter().zip(expected) {
            assert!(line.starts_with(expected), "{line}");
        }
        assert_eq!(message.len(), MAX_ERRORS_SHOWN, "and no more: {message:?}");
        assert!(message[3].contains("cost `0`") && message[4].contains("2 fields"), "{message:?}");
        for (text, part) in [
            ("time,region,caller\n0,eu,\n", "line 2: a caller of 0 bytes"),
            ("0.5,eu\n", "line 1: unknown column `0.5`"),
            ("region,cost\n", "no `time`"),
            ("time,region\n#N/A,eu\n", "line 2: time `#N/A`"),
            ("time,region,time\n", "twice"),
            ("time,region,key,caller\n", "twice"),
            ("time,region\n-1,eu\n", "line 2: time `-1`"),
            ("time,region\nNaN,eu\n", "line 2: time `NaN`"),
            ("time,region\n", "no request"),
            ("", "line 1"),
        ] {
            let message = parse(text).expect_err("bad").join("\n");
            assert!(message.contains(part), "{text:?}: {message}");
        }
    }

    #[test]
    fn rejects_too_many_requests() {
        let text = format!("time,region\n{}", "0,eu\n".repeat(MAX_REQUESTS));
        assert_eq!(parse(&text).expect("just enough").requests.len(), MAX_REQUESTS);
        let message = parse(&(text + "0,eu\n")).expect_err("one too many").join("\n");
        assert!(message.contains(&format!("line {}", MAX_REQUESTS + 2)), "{message}");
    }
}

//! Reads requests from a CSV file or an access log, and sorts them by time.

use std::{
    borrow::Cow,
    fs::File,
    io::{BufRead as _, BufReader},
    path::Path,
};

use anyhow::{Context as _, bail};
use tidegate_access_log::{LineTally, LogFormat, LogLine, unix_micros};
use tidegate_core::policy::parse_address;
use tidegate_limiter::bounds::{COST_EXPECTED, is_cost};
use tidegate_node::{api::http::route_of, config::IdentityConfig};

/// The maximum trace length. Each request takes about 100 bytes of memory.
const MAX_REQUESTS: usize = 50_000_000;
/// Separates a request's values. Values that contain it are rejected.
const SEPARATOR: char = '\0';
/// Maps attributes to the standard nginx and Envoy log columns.
const DEFAULT_COLUMNS: [(&str, &str); 9] = [
    ("ip", "remote_addr"),
    ("ip", "REQ(X-FORWARDED-FOR)"),
    ("method", "request"),
    ("method", "REQ(:METHOD)"),
    ("route", "request"),
    ("route", "REQ(X-ENVOY-ORIGINAL-PATH?:PATH)"),
    ("api_key", "http_x_api_key"),
    ("user", "http_x_user_id"),
    ("tenant", "http_x_tenant_id"),
];

/// Requests in chronological order.
#[derive(Default)]
pub(super) struct Trace {
    /// The names of the attributes, and whether any request has a value for each.
    names: Vec<(String, bool)>,
    pub(super) requests: Vec<TraceRequest>,
    /// The number of access log lines that could not be parsed.
    pub(super) skipped_lines: usize,
    /// The warning about these lines.
    pub(super) warning: Option<String>,
    /// Normalizes routes as a node does by default.
    identity: IdentityConfig,
}

pub(super) struct TraceRequest {
    /// In microseconds since 1970.
    pub(super) time: u64,
    pub(super) cost: u64,
    /// The value of each attribute; empty if the request lacks it.
    values: Box<str>,
}

/// The columns that are read.
struct TraceColumns {
    time: String,
    cost: Option<String>,
    /// Attributes, each with its column.
    attributes: Vec<(String, String)>,
}

impl TraceColumns {
    /// Builds the mapping from `(name, column)` pairs. The last pair for a name wins.
    fn new(named: impl IntoIterator<Item = (String, String)>) -> Self {
        let mut columns = Self { time: "time".into(), cost: None, attributes: Vec::new() };
        for (name, column) in named {
            match name.as_str() {
                "time" => columns.time = column,
                "cost" => columns.cost = Some(column),
                _ => {
                    columns.attributes.retain(|(known, _)| *known != name);
                    columns.attributes.push((name, column));
                }
            }
        }
        columns
    }
}

impl Trace {
    /// Reads a trace, with user-supplied `(attribute, column)` mappings in `named`. Errors include the file and line.
    ///
    /// Malformed lines are errors in CSV, but are skipped in access logs.
    pub(super) fn read(
        path: &Path,
        format: Option<&str>,
        named: &[(String, String)],
    ) -> anyhow::Result<Self> {
        let in_file = || path.display().to_string();
        let file = File::open(path).with_context(in_file)?;
        let mut trace = Self::default();
        match format {
            None | Some("csv") => trace.read_csv(file, named).with_context(in_file)?,
            Some(format) => {
                let format = format.parse().context("--format")?;
                trace.read_log(file, &format, named).with_context(in_file)?;
            }
        }
        if trace.requests.is_empty() {
            bail!("{}: it contains no requests", path.display());
        }
        // Access logs are ordered by completion time.
        trace.requests.sort_by_key(|request| request.time);
        Ok(trace)
    }

    fn read_csv(&mut self, file: File, named: &[(String, String)]) -> anyhow::Result<()> {
        let mut reader = csv::Reader::from_reader(file);
        let header = reader.headers()?.clone();
        let own_names = header.iter().map(|name| (name.to_owned(), name.to_owned()));
        let columns = TraceColumns::new(own_names.chain(named.iter().cloned()));
        if !header.iter().any(|name| name == columns.time) {
            bail!(
                "the header has no column `{}`. For an access log, add --format nginx, envoy or json",
                columns.time
            );
        }
        for record in reader.records() {
            let record = record?;
            self.check_capacity()?;
            let column = |name: &str| {
                let index = header.iter().position(|called| called == name);
                index
                    .map(|index| record[index].into())
                    .with_context(|| format!("unknown column `{name}`"))
            };
            let line = record.position().map_or(0, csv::Position::line);
            self.add(&columns, column).with_context(|| format!("line {line}"))?;
        }
        Ok(())
    }

    fn read_log(
        &mut self,
        file: File,
        format: &LogFormat,
        named: &[(String, String)],
    ) -> anyhow::Result<()> {
        let columns_of = |first: &LogLine<'_>| {
            let usual =
                DEFAULT_COLUMNS.into_iter().filter(|(_, column)| first.column(column).is_ok());
            let usual = usual.chain([("time", format.time_column())]);
            let usual = usual.map(|(name, column)| (name.into(), column.into()));
            TraceColumns::new(usual.chain(named.iter().cloned()))
        };
        let mut columns = TraceColumns::new(Vec::new());
        let mut tally = LineTally::default();
        // Requested columns not seen yet, each with the error to report.
        let mut unseen: Vec<_> = named.iter().map(|(_, source)| (source.as_str(), None)).collect();
        for (index, bytes) in BufReader::new(file).split(b'\n').enumerate() {
            let bytes = bytes?;
            let text = String::from_utf8_lossy(bytes.trim_ascii_end());
            if text.is_empty() {
                continue;
            }
            self.check_capacity()?;
            let added = format.read(&text).map_err(anyhow::Error::from).and_then(|line| {
                // Infer columns from the first request, since any log messages before it have different fields.
                if self.requests.is_empty() {
                    columns = columns_of(&line);
                    if columns.attributes.is_empty() {
                        bail!("no attribute column found: specify one with --column");
                    }
                }
                // JSON logs omit absent fields, such as a missing API key.
                let is_request =
                    columns.attributes.iter().any(|(_, source)| line.column(source).is_ok());
                unseen.retain(|(source, _)| line.column(source).is_err());
                for (source, reason) in unseen.iter_mut().filter(|(_, reason)| reason.is_none()) {
                    *reason = line.column(source).err();
                }
                self.add(&columns, |name| match line.column(name) {
                    Err(_) if is_request && name != columns.time => Ok("-".into()),
                    found => Ok(found?),
                })
            });
            tally.count(index + 1, added);
        }
        self.skipped_lines = tally.skipped();
        self.warning = tally.warning()?;
        unseen.into_iter().find_map(|(_, error)| error).map_or(Ok(()), |error| Err(error.into()))
    }

    fn check_capacity(&self) -> anyhow::Result<()> {
        if self.requests.len() == MAX_REQUESTS {
            bail!("there are more than {MAX_REQUESTS} requests: use a shorter trace");
        }
        Ok(())
    }

    fn add<'a>(
        &mut self,
        columns: &TraceColumns,
        column: impl Fn(&str) -> anyhow::Result<Cow<'a, str>>,
    ) -> anyhow::Result<()> {
        if self.requests.is_empty() {
            self.names = columns.attributes.iter().map(|(name, _)| (name.clone(), false)).collect();
        }
        let time = unix_micros(&column(&columns.time)?)?;
        let cost = match columns.cost.as_deref().map(&column).transpose()?.as_deref() {
            None | Some("" | "-") => 1,
            Some(text) => text
                .parse()
                .ok()
                .filter(|cost| is_cost(*cost))
                .with_context(|| format!("cost: {COST_EXPECTED}"))?,
        };
        let mut values = String::new();
        for ((name, source), (_, is_present)) in columns.attributes.iter().zip(&mut self.names) {
            let text = column(source)?;
            let value = value_of(name, source, &text, &self.identity);
            if value.contains(SEPARATOR) {
                bail!("`{source}` has a zero byte");
            }
            *is_present |= !value.is_empty();
            values.push_str(&value);
            values.push(SEPARATOR);
        }
        self.requests.push(TraceRequest { time, cost, values: values.into() });
        Ok(())
    }

    /// Whether any request has this attribute.
    pub(super) fn has(&self, attribute: &str) -> bool {
        self.names.iter().any(|(name, is_present)| name == attribute && *is_present)
    }

    pub(super) fn attributes<'a>(&'a self, request: &'a TraceRequest) -> Vec<(&'a str, &'a str)> {
        let names = self.names.iter().map(|(name, _)| name.as_str());
        names.zip(request.values.split(SEPARATOR)).filter(|(_, value)| !value.is_empty()).collect()
    }
}

/// An attribute as a node would get it from a gateway; empty if the request lacks it.
fn value_of<'a>(
    attribute: &str,
    column: &str,
    text: &'a str,
    identity: &IdentityConfig,
) -> Cow<'a, str> {
    // An nginx request line: `GET /orders?page=2 HTTP/1.1`.
    let word = |index| text.split(' ').nth(index).unwrap_or_default();
    match (attribute, column) {
        _ if matches!(text, "" | "-") => "".into(),
        ("method", "request") => word(0).into(),
        ("route", "request") => route_of(word(1), identity),
        ("route", _) => route_of(text, identity),
        ("ip", _) => {
            let last = text.rsplit(',').next().unwrap_or(text).trim();
            parse_address(last).map_or(Cow::Borrowed(last), |address| address.to_string().into())
        }
        _ => text.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::cli::exit::CliError;

    /// Each request as one line: time, cost, attributes.
    fn read(
        text: &str,
        format: Option<&str>,
        named: &[(&str, &str)],
    ) -> Result<Vec<String>, CliError> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        let named: Vec<_> =
            named.iter().map(|(name, column)| ((*name).into(), (*column).into())).collect();
        let trace = Trace::read(file.path(), format, &named).map_err(CliError::usage)?;
        let line = |request| {
            let pairs: Vec<_> = trace
                .attributes(request)
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect();
            format!("{} {} {}", request.time / 1_000_000, request.cost, pairs.join(" "))
        };
        Ok(trace.requests.iter().map(line).collect())
    }

    #[test]
    fn parses_attributes_from_each_format() {
        let csv = "time,user,cost\n9,\"a,b\",2\n7,,\n";
        assert_eq!(read(csv, None, &[]).unwrap(), ["7 1 ", "9 2 user=a,b"]);
        let nginx = r#"192.0.2.1 - ann [01/Jan/1970:00:00:05 +0000] "GET //a/../b?x=1 HTTP/1.1" 200 12 "-" "curl""#;
        let found = read(nginx, Some("nginx"), &[("user", "remote_user")]);
        assert_eq!(found.unwrap(), ["5 1 ip=192.0.2.1 method=GET route=/b user=ann"]);
        let envoy = r#"[1970-01-01T00:00:06.1Z] "POST /v1?a HTTP/2" 204 - 1 0 2 1 "10.0.0.1, 10.0.0.2" "go" "id" "api" "-""#;
        assert_eq!(
            read(envoy, Some("envoy"), &[]).unwrap(),
            ["6 1 ip=10.0.0.2 method=POST route=/v1"]
        );
    }

    #[test]
    fn skips_and_counts_malformed_log_lines() {
        let request = r#"{"time": 5, "remote_addr": "192.0.2.1"}"#;
        let log = [r#"{"message": "started"}"#, request, &request[..20], "", request].join("\n");
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(log.as_bytes()).unwrap();
        let trace = Trace::read(file.path(), Some("json"), &[]).unwrap();
        assert_eq!((trace.requests.len(), trace.skipped_lines, trace.has("ip")), (2, 2, true));
        let warning = trace.warning.unwrap();
        assert!(warning.contains("2 of 4 lines") && warning.contains("line 1: "), "{warning}");
        assert!(
            read(&log, Some("envoy"), &[])
                .unwrap_err()
                .to_string()
                .contains("line 1: does not match")
        );
    }

    #[test]
    fn json_columns_are_optional_per_line() {
        let log = [r#"{"time": 1, "a": "x"}"#, r#"{"time": 2, "a": "y", "b": "k"}"#].join("\n");
        let found = read(&log, Some("json"), &[("user", "a"), ("api_key", "b")]).unwrap();
        assert!(found[0] == "1 1 user=x" && found[1].contains("api_key=k"), "{found:?}");
        let mistyped =
            read(&log, Some("json"), &[("user", "a"), ("api_key", "c")]).unwrap_err().to_string();
        assert!(mistyped.contains("unknown column `c`"), "{mistyped}");
        let mostly_wrong = log + &"\n?".repeat(19);
        assert!(
            read(&mostly_wrong, Some("json"), &[("user", "a")])
                .unwrap_err()
                .to_string()
                .contains("19 of 21")
        );
    }

    #[test]
    fn normalizes_ip_addresses() {
        for (written, address) in [
            ("192.0.2.7:40001", "192.0.2.7"),
            ("10.0.0.1, ::ffff:192.0.2.7", "192.0.2.7"),
            ("[2001:DB8::1]:443", "2001:db8::1"),
            ("unix:", "unix:"),
        ] {
            assert_eq!(value_of("ip", "peer", written, &IdentityConfig::default()), address);
        }
    }

    #[test]
    fn errors_include_line_number() {
        assert!(
            read("time,cost\n1,1\n2,x\n", None, &[])
                .unwrap_err()
                .to_string()
                .contains("line 3: cost")
        );
        assert!(
            read("192.0.2.1 - -", None, &[]).unwrap_err().to_string().contains("--format nginx")
        );
        assert!(read("time\n", None, &[]).unwrap_err().to_string().contains("no request"));
    }
}

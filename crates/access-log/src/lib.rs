//! Parses access logs: any nginx or Envoy format, and JSON lines.
//!
//! ```
//! use tidegate_access_log::{LogFormat, unix_micros};
//!
//! let format: LogFormat = "$msec $http_x_api_key \"$request\"".parse()?;
//! let line = format.read("1700000000.250 k1 \"GET /orders HTTP/1.1\"")?;
//! assert_eq!(line.column("http_x_api_key")?, "k1");
//! assert_eq!(unix_micros(&line.column(format.time_column())?)?, 1_700_000_000_250_000);
//! # Ok::<(), tidegate_access_log::LogError>(())
//! ```

use std::{borrow::Cow, str::FromStr};

use jiff::Timestamp;
use serde_json::{Map, Value};

use pattern::LinePattern;

pub use lines::LogLines;

mod lines;
mod pattern;
mod prefix;
mod tally;

/// The `common` format of nginx and Apache.
const COMMON: &str =
    r#"$remote_addr $remote_ident $remote_user [$time_local] "$request" $status $body_bytes_sent"#;
/// The columns that their `combined` format adds.
const COMBINED_END: &str = r#" "$http_referer" "$http_user_agent""#;
/// The default format of Envoy.
const ENVOY: &str = r#"[%START_TIME%] "%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%" %RESPONSE_CODE% %RESPONSE_FLAGS% %BYTES_RECEIVED% %BYTES_SENT% %DURATION% %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% "%REQ(X-FORWARDED-FOR)%" "%REQ(USER-AGENT)%" "%REQ(X-REQUEST-ID)%" "%REQ(:AUTHORITY)%" "%UPSTREAM_HOST%""#;
/// The nginx and Envoy timestamp columns, most precise first.
const TIME_COLUMNS: [&str; 4] = ["msec", "START_TIME", "time_iso8601", "time_local"];

/// A log format is invalid, or a log does not match it. Messages do not name the file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum LogError {
    #[error("the column at `{0}` is unterminated")]
    UnterminatedColumn(String),
    #[error("nothing separates the column `{0}` from the next")]
    AdjacentColumns(String),
    #[error(
        "`{0}` has no columns; use nginx, envoy, json, or a custom format with $variables or %OPERATORS%"
    )]
    NoColumns(String),
    #[error("does not match the format: expected `{0}` at the start")]
    MissingPrefix(String),
    #[error("does not match the format: expected `{expected}` after the column `{column}`")]
    MissingSeparator { expected: String, column: String },
    #[error(
        "not in the common or combined format, which begins like 203.0.113.7 - - [28/Mar/2027:10:00:00 +0000] \"GET /"
    )]
    NotCommon,
    #[error("more than {0} bytes")]
    LineTooLong(usize),
    #[error("invalid bytes; logs must be UTF-8, and not compressed")]
    NotText,
    #[error("a carriage return within the line; lines must end with a line feed")]
    CarriageReturn,
    #[error("not a JSON object")]
    NotJson,
    #[error("unknown column `{name}`; available columns: {known}")]
    UnknownColumn { name: String, known: String },
    #[error(
        "`{0}` is not a timestamp such as 2027-03-28T10:00:00Z, 28/Mar/2027:10:00:00 +0000 or 1806228000.250"
    )]
    InvalidTime(String),
    #[error("{first}. No other line can be read either")]
    NoReadableLines { first: String },
    #[error("skipped {skipped} of {total} lines as unreadable. The first is {first}")]
    SkippedLines { skipped: usize, total: usize, first: String },
}

/// A log format: `nginx`, `envoy`, `json`, or a custom nginx `log_format` or Envoy format string.
///
/// `nginx` is the common or the combined format, after any prefix such as that of Kubernetes, syslog or a virtual host.
#[derive(Debug, Clone)]
pub struct LogFormat(Syntax);

#[derive(Debug, Clone)]
enum Syntax {
    Json,
    Common { common: LinePattern, combined: LinePattern },
    Pattern(LinePattern),
}

/// A log line, split into columns.
#[derive(Debug)]
pub struct LogLine<'a>(LineColumns<'a>);

#[derive(Debug)]
enum LineColumns<'a> {
    Text(Vec<(&'a str, &'a str)>),
    Json(Map<String, Value>),
}

impl FromStr for LogFormat {
    type Err = LogError;

    fn from_str(text: &str) -> Result<Self, LogError> {
        Ok(Self(match text {
            "json" => Syntax::Json,
            "nginx" => Syntax::Common {
                common: LinePattern::parse(COMMON)?,
                combined: LinePattern::parse(&[COMMON, COMBINED_END].concat())?,
            },
            "envoy" => Syntax::Pattern(LinePattern::parse(ENVOY)?),
            own => Syntax::Pattern(LinePattern::parse(own.trim())?),
        }))
    }
}

impl LogFormat {
    /// Returns the name of this format's default timestamp column.
    pub fn time_column(&self) -> &'static str {
        let is_written = |name: &&str| match &self.0 {
            Syntax::Common { common: pattern, .. } | Syntax::Pattern(pattern) => pattern.has(name),
            Syntax::Json => false,
        };
        TIME_COLUMNS.into_iter().find(is_written).unwrap_or("time")
    }

    /// Splits a line into its columns. Text after the end of the format is ignored.
    pub fn read<'a>(&'a self, line: &'a str) -> Result<LogLine<'a>, LogError> {
        if line.contains('\r') {
            return Err(LogError::CarriageReturn);
        }
        let columns = match &self.0 {
            Syntax::Common { common, combined } => {
                let line = prefix::strip(line).ok_or(LogError::NotCommon)?;
                LineColumns::Text(combined.split(line).or_else(|_| common.split(line))?)
            }
            Syntax::Pattern(pattern) => LineColumns::Text(pattern.split(line)?),
            Syntax::Json => {
                LineColumns::Json(serde_json::from_str(line).map_err(|_| LogError::NotJson)?)
            }
        };
        Ok(LogLine(columns))
    }
}

impl LogLine<'_> {
    /// The value of a column. In JSON, `a.b` also names the field `b` of the object `a`, and `null` reads as `-`.
    pub fn column(&self, name: &str) -> Result<Cow<'_, str>, LogError> {
        let missing = |names: Vec<&str>| LogError::UnknownColumn {
            name: name.into(),
            known: names.join(", "),
        };
        match &self.0 {
            LineColumns::Text(columns) => {
                let found = columns.iter().find(|(called, _)| *called == name);
                let names = || columns.iter().map(|(called, _)| *called).collect();
                found.map(|(_, value)| Cow::Borrowed(*value)).ok_or_else(|| missing(names()))
            }
            LineColumns::Json(object) => match field(object, name) {
                Some(Value::String(text)) => Ok(Cow::Borrowed(text)),
                Some(Value::Null) => Ok(Cow::Borrowed("-")),
                Some(other) => Ok(Cow::Owned(other.to_string())),
                None => Err(missing(object.keys().map(String::as_str).collect())),
            },
        }
    }
}

fn field<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    object.get(name).or_else(|| {
        let (outer, inner) = name.split_once('.')?;
        field(object.get(outer)?.as_object()?, inner)
    })
}

/// Parses an RFC 3339, nginx `$time_local` or Unix timestamp into microseconds since the Unix epoch.
///
/// The unit of a Unix timestamp (seconds, milliseconds, microseconds or nanoseconds) is inferred from its magnitude.
pub fn unix_micros(text: &str) -> Result<u64, LogError> {
    let micros = match text.parse::<f64>() {
        Ok(number) if number < 1e11 => Some(number * 1e6),
        Ok(number) if number < 1e14 => Some(number * 1e3),
        Ok(number) if number < 1e17 => Some(number),
        Ok(number) if number < 1e19 => Some(number / 1e3),
        Ok(_) => None,
        Err(_) => {
            let time = text.parse().or_else(|_| Timestamp::strptime("%d/%b/%Y:%H:%M:%S %z", text));
            time.ok().map(|time| time.as_microsecond() as f64)
        }
    };
    micros
        .filter(|micros| *micros >= 0.0)
        .map(|micros| micros.round() as u64)
        .ok_or_else(|| LogError::InvalidTime(text.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `line` and returns its timestamp and the value of `column`.
    fn read(format: &str, line: &str, column: &str) -> Result<(u64, String), LogError> {
        let format: LogFormat = format.parse()?;
        let line = format.read(line)?;
        Ok((unix_micros(&line.column(format.time_column())?)?, line.column(column)?.into_owned()))
    }

    const TIME: u64 = 1_806_228_000_000_000;

    #[test]
    fn parses_default_nginx_and_envoy_formats() {
        let nginx = r#"203.0.113.7 - - [28/Mar/2027:12:00:00 +0200] "GET /a b HTTP/1.1" 200 12 "-" "curl/8 (x)" "more""#;
        assert_eq!(read("nginx", nginx, "remote_addr"), Ok((TIME, "203.0.113.7".into())));
        assert_eq!(read("nginx", nginx, "http_user_agent"), Ok((TIME, "curl/8 (x)".into())));
        let envoy = r#"[2027-03-28T10:00:00.310Z] "POST /v1 HTTP/2" 204 - 154 0 226 100 "10.0.35.28" "go" "id-1" "api" "10.0.2.1:80""#;
        assert_eq!(
            read("envoy", envoy, "REQ(X-FORWARDED-FOR)"),
            Ok((TIME + 310_000, "10.0.35.28".into()))
        );
    }

    #[test]
    fn finds_the_client_behind_any_prefix() {
        for prefix in [
            "",
            "2027-03-28T10:00:00.123456789Z stdout F ",
            "[pod/web-1/nginx] ",
            "web-1  | ",
            "\x1b[36mweb-1  | \x1b[0m",
            "Mar 28 10:00:00 10.0.0.5 nginx[71]: ",
            "<190>1 2027-03-28T10:00:00Z 10.0.0.5 nginx - - - ",
            "shop.example:443 ",
        ] {
            for (client, user) in
                [("203.0.113.7", "-"), ("2001:db8::1", "9.9.9.9 - x"), ("a.example", "ann")]
            {
                for end in ["", r#" "-" "curl""#] {
                    let line = format!(
                        r#"{prefix}{client} - {user} [28/Mar/2027:10:00:00 +0000] "GET / HTTP/1.1" 200 5{end}"#
                    );
                    assert_eq!(
                        read("nginx", &line, "remote_addr"),
                        Ok((TIME, client.into())),
                        "{line}"
                    );
                    assert_eq!(read("nginx", &line, "body_bytes_sent").unwrap().1, "5");
                }
            }
        }
        let with_hosts =
            |hosts| format!(r#"{hosts} - - [28/Mar/2027:10:00:00 +0000] "GET / HTTP/1.1" 200 5"#);
        assert_eq!(
            read("nginx", &with_hosts("10.0.0.5 203.0.113.7"), "remote_addr").unwrap().1,
            "203.0.113.7"
        );
        assert_eq!(
            read("nginx", &with_hosts("203.0.113.7 shop.example"), "remote_addr"),
            Err(LogError::NotCommon)
        );
        let wrapped =
            r#"{"log":"203.0.113.7 - - [28/Mar/2027:10:00:00 +0000] \"GET / HTTP/1.1\" 200 5"}"#;
        assert_eq!(read("nginx", wrapped, "remote_addr"), Err(LogError::NotCommon));
    }

    #[test]
    fn parses_custom_formats() {
        let format = "${msec}s $time_local|$http_x_key";
        assert_eq!(read(format, "1806228000.5s x|k 1", "http_x_key").unwrap().0, TIME + 500_000);
        let line = r#"{"time": 1806228000123, "user": {"id": 7}, "key": null}"#;
        assert_eq!(read("json", line, "user.id"), Ok((TIME + 123_000, "7".into())));
        assert_eq!(read("json", line, "key").unwrap().1, "-");
    }

    #[test]
    fn errors_say_what_was_expected() {
        for (format, line, expected) in [
            ("apache", "", "has no column"),
            ("$a$b", "", "nothing separates"),
            ("%START_TIME", "", "is unterminated"),
            ("nginx", "an error", "not in the common or combined format"),
            ("envoy", "starting", "expected `[` at the start"),
            ("$time", "1\r2", "a carriage return"),
            ("json", "[1]", "not a JSON object"),
            ("json", r#"{"ts": 1}"#, "unknown column `time`; available columns: ts"),
            ("json", r#"{"time": "noon"}"#, "`noon` is not a timestamp"),
            ("json", r#"{"time": "NaN"}"#, "is not a timestamp"),
            ("json", r#"{"time": -1}"#, "is not a timestamp"),
        ] {
            let error = read(format, line, "time").unwrap_err().to_string();
            assert!(error.contains(expected), "{format}: {error}");
        }
    }
}

//! Reads the client addresses of an nginx or Apache access log, in time order.

use std::{io::BufRead, net::IpAddr, path::Path, time::Duration};

use tidegate_access_log::{LogError, LogLine, LogLines};

/// Keeps a replay to a few minutes.
const MAX_LINES: usize = 50_000;

#[derive(Debug)]
pub(crate) struct AccessLog {
    /// The client address of each request. Never empty.
    pub(crate) addresses: Vec<String>,
    /// The time from the first request to the last.
    pub(crate) span: Duration,
    /// Describes the lines that were left out.
    pub(crate) warnings: Vec<String>,
}

impl AccessLog {
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        tidegate_access_log::open(path)
            .map_err(|error| error.to_string())
            .and_then(Self::parse)
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    fn parse(text: impl BufRead) -> Result<Self, String> {
        let mut lines = LogLines::new(text, "nginx".parse().expect("the format is built in"));
        let mut requests = Vec::new();
        let mut truncated = None;
        while let Some(request) = lines.next_with(parse_line).map_err(|error| error.to_string())? {
            if requests.len() == MAX_LINES {
                truncated = Some(format!("only the first {MAX_LINES} lines are replayed"));
                break;
            }
            requests.push(request);
        }

        let skipped = lines.warning().map_err(|error| error.to_string())?;

        // Servers log a request when it ends, so lines are often out of order.
        requests.sort_by_key(|(time, _)| *time);
        let (Some((first, _)), Some((last, _))) = (requests.first(), requests.last()) else {
            return Err("the log is empty".into());
        };
        Ok(Self {
            span: Duration::from_micros(last - first),
            addresses: requests.into_iter().map(|(_, address)| address).collect(),
            warnings: skipped.into_iter().chain(truncated).collect(),
        })
    }
}

/// Returns a request's time in microseconds since 1970, and its client address.
fn parse_line(line: &LogLine<'_>) -> Result<(u64, String), LogError> {
    let address = line.column("remote_addr")?;
    let canonical = address.parse::<IpAddr>().map(|ip| ip.to_canonical().to_string());
    let address = canonical.unwrap_or_else(|_| address.into_owned());
    Ok((line.time(None)?, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str = r#"203.0.113.7 - - [28/Mar/2027:10:00:00 +0000] "GET / HTTP/1.1" 200 5"#;

    #[test]
    fn reads_common_and_combined_lines_in_time_order() {
        let text = b"0::1 - ann [28/Mar/2027:10:01:00 +0000] \"GET / HTTP/1.1\" 200 5\n\
            truncated\n\
            10.0.0.1 - - [28/Mar/2027:12:00:00 +0200] \"GET / HTTP/1.1\" 200 5 \"-\" \"\\xff\"\r\n";
        let log = AccessLog::parse(&text[..]).unwrap();

        assert_eq!(log.addresses, ["10.0.0.1", "::1"]);
        assert_eq!(log.span, Duration::from_secs(60));
        assert!(log.warnings[0].contains("skipped 1 of 3"), "{:?}", log.warnings);
    }

    #[test]
    fn rejects_other_formats() {
        for (text, expected) in [
            (String::new(), "empty"),
            (r#"{"ip":"10.0.0.1"}"#.to_owned(), "not in the common or combined format"),
        ] {
            let error = AccessLog::parse(text.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn warns_when_it_truncates_a_long_log() {
        let text = format!("{LINE}\n").repeat(MAX_LINES + 1);
        let log = AccessLog::parse(text.as_bytes()).unwrap();

        assert_eq!(log.addresses.len(), MAX_LINES);
        assert!(log.warnings[0].contains("only the first"));
    }
}

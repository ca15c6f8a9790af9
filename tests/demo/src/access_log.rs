//! Reads the client addresses of an nginx or Apache access log, in time order.

use std::{
    error::Error,
    fs::File,
    io::{BufRead, BufReader},
    net::IpAddr,
    path::Path,
    time::Duration,
};

use tidegate_access_log::{LineTally, LogFormat, unix_micros};

/// The columns that start both the `common` and the `combined` format.
const FORMAT: &str = "$remote_addr $remote_ident $remote_user [$time_local]";
const EXAMPLE: &str = "203.0.113.7 - - [28/Mar/2027:10:00:00 +0000]";
/// Keeps a replay to a few minutes.
const MAX_LINES: usize = 50_000;
const MAX_HOST_NAME_LENGTH: usize = 253;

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
        File::open(path)
            .map_err(|error| error.to_string())
            .and_then(|file| Self::parse(BufReader::new(file)))
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    fn parse(reader: impl BufRead) -> Result<Self, String> {
        let format: LogFormat = FORMAT.parse().expect("the format is valid");
        let mut requests = Vec::new();
        let mut tally = LineTally::default();

        // User agents and paths need not be valid UTF-8.
        let mut lines = reader.split(b'\n');
        for (number, line) in (1..=MAX_LINES).zip(&mut lines) {
            let line = line.map_err(|error| error.to_string())?;
            let request = parse_line(&format, &String::from_utf8_lossy(&line));
            tally.count(number, request.map(|request| requests.push(request)));
        }

        let skipped = tally.warning().map_err(|error| {
            format!("{error}.\nExpected the common or combined log format, which starts like this: {EXAMPLE}\n\
                 You can convert other logs in a pipe: zcat access.log.gz | ./scripts/demo --log /dev/stdin")
        })?;
        let truncated =
            lines.next().map(|_| format!("only the first {MAX_LINES} lines are replayed"));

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
fn parse_line(format: &LogFormat, line: &str) -> Result<(u64, String), Box<dyn Error>> {
    let line = format.read(line)?;
    let address = line.column("remote_addr")?;

    // Some formats start with the virtual host, which would make all clients look like one.
    let address_is_second = line.column("remote_ident")?.parse::<IpAddr>().is_ok();
    if address_is_second || !(address.parse::<IpAddr>().is_ok() || is_host_name(&address)) {
        return Err("it does not start with the client's address".into());
    }

    let canonical = address.parse::<IpAddr>().map(|ip| ip.to_canonical().to_string());
    let address = canonical.unwrap_or_else(|_| address.into_owned());
    Ok((unix_micros(&line.column("time_local")?)?, address))
}

/// Apache logs host names instead of addresses when `HostnameLookups` is on.
fn is_host_name(text: &str) -> bool {
    text.len() <= MAX_HOST_NAME_LENGTH
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_common_and_combined_lines_in_time_order() {
        let text = b"0::1 - ann [28/Mar/2027:10:01:00 +0000] \"GET / HTTP/1.1\" 200 5\n\
            truncated\n\
            10.0.0.1 - - [28/Mar/2027:12:00:00 +0200] \"GET / HTTP/1.1\" 200 5 \"-\" \"\xff\"\r\n";
        let log = AccessLog::parse(&text[..]).unwrap();

        assert_eq!(log.addresses, ["10.0.0.1", "::1"]);
        assert_eq!(log.span, Duration::from_secs(60));
        assert!(log.warnings[0].contains("skipped 1 of 3"), "{:?}", log.warnings);
    }

    #[test]
    fn rejects_other_formats() {
        for (text, expected) in [
            (String::new(), "empty"),
            (r#"{"ip":"10.0.0.1"}"#.to_owned(), EXAMPLE),
            (format!("example.com {EXAMPLE}"), "does not start with the client's address"),
        ] {
            let error = AccessLog::parse(text.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn warns_when_it_truncates_a_long_log() {
        let text = format!("{EXAMPLE}\n").repeat(MAX_LINES + 1);
        let log = AccessLog::parse(text.as_bytes()).unwrap();

        assert_eq!(log.addresses.len(), MAX_LINES);
        assert!(log.warnings[0].contains("only the first"));
    }
}

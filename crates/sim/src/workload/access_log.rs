//! Turns access logs into recorded traffic.

use std::{collections::BTreeMap, path::Path};

use serde::Deserialize;
use tidegate_access_log::{
    Field, LogFormat, LogLine, LogLines, has_whole_seconds, spread_over_seconds,
};
use tidegate_core::policy::{IPV6_PREFIX, counted_address, parse_address};

use super::{
    RecordedRequest, Recording, RecordingError,
    recording::{RecordingReader, cost},
};

/// A load's `log` table: the files, their format and the columns to read.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessLog {
    format: Option<String>,
    /// One file for each region, by the region's name.
    #[serde(default)]
    files: BTreeMap<String, String>,
    /// A single file for all regions. Requires a `region` column.
    file: Option<String>,
    region: Option<String>,
    time: Option<String>,
    caller: Option<String>,
    cost: Option<String>,
}

impl AccessLog {
    /// Reads the files, which are relative to `dir`. The recording begins with the first request of any of them.
    pub fn read(&self, dir: &Path, regions: &[&str]) -> Result<Recording, RecordingError> {
        let format: LogFormat =
            self.format.as_deref().unwrap_or("auto").parse().map_err(RecordingError::Format)?;
        let files: Vec<(Option<&str>, &String)> = match (&self.file, &self.region) {
            (Some(file), Some(_)) if self.files.is_empty() => vec![(None, file)],
            (None, None) if !self.files.is_empty() => {
                self.files.iter().map(|(region, file)| (Some(region.as_str()), file)).collect()
            }
            _ => return Err(RecordingError::AmbiguousFiles),
        };
        let mut reader = RecordingReader::new(regions);
        let caller = self.caller.as_deref().map(|name| (name, Field::usual(name)));
        for (region, file) in files {
            let path = dir.join(file);
            let mut read = || -> Result<Option<String>, RecordingError> {
                let mut lines = LogLines::new(tidegate_access_log::open(&path)?, format.clone());
                while let Some(found) = lines
                    .next_with(|line| self.request(&mut reader, line, caller.as_ref(), region))?
                {
                    found.map_or(Ok(()), |request| reader.push(request))?;
                }
                Ok(lines.warning()?)
            };
            let warning = read().map_err(|error| RecordingError::InFile {
                path: path.clone(),
                error: Box::new(error),
            })?;
            reader
                .recording
                .warnings
                .extend(warning.map(|text| format!("{}: {text}", path.display())));
        }
        let mut recording = reader.recording;
        if recording.requests.is_empty() {
            return Err(RecordingError::Empty);
        }
        if let Some(name) = self.caller.as_ref().filter(|_| recording.callers == ["-"]) {
            recording.warnings.push(format!("no request has `{name}`, so all count as one caller"));
        }
        recording.logged_at = recording.requests.iter().map(|request| request.at).min();
        normalize_times(&mut recording.requests);
        Ok(recording)
    }

    /// Parses the request in a line. Returns `None` if its cost is zero.
    fn request(
        &self,
        reader: &mut RecordingReader<'_>,
        line: &LogLine<'_>,
        caller: Option<&(&str, Field)>,
        region_of_file: Option<&str>,
    ) -> Result<Option<RecordedRequest>, RecordingError> {
        let column =
            |name: &Option<String>| name.as_ref().map(|name| line.column(name)).transpose();
        let at = line.time(self.time.as_deref())?;
        let region_of_line = column(&self.region)?;
        let region = reader.region(region_of_line.as_deref().or(region_of_file).unwrap_or(""))?;
        let cost = match column(&self.cost)?.as_deref() {
            None => 1,
            Some("0" | "-" | "") => return Ok(None),
            Some(text) => cost(text)?,
        };
        let caller = match caller.map(|(name, field)| field.read(line).ok_or(name)) {
            None => 0,
            Some(Ok(text)) => reader.caller(&caller_name(&text))?,
            // Requests without a value share one caller, as in a node, unless the column is misspelled.
            Some(Err(name)) if Field::is_known(name) => reader.caller("-")?,
            Some(Err(name)) => line.column(name).map(|_| reader.caller("-"))??,
        };
        Ok(Some(RecordedRequest { at, region, caller, cost }))
    }
}

/// Normalizes a caller name as a node would: addresses lose their port, and IPv6 addresses are reduced to their
/// network.
fn caller_name(text: &str) -> String {
    let Some(address) = text.rsplit(',').next().and_then(parse_address) else {
        return text.to_owned();
    };
    let address = address.to_string();
    let mut name = counted_address(&address, 32, IPV6_PREFIX).unwrap_or(address);
    // Represent the network by its first address, so that policies can still match it.
    name.truncate(name.find('/').unwrap_or(name.len()));
    name
}

/// Sorts requests and makes their times relative to the first.
///
/// If the log has one-second resolution, each region's requests are spread evenly over their second. Otherwise they
/// would all arrive before any replication could happen.
fn normalize_times(requests: &mut [RecordedRequest]) {
    if has_whole_seconds(requests.iter().map(|request| request.at)) {
        requests.sort_by_key(|request| (request.at, request.region));
        spread_over_seconds(requests, |request| &mut request.at, |request| request.region.into());
    }
    requests.sort_by_key(|request| request.at);
    let first = requests.first().map_or(0, |request| request.at);
    requests.iter_mut().for_each(|request| request.at -= first);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_addresses_like_node() {
        for (written, name) in [
            ("192.0.2.7:40001", "192.0.2.7"),
            ("10.0.0.1, 192.0.2.7", "192.0.2.7"),
            ("[2001:db8::1]:443", "2001:db8::"),
            ("2001:db8::2", "2001:db8::"),
            ("cn=ann,o=acme/eu", "cn=ann,o=acme/eu"),
        ] {
            assert_eq!(caller_name(written), name);
        }
    }
}

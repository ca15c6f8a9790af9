//! Parses an import file: an export in JSON Lines or CSV, or a CSV of attributes and usage.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufRead},
};

use anyhow::{Context as _, anyhow, bail};
use serde::Deserialize;
use serde_json::json;
use tidegate_limiter::fleet::{CallerQuota, ImportRow};
use tidegate_text::{CsvReader, CsvRow, cell};

use super::{
    header::{Column, Header},
    spool::{Line, MAX_BATCH_BYTES, Spool},
};
use crate::cli::export_csv::unescape;

/// Error messages by line number.
pub(super) type LineErrors = BTreeMap<u64, String>;

#[derive(Debug, Default)]
pub(super) struct ImportFile {
    pub(super) lines: Spool,
    pub(super) errors: LineErrors,
    /// The policy and limit of the first row that names them.
    pub(super) origin: Option<(String, String)>,
    /// Regions that were unreachable during the export.
    pub(super) missing_regions: BTreeSet<String>,
    /// Whether a CSV is missing its final newline, the only sign that its last value may be truncated.
    pub(super) is_unterminated: bool,
    pub(super) has_export_header: bool,
}

/// The fields of a JSON line that describe the export as a whole.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ExportState {
    error: Option<String>,
    missing_regions: Vec<String>,
}

impl ImportFile {
    pub(super) fn parse(mut text: impl BufRead) -> io::Result<Self> {
        let mut file = Self::default();
        match text.fill_buf()?.trim_ascii_start().first() {
            None | Some(b'{') => file.read_json(text)?,
            Some(_) => file.read_csv(text)?,
        }
        Ok(file)
    }

    fn push(&mut self, number: u64, row: anyhow::Result<ImportRow>) -> io::Result<()> {
        let error = match row.map(|row| (json!(row).to_string(), row)) {
            Ok((json, row)) if json.len() <= MAX_BATCH_BYTES => {
                self.origin = self.origin.take().or(row.policy.zip(row.limit));
                return self.lines.push(&Line { number, json });
            }
            Ok(_) => format!("the row is longer than {MAX_BATCH_BYTES} bytes"),
            Err(error) => error.to_string(),
        };
        self.errors.insert(number, error);
        Ok(())
    }

    fn read_json(&mut self, text: impl BufRead) -> io::Result<()> {
        for (number, line) in (1..).zip(text.split(b'\n')) {
            let line = line?;
            if !line.trim_ascii().is_empty() {
                let row = self.json_row(&line);
                self.push(number, row)?;
            }
        }
        Ok(())
    }

    fn json_row(&mut self, text: &[u8]) -> anyhow::Result<ImportRow> {
        let describe = |error: serde_json::Error| {
            if error.is_eof() {
                anyhow!("the row is truncated: expected one JSON object per line")
            } else {
                anyhow!(error.to_string().replace(" at line 1 column ", " at column "))
            }
        };

        let state: ExportState = serde_json::from_slice(text).map_err(describe)?;
        if let Some(error) = state.error {
            bail!("the export is incomplete ({error}): export again, or delete this line");
        }
        self.missing_regions.extend(state.missing_regions);
        serde_json::from_slice(text).map_err(describe)
    }

    fn read_csv(&mut self, text: impl BufRead) -> io::Result<()> {
        let mut csv = CsvReader::new(text)?;
        let mut number = csv.header_line();
        let header = match Header::new(csv.header()) {
            Ok(header) => header,
            Err(error) => return self.push(number, Err(error)),
        };

        self.has_export_header = header.is_export;
        // Where the comma is the decimal mark, spreadsheets separate cells with semicolons.
        let commas_group = csv.delimiter() == b',';
        while let Some(CsvRow { line, fields, .. }) = csv.next_row()? {
            number = line;
            let row = self.csv_row(&header, &fields, commas_group);
            self.push(number, row)?;
        }
        self.is_unterminated = !csv.is_terminated();
        if header.is_export && self.is_unterminated {
            self.push(
                number,
                Err(anyhow!("the export is truncated: it does not end with a line break")),
            )?;
        }
        Ok(())
    }

    fn csv_row(
        &mut self,
        header: &Header,
        record: &[&str],
        commas_group: bool,
    ) -> anyhow::Result<ImportRow> {
        if record.len() != header.columns.len() {
            bail!("expected {} fields, found {}", header.columns.len(), record.len());
        }

        let plain_number = |value: &str| {
            cell::whole_number(cell::value(value), commas_group).map(|units| units.to_string())
        };
        let mut row = ImportRow::default();
        let mut attributes = BTreeMap::new();
        for (column, &value) in header.columns.iter().zip(record) {
            match column {
                Column::Used => {
                    row.used = parse_units("used", &plain_number(value).unwrap_or_default())?;
                }
                Column::Attribute(name) if !header.is_export => {
                    let quota = plain_number(value)
                        .filter(|_| name.to_ascii_lowercase().starts_with("quota"));
                    // Even a file that is no export may have been cut from one.
                    attributes.insert(
                        name.clone(),
                        quota.unwrap_or_else(|| unescape(cell::value(value))),
                    );
                }
                // An export has each label exactly as its caller sent it.
                Column::Attribute(name) if !value.is_empty() => {
                    attributes.insert(name.clone(), unescape(value));
                }
                Column::Attribute(_) => {}
                _ if cell::value(value).is_empty() => {}
                Column::Region(region) => {
                    let used = parse_units(
                        &format!("used_{region}"),
                        &plain_number(value).unwrap_or_default(),
                    )?;
                    row.regions.extend((used > 0).then(|| (region.clone(), used)));
                }
                Column::Export(name) => self.set_field(&mut row, name, value)?,
            }
        }
        Ok(ImportRow { attributes: Some(attributes), ..row })
    }

    fn set_field(&mut self, row: &mut ImportRow, name: &str, value: &str) -> anyhow::Result<()> {
        match name {
            "id" => row.id = Some(value.parse()?),
            "window_start" => row.window_start = Some(value.into()),
            "window_end" => row.window_end = Some(value.into()),
            "policy" => row.policy = Some(value.into()),
            "limit" => row.limit = Some(value.into()),
            "quota" if value == "unlimited" => row.quota = Some(CallerQuota::Unlimited),
            "quota" => row.quota = Some(CallerQuota::Units(parse_units(name, value)?)),
            // A spreadsheet may round it. It would then look foreign, and so excuse altered labels.
            "fingerprint" if !value.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                bail!("`fingerprint` must be hexadecimal: use the original export")
            }
            "fingerprint" => row.fingerprint = Some(value.into()),
            "window_id" => row.window_id = Some(parse_units(name, value)?),
            "credit" => row.credit = Some(parse_units(name, value)?),
            "overage" => row.overage = Some(parse_units(name, value)?),
            "credits" => row.credits = parse_pairs(name, value)?,
            "reserved" => row.reserved = parse_pairs(name, value)?,
            "missing_regions" => self.missing_regions.extend(value.split(' ').map(String::from)),
            _ => {}
        }
        Ok(())
    }
}

/// Parses amounts such as `eu=5 us=3`.
fn parse_pairs(column: &str, value: &str) -> anyhow::Result<BTreeMap<String, u64>> {
    let pair = |text: &str| {
        let parts = text.split_once('=');
        let (name, units) =
            parts.with_context(|| format!("`{column}` must look like `a=5 b=3`"))?;
        Ok((name.to_owned(), parse_units(column, units)?))
    };
    value.split(' ').map(pair).collect()
}

fn parse_units(column: &str, value: &str) -> anyhow::Result<u64> {
    cell::whole_number(value.trim(), false)
        .with_context(|| format!("`{column}` must be a whole number, 0 or more"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_row(file: &mut ImportFile) -> String {
        file.lines.batches().unwrap().next().unwrap().unwrap().remove(0).json
    }

    #[test]
    fn reads_both_export_formats() {
        let csv = "id,used,used_eu,used_us,window_start,window_end,id,missing_regions,window_id,policy,limit,quota,credit,credits,final,reserved,fingerprint\n\
                   '+49,7,7,0,2026-12-01T00:00:00Z,,cc4bd722aad01094fa04fd357d40907f,us,683,plan,monthly,50,9,0a=4 0b=5,false,eu=2,5f0c\n";
        let json = r#"{"id":"cc4bd722aad01094fa04fd357d40907f","labels":{"id":"+49"},"used":7,"regions":{"eu":7},"window_start":"2026-12-01T00:00:00Z","window_end":null,"missing_regions":["us"],"window_id":683,"policy":"plan","limit":"monthly","quota":50,"credit":9,"credits":{"0a":4,"0b":5},"final":false,"reserved":{"eu":2},"fingerprint":"5f0c"}"#;

        let [mut csv, mut json] =
            [csv, json].map(|text| ImportFile::parse(text.as_bytes()).unwrap());
        assert_eq!(first_row(&mut csv), first_row(&mut json));
        assert_eq!(csv.missing_regions, json.missing_regions);
    }

    #[test]
    fn a_name_that_was_cut_from_an_export_loses_its_escapes() {
        let mut file = ImportFile::parse(&b"customer,used\n\"'=a;'=b\",1\n"[..]).unwrap();
        let row = first_row(&mut file);
        assert!(row.contains(r#""customer":"=a;=b""#), "{row}");
    }

    #[test]
    fn reports_every_invalid_line() {
        for (text, lines) in [
            ("used,customer\r\n1,a\r\n-1,b\r\n\r\n2\r\n3,c", &[3, 5][..]),
            ("customer,usage\na,1\n", &[1]),
            ("used,window_start,fingerprint\n1,2026-12-01T00:00:00Z,1.23E+15\n", &[2]),
            ("customer,used,used\na,1,1\n", &[1]),
            ("used,window_start,quota\n1,2026-12-01T00:00:00Z,10", &[2]),
            ("{\"used\":1}\n{\"error\":\"region us is missing\"}\n{\"used\":1", &[2, 3]),
        ] {
            let errors = ImportFile::parse(text.as_bytes()).unwrap().errors;
            assert!(errors.keys().eq(lines), "{text}: {errors:?}");
        }
    }
}

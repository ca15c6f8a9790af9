//! Parsing of nginx and Envoy format strings.

use crate::{LogError, LogLine};

/// A parsed format. A column ends where the text after it first appears in the line.
#[derive(Debug, Clone)]
pub(crate) struct LinePattern {
    /// The text before the first column.
    prefix: String,
    /// The name of each column, and the text after it.
    columns: Vec<(String, String)>,
}

impl LinePattern {
    /// Parses a format string with nginx (`$name`, `${name}`) or Envoy (`%NAME%`) placeholders.
    pub(crate) fn parse(format: &str) -> Result<Self, LogError> {
        let sign = if format.contains('$') { '$' } else { '%' };
        let (prefix, mut rest) = text_before(format, sign);
        let mut columns = Vec::new();
        while let Some(begun) = rest.strip_prefix(sign) {
            let name_and_more = match (sign, begun.strip_prefix('{')) {
                ('%', _) => begun.split_once('%'),
                (_, Some(braced)) => braced.split_once('}'),
                _ => {
                    let end = begun.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
                    Some(begun.split_at(end.unwrap_or(begun.len())))
                }
            };
            let (name, more) =
                name_and_more.ok_or_else(|| LogError::UnterminatedColumn(rest.into()))?;
            let (text, next) = text_before(more, sign);
            if text.is_empty() && !next.is_empty() {
                return Err(LogError::AdjacentColumns(name.into()));
            }
            columns.push((name.to_owned(), text.to_owned()));
            rest = next;
        }
        if columns.is_empty() {
            return Err(LogError::NoColumns(format.into()));
        }
        Ok(Self { prefix: prefix.to_owned(), columns })
    }

    /// Columns with these names, and a tab after each but the last.
    pub(crate) fn tab_separated<'a>(names: impl Iterator<Item = &'a str>) -> Self {
        let mut columns: Vec<_> = names.map(|name| (name.to_owned(), "\t".to_owned())).collect();
        if let Some((_, after)) = columns.last_mut() {
            after.clear();
        }
        Self { prefix: String::new(), columns }
    }

    /// Splits a line into column names and values.
    pub(crate) fn split<'a>(&'a self, line: &'a str) -> Result<LogLine<'a>, LogError> {
        let mut rest = line
            .strip_prefix(&self.prefix)
            .ok_or_else(|| LogError::MissingPrefix(self.prefix.clone()))?;
        let mut values = Vec::with_capacity(self.columns.len());
        for (name, after) in &self.columns {
            let parts = if after.is_empty() { Some((rest, "")) } else { rest.split_once(after) };
            let (value, more) = parts.ok_or_else(|| LogError::MissingSeparator {
                expected: after.clone(),
                column: name.clone(),
            })?;
            values.push((name.as_str(), value));
            rest = more;
        }
        Ok(LogLine::of_columns(values))
    }
}

/// Splits a format before its next column.
fn text_before(format: &str, sign: char) -> (&str, &str) {
    format.split_at(format.find(sign).unwrap_or(format.len()))
}

//! The reader of TOML.

use alloc::{format, vec::Vec};

use toml::de::{DeTable, DeValue};

use super::{Draft, DraftValue, TextPosition};
use crate::policy::{DEPTH_MAX, PolicyError, too_deep};

impl Draft {
    /// Reads a TOML document.
    ///
    /// # Errors
    ///
    /// The first position where the text is not TOML, or nests deeper than [`DEPTH_MAX`].
    pub fn from_toml(text: &str) -> Result<Self, PolicyError> {
        let lines = LineStarts::of(text);
        if let Some(offset) = too_deep(text) {
            let message = format!("more than {DEPTH_MAX} nested brackets and dots");
            return Err(PolicyError::at(lines.position(offset), message));
        }
        let root = DeTable::parse(text).map_err(|error| {
            let at = lines.position(error.span().map_or(0, |span| span.start));
            PolicyError::at(at, format!("not TOML: {}", error.message().replace('\n', " ")))
        })?;
        Ok(lines.draft(0, DeValue::Table(root.into_inner())))
    }
}

/// The offsets at which the lines of a text begin.
struct LineStarts(Vec<usize>);

impl LineStarts {
    fn of(text: &str) -> Self {
        let later = text.match_indices('\n').map(|(at, _)| at + 1);
        Self([0].into_iter().chain(later).collect())
    }

    fn position(&self, offset: usize) -> TextPosition {
        let line = self.0.partition_point(|start| *start <= offset);
        TextPosition { line, column: offset - self.0[line - 1] + 1 }
    }

    fn draft(&self, offset: usize, value: DeValue<'_>) -> Draft {
        let inner =
            |value: toml::Spanned<DeValue<'_>>| self.draft(value.span().start, value.into_inner());
        let value = match value {
            DeValue::String(text) => DraftValue::Text(text.into()),
            DeValue::Integer(number) => {
                DraftValue::Integer(u64::from_str_radix(number.as_str(), number.radix()).ok())
            }
            DeValue::Boolean(flag) => DraftValue::Flag(flag),
            DeValue::Float(_) => DraftValue::Unusable("a number with a fraction"),
            DeValue::Datetime(_) => DraftValue::Unusable("a date"),
            DeValue::Array(elements) => DraftValue::List(elements.into_iter().map(inner).collect()),
            DeValue::Table(table) => {
                let entries = table.into_iter().map(|(name, value)| {
                    let at = self.position(name.span().start);
                    (name.into_inner().into(), (at, inner(value)))
                });
                DraftValue::Table(entries.collect())
            }
        };
        Draft { at: self.position(offset), value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_count_from_one() {
        let lines = LineStarts::of("a\n\nb");
        assert_eq!([0, 1, 2, 3].map(|offset| lines.position(offset).line), [1, 1, 2, 3]);
    }
}

//! The reader of YAML, with anchors and merge keys (`<<`).

use alloc::{collections::BTreeMap, format, string::String, vec::Vec};

use saphyr_parser::{Event, Marker, Parser, ScalarStyle, StrInput};

use super::{Draft, DraftTable, DraftValue, TextPosition};
use crate::policy::PolicyError;

/// The most values of one document. Copies for anchors and aliases count, since a short text can multiply them.
const VALUES_MAX: usize = 4_000_000;
/// The most lists and tables within each other.
const DEPTH_MAX: usize = 100;

impl Draft {
    /// Reads a text with one YAML document. Of two equal names in a table, the last one counts.
    ///
    /// # Errors
    ///
    /// The first position where the text is not YAML, is too large, or has a second document.
    pub fn from_yaml(text: &str) -> Result<Self, PolicyError> {
        let mut reader = YamlReader {
            parser: Parser::new_from_str(text.strip_prefix('\u{feff}').unwrap_or(text)),
            anchors: BTreeMap::new(),
            values: 0,
        };
        let mut document = None;
        loop {
            match reader.next_event()? {
                (Event::StreamEnd, _) => break,
                (Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd, _) => {}
                (event, at) => {
                    let draft = reader.draft(event, at, 0)?;
                    let at = draft.at;
                    if draft.value != DraftValue::Null && document.replace(draft).is_some() {
                        let message = "a second document begins here: give it a file of its own";
                        return Err(PolicyError::at(at, message.into()));
                    }
                }
            }
        }
        let empty = Self { at: TextPosition::START, value: DraftValue::Table(DraftTable::new()) };
        Ok(document.unwrap_or(empty))
    }

    /// The number of its values, and how deeply they nest.
    fn extent(&self) -> (usize, usize) {
        let add = |(values, depth): (usize, usize), inner: &Self| {
            let (more, below) = inner.extent();
            (values + more, depth.max(below + 1))
        };
        match &self.value {
            DraftValue::List(elements) => elements.iter().fold((1, 0), add),
            DraftValue::Table(table) => table.values().map(|(_, value)| value).fold((1, 0), add),
            // A long text takes the memory of many values.
            DraftValue::Text(text) | DraftValue::Bare(text) => (1 + text.len() / 64, 0),
            _ => (1, 0),
        }
    }
}

struct YamlReader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Draft>,
    values: usize,
}

impl<'a> YamlReader<'a> {
    fn next_event(&mut self) -> Result<(Event<'a>, TextPosition), PolicyError> {
        let position =
            |marker: &Marker| TextPosition { line: marker.line(), column: marker.col() + 1 };
        match self.parser.next_event() {
            Some(Ok((event, span))) => Ok((event, position(&span.start))),
            Some(Err(error)) => {
                let message = format!("not YAML: {}", error.info());
                Err(PolicyError::at(position(error.marker()), message))
            }
            None => Ok((Event::StreamEnd, TextPosition::default())),
        }
    }

    /// Reads the value that begins with this event.
    fn draft(
        &mut self,
        event: Event<'a>,
        at: TextPosition,
        depth: usize,
    ) -> Result<Draft, PolicyError> {
        self.count(at, 1, depth)?;
        let (value, anchor) = match event {
            Event::Scalar(text, ScalarStyle::Plain, anchor, _) => match &*text {
                "" | "~" | "null" | "Null" | "NULL" => (DraftValue::Null, anchor),
                _ => (DraftValue::Bare(text.into()), anchor),
            },
            Event::Scalar(text, _, anchor, _) => (DraftValue::Text(text.into()), anchor),
            Event::SequenceStart(anchor, _) => (DraftValue::List(self.list(depth + 1)?), anchor),
            Event::MappingStart(anchor, _) => (DraftValue::Table(self.table(depth + 1)?), anchor),
            Event::Alias(anchor) => {
                let Some((values, below)) = self.anchors.get(&anchor).map(Draft::extent) else {
                    let message = "an alias stands within its own anchor";
                    return Err(PolicyError::at(at, message.into()));
                };
                self.count(at, values, depth + below)?;
                return Ok(self.anchors[&anchor].clone());
            }
            _ => return Err(PolicyError::at(at, "not YAML: a value is missing".into())),
        };
        let draft = Draft { at, value };
        // The parser numbers anchors from 1.
        if anchor > 0 {
            self.count(at, draft.extent().0, depth)?;
            self.anchors.insert(anchor, draft.clone());
        }
        Ok(draft)
    }

    fn list(&mut self, depth: usize) -> Result<Vec<Draft>, PolicyError> {
        let mut elements = Vec::new();
        loop {
            match self.next_event()? {
                (Event::SequenceEnd, _) => return Ok(elements),
                (event, at) => elements.push(self.draft(event, at, depth)?),
            }
        }
    }

    fn table(&mut self, depth: usize) -> Result<DraftTable, PolicyError> {
        let mut table = DraftTable::new();
        loop {
            let (name, at) = match self.next_event()? {
                (Event::MappingEnd, _) => return Ok(table),
                (Event::Scalar(name, ..), at) => (name, at),
                (_, at) => {
                    let message = "the name of a field must be plain text. Is this a template that was not filled in?";
                    return Err(PolicyError::at(at, message.into()));
                }
            };
            self.count(at, name.len() / 64, depth)?;
            let (event, value_at) = self.next_event()?;
            let value = self.draft(event, value_at, depth)?;
            if name == "<<" {
                merge(&mut table, value)?;
            } else {
                table.insert(name.into(), (at, value));
            }
        }
    }

    /// Counts further values, and fails if the document is too large or too deep with them.
    fn count(&mut self, at: TextPosition, values: usize, depth: usize) -> Result<(), PolicyError> {
        self.values += values;
        let message: String = if self.values > VALUES_MAX {
            format!("more than {VALUES_MAX} values, with those of aliases: split the file")
        } else if depth > DEPTH_MAX {
            format!("more than {DEPTH_MAX} lists and tables within each other")
        } else {
            return Ok(());
        };
        Err(PolicyError::at(at, message))
    }
}

/// Adds the fields that a table lacks, from another table or from a list of them.
fn merge(table: &mut DraftTable, from: Draft) -> Result<(), PolicyError> {
    match from.value {
        DraftValue::Table(fields) => {
            for (name, field) in fields {
                table.entry(name).or_insert(field);
            }
            Ok(())
        }
        DraftValue::List(tables) => tables.into_iter().try_for_each(|one| merge(table, one)),
        _ => Err(PolicyError::at(from.at, "\"<<\" needs a table, or a list of tables".into())),
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn what_cannot_be_read_is_refused_with_its_line() {
        let mut bomb = format!("a0: &a0 [{}]\n", "x,".repeat(100));
        for level in 1..9 {
            bomb += &format!("a{level}: &a{level} [{}]\n", format!("*a{},", level - 1).repeat(100));
        }
        for (text, expected) in [
            ("a: 1\nb: [", "not YAML"),
            ("a: 1\n---\nb: 2", "3: a second document"),
            ("a: &x [*x]", "1: an alias stands within"),
            ("a: 1\nb: {{ .Values.b }}", "2: the name of a field"),
            ("<<: 1", "1: \"<<\" needs a table"),
            (&"- ".repeat(200), "1: more than 100 lists"),
            (&bomb, "more than 4000000 values"),
        ] {
            let error = Draft::from_yaml(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(Draft::from_yaml("\u{feff}---\na: 1\n---\n# nothing\n").is_ok());
    }

    proptest! {
        #[test]
        fn no_text_makes_the_reader_panic(text in "[-a:&*<\\[\\]{},'\"|>#!? \n]{0,40}") {
            let _ = Draft::from_yaml(&text);
        }
    }
}

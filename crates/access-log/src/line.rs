//! A log line, split into columns.

use std::borrow::Cow;

use serde_json::{Map, Value};

use crate::{LogError, time::unix_micros};

/// The usual names of the column with a request's time. Arrival comes before completion, and finer clocks come first.
const TIME_COLUMNS: [&str; 12] = [
    "msec",
    "START_TIME",
    "request_creation_time",
    "StartUTC",
    "started_at",
    "start_time",
    "ts",
    "time_iso8601",
    "time_local",
    "timestamp",
    "@timestamp",
    "time",
];

/// A log line, split into columns.
#[derive(Debug)]
pub struct LogLine<'a>(Columns<'a>);

#[derive(Debug)]
enum Columns<'a> {
    Text(Vec<(&'a str, &'a str)>),
    Json(Map<String, Value>),
}

impl<'a> LogLine<'a> {
    pub(crate) const fn of_columns(columns: Vec<(&'a str, &'a str)>) -> Self {
        Self(Columns::Text(columns))
    }

    pub(crate) const fn of_object(object: Map<String, Value>) -> Self {
        Self(Columns::Json(object))
    }

    /// The value of a column that the line must have. See [`get`](Self::get).
    pub fn column(&self, name: &str) -> Result<Cow<'_, str>, LogError> {
        let missing = || LogError::UnknownColumn { name: name.into(), known: self.names() };
        self.get(name).ok_or_else(missing)
    }

    /// The value of a column. In JSON, `a.b` also names the field `b` of the object `a`, a list stands for its first
    /// item, and `null` reads as `-`.
    pub fn get(&self, name: &str) -> Option<Cow<'_, str>> {
        match &self.0 {
            Columns::Text(columns) => columns
                .iter()
                .find(|(own, _)| own.eq_ignore_ascii_case(name))
                .map(|(_, value)| Cow::from(*value)),
            Columns::Json(object) => text_of(field(object, name)?),
        }
    }

    /// The request's time in microseconds since the Unix epoch, from this `column` or else from a usual one.
    pub fn time(&self, column: Option<&str>) -> Result<u64, LogError> {
        if let Some(column) = column {
            return unix_micros(&self.column(column)?);
        }
        let time = TIME_COLUMNS.into_iter().find_map(|name| self.get(name));
        let time = time.ok_or_else(|| LogError::NoTime { known: self.names() })?;
        // CloudFront has the date in a column of its own, and both are in UTC.
        unix_micros(&time)
            .or_else(|error| unix_micros(&format!("{}T{time}Z", self.get("date").ok_or(error)?)))
    }

    /// The names of its columns, for messages.
    pub fn names(&self) -> String {
        let names: Vec<_> = match &self.0 {
            Columns::Text(columns) => columns.iter().map(|(name, _)| *name).collect(),
            Columns::Json(object) => object.keys().map(String::as_str).collect(),
        };
        names.join(", ")
    }
}

fn field<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    object.get(name).or_else(|| {
        let (outer, inner) = name.split_once('.')?;
        field(object.get(outer)?.as_object()?, inner)
    })
}

fn text_of(value: &Value) -> Option<Cow<'_, str>> {
    match value {
        Value::String(text) => Some(text.into()),
        Value::Null => Some("-".into()),
        Value::Array(items) => text_of(items.first()?),
        Value::Object(_) => None,
        Value::Bool(_) | Value::Number(_) => Some(value.to_string().into()),
    }
}

//! In place of spans, without the feature `traces`.

/// There are no spans without the feature `traces`.
#[derive(Debug)]
pub enum TraceSpan {}

impl TraceSpan {
    /// Begins a part of this span.
    pub fn begin(&self, _name: &'static str) -> Option<Self> {
        match *self {}
    }

    /// Adds an attribute.
    pub fn set(&self, _key: &'static str, _value: impl Into<String>) {}

    /// Marks the span as failed.
    pub fn fail(&self) {}
}

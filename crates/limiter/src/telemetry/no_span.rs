//! Stub spans for builds without the `traces` feature.

/// An uninhabited placeholder, used without the `traces` feature.
#[derive(Debug)]
pub enum TraceSpan {}

impl TraceSpan {
    /// Starts a child span.
    pub fn begin(&self, _name: &'static str) -> Option<Self> {
        match *self {}
    }

    /// Adds an attribute.
    pub fn set(&self, _key: &'static str, _value: impl Into<String>) {}

    /// Marks the span as failed.
    pub fn fail(&self) {}
}

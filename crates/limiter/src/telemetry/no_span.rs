//! In place of spans, without the feature `traces`.

/// There are no spans without the feature `traces`.
#[derive(Debug)]
pub enum TraceSpan {}

impl TraceSpan {
    pub(crate) fn begin(&self, _name: &'static str) -> Option<Self> {
        match *self {}
    }

    pub(crate) fn set(&self, _key: &'static str, _value: impl Into<String>) {}

    pub(crate) fn fail(&self) {}
}

//! Anchored limits, whose monthly or yearly windows start on a per-caller date.
//!
//! The anchor is not stored in keys or records; it only selects a request's window. Code that has no request at hand
//! treats both possible windows as current: see [`Window::latest`](tidegate_model::time::Window::latest).

use alloc::borrow::Cow;

use super::{Attributes, Limit, Policy, attribute};
use tidegate_model::time::Anchor;

impl Policy {
    /// Returns a request's anchor for `limit`, taken from the client's row or else from the attribute. Returns `None`,
    /// which means calendar windows, if the limit has no `anchor` or the date is missing or invalid.
    #[inline]
    pub fn anchor_of(&self, limit: &Limit, attributes: &Attributes<'_>) -> Option<Anchor> {
        let name = limit.anchor.as_deref()?;
        let of_row = self.row_anchor(attributes).and_then(|(month, day)| Anchor::new(month, day));
        of_row.or_else(|| attribute(attributes, name).and_then(Anchor::parse))
    }
}

impl Limit {
    /// Returns this limit with its windows aligned to `anchor`.
    pub fn at_anchor(&self, anchor: Option<Anchor>) -> Cow<'_, Self> {
        match anchor {
            Some(_) => Cow::Owned(Self { window: self.window.at_anchor(anchor), ..self.clone() }),
            None => Cow::Borrowed(self),
        }
    }
}

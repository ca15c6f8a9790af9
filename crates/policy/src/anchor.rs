//! Limits with `anchor`, whose months or years begin on each caller's own day.
//!
//! The anchor is no part of a key, and no record has it. It only chooses the window of a request. Code without a
//! request treats both windows that a caller may be in as running: see [`Window::latest`](tidegate_model::time::Window::latest).

use alloc::borrow::Cow;

use super::{Attributes, Limit, Policy, attribute};
use tidegate_model::time::Anchor;

impl Policy {
    /// The anchor of a request under one of this policy's limits: that of its row, or else of the attribute. `None`
    /// if the limit has no `anchor`, or the date is missing or wrong. The request then counts by the calendar.
    #[inline]
    pub fn anchor_of(&self, limit: &Limit, attributes: &Attributes<'_>) -> Option<Anchor> {
        let name = limit.anchor.as_deref()?;
        let of_row = self.row_anchor(attributes).and_then(|(month, day)| Anchor::new(month, day));
        of_row.or_else(|| attribute(attributes, name).and_then(Anchor::parse))
    }
}

impl Limit {
    /// This limit in the windows of a caller with this anchor.
    pub fn at_anchor(&self, anchor: Option<Anchor>) -> Cow<'_, Self> {
        match anchor {
            Some(_) => Cow::Owned(Self { window: self.window.at_anchor(anchor), ..self.clone() }),
            None => Cow::Borrowed(self),
        }
    }
}

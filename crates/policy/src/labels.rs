//! Caller labels: the attributes by which lists, exports and events name a caller.

use super::{Attributes, Policy};

/// The maximum number of attributes in `labels`.
pub const MAX_LABELS: usize = 8;
/// The length in bytes at which label values are truncated.
pub const MAX_LABEL_BYTES: usize = 256;

impl Policy {
    /// Returns the names and values of the [`labels`](crate::PolicyDefinition::labels) present in a request. `tier` is the
    /// [applied tier](Self::applied_tier), if there is one.
    pub fn shown<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.labels.iter().filter_map(|name| {
            let value = match self.tier_label(name, attributes) {
                Some(tier) => tier,
                None => self.value_of(attributes, name)?,
            };
            let max_end = value.len().min(MAX_LABEL_BYTES);
            let end = (0..=max_end).rev().find(|end| value.is_char_boundary(*end))?;
            Some((&**name, &value[..end]))
        })
    }

    /// Returns the applied tier if the label `name` should show it. A tier in the key must keep identifying the caller.
    fn tier_label(&self, name: &str, attributes: &Attributes<'_>) -> Option<&str> {
        let policy = self.underlying();
        let may_be_assigned = policy.runtime.is_some() || policy.rows.is_some();
        if !may_be_assigned
            || name != "tier"
            || policy.key.iter().flatten().any(|key| **key == *name)
        {
            return None;
        }
        policy.applied_tier(attributes).map(|tier| &*tier.name)
    }
}

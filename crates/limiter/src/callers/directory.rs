//! The limiter's view of its node's customer directory, for operations that find callers in the store.

use std::sync::Arc;

use tidegate_core::policy::{Attributes, DirectoryOutline, Policy};

use super::Profile;

/// Attributes that own their text.
pub(crate) type OwnedAttributes = Vec<(String, String)>;

/// A customer directory.
pub trait CustomerDirectory: Send + Sync {
    /// Its columns, once it has been read.
    fn outline(&self) -> Option<Arc<DirectoryOutline>>;

    /// The attributes that it sets in a check with this key or customer, or `None` if it knows neither. An empty value
    /// removes the check's own.
    fn terms_of(&self, attributes: &Attributes<'_>) -> Option<Vec<(String, String)>>;

    /// Applies the changes that it has held back, and returns the number of their rows.
    fn accept_held_changes(&self) -> u64;
}

pub(crate) fn borrowed(attributes: &[(String, String)]) -> Vec<(&str, &str)> {
    attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

impl Profile {
    /// Adds the terms that the caller's next check will have to the `given` attributes. A date among those stays, because
    /// it selects a billing period.
    pub(crate) fn with_terms(
        &self,
        directory: Option<&dyn CustomerDirectory>,
        policy: &Policy,
        given: &[(String, String)],
    ) -> OwnedAttributes {
        let mut known = borrowed(given);
        known.extend(borrowed(&self.labels));
        // A customer's labels may have a key that now belongs to another customer.
        let is_in_key =
            |(name, _): &(&str, &str)| policy.key.iter().flatten().any(|own| **own == **name);
        let key: Vec<_> = known.iter().copied().filter(is_in_key).collect();
        let mut terms = directory
            .and_then(|it| it.terms_of(&key).or_else(|| it.terms_of(&known)))
            .unwrap_or_default();

        let is_date =
            |name: &str| policy.limits.iter().any(|limit| limit.anchor.as_deref() == Some(name));
        terms.retain(|(name, _)| !is_date(name) || given.iter().all(|(own, _)| own != name));
        let others = given.iter().filter(|(name, _)| terms.iter().all(|(set, _)| set != name));
        [others.cloned().collect(), terms].concat()
    }
}

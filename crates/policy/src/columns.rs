//! Matches the headings of a spreadsheet to the attributes of policies.

use crate::Policy;

impl Policy {
    /// The attributes that this policy reads, other than those of its overrides. A name may repeat.
    #[doc(hidden)]
    pub fn column_names(&self) -> impl Iterator<Item = &str> + Clone {
        let anchors = self.limits.iter().filter_map(|limit| limit.anchor.as_ref());
        let matched = self.matches.iter().map(|condition| &condition.attribute);
        let names = self.key.iter().flatten().chain(&self.labels).chain(anchors).chain(matched);
        names.map(|name| &**name)
    }
}

/// Returns the known name that `heading` is in another letter case, or else the heading itself.
#[doc(hidden)]
pub fn spelled_as<'a>(
    heading: &'a str,
    mut known: impl Iterator<Item = &'a str> + Clone,
) -> &'a str {
    let exact = known.clone().find(|name| *name == heading);
    exact.or_else(|| known.find(|name| name.eq_ignore_ascii_case(heading))).unwrap_or(heading)
}

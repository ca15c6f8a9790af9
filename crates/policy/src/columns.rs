//! Matches the headings of a spreadsheet to the attributes of policies.

use alloc::{collections::BTreeSet, string::String, vec::Vec};

use crate::{Policy, PolicySet, suggest::nearest};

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

impl PolicySet {
    /// Every attribute that a policy, a descriptor or a run-time override reads.
    pub fn used_attributes(&self) -> BTreeSet<&str> {
        let mut names = self.descriptors.keys();
        names.extend(self.blocks.iter().flat_map(|table| table.attributes()));
        for policy in &self.policies {
            names.extend(policy.column_names());
            names.extend(policy.conditions().map(|condition| &*condition.attribute));
            names.extend(policy.runtime.iter().flat_map(|runtime| runtime.table.attributes()));
        }
        names
    }
}

/// A heading's letters and digits, in lower case.
fn folded(heading: &str) -> impl Iterator<Item = char> {
    heading.chars().filter(|letter| letter.is_alphanumeric()).flat_map(char::to_lowercase)
}

/// Returns the known name that `heading` is apart from its case and punctuation, as `Billing Date` is `billing_date`.
/// Otherwise returns the heading itself.
#[doc(hidden)]
pub fn spelled_as<'a>(
    heading: &'a str,
    mut known: impl Iterator<Item = &'a str> + Clone,
) -> &'a str {
    let exact = known.clone().find(|name| *name == heading);
    exact.or_else(|| known.find(|name| folded(name).eq(folded(heading)))).unwrap_or(heading)
}

/// The name that an unused heading may have been meant to be: a misspelling of it, or it with further words.
#[doc(hidden)]
pub fn resembled_column<'a>(heading: &str, names: &[&'a str]) -> Option<&'a str> {
    let sorted = |text: &str| {
        let mut letters: Vec<_> = folded(text).collect();
        letters.sort_unstable();
        letters
    };
    let plain: String = folded(heading).collect();
    let is_similar = |name: &&str| {
        let own: String = folded(name).collect();
        plain.contains(&own)
            || nearest(&plain, &[&own]).is_some()
            || sorted(name) == sorted(heading)
            || *name == "tier" && plain.contains("plan")
    };
    names.iter().copied().find(is_similar)
}

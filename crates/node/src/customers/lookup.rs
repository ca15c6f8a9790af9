//! Finds a check's row, and adds it to the check's attributes.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use tidegate_core::policy::{Attributes, ROW_QUOTAS, row_quotas};

use super::directory::{Directory, Shard, shard_of};

/// The directory of a node, if it has one. Clones share it.
#[derive(Clone, Default)]
pub struct Customers(pub Option<Arc<Directory>>);

impl Customers {
    /// The attribute that finds a row.
    pub fn by(&self) -> Option<&str> {
        self.0.as_deref().map(|directory| &*directory.by)
    }

    /// Looks up the key among a check's attributes.
    #[inline]
    pub fn find<T: AsRef<str>>(&self, attributes: &[(T, T)]) -> CustomerRow {
        let Some(directory) = &self.0 else { return CustomerRow(None) };
        let key = attributes.iter().find(|(name, _)| name.as_ref() == directory.by);
        let digest = key.map(|(_, key)| directory.digest_of_key(key.as_ref()));
        let shard = directory.shards[digest.as_ref().map_or(0, shard_of)].load_full();
        let at = digest.and_then(|digest| shard.rows.find(&digest));
        CustomerRow(Some((shard, at)))
    }

    /// Removes the attributes that only the directory may set, from those that a gateway has taken from its client.
    pub fn remove_claims<T: AsRef<str>>(&self, attributes: &mut Vec<(T, T)>) {
        if let Some(directory) = &self.0 {
            let shard = directory.shards[0].load();
            attributes.retain(|(name, _)| !shard.sets(name.as_ref()));
        }
    }
}

impl Shard {
    #[inline]
    fn sets(&self, name: &str) -> bool {
        name == ROW_QUOTAS || self.columns.attributes.iter().any(|own| own == name)
    }
}

/// The result of a lookup: the key's shard and the row's offset in it, as far as they exist.
pub struct CustomerRow(Option<(Arc<Shard>, Option<u32>)>);

impl CustomerRow {
    /// Whether the key has a row.
    pub const fn is_found(&self) -> bool {
        matches!(self.0, Some((_, Some(_))))
    }

    /// Whether the directory sets this attribute, for any key.
    pub fn has_column(&self, name: &str) -> bool {
        self.0.as_ref().is_some_and(|(shard, _)| shard.sets(name))
    }

    /// The attributes that the row sets. An empty cell sets none.
    #[inline]
    pub fn attributes(&self) -> impl Iterator<Item = (&str, &str)> {
        let found =
            self.0.as_ref().and_then(|(shard, at)| Some((&*shard.columns, shard.rows.row((*at)?))));
        found.into_iter().flat_map(|(columns, row)| {
            let names = columns.attributes.iter().map(String::as_str).chain([ROW_QUOTAS]);
            // Empty quotas stay, and show that the row was found.
            names
                .zip(row.text.split('\0'))
                .filter(|(name, value)| !value.is_empty() || *name == ROW_QUOTAS)
        })
    }

    /// Puts the row's values in place of a check's own. A check without a row keeps those, but cannot claim quotas.
    #[inline]
    pub fn add_to<'a, T: AsRef<str> + From<&'a str>>(&'a self, attributes: &mut Vec<(T, T)>) {
        match &self.0 {
            None => {}
            Some((_, None)) => attributes.retain(|(name, _)| name.as_ref() != ROW_QUOTAS),
            Some((shard, Some(_))) => {
                attributes.retain(|(name, _)| !shard.sets(name.as_ref()));
                attributes
                    .extend(self.attributes().map(|(name, value)| (name.into(), value.into())));
            }
        }
    }

    /// Like [`add_to`](Self::add_to), but it leaves the attributes as they were sent.
    #[inline]
    pub fn added_to<'a>(&'a self, sent: &'a Attributes<'a>) -> Cow<'a, Attributes<'a>> {
        let Some((shard, _)) = &self.0 else { return Cow::Borrowed(sent) };
        let mut attributes = Vec::with_capacity(sent.len() + shard.columns.attributes.len() + 1);
        attributes.extend_from_slice(sent);
        self.add_to(&mut attributes);
        Cow::Owned(attributes)
    }

    /// The row's values under the names of their columns, for operators. `None` if there is no row.
    pub fn shown(&self) -> Option<BTreeMap<String, String>> {
        let mut shown = BTreeMap::new();
        for (name, value) in self.attributes() {
            if name == ROW_QUOTAS {
                shown.extend(
                    row_quotas(value)
                        .map(|(limit, quota)| (format!("quota.{limit}"), quota.into())),
                );
            } else {
                shown.insert(name.into(), value.into());
            }
        }
        self.is_found().then_some(shown)
    }
}

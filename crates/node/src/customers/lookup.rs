//! Finds a check's row, and adds it to the check's attributes.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use tidegate_core::policy::{Attributes, DescriptorEntry, ROW_QUOTAS, row_quotas};

use super::directory::{Directory, Shard, bare, shard_of};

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
        let Some(directory) = &self.0 else { return CustomerRow::default() };
        let key = attributes.iter().find(|(name, _)| name.as_ref() == directory.by);
        let digest = key.map(|(_, key)| directory.digest_of_key(key.as_ref()));
        let shard = directory.shards[digest.as_ref().map_or(0, shard_of)].load_full();
        let at = digest.and_then(|digest| shard.rows.find(&digest));
        let is_padded = key.is_some_and(|(_, key)| bare(key.as_ref()).len() < key.as_ref().len());
        CustomerRow { shard: Some(shard), at, padded_key: is_padded.then(|| directory.by.clone()) }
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

/// The name or value of an attribute.
pub trait AttributeText<'a>: AsRef<str> + From<&'a str> {
    /// Removes a key's scheme and padding.
    fn make_bare(&mut self);
}

impl<'a> AttributeText<'a> for &'a str {
    fn make_bare(&mut self) {
        *self = bare(self);
    }
}

impl<'a> AttributeText<'a> for Cow<'a, str> {
    fn make_bare(&mut self) {
        *self = bare(self).to_owned().into();
    }
}

/// The result of a lookup.
#[derive(Default)]
pub struct CustomerRow {
    /// The key's shard, if there is a directory.
    shard: Option<Arc<Shard>>,
    /// The row's offset in it, if there is one.
    at: Option<u32>,
    /// The key's attribute, if its value has a scheme or padding.
    padded_key: Option<String>,
}

impl CustomerRow {
    /// Whether the key has a row.
    pub const fn is_found(&self) -> bool {
        self.at.is_some()
    }

    /// Whether the directory sets this attribute, for any key.
    fn has_column(&self, name: &str) -> bool {
        self.shard.as_ref().is_some_and(|shard| shard.sets(name))
    }

    /// The attributes that the row sets. An empty cell sets none.
    #[inline]
    pub fn attributes(&self) -> impl Iterator<Item = (&str, &str)> {
        let found = self
            .shard
            .as_ref()
            .zip(self.at)
            .map(|(shard, at)| (&*shard.columns, shard.rows.row(at)));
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
    pub fn add_to<'a, T: AttributeText<'a>>(&'a self, attributes: &mut Vec<(T, T)>) {
        let Some(shard) = &self.shard else { return };
        // Otherwise each spelling of a key would have its own quota, and escape a block.
        if let Some(by) = &self.padded_key {
            let keys = attributes.iter_mut().filter(|(name, _)| name.as_ref() == by);
            keys.for_each(|(_, key)| key.make_bare());
        }
        if self.is_found() {
            attributes.retain(|(name, _)| !shard.sets(name.as_ref()));
            attributes.extend(self.attributes().map(|(name, value)| (name.into(), value.into())));
        } else {
            attributes.retain(|(name, _)| name.as_ref() != ROW_QUOTAS);
        }
    }

    /// Gives each entry that the directory sets the row's value, or `none`. A descriptor tree matches entries by their
    /// position, so none can be added or removed.
    pub fn fill<'a>(&'a self, entries: &mut [DescriptorEntry<'a>]) {
        for (name, value) in entries {
            if self.has_column(name) {
                let own = self.attributes().find(|(column, _)| column == name);
                *value = own.map_or("none", |(_, own)| own).as_bytes();
            } else if self.padded_key.as_deref() == Some(name) {
                *value = str::from_utf8(value).map_or(value, |key| bare(key).as_bytes());
            }
        }
    }

    /// Like [`add_to`](Self::add_to), but it leaves the attributes as they were sent.
    #[inline]
    pub fn added_to<'a>(&'a self, sent: &'a Attributes<'a>) -> Cow<'a, Attributes<'a>> {
        let Some(shard) = &self.shard else { return Cow::Borrowed(sent) };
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

//! Turns a request into a customer and its terms, and adds those to its attributes.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc, time::Duration};

use tidegate_core::policy::{Attributes, CUSTOMER, DescriptorEntry, Lookup, QUOTA_PREFIX};

use crate::{
    cells::{CUSTOMER_ID, Column, Role, cell},
    directory::{Directory, KeyForm},
    rows::{Digest, Row},
    snapshot::{Snapshot, replaced_at},
};

/// The value of a descriptor's entry that the directory cannot fill.
const NO_VALUE: &str = "none";
/// The most earlier terms under which a retry's first attempt is looked for.
const MAX_EARLIER: usize = 4;

/// The directory of a node, if it has one. Clones share it.
#[derive(Clone, Default)]
pub struct Customers(pub Option<Arc<Directory>>);

impl Customers {
    /// The attribute that finds a row.
    pub fn by(&self) -> Option<&str> {
        self.0.as_deref().map(|directory| &*directory.by)
    }

    /// Finds the customer of a request: that of its key, or else the one that it names.
    #[inline]
    pub fn find<T: AsRef<str>>(&self, attributes: &[(T, T)]) -> CustomerRow {
        self.0.as_ref().map(|directory| directory.find(attributes, None)).unwrap_or_default()
    }

    /// Like [`find`](Self::find), for usage that has already occurred. A key or customer that was removed within a day
    /// before `now`, in Unix milliseconds, still counts.
    pub fn find_for_usage<T: AsRef<str>>(&self, attributes: &[(T, T)], now: u64) -> CustomerRow {
        self.0.as_ref().map(|directory| directory.find(attributes, Some(now))).unwrap_or_default()
    }

    /// Removes the directory's attributes, other than `trusted` ones, from those that a gateway has taken from its client.
    /// Returns whether they have named a customer.
    pub fn remove_claims<T: AsRef<str>>(
        &self,
        attributes: &mut Vec<(T, T)>,
        trusted: &[String],
    ) -> bool {
        let Some(directory) = &self.0 else { return false };
        let snapshot = directory.snapshot.load();
        let claims =
            attributes.extract_if(.., |(name, _)| snapshot.is_claim(name.as_ref(), trusted));
        claims
            .filter(|(name, value)| name.as_ref() == CUSTOMER && value.as_ref() != NO_VALUE)
            .count()
            > 0
    }
}

impl Snapshot {
    #[inline]
    fn is_claim(&self, name: &str, trusted: &[String]) -> bool {
        self.columns.used().any(|column| column.name == name)
            && !trusted.iter().any(|own| own == name)
    }

    #[inline]
    fn row(&self, RowRef { digest, table, at }: RowRef) -> Row<'_> {
        let table = match table {
            TableName::Keys => &self.keys,
            TableName::Customers => &self.customers,
            TableName::Former => &self.former,
        };
        table.shard(&digest).row(at)
    }

    /// A row in force. With a time in `former_at`, a row that was removed within a day before it will do.
    #[inline]
    fn find(&self, table: TableName, digest: Digest, former_at: Option<u64>) -> Option<RowRef> {
        let rows = if let TableName::Keys = table { &self.keys } else { &self.customers };
        let current = rows.get(&digest).map(|row| RowRef { digest, table, at: row.at });
        current.or_else(|| {
            self.versions(&digest, former_at?)
                .max_by_key(|row| replaced_at(*row))
                .map(RowRef::former)
        })
    }

    /// The version of a row that was in force just before `time`, if that has been replaced since.
    fn find_before(&self, digest: &Digest, time: u64, now: u64) -> Option<RowRef> {
        let later = self.versions(digest, now).filter(|row| replaced_at(*row) >= time);
        later.min_by_key(|row| replaced_at(*row)).map(RowRef::former)
    }
}

impl Directory {
    #[inline]
    fn find<T: AsRef<str>>(
        self: &Arc<Self>,
        attributes: &[(T, T)],
        former_at: Option<u64>,
    ) -> CustomerRow {
        let snapshot = self.snapshot.load_full();
        let value_of = |wanted: &str| {
            let found = attributes.iter().find(|(name, _)| name.as_ref() == wanted);
            found.map(|(_, value)| value.as_ref()).filter(|value| !value.is_empty())
        };

        let sent = value_of(&self.by);
        let named = value_of(CUSTOMER).filter(|_| self.by != CUSTOMER);
        let find_key = |former_at| {
            [KeyForm::Bare, KeyForm::WithoutScheme].into_iter().find_map(|form| {
                let digest = self.digest_of_key(form.of(sent?));
                Some((snapshot.find(TableName::Keys, digest, former_at)?, form))
            })
        };
        // A check under a removed key is billed to the customer that it names, so its report must be too.
        let is_of_named = |(key, _): &(RowRef, KeyForm)| {
            let owner = cell(snapshot.row(*key).text, CUSTOMER_ID);
            named.zip(owner).is_none_or(|(named, owner)| named == owner)
        };
        let (key, form) =
            find_key(None).or_else(|| find_key(Some(former_at?)).filter(is_of_named)).unzip();

        let name = match key {
            Some(key) => cell(snapshot.row(key).text, CUSTOMER_ID),
            None => named,
        };
        let terms = name.and_then(|name| {
            snapshot.find(TableName::Customers, self.digest_of_customer(name), former_at)
        });

        let result = match (key.or(terms), sent, name) {
            (Some(_), ..) => Some(Lookup::Found),
            (None, Some(_), None) if !self.allows_unknown_keys => Some(Lookup::UnknownKey),
            (None, ..) => None,
        };
        let form = form.unwrap_or(KeyForm::Bare);
        let key_form = sent.filter(|key| form.of(key).len() < key.len()).map(|_| form);
        CustomerRow(Some(Found {
            directory: Arc::clone(self),
            snapshot,
            key,
            terms,
            result,
            key_form,
        }))
    }
}

/// The name or value of an attribute.
pub trait AttributeText<'a>: AsRef<str> + From<&'a str> {
    /// Keeps only a part of it.
    fn shorten(&mut self, part: impl Fn(&str) -> &str);
}

impl<'a> AttributeText<'a> for &'a str {
    fn shorten(&mut self, part: impl Fn(&str) -> &str) {
        *self = part(self);
    }
}

impl<'a> AttributeText<'a> for Cow<'a, str> {
    fn shorten(&mut self, part: impl Fn(&str) -> &str) {
        *self = part(self).to_owned().into();
    }
}

#[derive(Clone, Copy)]
enum TableName {
    Keys,
    Customers,
    Former,
}

/// Where a row is in a snapshot.
#[derive(Clone, Copy)]
struct RowRef {
    digest: Digest,
    table: TableName,
    at: u32,
}

impl RowRef {
    const fn former(row: Row<'_>) -> Self {
        Self { digest: *row.digest, table: TableName::Former, at: row.at }
    }
}

/// The result of a lookup. It is empty if there is no directory.
#[derive(Clone, Default)]
pub struct CustomerRow(Option<Found>);

#[derive(Clone)]
struct Found {
    directory: Arc<Directory>,
    snapshot: Arc<Snapshot>,
    key: Option<RowRef>,
    terms: Option<RowRef>,
    result: Option<Lookup>,
    /// `None` if the request's key has no scheme or padding to remove.
    key_form: Option<KeyForm>,
}

impl Found {
    /// The columns that decide the request's attributes. Without a key, those are only the customer's terms.
    #[inline]
    fn columns(&self) -> impl Iterator<Item = &Column> {
        let is_set = |column: &&Column| {
            self.key.is_some() || self.terms.is_some() && column.role == Role::Terms
        };
        self.snapshot.columns.used().filter(is_set)
    }

    /// The value of each of those columns, which may be empty.
    #[inline]
    fn values(&self) -> impl Iterator<Item = (&str, &str)> {
        let [key, terms] =
            [self.key, self.terms].map(|row| row.map_or("", |row| self.snapshot.row(row).text));
        self.columns().map(move |column| {
            let (own, other) = if column.role == Role::Terms { (terms, key) } else { (key, terms) };
            // A row that was kept from before a column changed its role has its cell in the other table.
            (&*column.name, cell(own, column.id).or_else(|| cell(other, column.id)).unwrap_or(""))
        })
    }
}

impl CustomerRow {
    /// Whether the request has a known key, or names a known customer.
    pub fn is_found(&self) -> bool {
        self.0.as_ref().is_some_and(|found| found.result == Some(Lookup::Found))
    }

    /// Treats a gateway's request like one with an unknown key, unless it has a row. Its claim of a customer was removed,
    /// so it would be served without being billed.
    pub fn reject_claim(&mut self) {
        if let Some(found) = self.0.as_mut().filter(|found| !found.directory.allows_unknown_keys) {
            found.result.get_or_insert(Lookup::UnknownKey);
        }
    }

    /// The attributes that the directory sets. An empty value removes the request's own.
    pub fn values(&self) -> impl Iterator<Item = (&str, &str)> {
        let result =
            self.0.iter().filter_map(|found| Some((Lookup::ATTRIBUTE, found.result?.as_str())));
        self.0.iter().flat_map(Found::values).chain(result)
    }

    /// Puts the directory's values in place of a request's own. One without a row keeps those, but cannot claim quotas.
    #[inline]
    pub fn add_to<'a, T: AttributeText<'a>>(&'a self, attributes: &mut Vec<(T, T)>) {
        let Some(found) = &self.0 else { return };
        // Otherwise each spelling of a key would have its own quota.
        if let Some(form) = found.key_form {
            let keys =
                attributes.iter_mut().filter(|(name, _)| name.as_ref() == found.directory.by);
            keys.for_each(|(_, key)| key.shorten(|key| form.of(key)));
        }
        attributes.retain(|(name, _)| {
            !name.as_ref().starts_with(QUOTA_PREFIX)
                && found.columns().all(|column| column.name != name.as_ref())
        });
        let filled = self.values().filter(|(_, value)| !value.is_empty());
        attributes.extend(filled.map(|(name, value)| (name.into(), value.into())));
    }

    /// Like [`add_to`](Self::add_to), but it leaves the attributes as they were sent.
    #[inline]
    pub fn added_to<'a>(&'a self, sent: &'a Attributes<'a>) -> Cow<'a, Attributes<'a>> {
        let Some(found) = &self.0 else { return Cow::Borrowed(sent) };
        let mut attributes = Vec::with_capacity(sent.len() + found.snapshot.columns.0.len() + 1);
        attributes.extend_from_slice(sent);
        self.add_to(&mut attributes);
        Cow::Owned(attributes)
    }

    /// Gives each entry that the directory sets its value, or `none`. A descriptor tree matches entries by their
    /// position, so none can be added or removed.
    pub fn fill<'a>(&'a self, entries: &mut [DescriptorEntry<'a>], trusted: &[String]) {
        let Some(found) = &self.0 else { return };
        for (name, value) in entries {
            match found.values().find(|(column, _)| column == name) {
                Some((_, own)) if !own.is_empty() => *value = own.as_bytes(),
                own if own.is_some() || found.snapshot.is_claim(name, trusted) => {
                    *value = NO_VALUE.as_bytes();
                }
                _ if let Some(form) = found.key_form
                    && *name == found.directory.by =>
                {
                    *value = str::from_utf8(value).map_or(value, |key| form.of(key).as_bytes());
                }
                _ => {}
            }
        }
    }

    /// The row's values under the names of their columns, for operators. `None` if there is no row.
    pub fn shown(&self) -> Option<BTreeMap<String, String>> {
        let filled = self.0.iter().flat_map(Found::values).filter(|(_, value)| !value.is_empty());
        self.is_found().then(|| filled.map(|(name, value)| (name.into(), value.into())).collect())
    }

    /// The results that this lookup had in the day before `now`, oldest first, each with the time since it last applied.
    pub fn earlier(&self, now: u64) -> Vec<(Self, Duration)> {
        let Some(found @ Found { directory, snapshot, .. }) = &self.0 else { return Vec::new() };
        let rows = found.key.iter().chain(&found.terms);
        let mut times: Vec<_> =
            rows.flat_map(|row| snapshot.versions(&row.digest, now)).map(replaced_at).collect();
        times.sort_unstable();
        times.dedup();

        let before = |time: &u64| {
            let key =
                found.key.map(|key| snapshot.find_before(&key.digest, *time, now).unwrap_or(key));
            let name = key.and_then(|key| cell(snapshot.row(key).text, CUSTOMER_ID));
            let customer = name
                .map(|name| directory.digest_of_customer(name))
                .or(found.terms.map(|row| row.digest));
            let terms = customer.and_then(|customer| {
                snapshot
                    .find_before(&customer, *time, now)
                    .or_else(|| snapshot.find(TableName::Customers, customer, None))
            });
            (
                Self(Some(Found { key, terms, ..found.clone() })),
                Duration::from_millis(now.saturating_sub(*time)),
            )
        };
        times[times.len().saturating_sub(MAX_EARLIER)..].iter().map(before).collect()
    }
}

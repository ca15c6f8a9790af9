//! The lists that all nodes of a region share in its store. Each is a version byte and bincode, and is changed by
//! compare-and-swap.

use std::marker::PhantomData;

use bincode::{Decode, Encode};
use tidegate_core::{ids::Key, time::Micros};
use tidegate_store::{Catalog, catalog::Annotation};

use crate::{codec, peers::RegionError};

const VERSION: u8 = 1;
/// Attempts at one change.
const MAX_ATTEMPTS: usize = 8;

/// Names a stored list whose contents are a `T`.
pub(crate) struct StoredList<T> {
    key: Key,
    /// For error messages.
    name: &'static str,
    /// How long it is kept after its last change.
    retention: Micros,
    contents: PhantomData<fn() -> T>,
}

impl<T: Encode + Decode<()>> StoredList<T> {
    pub(crate) const fn new(key: Key, name: &'static str, retention: Micros) -> Self {
        Self { key, name, retention, contents: PhantomData }
    }

    pub(crate) fn encode(list: &T) -> Vec<u8> {
        [&[VERSION], &*codec::encode(list)].concat()
    }

    /// Returns `None` if the bytes are damaged, or of a later version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<T> {
        codec::decode(bytes.strip_prefix(&[VERSION])?)
    }

    /// Returns `None` if the list has never been written.
    pub(crate) async fn read(&self, catalog: Catalog<'_>) -> Result<Option<T>, RegionError> {
        self.parse(catalog, &self.read_bytes(catalog).await?)
    }

    /// Replaces the list with the result of `change`, unless that is `None`. It runs again after each conflict.
    pub(crate) async fn change(
        &self,
        catalog: Catalog<'_>,
        mut change: impl FnMut(Option<T>) -> Result<Option<T>, RegionError>,
    ) -> Result<(), RegionError> {
        let mut stored = self.read_bytes(catalog).await?;
        for _ in 0..MAX_ATTEMPTS {
            let Some(changed) = change(self.parse(catalog, &stored)?)? else { return Ok(()) };
            let swap = Annotation {
                key: self.key,
                ttl: self.retention,
                bytes: Self::encode(&changed).into(),
                replaces: stored,
                is_optional: false,
            };
            match catalog.write_annotations(&[swap]).await?.pop().flatten() {
                Some(current) => stored = current,
                None => return Ok(()),
            }
        }
        Err(RegionError::Contended(self.name))
    }

    async fn read_bytes(&self, catalog: Catalog<'_>) -> Result<Vec<u8>, RegionError> {
        Ok(catalog.annotations(&[self.key]).await?.pop().flatten().unwrap_or_default())
    }

    fn parse(&self, catalog: Catalog<'_>, bytes: &[u8]) -> Result<Option<T>, RegionError> {
        let list = Self::decode(bytes);
        if list.is_none() && !bytes.is_empty() {
            catalog.report_annotation(&self.key, |bytes| Self::decode(bytes).is_some());
            return Err(RegionError::Unreadable(self.name));
        }
        Ok(list)
    }
}

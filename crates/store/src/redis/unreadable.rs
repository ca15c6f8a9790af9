//! Tracks data in Redis that this node cannot read, so that operators can be told where it is.
//!
//! A failed read only names a *suspect*. Each one is then read again every second, and reported for as long as that
//! fails. So a report ends soon after a repair, even if no request reads the data again.

use std::{
    collections::BTreeMap,
    slice,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tidegate_core::{
    ids::Key,
    store::StoreShard,
    store_guard::{Flow, StoreFailure},
};
use tokio::time;

use super::{
    RedisStore, StoreError,
    names::PartNumber,
    scripts::{ANNOTATION, FIRST_RECORD},
    value::{self, ValueId},
};

/// The maximum number of suspects. Others are found again when they are next read.
const MAX_SUSPECTS: usize = 16;
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How much of a field or member is shown. An event has a caller's labels after its ID.
const SHOWN_BYTES: usize = 24;

/// What a suspect should contain.
#[derive(Debug, Clone, Copy)]
pub(super) enum Format {
    /// A caller's records.
    Value,
    /// With a test for its payload.
    Annotation(fn(&[u8]) -> bool),
    /// Any other field of a hash. `content` tells operators what it holds, and what that affects.
    Field { content: &'static str, is_readable: fn(&[u8]) -> bool },
    /// A member of a sorted set. Members never change, so it is unreadable for as long as it exists.
    Member,
}

/// A field of a hash, or a member of a sorted set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    pub(super) shard: StoreShard,
    pub(super) key: Vec<u8>,
    pub(super) field: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Suspects {
    /// Each has a message once it is confirmed.
    all: Mutex<BTreeMap<Location, (Format, Option<String>)>>,
    repairs: AtomicU64,
}

impl Location {
    /// Says where the data is, in the quoting of `redis-cli`, and what it affects.
    fn describe(&self, format: Format) -> String {
        let key = self.key.escape_ascii();
        let field = self.field[..self.field.len().min(SHOWN_BYTES)].escape_ascii();
        let effect = match format {
            Format::Value => {
                "one caller's usage: `on_store_failure` decides its checks, and exports of its policy fail"
            }
            Format::Annotation(..) => {
                "one caller's labels, an event mark or a list that exports check: it is not updated, and exports that need it fail"
            }
            Format::Field { content, .. } => content,
            Format::Member => {
                return format!(
                    "cannot read the member of {key} that begins with \"{field}\", an event that is not delivered"
                );
            }
        };
        format!("cannot read field \"{field}\" of {key}, which holds {effect}")
    }
}

impl RedisStore {
    /// Records a suspect, and returns the error for the operation that needed it.
    pub(super) fn suspect(&self, location: Location, format: Format) -> StoreError {
        let error = StoreError::new(StoreFailure::Record, location.describe(format));
        let mut all = self.suspects.all.lock();
        if all.len() < MAX_SUSPECTS {
            all.entry(location).or_insert((format, None));
        }
        error
    }

    pub(super) fn suspect_value(&self, value: ValueId) -> StoreError {
        self.suspect(self.location_of(value), Format::Value)
    }

    pub(crate) fn suspect_annotation(
        &self,
        key: &Key,
        is_readable: fn(&[u8]) -> bool,
    ) -> StoreError {
        let value = ValueId { part: PartNumber::of(key), caller: key.caller };
        self.suspect(self.location_of(value), Format::Annotation(is_readable))
    }

    pub(crate) fn suspect_event(&self, bytes: &[u8]) {
        let key = self.shards[0].names.events();
        self.suspect(Location { shard: StoreShard::ALL, key, field: bytes.into() }, Format::Member);
    }

    fn location_of(&self, ValueId { part, caller }: ValueId) -> Location {
        let shard = StoreShard::of(caller, self.shards.len());
        let key = self.shards[shard.index()].names.part(part);
        Location { shard, key, field: caller.to_bytes().into() }
    }

    /// Describes the confirmed suspects.
    pub(crate) fn unreadable(&self) -> Vec<String> {
        self.suspects.all.lock().values().filter_map(|(_, message)| message.clone()).collect()
    }

    /// How many suspect annotations have been repaired or removed.
    pub(crate) fn repaired_annotations(&self) -> u64 {
        self.suspects.repairs.load(Relaxed)
    }

    /// Confirms or clears each suspect. Never returns.
    pub(super) async fn keep_rechecking(&self) {
        let update = async |(location, (format, _)): (Location, (Format, _))| {
            let message = match self.is_unreadable(&location, format).await {
                Ok(true) => location.describe(format),
                Ok(false) => {
                    self.suspects.all.lock().remove(&location);
                    let is_annotation = matches!(format, Format::Annotation(..));
                    self.suspects.repairs.fetch_add(is_annotation.into(), Relaxed);
                    return;
                }
                Err(error) if error.kind == StoreFailure::Record => format!(
                    "cannot read the key {}, which has the wrong type, so nothing is stored in it",
                    location.key.escape_ascii()
                ),
                // The probes report a server that fails.
                Err(_) => return,
            };
            self.suspects.all.lock().insert(location, (format, Some(message)));
        };
        loop {
            time::sleep(RECHECK_INTERVAL).await;
            let suspects = self.suspects.all.lock().clone();
            join_all(suspects.into_iter().map(update)).await;
        }
    }

    /// Reads a suspect again.
    async fn is_unreadable(&self, location: &Location, format: Format) -> Result<bool, StoreError> {
        let Location { shard, key, field } = location;
        let operation = match format {
            Format::Value => "read_records",
            Format::Annotation(_) | Format::Field { .. } => "read_field",
            Format::Member => "read_score",
        };
        let found: Option<Vec<u8>> =
            self.upkeep(Flow::Catalog, *shard, slice::from_ref(key), (operation, field)).await?;
        let Some(bytes) = found else { return Ok(false) };

        let is_readable = match format {
            Format::Value => value::read_records(&bytes).all(|record| record.is_ok()),
            Format::Annotation(is_readable) => {
                let payload = bytes.get(FIRST_RECORD as usize - 1..).unwrap_or_default();
                !payload.is_empty() && u64::from(bytes[0]) == ANNOTATION && is_readable(payload)
            }
            Format::Field { is_readable, .. } => is_readable(&bytes),
            Format::Member => false,
        };
        Ok(!is_readable)
    }
}

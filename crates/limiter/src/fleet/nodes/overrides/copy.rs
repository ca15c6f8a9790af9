//! Keeps a copy of the replica in the state directory, so that overrides apply after a restart while Redis is down.
//!
//! The copy is one more replica, with its tombstones and floors. However old it is, it therefore loses to every removal
//! that the store or a peer knows.

use std::{io, path::PathBuf, time::Duration};

use bincode::{Decode, Encode};
use siphasher::sip::SipHasher24;
use tidegate_store::catalog::OVERRIDE_PAGES;
use tidegate_system::files;
use tokio::{task, time};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::Overrides;
use crate::{
    codec,
    config::StoreBackend,
    fleet::nodes::override_set::Page,
    state::{read_optional, store_id},
    telemetry::ProblemKind,
};

const FILE: &str = "overrides.copy";
/// Ends with the format's version.
const HEADER: &[u8] = b"tidegate overrides\n\x01";
/// The pause between two looks at the replica. A crash loses the changes of this long from the copy.
const INTERVAL: Duration = Duration::from_millis(500);
/// A failed write is retried within this time, so the problem lasts as long as its cause.
const PROBLEM_RETENTION: Duration = Duration::from_secs(5);

/// The file's body, which is followed by its checksum.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
struct SavedOverrides {
    /// The store that they belong to, as in `store.id`.
    store: String,
    pages: Vec<Page>,
}

impl SavedOverrides {
    fn to_bytes(&self) -> Vec<u8> {
        let body = codec::encode(self);
        [HEADER, &body, &checksum(&body)].concat()
    }

    fn from_bytes(bytes: &[u8]) -> io::Result<Self> {
        let parts = bytes.strip_prefix(HEADER).and_then(<[u8]>::split_last_chunk::<8>);
        let intact = parts.filter(|(body, stored)| checksum(body) == **stored);
        let saved = intact.and_then(|(body, _)| codec::decode(body));
        saved.ok_or_else(|| io::Error::other("it is damaged, or needs a newer release"))
    }
}

fn checksum(body: &[u8]) -> [u8; 8] {
    SipHasher24::new().hash(body).to_le_bytes()
}

impl Overrides {
    /// Applies the overrides that the previous process has saved for this store. Call it before the first check.
    pub(crate) fn resume(&self) {
        let Some(path) = self.file() else { return };
        let read = read_optional(&path)
            .and_then(|bytes| bytes.as_deref().map(SavedOverrides::from_bytes).transpose());

        match read {
            Ok(Some(saved)) if saved.store == store_id(&self.control.config) => {
                for (index, theirs) in saved.pages.into_iter().enumerate() {
                    self.replica.lock().update(index, |page| page.merge(theirs));
                }
                self.apply();
            }
            Ok(_) => {}
            // The store has the original, so this must not prevent a start.
            Err(error) => warn!(
                "{} is ignored, so no run-time override applies until the store or a peer responds: {error}",
                path.display()
            ),
        }
    }

    /// Saves the replica whenever it has changed, and for the last time after `stop`.
    pub(crate) async fn keep_saving(&self, stop: &CancellationToken) {
        let Some(path) = self.file() else { return stop.cancelled().await };
        // A node without overrides writes no file. A copy that was resumed is written once more.
        let mut saved = vec![Page::default().digest(); OVERRIDE_PAGES];

        let mut is_last = false;
        while !is_last {
            is_last = stop.run_until_cancelled(time::sleep(INTERVAL)).await.is_none();
            let digests = self.replica.lock().digests.clone();
            if digests == saved {
                continue;
            }

            match self.save(path.clone()).await {
                Ok(()) => saved = digests,
                Err(error) => {
                    let text = format!(
                        "cannot write {}, so a restart while Redis is down may forget run-time overrides ({error})",
                        path.display()
                    );
                    if is_last {
                        warn!("{text}");
                    }
                    self.control.board().raise(ProblemKind::Disk, text, PROBLEM_RETENTION);
                }
            }
        }
    }

    async fn save(&self, path: PathBuf) -> io::Result<()> {
        let this = self.clone();
        let write = task::spawn_blocking(move || {
            let pages = this.replica.lock().pages.clone();
            let saved = SavedOverrides { store: store_id(&this.control.config), pages };
            files::replace_with(&path, &saved.to_bytes())
        });
        write.await.map_err(io::Error::other)?
    }

    /// The memory store has its snapshot instead.
    fn file(&self) -> Option<PathBuf> {
        let config = &self.control.config;
        let is_on_redis = matches!(config.store, StoreBackend::Redis(_));
        config.state_dir.path().filter(|_| is_on_redis).map(|directory| directory.join(FILE))
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::ids::Caller;

    use super::{HEADER, Page, SavedOverrides};
    use crate::{callers::UtcTime, fleet::nodes::override_set::Entry};

    #[test]
    fn keeps_tombstones_and_rejects_every_changed_or_missing_byte() {
        let mut page = Page::default();
        page.insert(Caller([1, 2]), Entry::Removed(UtcTime(5)));
        let saved = SavedOverrides { store: "redis tidegate eu\n".into(), pages: vec![page] };
        let bytes = saved.to_bytes();
        assert!(bytes.starts_with(HEADER));
        assert_eq!(SavedOverrides::from_bytes(&bytes).unwrap(), saved);

        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 2;
            assert!(SavedOverrides::from_bytes(&changed).is_err());
            assert!(SavedOverrides::from_bytes(&bytes[..index]).is_err());
        }
    }
}

//! Keeps a snapshot of the memory store: loads it at the start, and writes it regularly and at the end.

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tidegate_core::ids::Secret;
use tidegate_store::{
    MemoryStore, Store,
    snapshot::{self, LoadedSnapshot, Lock, LockError, Owner},
};
use tidegate_system::clock::SystemClock;
use tokio::{
    task,
    time::{self, MissedTickBehavior},
};
use tracing::{info, warn};

use crate::{config, error::LimiterError, service::Limiter};

/// Writes the snapshots of the memory store.
pub(crate) struct Snapshots {
    path: PathBuf,
    every: Duration,
    in_cluster: bool,
    /// One snapshot is written at a time, and only by the owner of the file.
    lock: Mutex<Option<Lock>>,
    written: AtomicU64,
    failed: AtomicU64,
}

/// The memory store of a node that starts.
pub(crate) struct InitialStore {
    pub(crate) store: MemoryStore,
    /// The secret of the records in the snapshot, if it kept one.
    pub(crate) secret: Option<Secret>,
    /// The lock on the snapshot, if there is one.
    pub(crate) lock: Option<Lock>,
}

/// Creates the configured memory store, with the records of its last snapshot.
pub(crate) fn memory_store(
    config: &config::MemoryStoreConfig,
    cluster: Option<Secret>,
    clock: SystemClock,
) -> Result<InitialStore, LimiterError> {
    let records_max = config.records_max;
    let empty = || (MemoryStore::new(records_max, clock), None);
    let Some(settings) = &config.snapshot else {
        let (store, secret) = empty();
        return Ok(InitialStore { store, secret, lock: None });
    };
    let path = &settings.path;
    let lock = match Lock::take(path) {
        Ok(lock) => Some(lock),
        Err(LockError::Taken) => return Err(LimiterError::SnapshotTaken { path: path.clone() }),
        // If no lock file can be written, no snapshot can either. Each write tries again, and logs it.
        Err(LockError::Io(_)) => None,
    };
    let found = snapshot::load(path, cluster, records_max, clock).map_err(|source| {
        LimiterError::File { field: "store.snapshot", path: path.clone(), source }
    })?;
    let (store, secret) = match found {
        LoadedSnapshot::Nothing => {
            info!(path = %path.display(), "there is no snapshot yet: the store is empty");
            empty()
        }
        LoadedSnapshot::Store { store, secret } => {
            let records = store.records();
            info!(path = %path.display(), records, "the store has loaded its snapshot");
            (store, secret)
        }
        LoadedSnapshot::TooLarge { records } => {
            return Err(LimiterError::SnapshotTooLarge {
                path: path.clone(),
                records,
                records_max,
            });
        }
        LoadedSnapshot::Unusable { reason, kept } => {
            let kept =
                kept.map_or("nowhere: it will be replaced".into(), |p| p.display().to_string());
            warn!(
                path = %path.display(), %reason, %kept,
                "the snapshot cannot be used: the store starts empty, and all counts start from zero"
            );
            empty()
        }
    };
    Ok(InitialStore { store, secret, lock })
}

impl Snapshots {
    /// `None` if the configuration has no snapshots.
    pub(crate) fn new(config: &config::LimiterConfig, lock: Option<Lock>) -> Option<Arc<Self>> {
        let config::StoreBackend::Memory(config::MemoryStoreConfig {
            snapshot: Some(settings),
            ..
        }) = &config.store
        else {
            return None;
        };
        Some(Arc::new(Self {
            path: settings.path.clone(),
            every: settings.every,
            in_cluster: config.cluster.is_some(),
            lock: Mutex::new(lock),
            written: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        }))
    }

    /// How many snapshots were written, and how many failed.
    pub(crate) fn counted(&self) -> [u64; 2] {
        [&self.written, &self.failed].map(|count| count.load(Ordering::Relaxed))
    }

    /// Writes snapshots regularly, for as long as it is polled. The first is written at once, so that a path that
    /// cannot be written to is logged at the start.
    pub(crate) async fn keep_writing(self: &Arc<Self>, limiter: &Limiter) {
        let mut every = time::interval(self.every);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_failed = false;
        loop {
            every.tick().await;
            let result = self.write(limiter).await;
            if let (Err(error), false) = (&result, has_failed) {
                warn!(
                    path = %self.path.display(), %error,
                    "the snapshot of the store cannot be written (`store.snapshot`); after a restart, the node \
                     loads the last one that was written"
                );
            } else if has_failed && result.is_ok() {
                info!(path = %self.path.display(), "the snapshot of the store is written again");
            }
            has_failed = result.is_err();
        }
    }

    /// Writes the last snapshot, when nothing changes the store any more, and marks it as complete.
    pub(crate) async fn write_last(self: &Arc<Self>, limiter: &Limiter) {
        let path = self.path.display();
        let written = self.write(limiter).await.and_then(|records| {
            if let Store::Memory(memory) = &**limiter.store() {
                snapshot::complete(&self.path, memory)?;
            }
            Ok(records)
        });
        match written {
            Ok(records) => info!(%path, records, "the snapshot of the store is written"),
            Err(error) => warn!(%path, %error, "the last snapshot of the store cannot be written"),
        }
    }

    /// Writes one snapshot, on a thread that may block on the disk.
    async fn write(self: &Arc<Self>, limiter: &Limiter) -> io::Result<u64> {
        let secret = limiter.secret();
        let owner = if self.in_cluster { Owner::Cluster(secret) } else { Owner::Alone(secret) };
        let (this, store) = (Arc::clone(self), Arc::clone(limiter.store()));
        let written = task::spawn_blocking(move || {
            let Store::Memory(memory) = &*store else { return Ok(0) };
            let mut lock = this.lock.lock();
            if lock.is_none() {
                *lock = Some(Lock::take(&this.path).map_err(io::Error::other)?);
            }
            snapshot::save(&this.path, owner, memory)
        });
        let result = written.await.unwrap_or_else(|broken| Err(io::Error::other(broken)));
        let count = if result.is_ok() { &self.written } else { &self.failed };
        count.fetch_add(1, Ordering::Relaxed);
        result
    }
}

//! Drives this process's [`Reporter`], which keeps it registered in its region's [`Journal`].

use std::{
    mem,
    sync::{Arc, atomic::Ordering},
};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tidegate_core::{
    finality::{
        HandoffPart, Journal, JournalUpdate, Observation, Process, Reporter, StoreHealth,
        WRITE_LEASE, write_off_delay,
    },
    ids::Incarnation,
    store_guard::StoreFailure,
    time::{ClusterTime, Micros, MonoTime},
};
use tidegate_store::catalog::JOURNAL_KEY;
use tidegate_system::clock::SystemClock;
use tokio::sync::{self, Notify};
use tracing::{field, warn};

use crate::{
    background::lost_usage,
    callers::UtcTime,
    config::StoreBackend,
    control::LimiterControl,
    hints::HeldHints,
    peers::{Peers, RegionError},
    service::Limiter,
    stored_list::StoredList,
};

pub(crate) mod format_0_6;
pub(crate) mod incidents;
pub(crate) mod seal;

/// A yearly window can be exported until two years after it began.
const RETENTION: Micros = Micros::from_secs(732 * 86_400);
const JOURNAL: StoredList<Journal> = StoredList::new(JOURNAL_KEY, "journal", RETENTION);

/// Changes the stored journal, always adding what this process knows.
pub(crate) struct JournalWriter {
    limiter: Limiter,
    control: Arc<LimiterControl>,
    /// Only tells which nodes and regions there are.
    peers: Peers,
    hints: Arc<HeldHints>,
    /// Usage is adopted only under this lock, so that an observation misses none.
    reporter: Mutex<Reporter>,
    /// Whether the process registers. The memory store ends with it, and a node without a cluster cannot export.
    pub(crate) registers: bool,
    /// Held while the store's epochs are compared or its journal is changed.
    updating: sync::Mutex<()>,
    pub(crate) has_adopted: Notify,
}

impl JournalWriter {
    pub(crate) fn new(control: &Arc<LimiterControl>, peers: Peers, hints: Arc<HeldHints>) -> Self {
        let (config, limiter) = (control.config(), control.limiter());
        let registers = matches!(config.store, StoreBackend::Redis(_)) && config.cluster.is_some();
        if registers {
            limiter.engine().set_write_lease(MonoTime(0));
        }
        let process = limiter.engine().incarnation().into();
        Self {
            limiter: limiter.clone(),
            control: Arc::clone(control),
            peers,
            hints,
            reporter: Mutex::new(Reporter::new(process, limiter.cluster_time(), registers)),
            registers,
            updating: sync::Mutex::default(),
            has_adopted: Notify::new(),
        }
    }

    pub(crate) fn reporter(&self) -> MutexGuard<'_, Reporter> {
        self.reporter.lock()
    }

    /// Makes sure that the journal has every incident that this process knows of.
    pub(crate) async fn record_news(&self) -> Result<(), RegionError> {
        drop(self.lock_with_known_epochs().await?);
        lost_usage::log_engine_losses(&self.limiter);
        let has_news = self.observe().has_news();
        if has_news { self.update(&mut |_| ()).await } else { Ok(()) }
    }

    /// Adds what this process knows to the stored journal, and then applies `change`, which runs again after a conflict.
    pub(crate) fn update<'a>(
        &'a self,
        change: &'a mut (dyn FnMut(&mut Journal) + Send),
    ) -> BoxFuture<'a, Result<(), RegionError>> {
        Box::pin(async move {
            let limiter = &self.limiter;
            let _updating = self.lock_with_known_epochs().await?;
            let lease = limiter.clock().now() + WRITE_LEASE;

            let mut last = None;
            let result = JOURNAL
                .change(limiter.store().catalog(), |stored| {
                    let stored = stored.unwrap_or_default();
                    let update = last.insert(self.prepare_update(stored.clone())?);
                    change(&mut update.journal);
                    Ok((update.journal != stored).then(|| update.journal.clone()))
                })
                .await;

            // Without traffic, only these writes show that the store rejects them. Other tasks report other failures.
            *self.control.write_rejection.lock() = match &result {
                Err(RegionError::Store(error)) if error.kind == StoreFailure::Rejected => {
                    Some(error.clone())
                }
                _ => None,
            };
            match (&result, last) {
                (Ok(()), Some(update)) => self.commit(update, lease),
                // No export can seal a window then, so usage need not wait.
                (Err(RegionError::Unreadable(_)), _) => self.set_write_lease(lease),
                _ => {}
            }
            result
        })
    }

    fn prepare_update(&self, stored: Journal) -> Result<JournalUpdate, RegionError> {
        let policies = self.limiter.policies();
        let windows = policies.billed_limits().map(|(_, limit)| limit.window.nominal_length());
        let delay = write_off_delay(windows.min().unwrap_or_default());
        self.observe()
            .update(stored, self.limiter.cluster_time(), delay)
            .ok_or(RegionError::Restoring)
    }

    fn commit(&self, update: JournalUpdate, lease: MonoTime) {
        let limiter = &self.limiter;
        let mut reporter = self.reporter.lock();
        let committed = reporter.commit(update);
        if let Some(period) = committed.carry_over {
            warn!(
                until = %UtcTime::from(period.until),
                "exports have closed windows without this node, so its pending usage of those counts in the current ones"
            );
            let now = limiter.clock().now();
            let lost =
                limiter.engine().carry_over(&limiter.policies(), &limiter.hash_key(), now, period);
            lost_usage::report(limiter, lost, "its limit is no longer configured");
        }
        if committed.renews_lease {
            self.set_write_lease(lease);
        }

        let journal = reporter.journal().clone();
        drop(reporter);
        incidents::warn_of(limiter, &self.peers, journal);
    }

    fn set_write_lease(&self, until: MonoTime) {
        if self.registers {
            self.limiter.engine().set_write_lease(until);
            self.limiter.wake_store_calls();
        }
    }

    /// Runs `adopt`, which queues usage of an ended process. None is written until the journal has said in which window.
    pub(crate) fn adopt_usage<T, E>(
        &self,
        part: Option<&HandoffPart>,
        adopt: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let mut reporter = self.reporter.lock();
        self.set_write_lease(MonoTime(0));
        let result = adopt();
        reporter.adopt(part.filter(|_| result.is_ok()));
        self.has_adopted.notify_one();
        result
    }

    /// Checks whether the shards that have begun an epoch still have this process's last writes.
    pub(crate) async fn lock_with_known_epochs(
        &self,
    ) -> Result<sync::MutexGuard<'_, ()>, RegionError> {
        let updating = self.updating.lock().await;
        let store = self.limiter.store();
        let shards = self.reporter.lock().new_epochs(&store.last_writes());
        for (shard, write) in shards {
            let history = store.epoch_history(shard).await?;
            if let Some(lost) = self.reporter.lock().compare_epochs(shard, write, &history) {
                let since = (lost.from.0 > 0).then(|| field::display(UtcTime::from(lost.from)));
                warn!(
                    shard = shard.0,
                    since,
                    "Redis has lost writes: unless another region has the usage, exports fail, and you should import the last one"
                );
            }
        }
        Ok(updating)
    }

    /// Tells the reporter the present state.
    pub(crate) fn observe(&self) -> MutexGuard<'_, Reporter> {
        let limiter = &self.limiter;
        // Held usage only ever moves to the engine, so this order misses none.
        let holds_usage = self.holds_usage();
        let mut reporter = self.reporter.lock();
        let now = limiter.cluster_time();

        let callers = limiter.callers();
        for incident in mem::take(&mut *callers.incidents.lock()).iter() {
            reporter.add_incident(incident.clone(), now);
        }
        let sibling = |peer: &Incarnation| {
            let started_at = ClusterTime(0) + SystemClock::boot_time(peer.boot.0);
            (Process::from(peer), started_at.min(now))
        };
        reporter.observe(&Observation {
            now,
            store: self.store_health(),
            has_backlog: holds_usage || limiter.status().has_backlog(),
            has_served: callers.has_served.swap(false, Ordering::Relaxed),
            writes: &limiter.store().last_writes(),
            replicas: &limiter.engine().replicas(limiter.clock().now()),
            siblings: &Vec::from_iter(
                self.peers.peers_in(self.peers.own_region()).iter().map(sibling),
            ),
        });
        reporter
    }

    /// The journal as this process last stored it.
    pub(crate) fn known_journal(&self) -> Journal {
        self.reporter.lock().journal().clone()
    }

    pub(crate) fn store_health(&self) -> StoreHealth {
        let store = self.limiter.store();
        if self.control.store_state() == "ok" && self.control.write_rejection.lock().is_none() {
            StoreHealth::Up
        } else if self.control.progress.due.is_cancelled() || store.last_error().is_some() {
            StoreHealth::Down
        } else {
            StoreHealth::Connecting
        }
    }

    /// Whether this process has usage that the store lacks, or would have with its next check.
    pub(crate) fn is_behind(&self) -> bool {
        self.holds_usage()
            || self.limiter.status().has_backlog()
            || self.store_health() != StoreHealth::Up
    }

    /// Whether it has usage for its store outside the engine.
    fn holds_usage(&self) -> bool {
        self.control.is_moving_snapshot()
            || self.hints.lock().has_usage_for(self.peers.own_region())
    }
}

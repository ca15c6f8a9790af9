//! Runs a limiter's background tasks, detects task failures, and stops the tasks in order.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    background::{
        advertise, catalog, clocks, departed, last_tenth, legacy_usage, lost_usage, overload,
        regions, replication::ReplicationDriver, restore, round_trip::LateMeasurement, siblings,
        start, store_calls, store_pressure, traffic_warnings, until,
    },
    checkpoint::Checkpoint,
    control::LimiterControl,
    error::{LimiterError, TaskError},
    fleet::{Fleet, serve_peers},
};

/// How long a stopping node has to get its pending usage to the store or to a peer.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(3);

/// A limiter's background tasks. If this handle is dropped, they run until the runtime shuts down.
#[must_use = "without `stop`, other regions may miss the last counts"]
pub struct LimiterTasks {
    control: Arc<LimiterControl>,
    fleet: Fleet,
    /// Stopped first, because their final store calls produce changes to replicate.
    store: TaskGroup,
    replication: TaskGroup,
}

/// Tasks that stop together.
struct TaskGroup {
    /// The group's name in error messages.
    name: &'static str,
    tasks: JoinSet<Result<(), TaskError>>,
    stop: CancellationToken,
}

impl TaskGroup {
    fn new(name: &'static str) -> Self {
        Self { name, tasks: JoinSet::new(), stop: CancellationToken::new() }
    }

    /// Spawns a task that cannot fail, passing it `state` and the group's stop signal.
    fn spawn<S, F>(&mut self, state: S, task: impl FnOnce(S, CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.spawn(task(state, self.stop.clone()).map(Ok));
    }

    /// Waits for a task to exit unexpectedly, and returns the cause.
    async fn failure(&mut self) -> TaskError {
        match self.tasks.join_next().await {
            Some(Ok(Err(error))) => error,
            Some(Err(_)) => TaskError::Panicked(self.name),
            Some(Ok(Ok(()))) | None => TaskError::Exited(self.name),
        }
    }

    async fn stop(&mut self) -> Result<(), TaskError> {
        self.stop.cancel();
        let mut result = Ok(());
        while let Some(ended) = self.tasks.join_next().await {
            result = result.and(ended.unwrap_or(Err(TaskError::Panicked(self.name))));
        }
        result
    }
}

/// Detaches the tasks. Without them, the limiter would keep serving and silently over-admit.
impl Drop for TaskGroup {
    fn drop(&mut self) {
        self.tasks.detach_all();
    }
}

impl LimiterTasks {
    pub(crate) fn spawn(
        control: Arc<LimiterControl>,
        driver: ReplicationDriver,
        late_measurement: Option<LateMeasurement>,
        checkpoint: Option<Checkpoint>,
    ) -> Self {
        let mut store = TaskGroup::new("maintenance of the store");
        let mut replication = TaskGroup::new("replication with peers");
        let fleet = Fleet::new(&control);
        fleet.overrides.resume();
        if let Some(checkpoint) = checkpoint {
            fleet.checkpoints.resume(checkpoint);
        }

        store.spawn((Arc::clone(&control), fleet.clone()), |(control, fleet), stop| async move {
            let maintenance = Box::pin(run_maintenance(&control, &fleet, late_measurement));
            stop.run_until_cancelled(maintenance).await;
        });
        store.spawn(control.limiter().clone(), |limiter, stop| async move {
            Box::pin(store_calls::run(&limiter, stop.cancelled())).await;
        });
        store.spawn(control.limiter().clone(), |limiter, stop| async move {
            Box::pin(catalog::run(&limiter, &stop)).await;
        });
        store.spawn(fleet.clone(), |fleet, stop| async move {
            fleet.threshold_events.raise_events(&stop).await;
        });
        // In the later group, since peers and operators can change overrides while the node hands off its usage.
        replication.spawn(fleet.clone(), |fleet, stop| async move {
            fleet.overrides.keep_saving(&stop).await;
        });
        let run = Box::pin(driver.run(replication.stop.clone().cancelled_owned()));
        replication.tasks.spawn(run);
        Self { control, fleet, store, replication }
    }

    /// The limiter's status, metrics and policies.
    pub const fn control(&self) -> &Arc<LimiterControl> {
        &self.control
    }

    /// The operations that span all regions.
    #[doc(hidden)]
    pub const fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Waits until a background task fails. Global limits are no longer enforced after that, so stop serving checks
    /// and call [`stop`](Self::stop). This method is cancel safe.
    pub async fn failure(&mut self) -> LimiterError {
        LimiterError::Broken(tokio::select! {
            error = self.store.failure() => error,
            error = self.replication.failure() => error,
            error = self.control.network.transport_down() => error,
        })
    }

    /// Shuts down gracefully, within five seconds plus the time that the disk takes. Call it after the last check has completed.
    ///
    /// This writes pending usage to the store, or else saves it in the state directory and hands it to a peer. It also
    /// replicates the remaining changes, and writes a final snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`LimiterError::Broken`] if a background task failed. The shutdown still runs to completion.
    pub fn stop(mut self) -> BoxFuture<'static, Result<(), LimiterError>> {
        Box::pin(async move {
            let deadline = Instant::now() + HANDOFF_TIMEOUT;
            let stopped = self.store.stop().await;
            let (handoff, (), ()) = tokio::join!(
                Box::pin(self.fleet.handoff.hand_off(deadline)),
                Box::pin(self.fleet.profiles.hand_off_profiles(deadline)),
                Box::pin(self.fleet.orphans.list_counts_at_stop(deadline)),
            );
            let stopped = stopped.and(self.replication.stop().await);

            self.fleet.handoff.save_or_discard(handoff).await;
            if let Some(snapshots) = &self.control.snapshots {
                snapshots.write_last(self.control.limiter()).await;
            }
            self.control.state.lock().take();
            stopped.map_err(LimiterError::Broken)
        })
    }
}

/// Runs the loops that may be cancelled at any time. Never returns.
async fn run_maintenance(
    control: &LimiterControl,
    fleet: &Fleet,
    late_measurement: Option<LateMeasurement>,
) {
    let LimiterControl { limiter, config, network, .. } = control;
    let of_store = async {
        tokio::join!(
            start::run(limiter, network, config, &control.progress),
            limiter.store().maintain(),
            clocks::watch(limiter),
            restore::watch(limiter),
            store_pressure::watch(limiter, &control.store_pressure),
            traffic_warnings::watch(limiter, &control.traffic_warnings),
            control.log_problems(),
            last_tenth::watch(limiter),
            legacy_usage::keep_reading(limiter),
            lost_usage::watch(limiter),
            overload::watch(limiter),
            regions::watch(limiter, config, network),
            fleet.review.keep_reviewing(),
            fleet.checkpoints.keep_saving(),
            fleet.handoff.return_hints(),
            Box::pin(fleet.reports.keep_reporting()),
            fleet.profiles.push_profiles(),
            fleet.resets.send_resets(),
            fleet.overrides.watch_store(),
            Box::pin(async {
                // The snapshot's list of billed counts moves only if Redis has none yet.
                fleet.snapshot_move.move_snapshot().await;
                fleet.orphans.watch_billed_counts().await;
            }),
            fleet.store_outage.watch_store_outage(),
            until::keep_time(limiter),
        );
    };
    let of_cluster = async {
        let (Some(cluster), Some((transport, membership))) = (&config.cluster, &network.0) else {
            return;
        };
        tokio::join!(
            siblings::run_sibling_discovery(limiter, membership, transport.advertised()),
            advertise::watch(cluster, transport.advertised(), control.board()),
            control.credentials.keep_reloading(cluster, limiter, transport),
            departed::forget(limiter, network),
            serve_peers(fleet, transport),
            fleet.unstored.call_siblings(),
            fleet.admissions.follow_admissions(),
            fleet.region_changes.enroll_region(),
            fleet.overrides.pull(),
            fleet.profiles.repair_profiles(),
        );
    };
    let advice = async {
        if let Some(measurement) = late_measurement {
            measurement.advise(limiter.store(), control.board()).await;
        }
    };
    let snapshots = async {
        if let Some(snapshots) = &control.snapshots {
            // The first snapshot replaces the one that shows a crash, so it must have that incident.
            let _ = Box::pin(fleet.journal.record_news()).await;
            snapshots.keep_writing(limiter).await;
        }
    };
    tokio::join!(Box::pin(of_store), Box::pin(of_cluster), advice, snapshots);
}

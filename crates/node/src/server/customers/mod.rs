//! Keeps a node's customer directory current.

use std::{
    collections::BTreeMap,
    future::pending,
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tidegate_core::policy::{Attributes, DirectoryOutline, PolicySet};
use tidegate_customers::{Change, Customers, Directory, Needs, Reading, Report, cache};
use tidegate_limiter::{
    LimiterControl, ProblemKind, internal::CustomerDirectory, telemetry::MetricsSample,
};
use tidegate_system::{clock, file_watch::FileWatch};
use tokio::{
    sync::{Notify, watch},
    task,
    time::{self, Instant},
};
use tracing::{info, warn};

use crate::{
    config::{CustomerSource, CustomersConfig, IdentityConfig, NodeConfig},
    customers,
    policies::SourceError,
};

mod copy;
#[cfg(feature = "postgres")]
mod database;

const FULL_READ_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after the source was unreachable.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How often the policies and run-time overrides are compared with those of the last read.
const POLICY_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Slow work is followed by a pause this many times as long, to spare the database and the disk.
const PAUSE_FACTOR: u32 = 10;
/// How long a start, or policies that use another column, wait for the source.
const MAX_DELAY: Duration = Duration::from_secs(20);

/// The recurring tasks, each of which may have a problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    ReadAll,
    #[cfg(feature = "postgres")]
    ReadChanges,
    #[cfg(feature = "postgres")]
    VerifyChanges,
    #[cfg(feature = "postgres")]
    WatchStandby,
    Save,
}

/// A full read that has succeeded.
struct FullRead {
    needs: Arc<Needs>,
    report: Report,
    /// The time from which it lacks changes, if the source is a database.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code))]
    since: Option<String>,
}

/// Gives the policies a new outline. May block.
pub(super) type Announce = Arc<dyn Fn(&Arc<DirectoryOutline>) + Send + Sync>;

/// The customer directory of a node that has one.
pub(super) struct NodeCustomers {
    config: CustomersConfig,
    identity: IdentityConfig,
    pub(super) directory: Arc<Directory>,
    copy: Option<PathBuf>,
    /// Signals that the copy lacks a change.
    is_unsaved: Arc<Notify>,
    /// Why each task last failed, or which rows it left out.
    problems: Mutex<BTreeMap<Task, String>>,
    /// The needs of the last full read that has ended, whatever its result.
    attempted: watch::Sender<Option<Arc<Needs>>>,
    last_read: watch::Sender<Option<Arc<FullRead>>>,
    /// When that read ended, in Unix seconds, or 0.
    read_at: AtomicU64,
    /// The newest policies, which may be waiting for their columns.
    upcoming: Mutex<Option<Arc<PolicySet>>>,
    /// Set until a full read has applied the changes that an operator has accepted.
    accepts_held: AtomicBool,
    /// Requests a full read at once, and one as soon as the source has rested.
    read_now: Notify,
    read_soon: Notify,
}

impl NodeCustomers {
    /// Starts from the copy in the state directory, if there is a usable one.
    pub(super) fn load(node: &NodeConfig, policies: Arc<PolicySet>) -> Option<Arc<Self>> {
        let config = node.customers.clone()?;
        let copy = node.limiter.state_dir.path().map(|path| path.join(cache::FILE));
        let saved = copy.as_deref().and_then(|path| {
            let saved = cache::read(path, &config.keys, policies);
            if let Some(error) =
                saved.as_ref().err().filter(|it| it.kind() != io::ErrorKind::NotFound)
            {
                warn!("{} is ignored, and will be replaced: {error}", path.display());
            }
            saved.ok()
        });
        Some(Arc::new(Self {
            directory: saved.unwrap_or_else(|| Directory::new(&config.keys).into()),
            config,
            identity: node.identity.clone(),
            copy,
            is_unsaved: Arc::default(),
            problems: Mutex::default(),
            attempted: watch::Sender::new(None),
            last_read: watch::Sender::new(None),
            read_at: AtomicU64::new(0),
            upcoming: Mutex::default(),
            accepts_held: AtomicBool::default(),
            read_now: Notify::new(),
            read_soon: Notify::new(),
        }))
    }

    /// Completes when checks can be accepted. Without any rows, customers would go unbilled. The copy may be old, so it
    /// is only used if the source fails or is slow.
    pub(super) async fn loaded(&self) {
        let mut attempted = self.attempted.subscribe();
        let _ = time::timeout(MAX_DELAY, attempted.wait_for(Option::is_some)).await;
        let _ = attempted.wait_for(|_| self.directory.outline().is_some()).await;
    }

    /// Completes when the rows have the columns that `new` policies use, or the source has failed to provide them.
    pub(super) async fn prepare_for(&self, in_force: Arc<PolicySet>, new: Arc<PolicySet>) {
        let needs = Needs::of(in_force, Some(&new));
        *self.upcoming.lock() = Some(new);
        let Some(last) = self.last_read.borrow().clone() else { return };

        let suffices = |read: &Needs| !needs.changes_columns(read, &last.report.headings);
        if !suffices(&last.needs) {
            self.read_now.notify_one();
            let mut attempted = self.attempted.subscribe();
            let _ = time::timeout(
                MAX_DELAY,
                attempted.wait_for(|read| read.as_deref().is_some_and(suffices)),
            )
            .await;
        }
    }

    /// Follows the source. `requests` signals a full read. Never returns.
    pub(super) async fn keep_current(
        &self,
        requests: watch::Receiver<()>,
        control: &LimiterControl,
        announce: &Announce,
    ) {
        let database = async {
            #[cfg(feature = "postgres")]
            Box::pin(self.follow_database(announce)).await;
        };
        tokio::join!(self.follow_all(requests, control, announce), database);
    }

    async fn follow_all(
        &self,
        mut requests: watch::Receiver<()>,
        control: &LimiterControl,
        announce: &Announce,
    ) {
        let mut file = match &self.config.source {
            CustomerSource::File(path) => Some(FileWatch::new(&[path])),
            #[cfg(feature = "postgres")]
            CustomerSource::Postgres(_) => None,
        };
        loop {
            let (began, needs) = (Instant::now(), self.needs(control.limiter().policies()));
            let result = self.read_all(&needs, announce).await;
            let took = began.elapsed();
            if result.is_ok()
                && self.read_at.swap(clock::unix_time().as_secs(), Ordering::Relaxed) == 0
            {
                info!(keys = self.directory.keys(), ?took, "the customer directory is loaded");
            }
            self.attempted.send_replace(Some(Arc::clone(&needs)));

            // A file is read again on the timer too, so that the rows of removed keys expire.
            let rest = RETRY_INTERVAL.max(took * PAUSE_FACTOR);
            let pause = match (&result, self.directory.outline()) {
                (_, None) => RETRY_INTERVAL.max(took),
                (Err(SourceError::Unreachable(_)), _) => rest,
                _ => FULL_READ_INTERVAL.max(rest),
            };
            let file_changed = async {
                match &mut file {
                    Some(file) => file.changed().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                // Without a sender no request will come, but the source may still change.
                Ok(()) = requests.changed() => {}
                () = file_changed => {}
                () = self.needs_changed(control, &needs) => {}
                () = self.read_now.notified() => {}
                () = async { time::sleep(rest).await; self.read_soon.notified().await } => {}
                () = time::sleep(pause) => {}
            }
        }
    }

    fn needs(&self, in_force: Arc<PolicySet>) -> Arc<Needs> {
        let upcoming = self.upcoming.lock().clone();
        Needs::of(in_force, upcoming.as_deref()).into()
    }

    /// Completes when the policies or the run-time overrides need another read than one for `earlier`.
    async fn needs_changed(&self, control: &LimiterControl, earlier: &Needs) {
        let mut compared = None;
        loop {
            time::sleep(POLICY_POLL_INTERVAL).await;
            let in_force = control.limiter().policies();
            if compared.as_ref().is_some_and(|known| Arc::ptr_eq(known, &in_force)) {
                continue;
            }

            let needs = self.needs(Arc::clone(&in_force));
            let last = self.last_read.borrow().clone();
            if needs.changes_rules(earlier)
                || last.is_some_and(|last| needs.changes_columns(earlier, &last.report.headings))
            {
                return;
            }
            compared = Some(in_force);
        }
    }

    async fn read_all(&self, needs: &Arc<Needs>, announce: &Announce) -> Result<(), SourceError> {
        let accepts_held = self.accepts_held.load(Ordering::Relaxed);
        let read =
            customers::read_all(&self.config.source, &self.directory, Arc::clone(needs)).await;
        let (report, since) = self.apply(Task::ReadAll, read, accepts_held, announce).await?;
        if accepts_held {
            self.accepts_held.store(false, Ordering::Relaxed);
        }
        self.last_read
            .send_replace(Some(FullRead { needs: Arc::clone(needs), report, since }.into()));
        Ok(())
    }

    /// Commits a read, and records its problem, if any. Also returns the time from which to read further changes.
    async fn apply(
        &self,
        task: Task,
        read: Result<Reading, SourceError>,
        accepts_held: bool,
        announce: &Announce,
    ) -> Result<(Report, Option<String>), SourceError> {
        let (announce, is_unsaved) = (Arc::clone(announce), Arc::clone(&self.is_unsaved));
        let on_change = move |change: Change<'_>| match change {
            Change::Outline(outline) => announce(outline),
            Change::Rows => is_unsaved.notify_one(),
        };
        let commit = move || {
            let reading = read?;
            let since = reading.next_since.clone();
            Ok((reading.commit(accepts_held, clock::unix_millis(), on_change)?, since))
        };
        let committed: Result<(Report, _), SourceError> = task::spawn_blocking(commit)
            .await
            .unwrap_or_else(|panic| Err(SourceError::Wrong(panic.to_string())));

        let setting = if task == Task::ReadAll { "customers.source" } else { "customers.changes" };
        let name = format!("{} (`{setting}`)", self.config.source);
        match &committed {
            Ok((Report { invalid, .. }, _)) => {
                if self.set_problem(task, invalid.summary().map(|text| format!("{name}: {text}"))) {
                    warn!("{name} has {invalid}");
                }
            }
            Err(error) => {
                let effect = match self.directory.outline() {
                    Some(_) => "The last good rows stay in force",
                    None => "There is no copy either, so this node accepts no checks",
                };
                self.set_problem(task, Some(format!("cannot read {name}: {error}. {effect}")));
            }
        }
        committed
    }

    /// Returns whether the task has a problem that it did not have before.
    fn set_problem(&self, task: Task, text: Option<String>) -> bool {
        let mut problems = self.problems.lock();
        let Some(text) = text else {
            problems.remove(&task);
            return false;
        };
        problems.insert(task, text.clone()) != Some(text)
    }

    /// Returns the problems to report to operators.
    pub(super) fn problems(&self) -> Vec<(ProblemKind, String)> {
        let mut errors: Vec<_> = self.problems.lock().values().cloned().collect();
        if let held @ 1.. = self.directory.held() {
            errors.push(format!(
                "{} has lost rows or emptied cells, {held} in total, which is too many to be routine, so they stay in \
                 force: repair the source, or run `tidegate customers accept` if the change is deliberate",
                self.config.source
            ));
        }
        let mut warnings = self
            .last_read
            .borrow()
            .as_ref()
            .map(|read| read.report.warnings.clone())
            .unwrap_or_default();
        warnings.extend(
            self.directory
                .outline()
                .and_then(|it| customers::ignored_customer_header(&it, &self.identity)),
        );

        let errors = errors.into_iter().map(|text| (ProblemKind::CustomerDirectory, text));
        errors
            .chain(warnings.into_iter().map(|text| (ProblemKind::IneffectivePolicy, text)))
            .collect()
    }
}

impl CustomerDirectory for NodeCustomers {
    fn outline(&self) -> Option<Arc<DirectoryOutline>> {
        self.directory.outline()
    }

    fn terms_of(&self, attributes: &Attributes<'_>) -> Option<Vec<(String, String)>> {
        let row = Customers(Some(Arc::clone(&self.directory))).find(attributes);
        row.is_found()
            .then(|| row.values().map(|(name, value)| (name.into(), value.into())).collect())
    }

    fn accept_held_changes(&self) -> u64 {
        let held = self.directory.held();
        if held > 0 {
            self.accepts_held.store(true, Ordering::Relaxed);
            self.read_now.notify_one();
        }
        held as u64
    }
}

/// Adds the directory's metrics, which are 0 without one.
pub(super) fn add_metrics(customers: Option<&NodeCustomers>, out: &mut MetricsSample) {
    out.gauge(
        "tidegate_customer_keys",
        "Keys in the customer directory",
        customers.map_or(0, |it| it.directory.keys()),
    );
    out.gauge(
        "tidegate_customer_read_timestamp_seconds",
        "When all rows of the customer directory were last read, as a Unix timestamp, or 0",
        customers.map_or(0, |it| it.read_at.load(Ordering::Relaxed)),
    );
}

//! Keeps a node's policies current: follows their source, and drives their canary.

use std::{
    future::pending,
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tidegate_core::policy::{DirectoryOutline, PolicySet};
use tidegate_limiter::{
    LimiterControl, fleet::Fleet, internal::CanaryCounts, telemetry::ReloadResult,
};
use tidegate_system::{
    clock,
    reload_state::{ReloadState, run_blocking},
};
use tokio::{runtime::Handle, sync::watch, time};
use tracing::{info, warn};

use super::{billed_usage, canary, customers::NodeCustomers};
use crate::{
    api::admin::{PolicyControl, PolicyStatus, ProblemKind, VersionView},
    config::{NodeConfig, PolicyConfig, SourceAddress},
    policies::{
        CanaryCommand, CanaryError, ClientTable, IgnoredRows, LoadError, PolicyTexts, Strictness,
        cache, node_rules,
        rollout::{PolicyVersion, Rollout},
        row_cache::RowCache,
        source::{self, PolicySource, SourceError},
    },
};

/// The fallback polling interval, in case a notification is lost.
const READ_INTERVAL: Duration = Duration::from_secs(300);
/// The retry interval for an unreachable source.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The retry interval for policies that were rejected because a region could not tell whether it has usage.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum time between reads, which coalesces a burst of changes into one reload.
const PAUSE: Duration = Duration::from_millis(100);

/// The policies of a node that has a source.
pub(super) struct NodePolicies {
    pub(super) config: PolicyConfig,
    node: NodeConfig,
    pub(super) control: Arc<LimiterControl>,
    fleet: Fleet,
    customers: Option<Arc<NodeCustomers>>,
    pub(super) reload: ReloadState,
    /// Whether the last read was rejected for a reason that may pass by itself.
    needs_recheck: AtomicBool,
    /// Serializes updates. Held until a change is both active and cached.
    change: Mutex<()>,
    /// Held only to read or replace it.
    state: Mutex<PolicyState>,
    /// The source opened at startup, kept for the watcher because a new one would reread the whole table.
    source: Mutex<Option<Box<dyn PolicySource>>>,
    row_cache: Mutex<Option<RowCache>>,
}

/// The policies that a node starts with.
pub(super) struct InitialPolicies {
    pub(super) state: PolicyState,
    source: Box<dyn PolicySource>,
    row_cache: Option<RowCache>,
}

#[derive(Clone)]
pub(super) struct PolicyState {
    pub(super) rollout: Rollout,
    /// Client rows, which apply immediately to both versions in a canary.
    table: Option<ClientTable>,
    /// Rows that are invalid under the current policies or, if there are none, under the canary's.
    pub(super) ignored_rows: IgnoredRows,
    /// The customer directory, whose quotas also apply to both versions.
    pub(super) directory: Option<Arc<DirectoryOutline>>,
    /// Why the source is unreachable, if it is.
    pub(super) outage: Option<String>,
    /// Why the cache cannot be written.
    cache_error: Option<String>,
    row_cache_error: Option<String>,
    /// Request totals for all canaries since startup. The caller counts are not meaningful.
    pub(super) totals: CanaryCounts,
}

/// The trigger for a read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadCause {
    Signal,
    Change,
    Timer,
}

impl InitialPolicies {
    /// Reads the source, falling back to the cache if it is down or invalid.
    ///
    /// # Errors
    ///
    /// Returns the source's error if there is no usable cache.
    pub(super) async fn load(config: &PolicyConfig, node: &NodeConfig) -> Result<Self, LoadError> {
        let revalidate = |texts| validate(texts, config, node, Strictness::Start);
        let mut source = source::open(&config.source);
        let mut read = source::read_with_timeout(&mut *source).await;
        let mut table = read.as_mut().ok().and_then(|texts| texts.clients.take());
        let name = config.source.table();
        let mut row_cache = name.and(config.cache.as_deref()).map(RowCache::beside);
        let row_cache_error = write_rows(row_cache.as_mut(), table.as_ref());
        let cached = config.cache.as_deref().and_then(|path| {
            let unusable = |reason: &String| {
                warn!("the policy cache {} is ignored: {reason}", path.display());
            };
            let rollout = cache::read(path, revalidate)
                .inspect_err(|error| unusable(&error.to_string()))
                .ok()??;
            // Without their rows, the policies would give customers the wrong quotas.
            if let (None, Some(name), Some(file)) = (&table, name, &row_cache) {
                let rows = file.read().map_err(|error| format!("{}: {error}", file.path.display()));
                let rows = rows.inspect_err(unusable).ok()?;
                table = Some(ClientTable { name: name.into(), rows: rows.into() });
            }
            Some(rollout)
        });
        let outage = outage_of(&read, config);
        let new =
            read.map_err(|error| outage.clone().map_or(error, SourceError::Unreachable).into());
        let new = new.and_then(|texts| validate_at_start(texts, cached.as_ref(), config, node));
        // The store is not open yet. The first reload asks it, and applies the source if nothing is lost.
        let new = new.and_then(|new| match &cached {
            Some(rollout) => billed_usage::reject_any_drop(rollout, &new).map(|()| new),
            None => Ok(new),
        });
        let mut rollout = match (cached, new) {
            (Some(mut rollout), Ok(new)) => {
                rollout.handle_version(new, config.canary.as_ref());
                rollout
            }
            (None, Ok(new)) => Rollout::new(new),
            (Some(rollout), Err(reason)) => {
                warn!("starting with the last good policies, from the policy cache:\n{reason}");
                rollout
            }
            (None, Err(reason)) => return Err(reason),
        };
        if config.canary.is_none() {
            rollout = Rollout::new(rollout.current().clone());
        }
        rollout.restart_step(clock::unix_millis());
        let (ignored_rows, totals) = Default::default();
        let state = PolicyState {
            rollout,
            table,
            ignored_rows,
            directory: None,
            outage,
            cache_error: None,
            row_cache_error,
            totals,
        };
        Ok(Self { state, source, row_cache })
    }
}

impl PolicyState {
    /// Builds the active policy set and records any invalid rows.
    pub(super) fn in_force(&mut self, config: &PolicyConfig) -> PolicySet {
        let set = self.with_rows(self.rollout.in_force(config.canary.as_ref()));
        let Some(directory) = &self.directory else { return set };
        set.with_directory(directory)
    }

    fn with_rows(&mut self, set: PolicySet) -> PolicySet {
        let Some(table) = &self.table else { return set };
        let (set, mut ignored) = table.add_to(&set);
        if self.rollout.canary.is_some() {
            let versions = [self.rollout.current(), self.rollout.newest()];
            let mut each = versions.into_iter().map(|version| table.add_to(&version.set).1);
            ignored = each.find(|rows| rows.count > 0).unwrap_or_default();
        }
        // A busy table must not repeat the warning with each change.
        if ignored.count > 0 && ignored != self.ignored_rows {
            warn!("{ignored}");
        }
        self.ignored_rows = ignored;
        set
    }

    /// Anyone may see this, and a client's name may be an API key.
    fn ignored_rows_text(&self) -> Option<String> {
        let count = self.ignored_rows.count;
        (count > 0).then(|| {
            format!("invalid rows are ignored, {count} in total, and the node's log lists them")
        })
    }
}

impl NodePolicies {
    /// Caches the first policies. The limiter must have created and locked the state directory by now.
    pub(super) fn new(
        config: PolicyConfig,
        node: NodeConfig,
        mut first: InitialPolicies,
        control: Arc<LimiterControl>,
        fleet: Fleet,
        customers: Option<Arc<NodeCustomers>>,
    ) -> Arc<Self> {
        first.state.cache_error = write_cache(config.cache.as_deref(), &first.state.rollout);
        Arc::new(Self {
            config,
            node,
            control,
            fleet,
            customers,
            reload: ReloadState::new("policies"),
            needs_recheck: AtomicBool::default(),
            change: Mutex::default(),
            state: Mutex::new(first.state),
            source: Mutex::new(Some(first.source)),
            row_cache: Mutex::new(first.row_cache),
        })
    }

    pub(super) fn state(&self) -> PolicyState {
        self.state.lock().clone()
    }

    /// Returns the problems to report to operators.
    pub(super) fn problems(&self) -> Vec<(ProblemKind, String)> {
        let state = self.state();
        let ignored = state.ignored_rows_text();
        let PolicyState { rollout, outage, cache_error, row_cache_error, .. } = state;
        let outage = outage.map(|reason| format!("{reason}. The last good policies stay in force"));
        let premature = rollout.is_premature.then(|| {
            "this node has started without its cache, and enforces policies that other nodes have not released. Stop \
             it, correct the source, or promote them"
                .to_owned()
        });
        let rollback = canary::rollback_problem(&rollout, &self.config);
        let routes = route_errors(&rollout.newest().set);
        let of_source = [outage, cache_error.or(row_cache_error), premature, ignored]
            .into_iter()
            .flatten()
            .map(|reason| (ProblemKind::PolicySource, reason));
        of_source
            .chain(rollback.map(|reason| (ProblemKind::RolledBack, reason)))
            .chain(routes.map(|error| (ProblemKind::IneffectivePolicy, error)))
            .collect()
    }

    /// Mutates the rollout or rows, then activates and caches any change. May block.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut PolicyState) -> T) -> T {
        let _alone = self.change.lock();
        let mut state = self.state();
        let before = state.rollout.clone();
        let (table_before, directory_before) = (state.table.clone(), state.directory.clone());
        let result = change(&mut state);
        let progress = |rollout: &Rollout| rollout.canary.as_ref().map(|canary| canary.progress);
        let has_changed = progress(&before) != progress(&state.rollout)
            || !Arc::ptr_eq(&before.newest().set, &state.rollout.newest().set);
        // Compare by pointer, so that identical rows from the source replace the cached copy and free it.
        let address =
            |table: &Option<ClientTable>| table.as_ref().map(|one| Arc::as_ptr(&one.rows));
        let has_new_rows = address(&table_before) != address(&state.table);
        canary::announce(&self.control, &state.rollout);
        if has_changed || has_new_rows || directory_before != state.directory {
            let policies = state.in_force(&self.config);
            self.control.replace_policies(|in_force| {
                policies.with_descriptors(Arc::clone(&in_force.descriptors))
            });
            state.row_cache_error =
                write_rows(self.row_cache.lock().as_mut(), state.table.as_ref());
        }
        if has_changed {
            if !state.rollout.is_in_step_of(&before) {
                self.control.limiter().forget_canary_callers();
            }
            canary::log_change(&before, &state.rollout, &self.config);
            state.cache_error = write_cache(self.config.cache.as_deref(), &state.rollout);
        }
        // Publish the state only after it has taken effect.
        let mut shown = self.state.lock();
        *shown = PolicyState { outage: shown.outage.take(), ..state };
        result
    }

    /// Has the customer directory read any further columns that `new` uses. Fails if a limit would lose its contracts.
    fn prepare_directory(&self, rollout: &Rollout, new: &PolicyVersion) -> Result<(), LoadError> {
        let Some(customers) = self.customers.clone() else { return Ok(()) };
        if let Some(outline) = customers.directory.outline()
            && let Some(error) = outline.lost_column(&rollout.current().set, &new.set)
        {
            return Err(LoadError::Invalid(vec![error]));
        }

        // As a task, so that a runtime that shuts down cancels it and releases this thread.
        let (runtime, in_force, set) =
            (Handle::current(), self.control.limiter().policies(), Arc::clone(&new.set));
        let _ = runtime
            .block_on(runtime.spawn(async move { customers.prepare_for(in_force, set).await }));
        Ok(())
    }

    /// Handles the result of a read. Client rows are applied even if the policies are invalid.
    fn handle_read(&self, mut read: Result<PolicyTexts, SourceError>, cause: ReadCause) {
        let outage = outage_of(&read, &self.config);
        self.state.lock().outage.clone_from(&outage);
        if outage.is_some() {
            return;
        }
        if let Some(table) = read.as_mut().ok().and_then(|texts| texts.clients.take()) {
            self.update(|state| state.table = Some(table));
        }
        let rollout = self.state().rollout;
        let is_known =
            |texts: &PolicyTexts| cause != ReadCause::Signal && *texts == *rollout.newest().texts;
        let new = match read {
            Ok(texts) if is_known(&texts) => return self.reload.accept(),
            read => read.map_err(LoadError::from),
        };
        let new =
            new.and_then(|texts| validate(texts, &self.config, &self.node, Strictness::Change));
        let new = new.and_then(|new| {
            match self.config.canary {
                // The old policies count on until the promotion, so any count may have usage by then.
                Some(_) => billed_usage::reject_any_drop(&rollout, &new)?,
                None => billed_usage::reject_loss(&self.fleet, &rollout, &new)?,
            }
            self.prepare_directory(&rollout, &new)?;
            Ok(new)
        });
        self.needs_recheck.store(matches!(new, Err(LoadError::MayDropUsage(_))), Ordering::Relaxed);
        match new {
            Ok(new) => {
                let hash = new.set.hash.clone();
                for warning in rollout.current().set.reset_warnings(&new.set) {
                    warn!("{warning}");
                }
                self.update(|state| {
                    state.rollout.handle_version(new, self.config.canary.as_ref());
                    // An operator may have moved an unreadable cache away.
                    if cause == ReadCause::Signal && state.cache_error.is_some() {
                        state.cache_error =
                            write_cache(self.config.cache.as_deref(), &state.rollout);
                    }
                });
                self.reload.accept();
                if cause == ReadCause::Signal || hash != rollout.newest().set.hash {
                    info!(policy_hash = %self.control.limiter().policies().hash, "policies reloaded");
                    self.control.limiter().metrics().policies_reloaded(ReloadResult::Loaded);
                }
            }
            // Already reported.
            Err(error)
                if cause != ReadCause::Signal && self.reload.has_rejected(&error.to_string()) => {}
            Err(error) => {
                match error {
                    LoadError::Invalid(_) | LoadError::Source(_) => {
                        self.reload.reject(&error.to_string());
                    }
                    _ => self.reload.refuse(&error.to_string()),
                }
                self.control.limiter().metrics().policies_reloaded(ReloadResult::Rejected);
            }
        }
    }
}

/// Validates local policy files as startup would. Remote sources are not contacted.
///
/// Returns whether the policies may bill usage.
pub(super) fn check(node: &NodeConfig) -> Result<bool, LoadError> {
    let Some(config) = &node.policies else { return Ok(false) };
    let texts = match &config.source {
        SourceAddress::File(path) => source::read_file(path)?,
        SourceAddress::Folder(path) => source::read_directory(path)?,
        #[cfg(feature = "postgres")]
        SourceAddress::Postgres(address) => source::read_path(&address.base)?,
        SourceAddress::Etcd(_) => return Ok(true),
    };
    let revalidate = |texts| validate(texts, config, node, Strictness::Start);
    let cached = config.cache.as_deref().and_then(|path| cache::read(path, revalidate).ok()?);
    let new = validate_at_start(texts, cached.as_ref(), config, node)?;

    // A start does not fail for this, and only the store knows whether there is usage.
    if let Some(cached) = &cached
        && let Err(refusal) = billed_usage::reject_any_drop(cached, &new)
    {
        warn!("if there is usage, the node will keep its cached policies: {refusal}");
    }
    Ok(new.set.billed_limits().next().is_some())
}

/// Validates an edit of the `cached` policies as a reload does, so that a restart applies nothing that a reload rejects.
fn validate_at_start(
    texts: PolicyTexts,
    cached: Option<&Rollout>,
    config: &PolicyConfig,
    node: &NodeConfig,
) -> Result<PolicyVersion, LoadError> {
    let is_edit = cached.is_some_and(|rollout| *rollout.newest().texts != texts);
    validate(texts, config, node, if is_edit { Strictness::Change } else { Strictness::Start })
}

fn validate(
    texts: PolicyTexts,
    config: &PolicyConfig,
    node: &NodeConfig,
    strictness: Strictness,
) -> Result<PolicyVersion, LoadError> {
    if texts.documents.is_empty() {
        return Err(LoadError::NoDocuments(config.source.to_string()));
    }
    let (set, _) = texts.validate_as(strictness)?;
    let set = node_rules::adapt(set, &config.source, node)?;
    route_errors(&set).for_each(|error| warn!("{}: {error}", config.source));
    Ok(PolicyVersion {
        id: set.hash.clone(),
        texts: texts.into(),
        set: set.into(),
        loaded_at_ms: clock::unix_millis(),
    })
}

fn route_errors(set: &PolicySet) -> impl Iterator<Item = String> {
    let errors = set.route_errors().into_iter();
    errors.map(|(policy, message)| format!("policy \"{}\": {message}", policy.name))
}

fn outage_of(read: &Result<PolicyTexts, SourceError>, config: &PolicyConfig) -> Option<String> {
    let Err(SourceError::Unreachable(reason)) = read else { return None };
    Some(format!("cannot read {} (`policies.source`): {reason}", config.source))
}

/// Writes the cache, returning an error message on failure. The policies stay active either way.
fn write_cache(path: Option<&Path>, rollout: &Rollout) -> Option<String> {
    Some(cache_failure(path?, &cache::write(path?, rollout).err()?))
}

/// Writes the row cache, returning an error message on failure.
fn write_rows(file: Option<&mut RowCache>, table: Option<&ClientTable>) -> Option<String> {
    let file = file?;
    let error = file.write(&table?.rows).err()?;
    Some(cache_failure(&file.path, &error))
}

fn cache_failure(path: &Path, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::InvalidData {
        return format!(
            "cannot read the policy cache {}, so it is left as it is and a restart needs the policy source: move the \
             file away, and send the node SIGHUP",
            path.display()
        );
    }
    let reason = format!(
        "cannot write {}, so a restart needs the policy source: {}. Make its folder writable, or set \
         `policies.cache` to a file in another one",
        path.display(),
        error.kind()
    );
    reason
}

/// Builds the admin API's view of a version, excluding client rows.
pub(super) fn version_view(version: &PolicyVersion) -> VersionView {
    VersionView {
        hash: version.set.hash.to_string(),
        policies: version.set.policies.len(),
        clients: 0,
        loaded_at_ms: version.loaded_at_ms,
    }
}

/// Follows the source, and drives the canary. `requests` signals a reload. Never returns.
pub(super) async fn keep_current(
    mut requests: watch::Receiver<()>,
    policies: Option<&Arc<NodePolicies>>,
) {
    let Some(policies) = policies else {
        while requests.changed().await.is_ok() {
            info!("cannot reload policies: the configuration names no policy file");
        }
        return pending().await;
    };
    let source = policies.source.lock().take();
    let source = source.unwrap_or_else(|| source::open(&policies.config.source));
    tokio::join!(follow(source, requests, policies), canary::drive(policies));
}

/// Reads the source whenever it changes, one read at a time, so that the latest wins.
async fn follow(
    mut source: Box<dyn PolicySource>,
    mut requests: watch::Receiver<()>,
    policies: &Arc<NodePolicies>,
) {
    // Read a remote source immediately, as it may have been down at startup. File watches fire once initially anyway.
    let is_server =
        !matches!(policies.config.source, SourceAddress::File(_) | SourceAddress::Folder(_));
    let mut wait = if is_server { Duration::ZERO } else { READ_INTERVAL };
    loop {
        let cause = tokio::select! {
            // Without a sender no request will come, but the source may still change.
            Ok(()) = requests.changed() => ReadCause::Signal,
            () = source.changed() => ReadCause::Change,
            () = time::sleep(wait) => ReadCause::Timer,
        };
        if cause == ReadCause::Signal {
            source.start_over();
        }
        let read = source::read_with_timeout(&mut *source).await;
        let is_down = matches!(read, Err(SourceError::Unreachable(_)));
        let reloading = Arc::clone(policies);
        run_blocking("reloading policies", move || reloading.handle_read(read, cause)).await;
        time::sleep(if is_down { RETRY_INTERVAL } else { PAUSE }).await;
        wait = if is_down {
            Duration::ZERO
        } else if policies.needs_recheck.swap(false, Ordering::Relaxed) {
            RECHECK_INTERVAL
        } else {
            READ_INTERVAL
        };
    }
}

impl PolicyControl for NodePolicies {
    fn status(&self) -> PolicyStatus {
        let state = self.state();
        let ignored = state.ignored_rows_text();
        let PolicyState { rollout, table, outage, .. } = state;
        let clients = table.as_ref().map_or(0, |table| table.rows.len());
        let mut canary = canary::view(&rollout, &self.config);
        canary.iter_mut().for_each(|canary| canary.new.clients = clients);
        PolicyStatus {
            source: self.config.source.to_string(),
            source_up: outage.is_none(),
            error: outage.or_else(|| self.reload.reason()).or(ignored),
            current: VersionView { clients, ..version_view(rollout.current()) },
            rows_hash: table.map(|table| format!("{:016x}", table.rows.hash())),
            canary,
        }
    }

    fn command(&self, command: CanaryCommand) -> Result<(), CanaryError> {
        if self.config.canary.is_none() {
            return Err(CanaryError::NotConfigured);
        }
        self.update(|state| state.rollout.handle_command(command, clock::unix_millis()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{policies::PolicyDocument, server::tests::config};

    #[test]
    fn rejects_emptied_file_unless_explicit() {
        let home = tempfile::tempdir().unwrap();
        let node = config(home.path(), "eu", None, "");
        let config = PolicyConfig::of_file("p.toml".into(), None);
        let read = |texts: &[&str]| {
            let document =
                |text: &&str| PolicyDocument { name: "p.toml".into(), text: (*text).into() };
            let texts = texts.iter().map(document).collect::<Vec<_>>().into();
            validate(texts, &config, &node, Strictness::Change)
        };
        for emptied in ["", "\n", "# policies\n"] {
            for texts in [&[emptied][..], &["policy = []", emptied]] {
                let error = read(texts).unwrap_err().to_string();
                assert!(error.starts_with("p.toml") && error.contains("policy = []"), "{error}");
            }
        }
        assert!(read(&[]).is_err());
        assert!(read(&["policy = []\n"]).unwrap().set.policies.is_empty());
    }
}

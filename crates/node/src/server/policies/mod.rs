//! Keeps a node's policies current: applies each change of their source or their canary.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;
use tidegate_limiter::{LimiterControl, fleet::Fleet, telemetry::ReloadResult};
use tidegate_system::{clock, reload_state::ReloadState};
use tokio::runtime::Handle;
use tracing::{info, warn};

use super::{billed_usage, canary, customers::NodeCustomers};
use crate::{
    api::admin::{PolicyControl, PolicyStatus, ProblemKind, VersionView},
    config::{NodeConfig, PolicyConfig},
    policies::{
        CanaryCommand, CanaryError, ClientTable, LoadError, PolicyTexts, Strictness,
        rollout::{PolicyVersion, Rollout},
        row_cache::RowCache,
        source::{PolicySource, SourceError},
    },
};
use caches::{write_cache, write_rows};
use state::PolicyState;
use validation::{outage_of, route_errors, validate};

pub(super) use follow::keep_current;
pub(super) use initial::InitialPolicies;
pub(super) use validation::check;

mod caches;
mod follow;
mod initial;
mod state;
mod validation;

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

/// The trigger for a read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadCause {
    Signal,
    Change,
    Timer,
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

/// Builds the admin API's view of a version, excluding client rows.
pub(super) fn version_view(version: &PolicyVersion) -> VersionView {
    VersionView {
        hash: version.set.hash.to_string(),
        policies: version.set.policies.len(),
        clients: 0,
        loaded_at_ms: version.loaded_at_ms,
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

//! Keeps a node's policies current: follows their source, and drives their canary.

use std::{
    cmp::Reverse, collections::HashSet, future::pending, path::Path, sync::Arc, time::Duration,
};

use parking_lot::Mutex;
use tidegate_core::policy::PolicySet;
use tidegate_limiter::{
    CanaryCounts, Limiter, LimiterControl, RateLimiter as _, RecentCheck, telemetry::ReloadResult,
};
use tidegate_system::{
    clock,
    reload_state::{ReloadState, run_blocking},
};
use tokio::{runtime::Handle, sync::watch, time};
use tracing::{error, info, warn};

use super::canary;
use crate::{
    api::admin::{
        CanaryCommand, LiveForecast, PolicyControl, PolicyStatus, ProblemKind, VersionView,
    },
    config::{NodeConfig, PolicyConfig, SourceAddress},
    policies::{
        PolicyDocument, PolicyTexts, cache, forecast, node_rules,
        rollout::{PolicyVersion, Rollout},
        source::{self, PolicySource, SourceError},
    },
};

/// How often the source is read in any case. A notification may be lost.
const READ_EVERY: Duration = Duration::from_secs(300);
/// How often a source is tried that does not answer.
const RETRY_EVERY: Duration = Duration::from_secs(1);
/// The least time between two reads, so that a burst of changes is one reload.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a plan may read the use of recent callers.
const USAGE_READS_MAX: Duration = Duration::from_secs(5);

/// The policies of a node that has a source.
pub(super) struct NodePolicies {
    pub(super) config: PolicyConfig,
    node: NodeConfig,
    pub(super) control: Arc<LimiterControl>,
    pub(super) reload: ReloadState,
    /// Held from a change until it is in force and in the cache, so that changes keep their order.
    change: Mutex<()>,
    /// Held only to read or replace it.
    state: Mutex<PolicyState>,
}

#[derive(Clone)]
pub(super) struct PolicyState {
    pub(super) rollout: Rollout,
    /// Why the source does not answer.
    pub(super) outage: Option<String>,
    /// Why the cache cannot be written.
    cache_error: Option<String>,
    /// The requests of all canaries since the start. Its callers have no meaning.
    pub(super) totals: CanaryCounts,
}

/// What has caused a read of the source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadCause {
    Signal,
    Change,
    Timer,
}

impl PolicyState {
    /// Reads the source. If it is down or wrong, the node starts with the policies in the cache.
    ///
    /// # Errors
    ///
    /// What is wrong with the source, if there is no cache.
    pub(super) async fn load(config: &PolicyConfig, node: &NodeConfig) -> Result<Self, String> {
        let validate = |texts| validate(texts, config, node);
        let cached = config.cache.as_deref().and_then(|path| {
            let unusable =
                |why: &String| warn!("{} (`policies.cache`) is ignored: {why}", path.display());
            cache::read(path, validate).inspect_err(unusable).ok()?
        });
        let read = source::read_in_time(&mut *source::open(&config.source)).await;
        let outage = outage_of(&read, config);
        let in_force = cached.as_ref().map(|rollout| &*rollout.current().set);
        let new = read.map_err(|error| outage.clone().unwrap_or_else(|| error.to_string()));
        let new = new.and_then(validate).and_then(|new| refuse_emptied(new, in_force, config));
        let mut rollout = match (cached, new) {
            (Some(mut rollout), Ok(new)) => {
                handle_version(&mut rollout, new, config, node);
                rollout
            }
            (None, Ok(new)) => Rollout::new(new),
            (Some(rollout), Err(why)) => {
                warn!("starting with the last good policies, from `policies.cache`:\n{why}");
                rollout
            }
            (None, Err(why)) => return Err(why),
        };
        if config.canary.is_none() {
            rollout = Rollout::new(rollout.current().clone());
        }
        rollout.restart_step(clock::unix_millis());
        let cache_error = write_cache(config.cache.as_deref(), &rollout);
        Ok(Self { rollout, outage, cache_error, totals: CanaryCounts::default() })
    }
}

impl NodePolicies {
    pub(super) fn new(
        config: PolicyConfig,
        node: NodeConfig,
        state: PolicyState,
        control: Arc<LimiterControl>,
    ) -> Arc<Self> {
        let (reload, state) = (ReloadState::new("policies"), Mutex::new(state));
        Arc::new(Self { config, node, control, reload, change: Mutex::default(), state })
    }

    pub(super) fn state(&self) -> PolicyState {
        self.state.lock().clone()
    }

    /// What operators should know, as sentences.
    pub(super) fn problems(&self) -> Vec<(ProblemKind, String)> {
        let PolicyState { rollout, outage, cache_error, .. } = self.state();
        let outage = outage.map(|why| format!("{why}. The last good policies stay in force"));
        let premature = rollout.is_premature.then(|| {
            "this node has started without its cache, and enforces policies that other nodes have not released. Stop \
             it, correct the source, or promote them"
                .to_owned()
        });
        let rollback = canary::rollback_problem(&rollout, &self.config);
        let ignored = rollout.ignored_rows().map(ToString::to_string);
        let of_source = [outage, cache_error, premature, ignored]
            .into_iter()
            .flatten()
            .map(|why| (ProblemKind::PolicySource, why));
        of_source.chain(rollback.map(|why| (ProblemKind::RolledBack, why))).collect()
    }

    /// Changes the rollout. If that has an effect, it is put in force and into the cache. It may block.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut PolicyState) -> T) -> T {
        let _alone = self.change.lock();
        let mut state = self.state();
        let before = state.rollout.clone();
        let result = change(&mut state);
        let PolicyState { rollout, totals, mut cache_error, .. } = state;
        let progress = |rollout: &Rollout| rollout.canary.as_ref().map(|canary| canary.progress);
        let has_changed = progress(&before) != progress(&rollout)
            || !Arc::ptr_eq(&before.newest().set, &rollout.newest().set);
        canary::announce(&self.control, &rollout);
        if has_changed {
            let policies = rollout.in_force(self.config.canary.as_ref());
            self.control.change_policies(|in_force| {
                policies.with_descriptors(Arc::clone(&in_force.descriptors))
            });
            if !rollout.is_in_step_of(&before) {
                self.control.limiter().forget_canary_callers();
            }
            canary::log_change(&before, &rollout, &self.config);
            cache_error = write_cache(self.config.cache.as_deref(), &rollout);
        }
        // Operators see a state only when it holds.
        let mut shown = self.state.lock();
        (shown.rollout, shown.totals, shown.cache_error) = (rollout, totals, cache_error);
        result
    }

    /// Handles the result of a read. Texts with a mistake change nothing.
    fn handle_read(&self, read: Result<PolicyTexts, SourceError>, cause: ReadCause) {
        let outage = outage_of(&read, &self.config);
        match (std::mem::replace(&mut self.state.lock().outage, outage.clone()), &outage) {
            (None, Some(why)) => warn!("{why}. The last good policies stay in force"),
            (Some(_), None) => info!("the source of policies answers again"),
            _ => {}
        }
        if outage.is_some() {
            return;
        }
        let rollout = self.state().rollout;
        let is_known =
            |texts: &PolicyTexts| cause != ReadCause::Signal && *texts == *rollout.newest().texts;
        let new = match read {
            Ok(texts) if is_known(&texts) => return self.reload.accept(),
            read => read.map_err(|error| error.to_string()),
        };
        let new = new.and_then(|texts| validate(texts, &self.config, &self.node));
        match new.and_then(|new| refuse_emptied(new, Some(&rollout.current().set), &self.config)) {
            Ok(new) => {
                let hash = new.set.hash.clone();
                self.update(|state| {
                    handle_version(&mut state.rollout, new, &self.config, &self.node);
                });
                self.reload.accept();
                if cause == ReadCause::Signal || hash != rollout.newest().set.hash {
                    info!(policy_hash = %self.control.limiter().policies().hash, "policies reloaded");
                    self.control.limiter().metrics().policies_reloaded(ReloadResult::Loaded);
                }
            }
            // It was reported when it began.
            Err(error) if cause != ReadCause::Signal && self.reload.has_rejected(&error) => {}
            Err(error) => {
                error!("policies not reloaded, the old ones stay in force:\n{error}");
                self.reload.reject(&error);
                self.control.limiter().metrics().policies_reloaded(ReloadResult::Rejected);
            }
        }
    }
}

/// Handles what the source has now. New rows of a table also hold for the callers outside a canary. A row that
/// needs the new policies is ignored for them.
fn handle_version(
    rollout: &mut Rollout,
    new: PolicyVersion,
    config: &PolicyConfig,
    node: &NodeConfig,
) {
    let texts = Arc::clone(&new.texts);
    rollout.handle_version(new, config.canary.as_ref());
    let stable = &mut rollout.stable;
    if stable.texts.clients != texts.clients {
        let with_rows = PolicyTexts {
            documents: stable.texts.documents.clone(),
            clients: texts.clients.clone(),
        };
        match validate(with_rows, config, node) {
            Ok(version) => *stable = version,
            Err(why) => warn!("the policies before the canary keep their last rows:\n{why}"),
        }
    }
}

/// Validates policies in files, as a start does. A source on another server is not read.
pub(super) fn check(node: &NodeConfig) -> Result<(), String> {
    let Some(config) = &node.policies else { return Ok(()) };
    let texts = match &config.source {
        SourceAddress::File(path) => source::read_file(path)?,
        SourceAddress::Folder(path) => source::read_folder(path)?,
        #[cfg(feature = "postgres")]
        SourceAddress::Postgres(address) => source::read_path(&address.base)?,
        SourceAddress::Etcd(_) => return Ok(()),
    };
    validate(texts, config, node).map(drop)
}

fn validate(
    texts: PolicyTexts,
    config: &PolicyConfig,
    node: &NodeConfig,
) -> Result<PolicyVersion, String> {
    let (set, ignored_rows) = texts.validate_rows()?;
    let set = node_rules::adapt(set, &config.source, node)?;
    if ignored_rows.count > 0 {
        warn!("{ignored_rows}");
    }
    let id = match texts.clients {
        Some(_) => PolicyTexts::from(texts.documents.clone()).validate()?.hash,
        None => set.hash.clone(),
    };
    Ok(PolicyVersion {
        id,
        texts: texts.into(),
        set: set.into(),
        ignored_rows: ignored_rows.into(),
        loaded_at_ms: clock::unix_millis(),
    })
}

/// Refuses a source without any policy while some are in force, unless it says `policy = []`. It is probably
/// half-written, or was wiped. Without `in_force`, this is a start: an empty file is meant, but no document at all is a
/// wrong address.
fn refuse_emptied(
    new: PolicyVersion,
    in_force: Option<&PolicySet>,
    config: &PolicyConfig,
) -> Result<PolicyVersion, String> {
    let (source, in_force) = (&config.source, in_force.map_or(0, |set| set.policies.len()));
    if new.texts.documents.is_empty() {
        return Err(format!(
            "{source} has no policy file: check `policies.source`, or add one. For no limits, write policy = [] into it"
        ));
    }
    if new.set.policies.is_empty() && in_force > 0 && !new.texts.declares_policies() {
        return Err(format!(
            "{source} has no policy, but {in_force} are in force. The file may have been read while it was being \
             written: write a new file, then rename it into place. To remove all limits, write policy = []"
        ));
    }
    Ok(new)
}

fn outage_of(read: &Result<PolicyTexts, SourceError>, config: &PolicyConfig) -> Option<String> {
    let Err(SourceError::Unreachable(why)) = read else { return None };
    Some(format!("cannot read {} (`policies.source`): {why}", config.source))
}

/// Returns why it has failed. The policies are in force all the same.
fn write_cache(path: Option<&Path>, rollout: &Rollout) -> Option<String> {
    let (path, error) = path.and_then(|path| Some((path, cache::write(path, rollout).err()?)))?;
    let why = format!(
        "cannot write {}, so a restart needs the source of policies: {}. Set `policies.cache` to a file in a writable \
         folder",
        path.display(),
        error.kind()
    );
    warn!("{why}");
    Some(why)
}

pub(super) fn version_view(version: &PolicyVersion) -> VersionView {
    VersionView {
        hash: version.set.hash.to_string(),
        policies: version.set.policies.len(),
        clients: version.texts.client_count(),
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
    let source = source::open(&policies.config.source);
    tokio::join!(follow(source, requests, policies), canary::drive(policies));
}

/// Reads the source whenever it changes, one read at a time, so that the latest wins.
async fn follow(
    mut source: Box<dyn PolicySource>,
    mut requests: watch::Receiver<()>,
    policies: &Arc<NodePolicies>,
) {
    // A server notifies only a client that has read from it. The watch of a file begins with a change.
    let is_server =
        !matches!(policies.config.source, SourceAddress::File(_) | SourceAddress::Folder(_));
    let mut wait = if is_server { Duration::ZERO } else { READ_EVERY };
    loop {
        let cause = tokio::select! {
            // Without a sender no request will come, but the source may still change.
            Ok(()) = requests.changed() => ReadCause::Signal,
            () = source.changed() => ReadCause::Change,
            () = time::sleep(wait) => ReadCause::Timer,
        };
        let read = source::read_in_time(&mut *source).await;
        let is_down = matches!(read, Err(SourceError::Unreachable(_)));
        let policies = Arc::clone(policies);
        run_blocking("reloading policies", move || policies.handle_read(read, cause)).await;
        time::sleep(if is_down { RETRY_EVERY } else { PAUSE }).await;
        wait = if is_down { Duration::ZERO } else { READ_EVERY };
    }
}

/// The recent checks, with what their callers have used by now. Most admitted checks are not recorded, so the last
/// record may be far behind.
async fn with_current_use(limiter: &Limiter) -> Vec<RecentCheck> {
    let (mut checks, mut known) = (limiter.all_recent_checks(), HashSet::new());
    checks.sort_by_key(|check| Reverse(check.at));
    let update = async {
        for check in checks.iter_mut().filter(|check| check.allowed && known.insert(check.caller)) {
            let Some(peak) = &mut check.peak else { continue };
            if let Ok(usage) = limiter.usage(&peak.attributes()).await {
                Arc::make_mut(peak).raise_to(&usage);
            }
        }
    };
    // The rest keep their recorded use.
    let _late = time::timeout(USAGE_READS_MAX, update).await;
    checks
}

impl PolicyControl for NodePolicies {
    fn status(&self) -> PolicyStatus {
        let PolicyState { rollout, outage, .. } = self.state();
        PolicyStatus {
            source: self.config.source.to_string(),
            source_up: outage.is_none(),
            error: outage
                .or_else(|| self.reload.reason())
                .or_else(|| rollout.ignored_rows().map(ToString::to_string)),
            current: version_view(rollout.current()),
            canary: canary::view(&rollout, &self.config),
        }
    }

    fn command(&self, command: CanaryCommand) -> Result<(), String> {
        if self.config.canary.is_none() {
            return Err(
                "this node has no canary: add [policies.canary] to the configuration of all nodes"
                    .into(),
            );
        }
        Ok(self.update(|state| state.rollout.handle_command(command, clock::unix_millis()))?)
    }

    fn forecast(&self, files: Vec<(String, String)>) -> Result<LiveForecast, String> {
        let documents =
            files.into_iter().map(|(name, text)| PolicyDocument { name, text }).collect();
        let clients = self.state().rollout.current().texts.clients.clone();
        let new = validate(PolicyTexts { documents, clients }, &self.config, &self.node)?;
        let limiter = self.control.limiter();
        Ok(forecast::of(
            &Handle::current().block_on(with_current_use(limiter)),
            &limiter.policies(),
            &new.set,
            &limiter.secret(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::tests::config;

    const ONE: &str = "[[policy]]\nname = \"a\"\nkey = []\n[[policy.limit]]\nname = \"l\"\nquantity = 1\nwindow = \"1h\"\n";

    #[test]
    fn a_file_that_was_emptied_is_refused_unless_it_states_that_there_is_no_policy() {
        let home = tempfile::tempdir().unwrap();
        let node = config(home.path(), "eu", None, "");
        let config = PolicyConfig::of_file("p.toml".into());
        let in_force = PolicySet::parse(ONE).unwrap();
        let read = |texts: &[&str], in_force| {
            let document =
                |text: &&str| PolicyDocument { name: "p.toml".into(), text: (*text).into() };
            let texts = texts.iter().map(document).collect::<Vec<_>>().into();
            refuse_emptied(validate(texts, &config, &node).unwrap(), in_force, &config)
        };
        for emptied in ["", "\n", "# policies\n"] {
            let error = read(&[emptied], Some(&in_force)).unwrap_err();
            assert!(error.starts_with("p.toml") && error.contains("policy = []"), "{error}");
            // Without policies in force nothing is lost, and a node may start like this.
            assert!(read(&[emptied], None).is_ok());
        }
        assert!(read(&[], None).is_err());
        assert!(read(&["policy = []\n"], Some(&in_force)).unwrap().set.policies.is_empty());
    }
}

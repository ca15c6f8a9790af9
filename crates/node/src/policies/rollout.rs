//! A sans-IO state machine that chooses between the stable policies and a canary.
//!
//! There is no leader. Each node gossips its [`CanaryProgress`], a CRDT in which the furthest progress wins and a
//! rollback outranks a promotion, so regions converge after a partition.

use std::{cmp::Reverse, sync::Arc};

use serde::{Deserialize, Serialize};
use tidegate_core::policy::{BilledCount, PolicySet, SHARE_ALL};
use tidegate_limiter::internal::CanaryCounts;
use utoipa::ToSchema;

use super::PolicyTexts;
use crate::{config::CanaryConfig, policy_summary};

/// The factor by which the canary's share grows at each step.
const STEP_FACTOR: u32 = 5;
/// The minimum number of extra denials for a rollback. Without it, one denied first request would count as 100%.
const MIN_ADDITIONAL_DENIALS: u64 = 10;

/// The state of a canary. If nodes disagree, the state listed later wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CanaryState {
    /// The old policies apply until an operator starts the canary.
    Waiting,
    /// The new policies apply to a share of callers.
    Running,
    /// The new policies apply to all callers.
    Promoted,
    /// The old policies have been restored.
    RolledBack,
}

/// An operator's command for a canary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CanaryCommand {
    /// Begin with the first step.
    Start,
    /// Apply the new policies to all callers.
    Promote,
    /// Roll all callers back to the old policies.
    Abort,
}

/// Why a canary command was rejected.
#[derive(Debug, thiserror::Error)]
pub enum CanaryError {
    /// The node has no `[policies.canary]`.
    #[error("this node has no canary: add [policies.canary] to the configuration of all nodes")]
    NotConfigured,
    /// There is nothing to roll out.
    #[error(
        "the source has no new policies: change them there first. `tidegate policy canary status` shows errors"
    )]
    NoNewPolicies,
    /// A promoted canary cannot be started.
    #[error("the new policies already apply to all callers")]
    AlreadyPromoted,
}

/// Validated policies and their source text. Excludes client rows from PostgreSQL, which are applied separately.
#[derive(Debug, Clone, Default)]
pub(crate) struct PolicyVersion {
    pub(crate) texts: Arc<PolicyTexts>,
    pub(crate) set: Arc<PolicySet>,
    /// The hash of the policies.
    pub(crate) id: Box<str>,
    /// When they were read from the source, in milliseconds since 1970.
    pub(crate) loaded_at_ms: u64,
}

/// A canary's replicated progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CanaryProgress {
    /// The number of operator commands so far. Each command supersedes all earlier progress.
    round: u32,
    pub(crate) state: CanaryState,
    /// The zero-based step number.
    step: u32,
    /// When the step began, in milliseconds since 1970.
    pub(crate) since_ms: u64,
    /// The cluster-wide counts that triggered an automatic rollback, if any.
    pub(crate) harm: Option<CanaryCounts>,
}

impl CanaryProgress {
    fn rank(&self) -> impl Ord + use<> {
        (self.round, self.state, self.step, Reverse(self.since_ms))
    }

    fn is_same_step(&self, other: &Self) -> bool {
        (self.round, self.state, self.step) == (other.round, other.state, other.step)
    }
}

/// The canary status that a node gossips.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CanaryReport {
    /// The id of the new policies.
    id: String,
    progress: CanaryProgress,
    /// The node's own counts in this step.
    counts: CanaryCounts,
}

/// New policies that are, or were, tried on a share of callers.
#[derive(Debug, Clone)]
pub(crate) struct Canary {
    pub(crate) new: PolicyVersion,
    /// A human-readable summary of the changes.
    pub(crate) changes: Arc<[String]>,
    pub(crate) progress: CanaryProgress,
    /// This node's counts in this step.
    own: CanaryCounts,
    /// The counts of all nodes in this step.
    pub(crate) all: CanaryCounts,
}

impl Canary {
    /// The share of callers in the current or last step, in millionths.
    pub(crate) fn share(&self, config: &CanaryConfig) -> u32 {
        config.share.saturating_mul(STEP_FACTOR.saturating_pow(self.progress.step)).min(SHARE_ALL)
    }

    fn move_to(&mut self, progress: CanaryProgress) {
        if progress.state == CanaryState::Running && !progress.is_same_step(&self.progress) {
            (self.own, self.all) = Default::default();
        }
        self.progress = progress;
    }
}

/// The policies of a node.
#[derive(Debug, Clone)]
pub(crate) struct Rollout {
    /// The policies before the canary. They are kept after its promotion, for a rollback.
    pub(crate) stable: PolicyVersion,
    pub(crate) canary: Option<Canary>,
    /// Whether other nodes have yet to promote `stable`. This happens when a node starts without its cache and has no
    /// older version.
    pub(crate) is_premature: bool,
}

impl Rollout {
    pub(crate) fn new(stable: PolicyVersion) -> Self {
        Self { stable, canary: None, is_premature: false }
    }

    /// Continues a canary after a restart, or begins one.
    pub(super) fn resume(&mut self, new: PolicyVersion, progress: CanaryProgress) {
        let (own, all) = Default::default();
        let changes = policy_summary::outline(&self.stable.set, &new.set).into();
        self.canary = Some(Canary { new, changes, progress, own, all });
    }

    /// Restarts the current step's timer, since the node observed nothing while it was down.
    pub(crate) fn restart_step(&mut self, now_ms: u64) {
        if let Some(canary) = self.running() {
            canary.progress.since_ms = now_ms;
        }
    }

    /// Whether both have the same canary in the same step. Gossip may still correct when that step began.
    pub(crate) fn is_in_step_of(&self, other: &Self) -> bool {
        let both = self.canary.as_ref().zip(other.canary.as_ref());
        both.is_some_and(|(a, b)| a.new.id == b.new.id && a.progress.is_same_step(&b.progress))
    }

    fn running(&mut self) -> Option<&mut Canary> {
        self.canary.as_mut().filter(|canary| canary.progress.state == CanaryState::Running)
    }

    /// The active policies for callers outside a running canary.
    pub(crate) fn current(&self) -> &PolicyVersion {
        match &self.canary {
            Some(canary) if canary.progress.state == CanaryState::Promoted => &canary.new,
            _ => &self.stable,
        }
    }

    /// Returns the version most recently read from the source.
    pub(crate) fn newest(&self) -> &PolicyVersion {
        self.canary.as_ref().map_or(&self.stable, |canary| &canary.new)
    }

    /// Returns the active policy set, before client rows are applied.
    pub(crate) fn in_force(&self, config: Option<&CanaryConfig>) -> PolicySet {
        match self.canary.as_ref().zip(config) {
            Some((canary, config)) if canary.progress.state == CanaryState::Running => {
                self.stable.set.with_canary(&canary.new.set, canary.share(config), &canary.new.id)
            }
            _ => (*self.current().set).clone(),
        }
    }

    /// The billed counts in force that `new` neither keeps nor discards. Those of a canary that it rolls back are exempt.
    pub(crate) fn counts_dropped_by(&self, new: &PolicyVersion) -> Vec<BilledCount> {
        // This node has only the canary's policies. The nodes that have the stable ones guard their counts.
        if self.is_premature {
            return Vec::new();
        }
        let mut counts = self.current().set.billed_counts();
        if let Some(canary) = &self.canary
            && canary.progress.state == CanaryState::Running
            && new.id != self.stable.id
        {
            counts.extend(canary.new.set.billed_counts());
        }
        counts.into_iter().filter(|count| !new.set.accounts_for(count)).collect()
    }

    /// Handles a version read from the source. It takes effect immediately if no canary is configured or if it reverts
    /// to the stable policies.
    pub(crate) fn handle_version(&mut self, new: PolicyVersion, config: Option<&CanaryConfig>) {
        let is_return = self.stable.id == new.id;
        let is_premature = self.is_premature;
        match (&mut self.canary, config) {
            (Some(canary), Some(_)) if canary.new.id == new.id => canary.new = new,
            (_, Some(config)) if !is_return && !is_premature => {
                let state =
                    if config.is_manual { CanaryState::Waiting } else { CanaryState::Running };
                let since_ms = new.loaded_at_ms;
                self.stable = self.current().clone();
                self.resume(new, CanaryProgress { round: 0, state, step: 0, since_ms, harm: None });
            }
            _ => *self = Self { is_premature: is_premature && is_return, ..Self::new(new) },
        }
    }

    /// Applies an operator command, failing if it is invalid in the current state.
    pub(crate) fn handle_command(
        &mut self,
        command: CanaryCommand,
        now_ms: u64,
    ) -> Result<(), CanaryError> {
        let canary = self.canary.as_mut().ok_or(CanaryError::NoNewPolicies)?;
        let before = canary.progress;
        let (state, step) = match (command, before.state) {
            (CanaryCommand::Start, CanaryState::Promoted) => {
                return Err(CanaryError::AlreadyPromoted);
            }
            (CanaryCommand::Start, _) => (CanaryState::Running, 0),
            (CanaryCommand::Promote, _) => (CanaryState::Promoted, before.step),
            (CanaryCommand::Abort, _) => (CanaryState::RolledBack, before.step),
        };
        if state != before.state {
            let round = before.round.saturating_add(1);
            canary.move_to(CanaryProgress { round, state, step, since_ms: now_ms, harm: None });
        }
        Ok(())
    }

    /// Merges local counts since the last tick with peer reports, then rolls back or advances if due.
    pub(crate) fn handle_tick(
        &mut self,
        now_ms: u64,
        counted: CanaryCounts,
        reports: &[CanaryReport],
        config: &CanaryConfig,
    ) {
        let of_stable = reports.iter().filter(|report| *report.id == *self.stable.id);
        if let Some(furthest) =
            of_stable.map(|report| report.progress).max_by_key(CanaryProgress::rank)
        {
            self.is_premature = self.canary.is_none() && furthest.state != CanaryState::Promoted;
        }
        let Some(canary) = &mut self.canary else { return };
        // In `counted`, caller counts are totals for the step, while request counts are deltas.
        canary.own = CanaryCounts { callers: 0, callers_harmed: 0, ..canary.own } + counted;
        let id = canary.new.id.clone();
        let reports = reports.iter().filter(|report| *report.id == *id);
        let furthest =
            reports.clone().map(|report| report.progress).max_by_key(CanaryProgress::rank);
        if let Some(furthest) = furthest.filter(|theirs| theirs.rank() > canary.progress.rank()) {
            canary.move_to(furthest);
        }
        let Some(canary) = self.running() else { return };
        let same_step = reports.filter(|report| report.progress.is_same_step(&canary.progress));
        canary.all = same_step.fold(canary.own, |sum, report| sum + report.counts);

        let next = CanaryProgress { since_ms: now_ms, ..canary.progress };
        if is_harmful(canary.all, config) {
            canary.move_to(CanaryProgress {
                state: CanaryState::RolledBack,
                harm: Some(canary.all),
                ..next
            });
        } else if u128::from(now_ms.saturating_sub(canary.progress.since_ms))
            >= config.step_duration.as_millis()
        {
            canary.move_to(match canary.share(config) {
                SHARE_ALL => CanaryProgress { state: CanaryState::Promoted, ..next },
                _ => CanaryProgress { step: next.step + 1, ..next },
            });
        }
    }

    /// Returns the report to gossip, or `None` if there is no canary.
    pub(crate) fn report(&self) -> Option<CanaryReport> {
        let Canary { new, progress, own, .. } = self.canary.as_ref()?;
        Some(CanaryReport { id: new.id.to_string(), progress: *progress, counts: *own })
    }
}

/// Whether the share of callers with extra denials exceeds `max_denied_increase`.
///
/// Counting callers instead of requests keeps one busy caller from dominating the result.
fn is_harmful(counts: CanaryCounts, config: &CanaryConfig) -> bool {
    // Denials that the change spares other callers do not make up for rejections.
    let additional = counts.denied_new.saturating_sub(counts.denied_old).max(counts.rejected);
    let tolerated = u128::from(counts.callers) * u128::from(config.max_denied_increase);
    additional >= MIN_ADDITIONAL_DENIALS
        && u128::from(counts.callers_harmed) * u128::from(SHARE_ALL) > tolerated
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use CanaryState::{Promoted, RolledBack, Running, Waiting};

    const CONFIG: CanaryConfig = CanaryConfig {
        share: 50_000,
        step_duration: Duration::from_secs(1),
        max_denied_increase: 50_000,
        is_manual: false,
    };

    fn version(quota: u64) -> PolicyVersion {
        let text = format!(
            "[[policy]]\nname = 'p'\nkey = ['user']\nlimit = [{{ name = 'l', quota = {quota}, window = '1h' }}]"
        );
        let set = PolicySet::parse(&text).unwrap();
        PolicyVersion { id: set.hash.clone(), set: set.into(), ..Default::default() }
    }

    /// A node whose source has changed the quota from 100 to 10.
    fn node(config: &CanaryConfig) -> Rollout {
        let mut rollout = Rollout::new(version(100));
        rollout.handle_version(version(10), Some(config));
        rollout
    }

    fn state(rollout: &Rollout) -> (CanaryState, Vec<u64>) {
        let in_force = rollout.in_force(Some(&CONFIG));
        let quotas = in_force.policies.iter().map(|policy| policy.limits[0].quota);
        (rollout.canary.as_ref().unwrap().progress.state, quotas.collect())
    }

    /// Builds counts in which every request has a distinct caller.
    fn counts(requests: u64, denied_old: u64, denied_new: u64) -> CanaryCounts {
        let callers = requests;
        let callers_harmed = denied_new - denied_old;
        CanaryCounts { requests, denied_new, rejected: 0, denied_old, callers, callers_harmed }
    }

    #[test]
    fn rollback_depends_on_callers_not_requests() {
        for (denied_new, callers_harmed, expected) in [(900, 1, Running), (10, 3, RolledBack)] {
            let mut rollout = node(&CONFIG);
            let counted =
                CanaryCounts { callers: 50, callers_harmed, ..counts(1_000, 0, denied_new) };
            rollout.handle_tick(1, counted, &[], &CONFIG);
            rollout.handle_tick(2, counted, &[], &CONFIG);
            assert_eq!(state(&rollout).0, expected);
            assert_eq!(rollout.canary.unwrap().all.callers, 50);
        }
    }

    #[test]
    fn fewer_denials_do_not_offset_rejections() {
        for (rejected, expected) in [(9, Running), (10, RolledBack)] {
            let mut rollout = node(&CONFIG);
            let counted = CanaryCounts { rejected, denied_old: 50, ..counts(100, 0, rejected) };
            rollout.handle_tick(1, counted, &[], &CONFIG);
            assert_eq!(state(&rollout).0, expected);
        }
    }

    #[test]
    fn healthy_canary_is_promoted_and_can_be_aborted() {
        let mut rollout = node(&CONFIG);
        for (second, share) in [(1, 50_000), (2, 250_000), (3, SHARE_ALL)] {
            rollout.handle_tick(second * 1_000 - 1, counts(1_000, 400, 450), &[], &CONFIG);
            assert_eq!(state(&rollout), (Running, vec![100, 10]));
            assert_eq!(rollout.canary.as_ref().unwrap().share(&CONFIG), share);
            rollout.handle_tick(second * 1_000, CanaryCounts::default(), &[], &CONFIG);
        }
        assert_eq!(state(&rollout), (Promoted, vec![10]));
        let mut next = rollout.clone();
        next.handle_version(version(20), Some(&CONFIG));
        assert_eq!(state(&next), (Running, vec![10, 20]));
        rollout.handle_command(CanaryCommand::Abort, 5_000).unwrap();
        assert_eq!(state(&rollout), (RolledBack, vec![100]));
    }

    #[test]
    fn cluster_wide_rollback_outranks_promotion() {
        let mut eu = node(&CONFIG);
        let mut us = node(&CONFIG);
        let mut cut_off = node(&CONFIG);
        eu.handle_tick(1, counts(9, 0, 9), &[], &CONFIG);
        assert_eq!(state(&eu).0, Running);
        us.handle_tick(2, counts(90, 0, 1), &[eu.report().unwrap()], &CONFIG);
        assert_eq!(state(&us), (RolledBack, vec![100]));
        for second in 1..=3 {
            cut_off.handle_tick(second * 1_000, CanaryCounts::default(), &[], &CONFIG);
        }
        assert_eq!(state(&cut_off).0, Promoted);
        cut_off.handle_tick(4_000, CanaryCounts::default(), &[us.report().unwrap()], &CONFIG);
        assert_eq!(state(&cut_off), (RolledBack, vec![100]));
        assert_eq!(cut_off.canary.unwrap().progress.harm, Some(counts(99, 0, 10)));

        // Reloading the same policies does not restart the canary, and reverting ends it.
        us.handle_version(version(10), Some(&CONFIG));
        assert_eq!(state(&us).0, RolledBack);
        us.handle_version(version(100), Some(&CONFIG));
        assert!(us.canary.is_none());
    }

    #[test]
    fn reverting_skips_the_canary() {
        let mut promoted = node(&CONFIG);
        promoted.handle_command(CanaryCommand::Promote, 0).unwrap();
        let mut without_cache = Rollout::new(version(10));
        without_cache.handle_tick(
            1,
            CanaryCounts::default(),
            &[node(&CONFIG).report().unwrap()],
            &CONFIG,
        );
        assert!(without_cache.is_premature);
        for mut rollout in [promoted, without_cache] {
            rollout.handle_version(version(100), Some(&CONFIG));
            assert!(rollout.canary.is_none() && !rollout.is_premature);
            assert_eq!(rollout.current().id, version(100).id);
        }
    }

    #[test]
    fn only_a_rollback_may_drop_the_counts_of_a_canary() {
        let billed = |name: &str| {
            let text = format!(
                "[[policy]]\nname = 'p'\nkey = ['user']\nlabels = ['user']\nlimit = [{{ name = '{name}', quota = 1, window = 'month' }}]"
            );
            let set = PolicySet::parse(&text).unwrap();
            PolicyVersion { id: set.hash.clone(), set: set.into(), ..Default::default() }
        };
        let mut rollout = Rollout::new(version(100));
        rollout.handle_version(billed("a"), Some(&CONFIG));
        let dropped = |rollout: &Rollout| {
            [version(100), billed("b")].map(|new| rollout.counts_dropped_by(&new).len())
        };
        assert_eq!(dropped(&rollout), [0, 1]);
        rollout.handle_command(CanaryCommand::Promote, 0).unwrap();
        assert_eq!(dropped(&rollout), [1, 1]);
        rollout.handle_command(CanaryCommand::Abort, 0).unwrap();
        assert_eq!(dropped(&rollout), [0, 0]);
    }

    #[test]
    fn commands_propagate_to_peers() {
        let config = CanaryConfig { is_manual: true, ..CONFIG };
        let (mut eu, mut us) = (node(&config), node(&config));
        us.handle_tick(9_000, CanaryCounts::default(), &[], &config);
        assert_eq!(state(&us), (Waiting, vec![100]));
        let commands = [
            CanaryCommand::Start,
            CanaryCommand::Abort,
            CanaryCommand::Start,
            CanaryCommand::Promote,
        ];
        for (command, expected) in
            commands.into_iter().zip([Running, RolledBack, Running, Promoted])
        {
            eu.handle_command(command, 9_000).unwrap();
            us.handle_tick(9_000, CanaryCounts::default(), &[eu.report().unwrap()], &config);
            assert_eq!(state(&us).0, expected);
        }
        assert!(eu.handle_command(CanaryCommand::Start, 9_000).is_err());
        assert!(Rollout::new(version(1)).handle_command(CanaryCommand::Start, 0).is_err());
    }
}

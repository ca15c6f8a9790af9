//! Drives a canary: exchanges counts and progress with all other nodes by gossip, and describes it for operators.

use std::{sync::Arc, time::Duration};

use tidegate_core::policy::SHARE_ALL;
use tidegate_limiter::{LimiterControl, telemetry::MetricsSample};
use tidegate_system::{clock, reload_state::run_blocking};
use tracing::{info, warn};

use super::policies::{NodePolicies, version_view};
use crate::{
    api::admin::CanaryView,
    config::{CanaryConfig, PolicyConfig},
    policies::rollout::{Canary, CanaryReport, CanaryState, Rollout},
};

/// How often a canary is evaluated.
const TICK: Duration = Duration::from_millis(250);

/// Evaluates the canary periodically. Returns immediately if none is configured.
pub(super) async fn drive(policies: &Arc<NodePolicies>) {
    let Some(config) = policies.config.canary else { return };
    let mut ticks = clock::ticks(TICK);
    loop {
        ticks.tick().await;
        let policies = Arc::clone(policies);
        run_blocking("evaluating the canary", move || {
            let reports = peer_reports(&policies.control);
            policies.update(|state| {
                let counted = policies.control.limiter().take_canary_counts();
                state.totals = state.totals + counted;
                state.rollout.handle_tick(clock::unix_millis(), counted, &reports, &config);
            });
        })
        .await;
    }
}

fn peer_reports(control: &LimiterControl) -> Vec<CanaryReport> {
    let own = &control.config().id;
    let others =
        control.network().members().into_iter().filter(|member| member.live && member.id != *own);
    others.filter_map(|member| serde_json::from_str(&member.metadata.canary).ok()).collect()
}

/// Gossips this node's counts and progress, if they have changed.
pub(super) fn announce(control: &LimiterControl, rollout: &Rollout) {
    let report = rollout.report().and_then(|report| serde_json::to_string(&report).ok());
    control.network().announce(|metadata| metadata.canary = report.unwrap_or_default());
}

/// Returns the admin API's view of the canary, if any.
pub(super) fn view(rollout: &Rollout, config: &PolicyConfig) -> Option<CanaryView> {
    let (canary, config) = rollout.canary.as_ref().zip(config.canary.as_ref())?;
    Some(CanaryView {
        state: canary.progress.state,
        summary: summary(canary, config),
        new: version_view(&canary.new),
        changes: canary.changes.to_vec(),
        share: f64::from(canary.share(config)) / f64::from(SHARE_ALL),
        counts: canary.progress.harm.unwrap_or(canary.all),
    })
}

fn summary(canary: &Canary, config: &CanaryConfig) -> String {
    let share = percent(canary.share(config).into(), SHARE_ALL.into());
    match (canary.progress.state, canary.progress.harm) {
        (CanaryState::Waiting, _) => "new policies wait for `tidegate policy canary start`".into(),
        (CanaryState::Running, _) => {
            let end =
                canary.progress.since_ms.saturating_add(config.step_duration.as_millis() as u64);
            let left = end.saturating_sub(clock::unix_millis()).div_ceil(1_000);
            format!("new policies apply to {share} of callers, and this step ends in {left} s")
        }
        (CanaryState::Promoted, _) => "the new policies apply to all callers".into(),
        (CanaryState::RolledBack, None) => "an operator has rolled back the new policies".into(),
        (CanaryState::RolledBack, Some(harm)) => format!(
            "the new policies were rolled back at {share} of callers. They denied {} of {} requests, and the old \
             ones would have denied {}. {} of {} callers had more denials, and `max_denied_increase` allows {}{}",
            percent(harm.denied_new, harm.requests),
            harm.requests,
            percent(harm.denied_old, harm.requests),
            harm.callers_harmed,
            harm.callers,
            percent(config.max_denied_increase.into(), SHARE_ALL.into()),
            rejections(harm.rejected),
        ),
    }
}

fn rejections(count: u64) -> String {
    if count == 0 {
        return String::new();
    }
    format!(
        ". The denials include {count} requests that only the new policies reject as invalid: `tidegate policy plan` \
         shows what they need"
    )
}

/// `12.5 %`, with two decimals at most.
fn percent(part: u64, whole: u64) -> String {
    format!("{} %", (1e4 * part as f64 / whole.max(1) as f64).round() / 100.0)
}

/// Returns a warning if the source still contains rolled-back policies.
pub(super) fn rollback_problem(rollout: &Rollout, config: &PolicyConfig) -> Option<String> {
    let canary = view(rollout, config).filter(|canary| canary.state == CanaryState::RolledBack)?;
    Some(format!(
        "{}. The source still has them: revert it before a node starts without its cache",
        canary.summary
    ))
}

/// Logs each new state and step.
pub(super) fn log_change(before: &Rollout, now: &Rollout, config: &PolicyConfig) {
    let stage = |rollout: &Rollout| {
        let canary = rollout.canary.as_ref()?;
        Some((canary.new.id.clone(), canary.progress.state, canary.share(config.canary.as_ref()?)))
    };
    let Some(canary) = view(now, config).filter(|_| stage(before) != stage(now)) else { return };
    let changes = canary.changes.iter().map(|line| line.trim()).collect::<Vec<_>>().join("; ");
    match canary.state {
        CanaryState::RolledBack => warn!(%changes, "canary: {}", canary.summary),
        _ => info!(%changes, "canary: {}", canary.summary),
    }
}

/// Adds the policy source and canary metrics.
pub(super) fn add_metrics(policies: Option<&NodePolicies>, out: &mut MetricsSample) {
    let state = policies.map(NodePolicies::state);
    let counts = state.as_ref().map(|state| state.totals).unwrap_or_default();
    let results = |policies, denied| {
        let with = |result| [("policies", policies), ("result", result)];
        [(with("allowed"), counts.requests - denied), (with("denied"), denied)]
    };
    out.counters(
        "tidegate_canary_requests",
        "Requests affected by a canary, by their result under the new and old policies",
        results("old", counts.denied_old).into_iter().chain(results("new", counts.denied_new)),
    );
    let Some((policies, state)) = policies.zip(state) else { return };
    out.gauges(
        "tidegate_policy_source_up",
        "Whether the policy source responded to the last read (1) or not (0)",
        [([("source", &*policies.config.source.to_string())], state.outage.is_none())],
    );
    out.gauge(
        "tidegate_policy_rows_ignored",
        "Client table rows that are ignored because they are invalid",
        state.ignored_rows.count,
    );
    let canary = view(&state.rollout, &policies.config);
    let share_in =
        |state| canary.as_ref().filter(|canary| canary.state == state).map(|canary| canary.share);
    out.gauge(
        "tidegate_canary_share",
        "Share of callers in the running canary, from 0 to 1",
        share_in(CanaryState::Running).unwrap_or(0.0),
    );
    out.gauge(
        "tidegate_canary_rolled_back",
        "Whether the source has policies that were rolled back (1) or not (0)",
        share_in(CanaryState::RolledBack).is_some(),
    );
}

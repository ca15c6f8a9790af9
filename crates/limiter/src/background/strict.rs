//! Explains and logs why `strict` limits are unavailable, and how each recovery ended.

use std::time::Duration;

use tidegate_core::{
    engine::EngineStatus, ids::RegionNumber, policy::Limit, store::RECOVERY_TIMEOUT,
};
use tracing::{info, warn};

use super::regions::as_setting;
use crate::service::Limiter;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An outage of `strict` limits, with its explanation for operators.
#[derive(PartialEq, Eq)]
pub(crate) enum StrictOutage {
    /// Ends without intervention.
    Recovering(String),
    /// Persists until an operator corrects a clock or the region list.
    Suspended(String),
}

/// Why `strict` limits deny requests that are within their quota. An unreachable store is reported separately.
pub(crate) fn outage(limiter: &Limiter, status: &EngineStatus) -> Option<StrictOutage> {
    if !has_strict_limits(limiter) || !limiter.store().is_reachable() {
        return None;
    }
    if let Some(cause) = suspension_cause(limiter, status) {
        let text = format!("`strict` limits deny all requests {cause}");
        return Some(StrictOutage::Suspended(text));
    }

    (!status.recovery.is_serving()).then(|| {
        StrictOutage::Recovering(format!(
            "`strict` limits are paused for up to {} s while the store recovers its counts; waiting for {}",
            RECOVERY_TIMEOUT.as_secs_ceil(),
            awaited(status)
        ))
    })
}

pub(super) fn has_strict_limits(limiter: &Limiter) -> bool {
    limiter.policies().with_domains().flat_map(|policy| &policy.limits).any(Limit::is_strict)
}

/// The cause of a suspension and its fix, as the end of a sentence.
fn suspension_cause(limiter: &Limiter, status: &EngineStatus) -> Option<String> {
    let region = &limiter.engine().incarnation().id.region;
    let regions = &status.config.regions;
    if !regions.takes_part(RegionNumber::of(region)) {
        return Some(format!(
            "because region {region} is not among the regions that share them, {}: run `tidegate cluster regions \
             --add {region}`",
            as_setting(regions)
        ));
    }

    if let Some(node) = status.config.otherwise.first() {
        let fix = if status.config.is_stored {
            "their stores were initialized separately. Stop the region that is wrong, and restart it with an empty store"
        } else {
            "give both the same `cluster.regions`"
        };
        return Some(format!(
            "because {node} has other regions or weights than this node's {}: {fix}",
            as_setting(regions)
        ));
    }

    if status.strict_suspended {
        let cause = if status.clock.alarm {
            "because the clock of this region's store is off (`cluster.max_clock_skew`): synchronize it with NTP"
        } else {
            "until this node has verified its clock and the region weights"
        };
        return Some(cause.to_owned());
    }

    (!regions.has_now(RegionNumber::of(region))).then(|| {
        format!("in new windows, because region {region} was removed: send its requests to other regions")
    })
}

/// Lists the nodes and regions whose counts recovery still needs.
fn awaited(status: &EngineStatus) -> String {
    let recovery = &status.recovery;
    let nodes = recovery.awaited_nodes.iter().map(|node| format!("node {node}"));
    let regions = status
        .config
        .regions
        .names()
        .filter(|name| recovery.awaited_regions.contains(&RegionNumber::of(name)))
        .map(|name| format!("region {name}"));

    let names: Vec<_> = nodes.chain(regions).collect();
    if names.is_empty() { "this node".to_owned() } else { names.join(", ") }
}

/// Logs when `strict` limits stop and resume. Never returns.
pub(crate) async fn watch(limiter: &Limiter) {
    let mut log = AvailabilityLog::default();
    let mut ticks = tidegate_system::clock::ticks(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        if limiter.has_started() && limiter.store().is_reachable() && has_strict_limits(limiter) {
            let status = limiter.status();
            log.update_timeout(&status);
            log.update_outage(outage(limiter, &status));
        }
    }
}

/// The state that was last logged.
#[derive(Default)]
struct AvailabilityLog {
    outage: Option<StrictOutage>,
    is_incomplete: bool,
}

impl AvailabilityLog {
    fn update_timeout(&mut self, status: &EngineStatus) {
        if status.recovery.incomplete > 0 && !self.is_incomplete {
            self.is_incomplete = true;
            warn!(
                missing = awaited(status),
                "recovery timed out: `strict` limits resume, and lost usage can be spent again until the missing \
                 counts arrive"
            );
        } else if self.is_incomplete && status.recovery.incomplete == 0 {
            self.is_incomplete = false;
            // Otherwise a new recovery has replaced the incomplete one.
            if status.recovery.is_serving() {
                info!("recovery is complete: the missing counts have arrived");
            }
        }
    }

    fn update_outage(&mut self, outage: Option<StrictOutage>) {
        if outage == self.outage {
            return;
        }
        match &outage {
            // Every new cluster starts with a recovery. A real loss has its own warning.
            Some(StrictOutage::Recovering(text)) => info!("{text}"),
            Some(StrictOutage::Suspended(text)) => warn!("{text}"),
            None => info!("`strict` limits admit requests again"),
        }
        self.outage = outage;
    }
}

/// A warning while `strict` limits serve from a store whose recovery has timed out.
pub(crate) fn incomplete_recovery(limiter: &Limiter) -> Option<String> {
    let status = limiter.status();
    (status.recovery.incomplete > 0 && has_strict_limits(limiter)).then(|| {
        format!(
            "recovery timed out, so lost `strict` usage can be spent again: restore the connection to {}",
            awaited(&status)
        )
    })
}

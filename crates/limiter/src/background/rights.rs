//! Reports whether this node may spend by `strict` and `bounded` limits, which are bounded counters (escrow), and why
//! not.

use std::{collections::BTreeSet, time::Duration};

use tidegate_core::{
    engine::{EngineStatus, RosterStatus},
    ids::RegionNumber,
};
use tidegate_store::{Store, UnsafeForRights};
use tokio::time;
use tracing::{info, warn};

use super::regions::as_setting;
use crate::{config::LimiterConfig, service::Limiter};

/// The remedy for a server whose settings cannot be changed or verified.
pub const OR_ASSUME_TRUST: &str = "If you cannot change that, set `store.trust = \"assumed\"`. These limits \
    then work, but an eviction or a failover can make them go over";

/// A shorter closure is not worth a line in the log.
const WARN_AFTER: Duration = Duration::from_secs(1);

/// Parts of the store in which this node may not spend rights now, or not in running windows.
pub(crate) fn closed_parts(roster: &RosterStatus) -> usize {
    roster.closed.max(roster.not_admitted)
}

/// Why `strict` and `bounded` limits refuse requests that they have room for, if they do.
pub(crate) fn reason(
    limiter: &Limiter,
    config: &LimiterConfig,
    status: &EngineStatus,
) -> Option<String> {
    const LIMITS: &str = "`strict` and `bounded` limits refuse all requests";
    let engine = limiter.engine();
    let policies = limiter.policies();
    let has_rights = policies.with_domains().flat_map(|p| &p.limits).any(|l| l.has_rights());
    if !has_rights || !limiter.store().is_reachable() {
        return None;
    }
    let (region, regions) = (&engine.session().id.region, &status.config.regions);
    if !regions.takes_part(RegionNumber::of(region)) {
        return Some(format!(
            "{LIMITS}, because region {region} is not among the regions that share them, {}: run `tidegate cluster \
             regions --add {region}`",
            as_setting(regions)
        ));
    }
    if let Some(node) = status.config.otherwise.first() {
        let remedy = if status.config.is_stored {
            "their stores began apart. Stop the region that is wrong, and start it again with an empty store"
        } else {
            "give both the same `cluster.regions`"
        };
        return Some(format!(
            "{LIMITS}, because {node} has other regions or weights than this node's {}: {remedy}",
            as_setting(regions)
        ));
    }
    if status.rights_suspended {
        let unsafe_for_rights =
            limiter.store().unsafe_for_rights().filter(|_| !config.store.is_trust_assumed());
        let why = match unsafe_for_rights {
            _ if status.clock.alarm => {
                "the clock of this region's store is off (`cluster.clock_error`)".to_owned()
            }
            Some(why @ UnsafeForRights::NotChecked) => why.to_string(),
            Some(why) => format!("{why}. {OR_ASSUME_TRUST}"),
            None => "see the log for the reason, and `tidegate_rights_suspended`".to_owned(),
        };
        return Some(format!("{LIMITS}: {why}"));
    }
    if !regions.has_now(RegionNumber::of(region)) {
        return Some(format!(
            "{LIMITS} in new windows, because region {region} was removed: send its requests to other regions"
        ));
    }
    let status = &status.roster;
    if status.waits_for_regions {
        let peers = engine.peers(limiter.clock().now());
        let answered =
            peers.iter().filter(|peer| peer.answered).map(|peer| &peer.session.id.region);
        let answered: BTreeSet<_> = answered.chain([region]).collect();
        let missing = regions.present_names().filter(|region| !answered.contains(region));
        let missing: Vec<_> = missing.map(ToString::to_string).collect();
        if !missing.is_empty() {
            return Some(format!(
                "{LIMITS} until each region of `cluster.regions` has answered once, or a running node of this \
                 region has admitted this one, which takes a second; missing: {}",
                missing.join(", ")
            ));
        }
    }
    if status.not_admitted > 0 {
        return Some(format!(
            "{LIMITS} until the region's store has admitted this node. That takes seconds, or \
             `cluster.reclaim_after` (30 s by default) if all earlier nodes were killed. If it lasts longer, the nodes of \
             this region cannot reach each other: check their certificates, and UDP between them"
        ));
    }
    if !engine.membership().has_closed_windows(&policies, limiter.clock().now()) {
        return None;
    }
    let waits = match status.awaited.len() {
        0 => "no node is left that can restore them".to_owned(),
        1 => "a node that may have admitted requests is missing or has restarted".to_owned(),
        awaited => {
            format!("{awaited} nodes that may have admitted requests are missing or have restarted")
        }
    };
    if status.lost > 0 && config.cluster.as_ref().is_some_and(|cluster| cluster.opens_unproven) {
        return Some(format!(
            "{LIMITS} for `cluster.reclaim_after`, because the store has lost its counts and {waits}. They then open \
             by themselves, and may be exceeded"
        ));
    }
    if status.lost > 0 {
        return Some(format!(
            "{LIMITS} until their windows end, because the store has lost its counts and {waits}. `tidegate cluster \
             open --region {region} --url http://LISTEN.ADMIN` opens them now, but the limits may then be exceeded"
        ));
    }
    (status.closed > 0).then(|| {
        format!(
            "{LIMITS} until this region's nodes have restored the counts that its store has lost"
        )
    })
}

/// Logs when `strict` and `bounded` limits close and open. Never returns.
pub(crate) async fn watch(limiter: &Limiter, config: &LimiterConfig) {
    let mut logged = None;
    loop {
        time::sleep(WARN_AFTER).await;
        let status = limiter.has_started().then(|| limiter.status());
        let reason = status.and_then(|status| reason(limiter, config, &status));
        if reason != logged {
            match &reason {
                Some(reason) => warn!("{reason}"),
                None => info!("`strict` and `bounded` limits admit requests again"),
            }
            logged = reason;
        }
    }
}

/// Suspends `strict` and `bounded` limits while the store's settings would break their guarantee, unless the operator
/// accepts that.
pub(crate) async fn suspend_if_unsafe(limiter: &Limiter, config: &LimiterConfig) {
    let Store::Redis(redis) = &**limiter.store() else { return };
    if config.store.is_trust_assumed() {
        return;
    }
    let mut unsafe_for_rights = redis.unsafe_for_rights();
    loop {
        limiter.engine().rights().suspend(unsafe_for_rights.borrow_and_update().is_some());
        if unsafe_for_rights.changed().await.is_err() {
            return;
        }
    }
}

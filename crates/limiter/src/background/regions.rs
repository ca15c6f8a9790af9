//! Monitors changes of the regions: logs how far this region and the others have adopted a configuration.

use std::time::Duration;

use tidegate_core::{
    engine::ConfigStatus,
    ids::{ConfigEpoch, RegionName, RegionNumber},
};
use tracing::{info, warn};

use crate::service::Limiter;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Never returns.
pub(crate) async fn watch(limiter: &Limiter, regions: &[RegionName]) {
    let mut known = None;
    let mut every = tidegate_system::clock::ticks(LOOK_EVERY);
    loop {
        every.tick().await;
        let status = limiter.status().config;
        if known.as_ref() != Some(&status) {
            log_change(regions, &status, known.as_ref());
            known = Some(status);
        }
    }
}

/// Logs the changes that matter to operators.
fn log_change(regions: &[RegionName], now: &ConfigStatus, before: Option<&ConfigStatus>) {
    let acting = now.acting.0;
    let adopted = now.own.map_or(ConfigEpoch(0), |own| own.epoch);
    for node in &now.otherwise {
        if before.is_none_or(|before| !before.otherwise.contains(node)) {
            warn!(
                %node,
                config_epoch = acting,
                "a node has different regions or weights, or another cluster.config_effective, with the same \
                 cluster.config_epoch, or its region is in cluster.regions_gone: `strict` and `bounded` limits are \
                 closed until the settings of both nodes agree"
            );
        }
    }
    if adopted > now.configured {
        warn!(
            config_epoch = now.configured.0,
            adopted = adopted.0,
            "the regions in this node's configuration are older than its store's, so `strict` and `bounded` limits \
             are closed on this node: give it the configuration of the other nodes"
        );
    }
    if now.acting == ConfigEpoch(0) {
        return;
    }
    if now.agreed {
        if before.is_none_or(|before| !before.agreed || before.acting != now.acting) {
            info!(config_epoch = acting, "all regions have adopted the same regions and weights");
        }
    } else {
        let missing = regions.iter().filter(|name| now.missing.contains(&RegionNumber::of(name)));
        let missing = missing.map(RegionName::as_str).collect::<Vec<_>>().join(", ");
        info!(
            config_epoch = acting,
            missing, "some regions have not adopted the new regions and weights yet"
        );
    }
}

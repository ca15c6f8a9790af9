//! Logs the progress of region reconfigurations and passes them on to gossip.

use std::time::Duration;

use tidegate_core::{
    engine::ConfigStatus,
    ids::{ConfigEpoch, RegionNumber},
    region_weights::Regions,
};
use tracing::info;

use crate::{config::LimiterConfig, network::ClusterNetwork, service::Limiter};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Never returns.
pub(crate) async fn watch(limiter: &Limiter, config: &LimiterConfig, network: &ClusterNetwork) {
    let (Some(in_settings), Some(membership)) = (config.regions(), network.membership()) else {
        return;
    };
    let mut known = limiter.engine().weights().config_status();
    let mut every = tidegate_system::clock::ticks(POLL_INTERVAL);
    let mut logged = in_settings.weights().clone();
    loop {
        every.tick().await;
        let status = limiter.engine().weights().config_status();
        if *status.regions.weights() != logged {
            logged = status.regions.weights().clone();
            info!("the regions are {}", as_setting(&status.regions));
        }
        membership.set_regions(Regions::clone(&status.regions));
        log_progress(&status, &known);
        known = status;
    }
}

/// Formats the current regions in the syntax of `cluster.regions`.
pub(crate) fn as_setting(regions: &Regions) -> String {
    let entry = |name| format!("\"{name}\" = {}", regions.weight(RegionNumber::of(name)));
    format!("{{ {} }}", regions.present_names().map(entry).collect::<Vec<_>>().join(", "))
}

fn log_progress(now: &ConfigStatus, before: &ConfigStatus) {
    let epoch = now.regions.epoch();
    let has_changed = (epoch, &now.missing) != (before.regions.epoch(), &before.missing);
    if epoch == ConfigEpoch(0) || !has_changed {
        return;
    }
    if now.agreed {
        info!(config_epoch = epoch.0, "all regions have adopted the same regions and weights");
    } else {
        let missing =
            now.regions.names().filter(|name| now.missing.contains(&RegionNumber::of(name)));
        let missing = missing.map(ToString::to_string).collect::<Vec<_>>().join(", ");
        info!(
            config_epoch = epoch.0,
            missing, "some regions have not adopted the new regions and weights yet"
        );
    }
}

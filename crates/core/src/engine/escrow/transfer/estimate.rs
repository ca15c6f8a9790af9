//! Estimates each region's unspent units and demand as of now, from entries that are slightly out of date.

use alloc::vec::Vec;

use super::balances::{Balance, seconds};
use crate::{
    engine::escrow::ledger::Ledger,
    forecast::{Forecast, RegionLink},
    ids::RegionNumber,
    time::{ClusterTime, Micros},
};

/// Fewer recent requests than this are too few to measure a rate.
const MIN_REQUESTS_FOR_RATE: f64 = 8.0;
/// The recent demand, in units, below which a region is idle. One request decays to this within seconds.
const MIN_ACTIVE_DEMAND: f64 = 0.2;

/// Selects the regions to consider as givers.
#[derive(Clone, Copy)]
pub(super) enum Reach {
    /// Regions that responded within the last few gossip periods.
    Certain,
    /// Also regions that were silent because there was nothing to send.
    Likely,
}

impl Ledger<'_> {
    /// The local region's balance. Only hot keys have a `forecast`; without one, all rates are zero.
    pub(super) fn local_balance(&self, forecast: Option<&Forecast>) -> Balance {
        let region = RegionNumber::LOCAL;
        let rate = self.rate(forecast, region, self.peers.cluster);
        Balance { region, unspent: self.unspent(region) as f64, rate, delay: Micros::ZERO }
    }

    /// The balances of the regions that can transfer. `is_optimistic` assumes that they have spent nothing since their
    /// last report.
    pub(super) fn remote_balances(
        &self,
        forecast: Option<&Forecast>,
        reach: Reach,
        is_optimistic: bool,
    ) -> Vec<Balance> {
        let cluster = self.peers.cluster;
        let elapsed = cluster.since(self.window.start(self.record.window_id));

        let links = self.links().filter(|link| match reach {
            Reach::Certain => link.is_in_touch(self.peers.now),
            Reach::Likely => link.is_reachable(self.peers.now),
        });
        let balances = links.map(|link| {
            let age = self.report_age(link);
            let rate = self.rate(forecast, link.region, cluster - age);
            let spent_since = if is_optimistic { 0.0 } else { rate * seconds(age.min(elapsed)) };
            let unspent = (self.unspent(link.region) as f64 - spent_since).max(0.0);
            Balance { region: link.region, unspent, rate, delay: link.delay }
        });
        balances.collect()
    }

    fn report_age(&self, link: &RegionLink) -> Micros {
        let entries = self.entries.of(self.record.window_id);
        let stamps = entries.filter(|entry| entry.region == link.region).map(|entry| entry.at);
        // An entry that is older than the replication lag is still accurate: any change would have arrived.
        self.peers.cluster.since(stamps.max().unwrap_or_default()).min(link.max_lag())
    }

    /// A region's demand in units per second.
    fn rate(&self, forecast: Option<&Forecast>, region: RegionNumber, as_of: ClusterTime) -> f64 {
        let Some(forecast) = forecast else { return 0.0 };
        let demand = forecast.demand_in(region, as_of);
        if demand.recent < MIN_ACTIVE_DEMAND {
            // Any rate above zero would make the region keep its last unit.
            return 0.0;
        }
        if demand.recent >= MIN_REQUESTS_FOR_RATE * forecast.unit() as f64 {
            return demand.per_second;
        }

        // A few requests in quick succession exaggerate the rate, so cap it at the average over two windows.
        let previous = self.record.window_id.previous();
        let entries = self.entries.of(previous).chain(self.entries.of(self.record.window_id));
        let of_region = entries.filter(|entry| entry.region == region);
        let used: f64 = of_region.map(|entry| entry.counts.used as f64).sum();
        let elapsed = self.peers.cluster.since(self.window.start(previous));
        demand.per_second.min(used / seconds(elapsed.max(Micros(1))))
    }
}

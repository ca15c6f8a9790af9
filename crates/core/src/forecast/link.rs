//! The health of a node's link to another region.

use crate::{
    ids::RegionNumber,
    time::{Micros, MonoTime},
};

/// A node's link to another region, as replication knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RegionLink {
    pub(crate) region: RegionNumber,
    /// When the region's newest frame was sent, in local time.
    pub(crate) as_of: MonoTime,
    /// One-way delay of its frames.
    pub(crate) delay: Micros,
    /// The gossip period.
    pub(crate) gossip_interval: Micros,
    /// Send time of our newest frame that the region has received, if any.
    pub(crate) echoed: Option<MonoTime>,
    /// Since when changes have gone unacknowledged, or `None` if all are acknowledged.
    pub(crate) unanswered: Option<MonoTime>,
    /// Whether transfer requests can reach it. They are not relayed.
    pub(crate) accepts_requests: bool,
}

impl RegionLink {
    /// Returns the maximum age of the region's counts in the local store while the link is healthy.
    pub(crate) fn max_lag(&self) -> Micros {
        self.delay + self.gossip_interval.times(3).divided_by(2) + Micros::from_millis(10)
    }

    /// How long an acknowledgement may take.
    fn max_wait(&self) -> Micros {
        self.gossip_interval.times(4) + Micros(self.delay.0 * 26 / 10) + Micros::from_millis(60)
    }

    /// Whether frames have arrived in both directions within the last gossip periods.
    pub(crate) fn is_in_touch(&self, now: MonoTime) -> bool {
        let is_received = now.since(self.as_of)
            <= self.gossip_interval.times(3) + self.delay + Micros::from_millis(50);
        is_received && self.echoed.is_some_and(|echoed| now.since(echoed) <= self.max_wait())
    }

    /// Whether the region is reachable. Allows for idle links, which carry only one frame per second each way.
    pub(crate) fn is_reachable(&self, now: MonoTime) -> bool {
        let within = |at: MonoTime, millis| {
            now.since(at) <= self.delay.times(3) + Micros::from_millis(millis)
        };
        within(self.as_of, 1_500)
            && self.echoed.is_some_and(|echoed| within(echoed, 2_500))
            && self.unanswered.is_none_or(|since| now.since(since) <= self.max_wait())
    }
}

//! Tracks peers' clock reports: each region's store clock and the siblings' cluster time.

use alloc::{collections::BTreeMap, vec::Vec};

use crate::{
    clock::{ClockSnapshot, Estimate, MAX_TIME},
    ids::RegionNumber,
    memory,
    time::{ClusterTime, Micros, MonoTime},
};

/// Frame timestamps and echo delays are rounded to 100 µs, so the true round trip may exceed the measured one by this
/// much.
const ROUNDING: Micros = Micros::new(200);
/// Interval between updates when there are no new readings, so that old estimates expire.
const REVIEW_INTERVAL: Micros = Micros::from_secs(10);

/// An update about the other nodes' clocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClockUpdate {
    /// Every other region's store clock minus monotonic time, in µs.
    pub(crate) others: Vec<i64>,
    /// The latest cluster time reported by a sibling whose clock can no longer be set back.
    pub(crate) sibling: Option<ClusterTime>,
    /// Like `sibling`, but reported by another region and expressed as an offset from monotonic time, in µs.
    pub(crate) furthest: Option<i64>,
}

/// Estimates of the other regions' store clocks. There is one per region, since its nodes share a store, so the size is
/// bounded by the number of outboxes.
#[derive(Debug, Default)]
pub(super) struct RegionClocks {
    regions: BTreeMap<RegionNumber, Estimate>,
    sibling: Option<ClusterTime>,
    /// The maximum of all reports.
    furthest: Option<i64>,
    /// When the next update is due.
    due: MonoTime,
}

impl RegionClocks {
    /// Handles a reading that has just arrived from a node of another `region`, or from a sibling. `trip` is the round
    /// trip that the same frame measured.
    pub(super) fn handle_reading(
        &mut self,
        now: MonoTime,
        region: Option<RegionNumber>,
        reading: &ClockSnapshot,
        trip: Option<Micros>,
    ) {
        let Some(region) = region else {
            // Don't add a guess for the transit time: siblings would keep pushing each other ahead.
            if reading.settled {
                self.sibling = self.sibling.max(Some(reading.cluster));
                self.due = now;
            }
            return;
        };
        if reading.settled && reading.cluster.0 < MAX_TIME {
            // The peer's clock has advanced since this reading, so this offset is a lower bound.
            let offset = reading.cluster.0 as i64 - now.0 as i64;
            if self.furthest.is_none_or(|furthest| furthest < offset) {
                self.furthest = Some(offset);
                self.due = now;
            }
        }
        let (Some(trip), Some((shows, error))) = (trip, reading.store) else { return };
        // The one-way delay is at least zero, and at most the whole round trip.
        let way = trip + ROUNDING;
        let earliest = shows - error;
        let latest = shows + error + way;
        let Some(new) = Estimate::new(now - way, now, earliest.0, latest.0) else { return };
        self.regions.entry(region).and_modify(|known| known.update(new)).or_insert(new);
        self.due = now;
    }

    pub(super) fn memory_bytes(&self) -> usize {
        memory::of_tree(&self.regions)
    }

    /// The next update, if one is due.
    pub(super) fn poll(&mut self, now: MonoTime) -> Option<ClockUpdate> {
        if now < self.due {
            return None;
        }
        self.due = now + REVIEW_INTERVAL;
        self.regions.retain(|_, estimate| !estimate.is_old(now));
        let others = self.regions.values().map(Estimate::offset).collect();
        Some(ClockUpdate { others, sibling: self.sibling.take(), furthest: self.furthest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::StoreTime;
    use alloc::vec;

    const US: Option<RegionNumber> = Some(RegionNumber(1));

    fn reading(shows: u64) -> ClockSnapshot {
        let store = Some((StoreTime(shows), Micros(100)));
        ClockSnapshot { cluster: ClusterTime(7), settled: true, store }
    }

    #[test]
    fn readings_from_one_region_narrow_one_estimate() {
        let mut clocks = RegionClocks::default();
        let now = MonoTime(10_000_000);
        clocks.handle_reading(now, US, &reading(50_000_000), Some(Micros::from_millis(80)));
        assert_eq!(clocks.poll(now).map(|news| news.others), Some(vec![40_040_100]));
        assert_eq!(clocks.poll(now), None, "told once");
        clocks.handle_reading(now, US, &reading(50_042_000), Some(Micros::from_millis(2)));
        assert_eq!(clocks.poll(now).map(|news| news.others), Some(vec![40_043_100]));
        assert_eq!(
            clocks.poll(now + REVIEW_INTERVAL).map(|news| news.others),
            Some(vec![40_043_100])
        );
        let later = now + Micros::from_secs(3_601);
        assert_eq!(clocks.poll(later).map(|news| news.others), Some(vec![]), "old");
    }

    #[test]
    fn ignores_invalid_or_unmeasurable_readings() {
        let mut clocks = RegionClocks::default();
        let now = MonoTime(10_000_000);
        clocks.handle_reading(now, US, &reading(50_000_000), None);
        clocks.handle_reading(now, US, &reading(u64::MAX), Some(Micros::ZERO));
        clocks.handle_reading(
            now,
            US,
            &ClockSnapshot { store: None, ..reading(0) },
            Some(Micros::ZERO),
        );
        let news = clocks.poll(now).expect("due at the start");
        assert!(news.others.is_empty());
    }

    #[test]
    fn tracks_the_latest_settled_remote_time() {
        let mut clocks = RegionClocks::default();
        let at = |cluster: u64, settled| ClockSnapshot {
            cluster: ClusterTime(cluster),
            settled,
            store: None,
        };
        let furthest =
            |clocks: &mut RegionClocks, now| clocks.poll(now).and_then(|news| news.furthest);
        clocks.handle_reading(MonoTime(100), US, &at(5_000, true), None);
        clocks.handle_reading(MonoTime(100), US, &at(9_000, false), None);
        clocks.handle_reading(MonoTime(100), US, &at(u64::MAX, true), None);
        clocks.handle_reading(MonoTime(100), None, &at(9_000, true), None);
        assert_eq!(furthest(&mut clocks, MonoTime(100)), Some(4_900));
        // A clock that is slewing back, or a delayed reading, does not change the maximum.
        clocks.handle_reading(MonoTime(1_000), Some(RegionNumber(2)), &at(5_500, true), None);
        assert_eq!(furthest(&mut clocks, MonoTime(1_000) + REVIEW_INTERVAL), Some(4_900));
    }

    #[test]
    fn follows_only_settled_siblings() {
        let mut clocks = RegionClocks::default();
        let guess = ClockSnapshot { settled: false, cluster: ClusterTime(9), ..reading(5) };
        clocks.handle_reading(MonoTime(0), None, &guess, None);
        clocks.handle_reading(MonoTime(0), None, &reading(5), None);
        let news = clocks.poll(MonoTime(0)).expect("something new");
        assert_eq!(
            news,
            ClockUpdate { others: vec![], sibling: Some(ClusterTime(7)), furthest: None }
        );
    }
}

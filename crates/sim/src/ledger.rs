//! Tracks the units admitted per window by the regions and by the central limiter, and each region's admission rate.

use std::ops::Range;

use hdrhistogram::Histogram;
use serde::Serialize;
use tidegate_core::time::{ClusterTime, Micros, Window, WindowId};

use crate::{
    checker::Charge,
    meter::{IdealMeter, MeterKind, ROUNDING},
    queue::SimTime,
    scenario::RunSchedule,
    subjects::{CountedKey, Subjects},
};

/// The maximum number of `(key, window)` pairs measured, which bounds a run's memory.
pub const MAX_CELLS: u64 = 8_000_000;

#[derive(Debug, Clone, Copy, Default)]
struct WindowAdmissions {
    /// Unlike `admitted`, this is not reduced by refunds.
    charged: u64,
    admitted: u64,
    central: u64,
    /// The most by which a meter exceeded its capacity.
    peak: u64,
}

/// Mean and worst window, in percent.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct Deviation {
    /// The mean over all measured windows.
    pub mean_pct: f64,
    /// The value in the worst window.
    pub worst_pct: f64,
}

/// Deviation from the limit, and from the central limiter.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Accuracy {
    /// Over-admission, as a percentage of the quota.
    pub over: Deviation,
    /// Under-admission, as a percentage of what the central limiter admitted.
    pub under: Deviation,
    /// Units charged, before refunds.
    pub charged: u64,
    /// Windows measured.
    pub windows: u64,
    /// Measured windows that the run covers only partially.
    pub cut_off: u64,
}

/// The time from a request's arrival to its final response, including the store call and retries.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct ResponseLatency {
    /// The median.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
    /// The longest.
    pub max_ms: f64,
}

/// Too many windows to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the run would measure {0} windows across all keys, but the maximum is {MAX_CELLS}; use fewer callers, or fewer or longer windows"
)]
pub struct TooManyWindowsError(u64);

/// A region's requests while measuring.
#[derive(Debug, Clone, Copy, Default)]
struct RegionAdmissions {
    offered: u64,
    admitted: u64,
}

/// Admissions by key and window.
#[derive(Debug)]
pub(crate) struct AdmissionLedger {
    /// By key.
    rows: Vec<LedgerRow>,
    cells: Vec<WindowAdmissions>,
    served: Vec<RegionAdmissions>,
    /// By key: the admissions of all regions in one meter.
    meters: Vec<IdealMeter>,
    /// Time from arrival to final response, in µs.
    latency: Histogram<u64>,
    /// The start of the measured period, inclusive.
    from: SimTime,
    /// The end of the measured period, exclusive.
    to: SimTime,
}

/// The windows of a limit that are measured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MeasuredWindows {
    pub(crate) first: WindowId,
    pub(crate) count: u64,
    /// Whether the run covers these windows only in part.
    cut_off: bool,
}

/// The cells of one key.
#[derive(Debug)]
struct LedgerRow {
    /// The windows that means are taken over.
    measured: MeasuredWindows,
    /// All windows that overlap the measured time. A quota can be exceeded in a partial one too.
    tracked: Range<u64>,
    first_cell: usize,
}

impl MeasuredWindows {
    const fn ids(self) -> Range<u64> {
        self.first.0..self.first.0 + self.count
    }
}

/// Returns the windows that lie entirely within the measured period.
///
/// If there are none, as with a monthly window in a one-minute run, returns the overlapping ones. Exceeding the quota
/// in part of a window also exceeds it in the whole.
pub(crate) fn measured_windows(window: Window, schedule: &RunSchedule) -> MeasuredWindows {
    let from = schedule.cluster_time(schedule.measured_from);
    let to = schedule.cluster_time(schedule.measured_to);
    let at_start = window.id_at(from);
    let first = if window.start(at_start) == from { at_start } else { at_start.next() };
    let at_end = window.id_at(to);
    let whole = at_end.0.saturating_sub(first.0);
    if whole > 0 {
        return MeasuredWindows { first, count: whole, cut_off: false };
    }
    let ends_with_window = window.start(at_end) == to;
    let count = at_end.0 - at_start.0 + u64::from(!ends_with_window);
    MeasuredWindows { first: at_start, count, cut_off: true }
}

impl AdmissionLedger {
    /// An empty ledger for all keys of a run.
    pub(crate) fn new(
        subjects: &Subjects,
        regions: usize,
        schedule: &RunSchedule,
    ) -> Result<Self, TooManyWindowsError> {
        let mut rows = Vec::new();
        let mut total = 0_u64;
        for key in &subjects.keys {
            let measured = measured_windows(key.window, schedule);
            let first = key.window.id_at(schedule.cluster_time(schedule.measured_from));
            let last = key.window.id_at(schedule.cluster_time(schedule.measured_to) - Micros(1));
            rows.push(LedgerRow {
                measured,
                tracked: first.0..last.next().0,
                first_cell: total as usize,
            });
            total = total.saturating_add(last.next().0 - first.0);
        }
        if total > MAX_CELLS {
            return Err(TooManyWindowsError(total));
        }
        Ok(Self {
            rows,
            cells: vec![WindowAdmissions::default(); total as usize],
            served: vec![RegionAdmissions::default(); regions],
            meters: vec![IdealMeter::default(); subjects.keys.len()],
            latency: Histogram::new(3).expect("three digits are possible"),
            from: schedule.measured_from,
            to: schedule.measured_to,
        })
    }

    /// Records a request to a region. Returns whether it is measured.
    pub(crate) fn record_request(&mut self, region: usize, at: SimTime) -> bool {
        let measured = self.from <= at && at < self.to;
        self.served[region].offered += u64::from(measured);
        measured
    }

    /// Records that a measured request of a region was admitted.
    pub(crate) fn record_passed(&mut self, region: usize) {
        self.served[region].admitted += 1;
    }

    /// Records the time until a measured request's final response.
    pub(crate) fn record_latency(&mut self, took: Micros) {
        self.latency.record(took.0).expect("the histogram grows as needed");
    }

    /// How long measured requests took.
    pub(crate) fn latency(&self) -> ResponseLatency {
        let [p50_ms, p99_ms, max_ms] =
            [0.5, 0.99, 1.0].map(|quantile| self.latency.value_at_quantile(quantile) as f64 / 1e3);
        ResponseLatency { p50_ms, p99_ms, max_ms }
    }

    /// Records an admission under any algorithm, at true time. `held` is how long its reservation lasts.
    pub(crate) fn record_charge(
        &mut self,
        metadata: &CountedKey,
        now: ClusterTime,
        charge: &Charge,
        held: Option<Micros>,
    ) {
        let window_id = charge.window_id;
        self.record_admission(charge.key, window_id, charge.cost);
        let Some(spec) = metadata.meter(now) else { return };
        let over = self.meters[charge.key].charge(spec, now, charge.cost, held);
        if let Some(cell) = self.cell(charge.key, window_id) {
            cell.peak = cell.peak.max((over + ROUNDING) as u64);
        }
    }

    /// Records a refund under any algorithm, at true time.
    pub(crate) fn record_refund(
        &mut self,
        metadata: &CountedKey,
        now: ClusterTime,
        refund: &Charge,
    ) {
        let window_id = refund.window_id;
        if let Some(cell) = self.cell(refund.key, window_id) {
            cell.admitted = cell.admitted.saturating_sub(refund.cost);
        }
        if let Some(spec) = metadata.meter(now) {
            self.meters[refund.key].refund(spec, now, window_id, refund.cost as f64);
        }
    }

    /// Returns a key's global headroom at true time, or `None` in an unmeasured fixed window.
    pub(crate) fn room(
        &mut self,
        key: usize,
        metadata: &CountedKey,
        now: ClusterTime,
        window_id: WindowId,
    ) -> Option<u64> {
        match metadata.meter(now) {
            Some(spec) => Some((spec.capacity as f64 - self.meters[key].level(spec, now)) as u64),
            None => Some(
                metadata.min_quota(window_id).saturating_sub(self.admitted_so_far(key, window_id)?),
            ),
        }
    }

    /// The usage of a key at true time; `None` for fixed windows, which have no meter.
    pub(crate) fn meter_level(
        &mut self,
        key: usize,
        counted: &CountedKey,
        now: ClusterTime,
    ) -> Option<f64> {
        Some(self.meters[key].level(counted.meter(now)?, now))
    }

    fn index(&self, key: usize, window_id: WindowId) -> Option<usize> {
        let LedgerRow { tracked, first_cell, .. } = &self.rows[key];
        tracked.contains(&window_id.0).then(|| first_cell + (window_id.0 - tracked.start) as usize)
    }

    fn cells_of(&self, key: usize, windows: &Range<u64>) -> &[WindowAdmissions] {
        let Some(first) = self.index(key, WindowId(windows.start)) else { return &[] };
        &self.cells[first..][..(windows.end - windows.start) as usize]
    }

    fn cell(&mut self, key: usize, window_id: WindowId) -> Option<&mut WindowAdmissions> {
        let index = self.index(key, window_id)?;
        self.cells.get_mut(index)
    }

    /// Units admitted by all regions together in a window until now, if it is measured.
    pub(crate) fn admitted_so_far(&self, key: usize, window_id: WindowId) -> Option<u64> {
        self.index(key, window_id).map(|index| self.cells[index].admitted)
    }

    /// Records a region's admission. Windows that are not measured are ignored.
    pub(crate) fn record_admission(&mut self, key: usize, window_id: WindowId, cost: u64) {
        if let Some(cell) = self.cell(key, window_id) {
            cell.charged += cost;
            cell.admitted += cost;
        }
    }

    /// Records a refund of the central limiter.
    pub(crate) fn record_central_refund(&mut self, key: usize, window_id: WindowId, cost: u64) {
        if let Some(cell) = self.cell(key, window_id) {
            cell.central = cell.central.saturating_sub(cost);
        }
    }

    /// Records an admission of the central limiter.
    pub(crate) fn record_central_admission(&mut self, key: usize, window_id: WindowId, cost: u64) {
        if let Some(cell) = self.cell(key, window_id) {
            cell.central += cost;
        }
    }

    /// Returns the gap between the highest and lowest regional admission rates, in percentage points. Regions without
    /// measured requests are ignored.
    pub(crate) fn spread(&self) -> f64 {
        let offered = self.served.iter().filter(|served| served.offered > 0);
        let shares = offered.map(|served| percent(served.admitted, served.offered));
        let (min, max) =
            shares.fold((f64::INFINITY, 0.0), |(a, b): (f64, f64), x| (a.min(x), b.max(x)));
        (max - min).max(0.0)
    }

    /// Every measured window of the keys that `wanted` selects, in the order of keys and time.
    pub(crate) fn windows(
        &self,
        subjects: &Subjects,
        wanted: impl Fn(usize) -> bool,
    ) -> Vec<WindowDeviation> {
        let keys = (0..self.rows.len()).filter(|key| wanted(*key));
        keys.flat_map(|key| {
            self.deviations(key, &subjects.keys[key], self.rows[key].measured.ids())
        })
        .collect()
    }

    /// The selected key with the highest over-admission in any window.
    pub(crate) fn worst_key(
        &self,
        subjects: &Subjects,
        select: impl Fn(&CountedKey) -> bool,
    ) -> Option<usize> {
        let selected = subjects.keys.iter().enumerate().filter(|(_, metadata)| select(metadata));
        let windows = selected.flat_map(|(key, metadata)| {
            self.deviations(key, metadata, self.rows[key].tracked.clone())
                .map(move |window| (key, window))
        });
        let (key, _) = windows.max_by(|(_, a), (_, b)| a.over_pct.total_cmp(&b.over_pct))?;
        Some(key)
    }

    /// The deviations of one key in a range of its windows.
    fn deviations(
        &self,
        key: usize,
        metadata: &CountedKey,
        windows: Range<u64>,
    ) -> impl Iterator<Item = WindowDeviation> {
        let cells = self.cells_of(key, &windows);
        let admitted: u64 = cells.iter().map(|cell| cell.admitted).sum();
        let central: u64 = cells.iter().map(|cell| cell.central).sum();
        let peak = cells.iter().map(|cell| cell.peak).max().unwrap_or(0);
        cells.iter().zip(windows).map(move |(cell, window_id)| {
            let begins = metadata.window.start(WindowId(window_id));
            let meter = metadata.meter(begins);
            let quota =
                meter.map_or_else(|| metadata.max_quota(WindowId(window_id)), |meter| meter.quota);
            let over =
                if meter.is_some() { cell.peak } else { cell.admitted.saturating_sub(quota) };
            let over_pct = percent(over, meter.map_or(quota, |meter| meter.capacity));
            let under_pct = percent(cell.central.saturating_sub(cell.admitted), cell.central);
            let is_bucket = meter.is_some_and(|meter| meter.kind == MeterKind::Bucket);
            let too_fast =
                percent(admitted.saturating_sub(central).min(peak), quota) / cells.len() as f64;
            WindowDeviation {
                begins,
                over_pct,
                under_pct,
                mean_over_pct: if is_bucket { too_fast } else { over_pct },
                mean_under_pct: meter
                    .map_or(under_pct, |_| percent(central.saturating_sub(admitted), central)),
            }
        })
    }

    /// The accuracy of the keys that `wanted` selects.
    pub(crate) fn accuracy(&self, subjects: &Subjects, wanted: impl Fn(usize) -> bool) -> Accuracy {
        let mut accuracy = Accuracy::default();
        for (key, row) in self.rows.iter().enumerate().filter(|(key, _)| wanted(*key)) {
            accuracy.charged +=
                self.cells_of(key, &row.tracked).iter().map(|cell| cell.charged).sum::<u64>();
            for window in self.deviations(key, &subjects.keys[key], row.tracked.clone()) {
                accuracy.over.worst_pct = accuracy.over.worst_pct.max(window.over_pct);
            }
            for window in self.deviations(key, &subjects.keys[key], row.measured.ids()) {
                accuracy.over.mean_pct += window.mean_over_pct;
                accuracy.under.mean_pct += window.mean_under_pct;
                accuracy.under.worst_pct = accuracy.under.worst_pct.max(window.under_pct);
                accuracy.windows += 1;
                accuracy.cut_off += u64::from(row.measured.cut_off);
            }
        }
        for deviation in [&mut accuracy.over, &mut accuracy.under] {
            deviation.mean_pct /= accuracy.windows.max(1) as f64;
        }
        accuracy
    }
}

/// One measured window of one key.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct WindowDeviation {
    /// When it begins, by true cluster time.
    pub begins: ClusterTime,
    /// Over-admission, as a percentage of the quota or a bucket's burst.
    pub over_pct: f64,
    /// Under-admission, as a percentage of what the central limiter admitted.
    pub under_pct: f64,
    /// This window's contribution to mean over-admission. For a bucket, it is the excess rate over the whole run.
    pub mean_over_pct: f64,
    /// This window's contribution to mean under-admission. A meter can carry capacity between windows, so it uses the
    /// shortfall over the whole run.
    pub mean_under_pct: f64,
}

/// Returns `part` as a percentage of `whole`, or 0 if `whole` is 0.
fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { 100.0 * part as f64 / whole as f64 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subjects::testing::subjects;

    /// One-second windows: 100 is the warm-up, and 101 and 102 are measured.
    fn ledger() -> (Subjects, AdmissionLedger) {
        let subjects = subjects();
        let schedule = RunSchedule {
            load_start: SimTime(2_000_000),
            measured_from: SimTime(3_000_000),
            measured_to: SimTime(5_000_000),
            load_end: SimTime(5_100_000),
            end: SimTime(5_500_000),
            epoch: ClusterTime(98_000_000),
        };
        let ledger = AdmissionLedger::new(&subjects, 3, &schedule).expect("little");
        (subjects, ledger)
    }

    #[test]
    fn computes_over_and_under_admission() {
        let (subjects, mut ledger) = ledger();
        for (window_id, admitted, central) in [(101, 12, 10), (102, 6, 8)] {
            ledger.record_admission(0, WindowId(window_id), admitted);
            ledger.record_central_admission(0, WindowId(window_id), central);
        }
        let accuracy = ledger.accuracy(&subjects, |key| key == 0);
        assert_eq!(accuracy.windows, 2);
        let windows = ledger.windows(&subjects, |key| key == 0);
        let reported: Vec<_> =
            windows.iter().map(|w| (w.begins.0, w.over_pct, w.under_pct)).collect();
        assert_eq!(reported, [(101_000_000, 20.0, 0.0), (102_000_000, 0.0, 25.0)]);
        assert_eq!(accuracy.over, Deviation { mean_pct: 10.0, worst_pct: 20.0 });
        assert_eq!(accuracy.under, Deviation { mean_pct: 12.5, worst_pct: 25.0 });
    }

    #[test]
    fn excludes_warm_up_and_unfinished_window() {
        let (subjects, mut ledger) = ledger();
        for window_id in [99, 100, 103, 104] {
            ledger.record_admission(0, WindowId(window_id), 1_000);
            ledger.record_central_admission(0, WindowId(window_id), 1_000);
        }
        let accuracy = ledger.accuracy(&subjects, |_| true);
        assert_eq!((accuracy.over, accuracy.under), Default::default());
        assert_eq!(accuracy.windows, 2 * subjects.keys.len() as u64);
    }

    #[test]
    fn measures_partial_windows() {
        let subjects = subjects();
        let second = |s: u64| SimTime(s * 1_000_000);
        // The run is shorter than the one-second window and straddles a boundary.
        let schedule = RunSchedule {
            load_start: second(0),
            measured_from: second(0),
            measured_to: SimTime(900_000),
            load_end: SimTime(900_000),
            end: second(2),
            epoch: ClusterTime(100_500_000),
        };
        let mut ledger = AdmissionLedger::new(&subjects, 3, &schedule).expect("little");
        ledger.record_admission(0, WindowId(100), 20);
        ledger.record_central_admission(0, WindowId(100), 10);
        let accuracy = ledger.accuracy(&subjects, |key| key == 0);
        assert_eq!((accuracy.windows, accuracy.cut_off), (2, 2));
        assert_eq!(accuracy.over, Deviation { mean_pct: 50.0, worst_pct: 100.0 });
    }

    #[test]
    fn empty_selection_has_no_deviation() {
        let (subjects, ledger) = ledger();
        assert_eq!(ledger.accuracy(&subjects, |_| false), Accuracy::default());
    }

    #[test]
    fn tracks_admissions_only_in_measured_windows() {
        let (_, mut ledger) = ledger();
        ledger.record_admission(0, WindowId(101), 7);
        assert_eq!(ledger.admitted_so_far(0, WindowId(101)), Some(7));
        assert_eq!(ledger.admitted_so_far(0, WindowId(100)), None, "it warms up");
    }

    #[test]
    fn fairness_ignores_idle_regions() {
        let (_, mut ledger) = ledger();
        assert_eq!(ledger.spread(), 0.0);
        let mut ask = |region, at, n: u64, passed: u64| {
            for k in 0..n {
                if ledger.record_request(region, SimTime(at)) && k < passed {
                    ledger.record_passed(region);
                }
            }
        };
        ask(0, 3_000_000, 10, 4);
        ask(1, 4_999_999, 20, 15);
        // Outside the measured time nothing counts, and the third region has requests only then.
        for at in [2_999_999, 5_000_000] {
            ask(0, at, 100, 100);
            ask(2, at, 100, 0);
        }
        assert!((ledger.spread() - 35.0).abs() < 1e-9, "{}", ledger.spread());
    }
}

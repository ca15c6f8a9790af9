//! The time series that charts draw: one caller's usage and requests, and the requests of honest callers.

use serde::Serialize;

/// The number of equal steps that the load is divided into.
pub const STEPS: usize = 200;

/// A run over time. Usage is sampled at the start, and after each of the [`STEPS`].
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Timeline {
    /// The length of the load, in seconds.
    pub duration_s: f64,
    /// The names of the regions.
    pub regions: Vec<String>,
    /// The caller's usage of each limit. A regional limit has an entry per region.
    pub usage: Vec<UsageSeries>,
    /// The caller's requests, by the step in which they arrived. The warm-up is not counted.
    pub requests: Vec<RequestCounts>,
    /// The requests of all other callers who stayed within their limits.
    pub honest_requests: Vec<RequestCounts>,
}

/// The samples of one counter, in its limit's unit.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct UsageSeries {
    /// The limit, as `policy/limit`.
    pub limit: String,
    /// The region, if the limit is regional.
    pub region: Option<String>,
    /// The initial quota, or the burst of a bucket.
    pub quota: u64,
    /// The usage really admitted, net of refunds.
    pub total: Vec<f64>,
    /// By sample and region: the usage in its store for a fixed window, and otherwise at its latest decision.
    pub known: Vec<Vec<Option<u64>>>,
}

/// Request outcomes. A request that is retried counts once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct RequestCounts {
    /// Requests sent.
    pub offered: u32,
    /// Requests that the central limiter admitted.
    pub central: u32,
    /// Requests that Tidegate admitted.
    pub admitted: u32,
}

impl Timeline {
    /// For each limit on which a region lagged at `healed_s`: when all had caught up, the limit, and the lowest count.
    pub(crate) fn recoveries(&self, healed_s: f64) -> impl Iterator<Item = (f64, &str, u64)> {
        let step_s = self.duration_s / STEPS as f64;
        let first = (healed_s / step_s) as usize;
        self.usage.iter().filter_map(move |series| {
            let least_known = |step: usize| series.known[step].iter().flatten().min().copied();
            let admitted = *series.total.get(first)?;
            // Agreement is not enough: both sides of a partition stop at the same count, the quota.
            let step = (first..series.total.len()).find(|&step| {
                least_known(step)
                    .is_some_and(|known| known >= admitted.min(series.total[step]) as u64)
            })?;
            // Counts also agree once the usage has expired, but that is not a recovery.
            let has_usage = least_known(step)? > 0;
            (step > first && has_usage).then_some((
                step as f64 * step_s,
                series.limit.as_str(),
                least_known(step)?,
            ))
        })
    }
}

//! Load on all regions at once, and its results.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep_until};

use super::{
    cluster::{Cluster, REGIONS},
    http::Http,
};

/// How much the counts of other regions can age until the store decides: the way to the store, and clocks that are read
/// in whole milliseconds.
const DECISION: Duration = Duration::from_millis(10);
/// The assumed age of counts from a region that has sent nothing yet. Nodes connect within this time of their start.
const STALENESS_AT_START: Duration = Duration::from_secs(2);

/// Requests to each region, spread evenly over a time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load<'a> {
    /// Chooses the policy.
    pub(crate) route: &'a str,
    /// Requests to each region.
    pub(crate) each: u32,
    /// Within this time.
    pub(crate) over: Duration,
}

/// What one region answered.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tally {
    pub(crate) offered: u64,
    pub(crate) admitted: u64,
    /// By the id of the limit's window.
    windows: BTreeMap<u64, WindowTally>,
}

/// What one region answered in one window.
#[derive(Debug, Clone, Default)]
struct WindowTally {
    /// When each request was sent, from the start of the load.
    sent: Vec<Duration>,
    /// When each admitted request was sent, and how old the counts of other regions were then.
    /// The age is `None` if a region had sent nothing yet.
    admitted: Vec<(Duration, Option<Duration>)>,
    /// The longest that an answer took: a request is decided between its sending and its answer.
    slowest: Duration,
}

/// What all regions answered, in the order of [`REGIONS`].
#[derive(Debug, Clone, Default)]
pub(crate) struct LoadCounts([Tally; 3]);

/// One answer to a check.
struct Answer {
    /// From the start of the load.
    sent: Duration,
    took: Duration,
    allowed: bool,
    window_id: u64,
    staleness: Option<Duration>,
}

impl Load<'_> {
    /// Sends the load. A request without an answer is an error: it may have been charged, so no sum would be exact.
    pub(crate) async fn put_on(&self, cluster: &Cluster) -> Result<LoadCounts, String> {
        let start = Instant::now();
        let mut requests = JoinSet::new();
        let mut counts = LoadCounts::default();
        for number in 0..self.each {
            sleep_until(
                (start + self.over.mul_f64(f64::from(number) / f64::from(self.each))).into(),
            )
            .await;
            for (index, region) in REGIONS.iter().enumerate() {
                let url = format!("{}/v1/check", cluster.node(region).url());
                let answer = check(cluster.http.clone(), url, self.route.to_owned(), start);
                requests.spawn(async move { (index, answer.await) });
            }
            while let Some(answered) = requests.try_join_next() {
                let (index, answer) = answered.map_err(|error| error.to_string())?;
                counts.count(index, answer)?;
            }
        }
        while let Some(answered) = requests.join_next().await {
            let (index, answer) = answered.map_err(|error| error.to_string())?;
            counts.count(index, answer)?;
        }
        Ok(counts)
    }
}

impl WindowTally {
    /// The most requests that can have been decided within any `stretch` of time.
    fn most_within(&self, stretch: Duration) -> u64 {
        let mut sent = self.sent.clone();
        sent.sort_unstable();
        let stretch = stretch + self.slowest;
        let mut first = 0;
        let mut most = 0;
        for (last, at) in sent.iter().enumerate() {
            while sent[first] + stretch < *at {
                first += 1;
            }
            most = most.max(last - first + 1);
        }
        most as u64
    }

    /// How old the counts of other regions were at this region's last admission.
    fn last_staleness(&self) -> Option<Duration> {
        let last = self.admitted.iter().map(|(sent, _)| *sent).max().unwrap_or_default();
        // Any of those under way at that time may have been decided last.
        let candidates = self.admitted.iter().filter(|(sent, _)| *sent + self.slowest >= last);
        candidates.map(|(_, staleness)| *staleness).try_fold(Duration::ZERO, |oldest, staleness| {
            staleness.map(|staleness| oldest.max(staleness))
        })
    }
}

impl LoadCounts {
    fn count(&mut self, index: usize, answer: Result<Answer, String>) -> Result<(), String> {
        let Answer { sent, took, allowed, window_id, staleness } = answer?;
        let tally = &mut self.0[index];
        tally.offered += 1;
        let in_window = tally.windows.entry(window_id).or_default();
        in_window.sent.push(sent);
        in_window.slowest = in_window.slowest.max(took);
        if allowed {
            tally.admitted += 1;
            in_window.admitted.push((sent, staleness));
        }
        Ok(())
    }

    pub(crate) fn offered(&self) -> u64 {
        self.0.iter().map(|tally| tally.offered).sum()
    }

    pub(crate) fn admitted(&self) -> u64 {
        self.0.iter().map(|tally| tally.admitted).sum()
    }

    /// The windows that the load covered completely: all but the first and the last.
    pub(crate) fn whole_windows(&self) -> Vec<u64> {
        let windows = self.0.iter().flat_map(|tally| tally.windows.keys().copied());
        let all: std::collections::BTreeSet<u64> = windows.collect();
        let inner = all.len().saturating_sub(2);
        all.into_iter().skip(1).take(inner).collect()
    }

    /// The most that all regions may admit of `limit` in one window, under `plain` and `eventual`. It is the
    /// limit, and what the others admitted while their counts were on the way to the region that admitted last.
    pub(crate) fn bound(&self, limit: u64, window_id: u64) -> u64 {
        let tallies = self.in_window(window_id);
        let unreceived_by = |last: usize| -> u64 {
            let age = tallies[last].last_staleness().unwrap_or(STALENESS_AT_START) + DECISION;
            let others = tallies.iter().enumerate().filter(|(index, _)| *index != last);
            others.map(|(_, tally)| tally.most_within(age).min(limit)).sum()
        };
        limit + (0..REGIONS.len()).map(unreceived_by).max().unwrap_or(0)
    }

    /// Requests sent in one window.
    pub(crate) fn offered_in(&self, window_id: u64) -> u64 {
        self.in_window(window_id).iter().map(|tally| tally.sent.len() as u64).sum()
    }

    /// Requests admitted in one window.
    pub(crate) fn admitted_in(&self, window_id: u64) -> u64 {
        self.in_window(window_id).iter().map(|tally| tally.admitted.len() as u64).sum()
    }

    /// What each region answered in one window.
    fn in_window(&self, window_id: u64) -> [WindowTally; 3] {
        [0, 1, 2].map(|index| self.0[index].windows.get(&window_id).cloned().unwrap_or_default())
    }
}

async fn check(http: Http, url: String, route: String, start: Instant) -> Result<Answer, String> {
    let sent = start.elapsed();
    let body = json!({ "attributes": { "api_key": "demo", "route": route }, "cost": 1 });
    let (status, answer) = http.request(Method::POST, &url, Some(&body)).await?;
    let wrong = || format!("POST {url}: {status} {answer}");
    let allowed = match status {
        StatusCode::OK => true,
        StatusCode::TOO_MANY_REQUESTS => false,
        _ => return Err(wrong()),
    };
    let limit: &Value = &answer["limits"][0];
    let window_id = limit["label"].as_u64().ok_or_else(wrong)?;
    if answer["degraded"] == true {
        return Err(format!("{} (the store did not decide)", wrong()));
    }
    let took = start.elapsed() - sent;
    let staleness = limit["staleness_ms"].as_u64().map(Duration::from_millis);
    Ok(Answer { sent, took, allowed, window_id, staleness })
}

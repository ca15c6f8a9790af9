//! Generates check traffic and records results per client, per window and per request.
//!
//! Each response carries its window ID, so results do not depend on the test's clock. Requests without a response are
//! excluded, since limits make no guarantees about them.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use parking_lot::Mutex;
use tidegate_client::{Error, Response};
use tidegate_core::time::{ClusterTime, Micros};
use tokio::time::Instant;

use super::{Arrivals, Driver};
use crate::{
    SOON, ensure, eventually,
    node::{NodeClient, direct_client},
};

/// How long a request may take.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The request interval of a closed-loop client. Short enough that a fault almost always hits a request.
const CLOSED_LOOP_PERIOD: Duration = Duration::from_millis(8);
/// After this many consecutive store-backed decisions, none of a client's earlier calls is still in flight.
const NORMAL_STREAK: u64 = 10;

/// One caller that uses one policy on all nodes.
#[derive(Debug, Clone)]
pub struct Flow {
    /// The `route` of its requests.
    pub route: String,
    /// The `api_key` of its requests.
    pub api_key: String,
    /// The mean rate of Poisson arrivals across all nodes, in requests per second.
    pub per_second: f64,
}

/// One window of one caller's limit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallerWindow {
    /// The caller's `route`.
    pub route: String,
    /// The caller's `api_key`.
    pub api_key: String,
    /// The window ID.
    pub window_id: u64,
}

/// The results of the requests in a window.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sum {
    /// Requests that received a response.
    pub offered: u64,
    /// Admitted requests.
    pub admitted: u64,
    /// The quota reported in the responses.
    pub quota: u64,
    /// Requests decided without the store, which may still have charged them.
    pub degraded: u64,
}

/// A completed request, timestamped with the local clock.
#[derive(Debug, Clone, Copy)]
pub struct TimedResponse {
    /// The index of the node that served the request.
    pub node: usize,
    /// When it was sent.
    pub sent: ClusterTime,
    /// When the response arrived.
    pub answered: ClusterTime,
    /// Whether it was admitted.
    pub allowed: bool,
    /// Whether it was decided without the store.
    pub degraded: bool,
    /// The window ID of the first limit.
    pub window_id: u64,
    /// How long a shaper has asked the client to wait.
    pub delay: Micros,
}

/// Statistics for one client, which sends one caller's checks to one node.
#[derive(Debug, Clone, Default)]
pub struct ClientStats {
    /// The `route` of its caller.
    pub route: String,
    /// The `api_key` of its caller.
    pub api_key: String,
    /// Checks that were admitted or denied.
    pub responses: u64,
    /// Admitted checks.
    pub admitted: u64,
    /// Checks that the node decided without the store.
    pub degraded: u64,
    /// Checks that got no response and may have been charged.
    pub ambiguous: u64,
    /// The number of consecutive store-backed decisions.
    streak: u64,
    /// When the streak's first response arrived.
    streak_began: Option<Instant>,
}

impl ClientStats {
    fn record(&mut self, response: &Result<Response, Error>) {
        match response {
            Ok(response) => {
                self.responses += 1;
                self.admitted += u64::from(response.allowed);
                self.degraded += u64::from(response.decision.degraded);
            }
            Err(Error::Unreachable { .. }) => {}
            Err(_) => self.ambiguous += 1,
        }
        if response.as_ref().is_ok_and(|response| !response.decision.degraded) {
            self.streak += 1;
            self.streak_began.get_or_insert_with(Instant::now);
        } else {
            (self.streak, self.streak_began) = (0, None);
        }
    }
}

/// The results of all requests.
#[derive(Debug, Clone, Default)]
pub struct LoadResults {
    /// Per-client totals.
    pub clients: Vec<ClientStats>,
    /// All responses, by route.
    pub responses: BTreeMap<String, Vec<TimedResponse>>,
    /// The results of each fixed window.
    pub windows: BTreeMap<CallerWindow, Sum>,
    /// How many requests were decided without the store, and how many of those were admitted.
    pub degraded: (u64, u64),
    /// Requests to a node that was down. None was charged.
    pub unreachable: u64,
    /// Requests whose node died before responding.
    pub interrupted: u64,
    /// Requests skipped because too many were in flight.
    pub unsent: u64,
    /// Requests with any other error.
    pub errors: u64,
    /// The first of these errors.
    pub first_error: Option<String>,
    /// The send lag and latency of each completed request.
    late: Vec<(Duration, Duration)>,
}

/// Per-window deviation from a centralized limiter, in percent.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct WindowAccuracy {
    /// The number of measured windows.
    pub windows: usize,
    /// Over-admission as a percentage of the quota: `(mean, worst window)`.
    pub over: (f64, f64),
    /// Wrongful denials as a percentage of what a centralized limiter would admit: `(mean, worst window)`.
    pub under: (f64, f64),
}

impl LoadResults {
    fn record(&mut self, request: SentCheck, response: Result<Response, Error>) {
        let SentCheck { client, node, sent, late } = request;
        let stats = &mut self.clients[client];
        stats.record(&response);
        match response {
            Ok(response) => {
                let answered = wall_time();
                self.responses.entry(stats.route.clone()).or_default().push(TimedResponse {
                    node,
                    sent,
                    answered,
                    allowed: response.allowed,
                    degraded: response.decision.degraded,
                    window_id: response.decision.limits.first().map_or(0, |limit| limit.window_id),
                    delay: Micros::from_millis(response.decision.delay_ms.unwrap_or(0)),
                });
                self.late.push((late, Duration::from_micros(answered.since(sent).0)));
                self.degraded.0 += u64::from(response.decision.degraded);
                self.degraded.1 += u64::from(response.decision.degraded && response.allowed);
                for verdict in response
                    .decision
                    .limits
                    .iter()
                    .filter(|limit| limit.algorithm == "fixed-window")
                {
                    let route = stats.route.clone();
                    let api_key = stats.api_key.clone();
                    let window = CallerWindow { route, api_key, window_id: verdict.window_id };
                    let sum = self.windows.entry(window).or_default();
                    sum.offered += 1;
                    sum.admitted += u64::from(response.allowed);
                    sum.degraded += u64::from(response.decision.degraded);
                    sum.quota = verdict.quota;
                }
            }
            Err(Error::Unreachable { .. }) => self.unreachable += 1,
            Err(Error::Interrupted { .. }) => self.interrupted += 1,
            Err(error) => {
                self.errors += 1;
                self.first_error.get_or_insert_with(|| error.to_string());
            }
        }
    }

    /// The number of admitted requests.
    pub fn admitted(&self) -> u64 {
        self.clients.iter().map(|client| client.admitted).sum()
    }

    /// The number of requests admitted for one caller.
    pub fn admitted_of(&self, route: &str, api_key: &str) -> u64 {
        let own = self.clients.iter().filter(|one| one.route == route && one.api_key == api_key);
        own.map(|client| client.admitted).sum()
    }

    /// The windows that admitted more than their quota plus `beyond`.
    pub fn over(&self, beyond: u64) -> Vec<(CallerWindow, Sum)> {
        let over = |sum: &Sum| sum.admitted > sum.quota + beyond;
        self.windows.iter().filter(|(_, s)| over(s)).map(|(w, s)| (w.clone(), *s)).collect()
    }

    /// The accuracy of the windows after the first `warm_up`.
    ///
    /// The load covers the very first and the last window only in part, so they do not count.
    pub fn accuracy(&self, warm_up: usize) -> WindowAccuracy {
        let sums: Vec<_> = self.windows.values().collect();
        let end = sums.len().saturating_sub(1);
        let whole = sums.get(1 + warm_up..end).unwrap_or_default();
        let mut over = Vec::new();
        let mut under = Vec::new();
        for sum in whole {
            let central = sum.offered.min(sum.quota).max(1) as f64;
            let above = sum.admitted.saturating_sub(sum.quota) as f64;
            over.push(100.0 * above / sum.quota.max(1) as f64);
            under.push(100.0 * (central - sum.admitted as f64).max(0.0) / central);
        }
        let of = |all: &[f64]| {
            let mean = all.iter().sum::<f64>() / all.len().max(1) as f64;
            (mean, all.iter().copied().fold(0.0, f64::max))
        };
        WindowAccuracy { windows: whole.len(), over: of(&over), under: of(&under) }
    }

    /// Returns the `p` quantile (0 to 1) of send lag and of latency across completed requests.
    pub fn percentile(&self, p: f64) -> (Duration, Duration) {
        let at = |mut all: Vec<Duration>| {
            all.sort_unstable();
            let index = (all.len() as f64 * p) as usize;
            all.get(index.min(all.len().saturating_sub(1))).copied().unwrap_or_default()
        };
        (
            at(self.late.iter().map(|(late, _)| *late).collect()),
            at(self.late.iter().map(|(_, took)| *took).collect()),
        )
    }
}

/// An in-flight check.
#[derive(Debug, Clone, Copy)]
struct SentCheck {
    /// The index of its client in [`LoadResults::clients`].
    client: usize,
    /// The index of its node.
    node: usize,
    sent: ClusterTime,
    /// How long after its due time it was sent.
    late: Duration,
}

/// A running load of checks that each cost one unit.
#[derive(Debug, Default)]
pub struct CheckLoad {
    driver: Driver,
    results: Arc<Mutex<LoadResults>>,
}

impl CheckLoad {
    /// Starts an open-loop load on these nodes, each with the same share of every flow.
    pub fn open<'a>(
        nodes: impl IntoIterator<Item = &'a NodeClient>,
        flows: &[Flow],
        seed: u64,
    ) -> Self {
        let nodes: Vec<_> = nodes.into_iter().collect();
        let share = 1.0 / nodes.len() as f64;
        Self::open_with_shares(nodes.into_iter().map(|node| (node, share)), flows, seed)
    }

    /// Starts an open-loop load on these nodes, each with its own share of every flow.
    pub fn open_with_shares<'a>(
        nodes: impl IntoIterator<Item = (&'a NodeClient, f64)>,
        flows: &[Flow],
        seed: u64,
    ) -> Self {
        let mut load = Self::default();
        for (n, (node, share)) in nodes.into_iter().enumerate() {
            for (f, flow) in flows.iter().enumerate() {
                let seed = seed ^ ((n as u64) << 8) ^ ((f as u64) << 16);
                let arrivals = Arrivals::Poisson { per_second: flow.per_second * share, seed };
                load.add(n, node, &flow.route, &flow.api_key, arrivals);
            }
        }
        load
    }

    /// Starts a closed-loop client for each of these nodes and each caller, given as its `route` and `api_key`.
    pub fn closed<'a>(
        nodes: impl IntoIterator<Item = &'a NodeClient>,
        callers: &[(&str, &str)],
    ) -> Self {
        let mut load = Self::default();
        for (n, node) in nodes.into_iter().enumerate() {
            for (route, api_key) in callers {
                load.add(n, node, route, api_key, Arrivals::Every(CLOSED_LOOP_PERIOD));
            }
        }
        load
    }

    fn add(
        &mut self,
        index: usize,
        node: &NodeClient,
        route: &str,
        api_key: &str,
        arrivals: Arrivals,
    ) {
        let results = Arc::clone(&self.results);
        let client = results.lock().clients.len();
        let stats =
            ClientStats { route: route.into(), api_key: api_key.into(), ..Default::default() };
        results.lock().clients.push(stats);
        let caller: Arc<[String; 2]> = Arc::new([route.into(), api_key.into()]);
        let http = direct_client(&node.http, TIMEOUT);
        self.driver.add(arrivals, move |tick| {
            let http = http.clone();
            let caller = Arc::clone(&caller);
            let results = Arc::clone(&results);
            async move {
                let request =
                    SentCheck { client, node: index, sent: wall_time(), late: tick.due.elapsed() };
                let response =
                    http.send_check(&[("route", &*caller[0]), ("api_key", &*caller[1])]).await;
                results.lock().record(request, response);
            }
        });
    }

    /// Reads the results so far.
    pub fn read<T>(&self, read: impl FnOnce(&LoadResults) -> T) -> T {
        read(&self.results.lock())
    }

    /// Waits until the results satisfy a condition.
    pub async fn wait_until(&self, what: &str, holds: impl Fn(&LoadResults) -> bool) {
        eventually(SOON, what, async || {
            self.read(|results| {
                ensure(holds(results), || {
                    format!("{:?} {:?}", results.clients, results.first_error)
                })
            })
        })
        .await;
    }

    /// Waits until `figure` has grown by `more`. Times out only if it stops growing.
    pub async fn wait_for_more(&self, what: &str, more: u64, figure: impl Fn(&LoadResults) -> u64) {
        let mut reached = self.read(&figure);
        let wanted = reached + more;
        while reached < wanted {
            self.wait_until(what, |results| figure(results) > reached).await;
            reached = self.read(&figure);
        }
    }

    /// Waits for `more` additional responses.
    pub async fn wait_for_responses(&self, more: u64) {
        self.wait_for_more("requests are answered", more, |results| results.late.len() as u64)
            .await;
    }

    /// Waits until responses have covered `more` additional fixed windows.
    pub async fn wait_for_windows(&self, more: u64) {
        self.wait_for_more("more windows begin", more, |results| results.windows.len() as u64)
            .await;
    }

    /// Waits until every client gets store-backed decisions again, and returns when that began.
    pub async fn wait_until_normal(&self) -> Instant {
        for client in &mut self.results.lock().clients {
            (client.streak, client.streak_began) = (0, None);
        }
        let mut since = Instant::now();
        // Check clients one at a time: on a busy machine there may always be one with a recent timeout.
        for client in 0..self.read(|results| results.clients.len()) {
            let is_normal = |results: &LoadResults| results.clients[client].streak >= NORMAL_STREAK;
            self.wait_until("the store decides again", is_normal).await;
            since = since
                .max(self.read(|results| results.clients[client].streak_began).unwrap_or(since));
        }
        since
    }

    /// Stops the load and returns the results once every request has completed or timed out.
    pub async fn stop(self) -> LoadResults {
        let unsent = self.driver.stop().await;
        LoadResults { unsent, ..std::mem::take(&mut self.results.lock()) }
    }
}

fn wall_time() -> ClusterTime {
    ClusterTime(UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accuracy_excludes_partial_windows() {
        let mut results = LoadResults::default();
        let sums = [(9, 9), (200, 100), (200, 110), (80, 76), (200, 100), (1, 1)];
        for (window_id, (offered, admitted)) in (0..).zip(sums) {
            let window = CallerWindow { route: "/r".into(), api_key: "k".into(), window_id };
            results.windows.insert(window, Sum { offered, admitted, quota: 100, degraded: 0 });
        }
        let found = results.accuracy(1);
        assert_eq!((found.windows, found.over.1), (3, 10.0));
        assert!((found.over.0 - 10.0 / 3.0).abs() < 1e-9 && (found.under.1 - 5.0).abs() < 1e-9);
        assert_eq!((results.over(0).len(), results.over(10).len()), (1, 0));
        assert_eq!(LoadResults::default().accuracy(2), WindowAccuracy::default());
    }
}

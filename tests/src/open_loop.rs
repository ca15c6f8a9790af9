//! An open-loop load of random requests, and the admissions in each window of a limit.
//!
//! The load does not wait for answers, so a node that is slow or down gets as many requests as before. Each answer has
//! the number of its window, so the figures do not depend on the test's clock. Only answered requests count, since
//! limits guarantee nothing about others.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tidegate_client::{Answer, Client, Error};
use tidegate_core::time::{ClusterTime, Micros};
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep_until},
};

use crate::{ensure, eventually, node::NodeClient};

/// How long a request may take.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How many requests of a flow may be under way to one node. Further ones are not sent, but counted.
const UNDER_WAY_MAX: usize = 512;

/// One caller that uses one policy on all nodes.
#[derive(Debug, Clone)]
pub struct Flow {
    /// The `route` of its requests.
    pub route: String,
    /// The `api_key` of its requests.
    pub api_key: String,
    /// The mean number of requests per second to all nodes together. They are a Poisson process.
    pub per_second: f64,
}

/// One window of one caller's limit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallerWindow {
    /// The `route` of the caller.
    pub route: String,
    /// The `api_key` of the caller.
    pub api_key: String,
    /// The number of the window.
    pub label: u64,
}

/// The results of the requests in a window.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sum {
    /// Answered requests.
    pub offered: u64,
    /// Admitted requests.
    pub admitted: u64,
    /// The quantity of the limit, from the answers.
    pub quantity: u64,
    /// Requests that were decided without the store. It may have charged them all the same.
    pub degraded: u64,
}

/// An answered request, with its times by the clock of this machine.
#[derive(Debug, Clone, Copy)]
pub struct TimedAnswer {
    /// The place of its node among those of the load.
    pub node: usize,
    /// When it was sent.
    pub sent: ClusterTime,
    /// When its answer arrived.
    pub answered: ClusterTime,
    /// Whether it was admitted.
    pub allowed: bool,
}

/// The results of all requests.
#[derive(Debug, Clone, Default)]
pub struct LoadResults {
    /// All answers, by route.
    pub answers: BTreeMap<String, Vec<TimedAnswer>>,
    /// The results of each fixed window.
    pub windows: BTreeMap<CallerWindow, Sum>,
    /// How many requests were decided without the store, and how many of those were admitted.
    pub degraded: (u64, u64),
    /// Requests to a node that was down. None was charged.
    pub unreachable: u64,
    /// Requests whose node died before it answered.
    pub interrupted: u64,
    /// Requests that were not sent, since too many were under way.
    pub unsent: u64,
    /// Requests with any other error.
    pub errors: u64,
    /// The first of these errors.
    pub first_error: Option<String>,
    /// How late each answered request was sent, and how long its answer then took.
    late: Vec<(Duration, Duration)>,
}

/// How far the windows are from those of one central limiter, in percent.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct WindowAccuracy {
    /// The number of measured windows.
    pub windows: usize,
    /// Over-admission in percent of the quantity: the mean, and the worst window.
    pub over: (f64, f64),
    /// Requests that only a central limiter admits, in percent of those that it admits: the mean, and the worst window.
    pub under: (f64, f64),
}

impl LoadResults {
    fn note(&mut self, flow: &Flow, answer: Result<Answer, Error>, late: Duration, took: Duration) {
        match answer {
            Ok(answer) => {
                self.late.push((late, took));
                self.degraded.0 += u64::from(answer.check.degraded);
                self.degraded.1 += u64::from(answer.check.degraded && answer.allowed);
                for verdict in
                    answer.check.limits.iter().filter(|limit| limit.algorithm == "fixed-window")
                {
                    let Flow { route, api_key, .. } = flow.clone();
                    let window = CallerWindow { route, api_key, label: verdict.label };
                    let sum = self.windows.entry(window).or_default();
                    sum.offered += 1;
                    sum.admitted += u64::from(answer.allowed);
                    sum.degraded += u64::from(answer.check.degraded);
                    sum.quantity = verdict.quantity;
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

    /// The windows that admitted more than their quantity plus `beyond`.
    pub fn over(&self, beyond: u64) -> Vec<(CallerWindow, Sum)> {
        let over = |sum: &Sum| sum.admitted > sum.quantity + beyond;
        self.windows.iter().filter(|(_, s)| over(s)).map(|(w, s)| (w.clone(), *s)).collect()
    }

    /// The accuracy of the windows after the first `warm_up`.
    ///
    /// The load covers the very first and the last window only in part, so they do not count.
    pub fn accuracy(&self, warm_up: usize) -> WindowAccuracy {
        let sums: Vec<_> = self.windows.values().collect();
        let end = sums.len().saturating_sub(1);
        let whole = sums.get(1 + warm_up..end).unwrap_or_default();
        let (mut over, mut under) = (Vec::new(), Vec::new());
        for sum in whole {
            let central = sum.offered.min(sum.quantity).max(1) as f64;
            let above = sum.admitted.saturating_sub(sum.quantity) as f64;
            over.push(100.0 * above / sum.quantity.max(1) as f64);
            under.push(100.0 * (central - sum.admitted as f64).max(0.0) / central);
        }
        let of = |all: &[f64]| {
            let mean = all.iter().sum::<f64>() / all.len().max(1) as f64;
            (mean, all.iter().copied().fold(0.0, f64::max))
        };
        WindowAccuracy { windows: whole.len(), over: of(&over), under: of(&under) }
    }

    /// The `p` quantile (0 to 1) of all answered requests: how late they were sent, and how long the answer took.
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

/// A running load.
#[derive(Debug)]
pub struct OpenLoopLoad {
    results: Arc<Mutex<LoadResults>>,
    stop: Arc<AtomicBool>,
    clients: JoinSet<()>,
}

impl OpenLoopLoad {
    /// Starts the load on these nodes, each with the same share of every flow.
    pub fn start<'a>(
        nodes: impl IntoIterator<Item = &'a NodeClient>,
        flows: &[Flow],
        seed: u64,
    ) -> Self {
        let nodes: Vec<_> = nodes.into_iter().collect();
        let part = 1.0 / nodes.len() as f64;
        Self::start_spread(nodes.into_iter().map(|node| (node, part)), flows, seed)
    }

    /// Starts the load on these nodes, each with its own share of every flow.
    pub fn start_spread<'a>(
        nodes: impl IntoIterator<Item = (&'a NodeClient, f64)>,
        flows: &[Flow],
        seed: u64,
    ) -> Self {
        let mut load =
            Self { results: Arc::default(), stop: Arc::default(), clients: JoinSet::new() };
        for (n, (node, part)) in nodes.into_iter().enumerate() {
            let client = crate::node::direct_client(&node.http, TIMEOUT);
            for (f, flow) in flows.iter().enumerate() {
                let per_second = flow.per_second * part;
                let flow = Arc::new(Flow { per_second, ..flow.clone() });
                let random = StdRng::seed_from_u64(seed ^ ((n as u64) << 8) ^ ((f as u64) << 16));
                let (results, stop) = (Arc::clone(&load.results), Arc::clone(&load.stop));
                load.clients.spawn(send_requests((n, client.clone()), flow, results, stop, random));
            }
        }
        load
    }

    /// The results so far.
    pub fn results(&self) -> LoadResults {
        self.results.lock().clone()
    }

    /// The number of windows in the answers so far.
    pub fn windows(&self) -> usize {
        self.results.lock().windows.len()
    }

    /// Waits until this many requests are answered.
    pub async fn wait_for_answers(&self, count: usize, within: Duration) {
        eventually(within, &format!("{count} requests are answered"), async || {
            let answered = self.results.lock().late.len();
            ensure(answered >= count, || format!("{answered} were"))
        })
        .await;
    }

    /// Stops the load, and returns the results when every request has been answered or has timed out.
    ///
    /// # Panics
    ///
    /// If one of its tasks panicked.
    pub async fn stop(mut self) -> LoadResults {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.clients.join_next().await {
            ended.expect("no client panics");
        }
        self.results.lock().clone()
    }
}

fn wall_time() -> ClusterTime {
    ClusterTime(UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64)
}

/// Sends the requests of one flow to one node.
async fn send_requests(
    (node, client): (usize, Client),
    flow: Arc<Flow>,
    results: Arc<Mutex<LoadResults>>,
    stop: Arc<AtomicBool>,
    mut random: StdRng,
) {
    let under_way = Arc::new(Semaphore::new(UNDER_WAY_MAX));
    let mut requests = JoinSet::new();
    let mut due = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        // Exponentially distributed. The random number is below 1, so the logarithm is finite.
        let pause = -(1.0 - random.random_range(0.0..1.0_f64)).ln() / flow.per_second;
        due += Duration::from_secs_f64(pause);
        sleep_until(due).await;
        while requests.try_join_next().is_some() {}
        let Ok(permit) = Arc::clone(&under_way).try_acquire_owned() else {
            results.lock().unsent += 1;
            continue;
        };
        let (client, flow, results) = (client.clone(), Arc::clone(&flow), Arc::clone(&results));
        requests.spawn(async move {
            let (late, sent) = (due.elapsed(), wall_time());
            let attributes = [("api_key", &*flow.api_key), ("route", &*flow.route)];
            let answer = client.check(&attributes, 1).await;
            let (answered, mut results) = (wall_time(), results.lock());
            if let Ok(Answer { allowed, .. }) = answer {
                results.answers.entry(flow.route.clone()).or_default().push(TimedAnswer {
                    node,
                    sent,
                    answered,
                    allowed,
                });
            }
            let Micros(took) = answered.since(sent);
            results.note(&flow, answer, late, Duration::from_micros(took));
            drop(permit);
        });
    }
    while let Some(ended) = requests.join_next().await {
        ended.expect("no request panics");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_that_were_not_filled_are_left_out() {
        let mut results = LoadResults::default();
        let sums = [(9, 9), (200, 100), (200, 110), (80, 76), (200, 100), (1, 1)];
        for (label, (offered, admitted)) in (0..).zip(sums) {
            let window = CallerWindow { route: "/r".into(), api_key: "k".into(), label };
            results.windows.insert(window, Sum { offered, admitted, quantity: 100, degraded: 0 });
        }
        let found = results.accuracy(1);
        assert_eq!((found.windows, found.over.1), (3, 10.0));
        assert!((found.over.0 - 10.0 / 3.0).abs() < 1e-9 && (found.under.1 - 5.0).abs() < 1e-9);
        assert_eq!((results.over(0).len(), results.over(10).len()), (1, 0));
        assert_eq!(LoadResults::default().accuracy(2), WindowAccuracy::default());
    }
}

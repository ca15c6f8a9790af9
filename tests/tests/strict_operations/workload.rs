//! The clients of one event. They keep their own ledger, and never rely on the usage that nodes report.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use hyper::Method;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tidegate_client::Decision;
use tidegate_tests::{
    SOON,
    cluster::Cluster,
    ensure, eventually,
    http::HttpClient,
    load::{Arrivals, Driver},
    node::NodeClient,
};
use tokio::time::{Instant, sleep};

use super::{
    deployment::{QUOTA, REGIONS},
    is_measuring,
};

const SHARE: u64 = QUOTA / 3;
/// Every caller first spends this much in `eu`.
const INITIAL_USAGE: u64 = 100;
/// Requires transfers from both other regions, and leaves less than one share.
const MOST_OF_QUOTA: u64 = QUOTA - SHARE / 2;
/// Small enough for the default store timeout.
const BATCH_SIZE: usize = 20;
/// Roughly the longest round trip between regions.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A node serves again once it admits this many checks in a row, which span all Redis servers.
const SERVING_STREAK: usize = 20;

/// A caller's behavior. With `us` as its home it takes units from `eu`; with `eu` it brings units there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Spends single units in all regions during the event, well within each share.
    Active,
    /// Spends most of its quota beforehand, and sends nothing during the event that could trigger read repair.
    Idle { home: &'static str },
    /// Spends its whole quota beforehand, and keeps trying during the event.
    Exhausted { home: &'static str },
}

impl Role {
    const fn of(caller: usize) -> Self {
        match caller % 8 {
            0 => Self::Idle { home: "eu" },
            1 => Self::Idle { home: "us" },
            2 => Self::Exhausted { home: "eu" },
            3 => Self::Exhausted { home: "us" },
            _ => Self::Active,
        }
    }
}

/// One caller's units.
#[derive(Debug, Clone, Copy, Default)]
struct Account {
    admitted: u64,
    /// Requested in `eu` and not denied, including requests in flight.
    spent_in_eu: u64,
    /// Not admitted but possibly charged, because a node or its store failed during the request.
    in_doubt: u64,
    allowed_excess: u64,
    /// Whether the last response was a denial for lack of quota in all regions.
    is_used_up: bool,
}

/// The decision on an active caller's check under load.
#[derive(Debug)]
struct Sample {
    address: String,
    sent: Instant,
    received: Instant,
    denial: Option<String>,
}

#[derive(Debug, Default)]
struct Ledger {
    accounts: Vec<Account>,
    samples: Vec<Sample>,
    last_recovering: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Totals {
    excess: u64,
    allowed_excess: u64,
    /// Units that could not be spent, because a charge could not be reconciled.
    forfeited: u64,
    pub(super) callers_beyond_bound: usize,
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { excess, allowed_excess, forfeited, callers_beyond_bound } = self;
        write!(f, "{excess} over (bound {allowed_excess}), {forfeited} forfeited")?;
        if *callers_beyond_bound > 0 {
            write!(f, ", {callers_beyond_bound} callers beyond their bound")?;
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Copy)]
struct Charge {
    caller: usize,
    cost: u64,
}

#[derive(Deserialize)]
struct BatchResponse {
    results: Vec<Decision>,
}

#[derive(Debug, Clone)]
pub(super) struct Workload {
    /// Keeps these callers apart from those of earlier events in the same cluster.
    cohort: usize,
    callers: usize,
    nodes: Arc<[NodeClient]>,
    client: HttpClient,
    ledger: Arc<Mutex<Ledger>>,
}

impl Workload {
    pub(super) fn new(cluster: &Cluster, cohort: usize, callers: usize) -> Self {
        let ledger = Ledger { accounts: vec![Account::default(); callers], ..Ledger::default() };
        Self {
            cohort,
            callers,
            nodes: cluster.nodes().cloned().collect(),
            client: HttpClient::default(),
            ledger: Arc::new(Mutex::new(ledger)),
        }
    }

    pub(super) async fn create_records(&self) {
        self.spend_up_to(|_| ("eu", INITIAL_USAGE)).await;
    }

    pub(super) async fn spend_with_transfers(&self) {
        self.spend_up_to(|caller| match Role::of(caller) {
            Role::Active => ("eu", INITIAL_USAGE),
            Role::Idle { home } => (home, MOST_OF_QUOTA),
            Role::Exhausted { home } => (home, QUOTA),
        })
        .await;
    }

    /// Sends checks to every node: 600 per second in total when measuring.
    pub(super) fn start_load(&self) -> Driver {
        let is_awake = |caller: &usize| !matches!(Role::of(*caller), Role::Idle { .. });
        let callers: Vec<_> = (0..self.callers).filter(is_awake).collect();
        let mut driver = Driver::default();

        for (index, node) in self.nodes.iter().enumerate() {
            let (batch_size, period_ms) = match &*node.region {
                _ if is_measuring() => (5, 50),
                "eu" => (3, 100),
                _ => (1, 200),
            };
            let offset = index * callers.len() / self.nodes.len();
            let turns = callers.clone().into_iter().cycle().skip(offset);
            let mut charges = turns.map(|caller| Charge { caller, cost: 1 });
            let workload = self.clone();

            driver.add(Arrivals::Every(Duration::from_millis(period_ms)), move |_| {
                let batch: Vec<_> = charges.by_ref().take(batch_size).collect();
                let workload = workload.clone();
                async move { workload.sample(&workload.nodes[index], &batch).await }
            });
        }
        driver
    }

    /// Waits for the decision on a check that the load sends at least `duration` from now.
    pub(super) async fn keep_running(&self, duration: Duration) {
        let end = Instant::now() + duration;
        eventually(SOON, "the load keeps running", async || {
            let newest = self.ledger.lock().samples.last().map(|sample| sample.sent);
            ensure(newest >= Some(end), String::new)
        })
        .await;
    }

    /// Waits until all running nodes of `eu` admit checks sent after `start`, and returns when the last one began to.
    pub(super) async fn wait_until_serving(&self, cluster: &Cluster, start: Instant) -> Instant {
        let mut resumed = start;
        for node in cluster.nodes_in("eu") {
            let streak_start = eventually(SOON, "strict serves again", async || {
                let ledger = self.ledger.lock();
                let is_relevant =
                    |sample: &&Sample| sample.sent >= start && sample.address == node.http;
                let samples: Vec<_> = ledger.samples.iter().filter(is_relevant).collect();

                let mut streaks = samples.split(|sample| sample.denial.is_some());
                let streak = streaks.find(|streak| streak.len() >= SERVING_STREAK);
                streak.map(|streak| streak[0].received).ok_or(format!("{:?}", samples.last()))
            });
            resumed = resumed.max(streak_start.await);
        }
        resumed
    }

    /// Counts the denials of active callers in all regions, by reason.
    pub(super) fn denials_since(&self, start: Instant) -> BTreeMap<String, usize> {
        let mut denials = BTreeMap::new();
        for sample in self.ledger.lock().samples.iter().filter(|sample| sample.sent >= start) {
            if let Some(reason) = &sample.denial {
                *denials.entry(reason.clone()).or_default() += 1;
            }
        }
        denials
    }

    pub(super) fn last_recovering(&self) -> Option<Instant> {
        self.ledger.lock().last_recovering
    }

    /// Sets each caller's bound at the moment when `eu` loses its store and its caches.
    pub(super) fn allow_lost_writes(&self, partitioned: bool) {
        for (caller, account) in self.ledger.lock().accounts.iter_mut().enumerate() {
            account.allowed_excess = match Role::of(caller) {
                Role::Active if partitioned => account.spent_in_eu,
                // Everything before the load had been replicated.
                Role::Active => account.spent_in_eu.saturating_sub(INITIAL_USAGE),
                // `eu` spent or gave its share, and can do so once more. A dump may also hold prefetched units.
                _ if partitioned => SHARE + INITIAL_USAGE,
                _ => 0,
            };
        }
    }

    /// Sends the requests that a forgetful region would admit, before read repair or a healed network can help it.
    pub(super) async fn try_to_overspend(&self) {
        let too_much = self.charges(|_, account| {
            let left = QUOTA.saturating_sub(account.admitted);
            (left < SHARE).then_some(left + 1)
        });
        let admitted = self.send_all("eu", &too_much).await;
        let overspent = too_much.iter().zip(admitted).filter(|(_, admitted)| *admitted);
        self.exhaust("eu", overspent.map(|(charge, _)| charge.caller).collect()).await;

        // At most one region may admit this, whatever the network does to the transfers that it triggers.
        let over_half = self.charges(|caller, account| {
            let left = QUOTA.saturating_sub(account.admitted);
            matches!(Role::of(caller), Role::Idle { .. }).then_some(left / 2 + 1)
        });
        for region in REGIONS {
            self.send_all(region, &over_half).await;
        }
    }

    /// Spends the rest of each quota, which proves that no unit is stranded, and then anything a region still admits.
    pub(super) async fn drain(&self) {
        self.spend_up_to(|caller| (REGIONS[caller % REGIONS.len()], QUOTA)).await;

        // Uncertain units that were never charged could mask the same amount of over-admission.
        let mut pending: Vec<_> = (0..self.callers).collect();
        pending.retain(|caller| self.ledger.lock().accounts[*caller].in_doubt > 0);
        eventually(SOON, "the last units are spent", async || {
            sleep(RETRY_DELAY).await;
            self.exhaust("eu", pending.clone()).await;
            pending.retain(|caller| !self.ledger.lock().accounts[*caller].is_used_up);
            ensure(pending.is_empty(), || format!("callers {pending:?}"))
        })
        .await;

        for region in REGIONS {
            self.exhaust(region, (0..self.callers).collect()).await;
        }
    }

    /// The sum of all nodes' `tidegate_uncertain_units_total`.
    pub(super) async fn uncertain_units(&self) -> u64 {
        let mut units = 0;
        for node in self.nodes.iter() {
            units += node.metric("tidegate_uncertain_units_total").await.expect("a metric") as u64;
        }
        units
    }

    /// Spends late refunds, until only units that the nodes have reported as uncertain remain forfeited.
    pub(super) async fn reclaim_forfeited(&self, uncertain_before: u64) {
        eventually(SOON, "only uncertain units are forfeited", async || {
            let mut short: Vec<_> = (0..self.callers).collect();
            short.retain(|caller| self.ledger.lock().accounts[*caller].admitted < QUOTA);
            self.exhaust("eu", short).await;

            let forfeited = self.totals().forfeited;
            let uncertain = self.uncertain_units().await - uncertain_before;
            ensure(forfeited <= uncertain, || {
                format!("{forfeited} forfeited, {uncertain} uncertain")
            })
        })
        .await;
    }

    pub(super) fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for account in &self.ledger.lock().accounts {
            let excess = account.admitted.saturating_sub(QUOTA);
            totals.excess += excess;
            totals.allowed_excess += account.allowed_excess;
            totals.forfeited += QUOTA.saturating_sub(account.admitted);
            totals.callers_beyond_bound += usize::from(excess > account.allowed_excess);
        }
        totals
    }

    /// Retries until each caller has reached a total usage. `goal` returns the region to spend in, and that total.
    async fn spend_up_to(&self, goal: impl Fn(usize) -> (&'static str, u64)) {
        let mut last_progress = Instant::now();
        loop {
            let mut denied = Vec::new();
            for region in REGIONS {
                let charges = self.charges(|caller, account| {
                    let (home, total) = goal(caller);
                    let missing = total.saturating_sub(account.admitted + account.in_doubt);
                    (home == region && missing > 0).then_some(missing)
                });
                for (charge, admitted) in charges.iter().zip(self.send_all(region, &charges).await)
                {
                    if admitted {
                        last_progress = Instant::now();
                    } else {
                        denied.push((region, *charge));
                    }
                }
            }

            let Some((region, charge)) = denied.first() else { return };
            if last_progress.elapsed() > SOON {
                self.print_usage(charge.caller).await;
                panic!("{} callers have stranded units: {region} denies {charge:?}", denied.len());
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Spends until a region denies even one unit. The cost grows after an admission, and shrinks after a denial.
    async fn exhaust(&self, region: &str, callers: Vec<usize>) {
        let mut charges: Vec<_> =
            callers.into_iter().map(|caller| Charge { caller, cost: 1 }).collect();
        while !charges.is_empty() {
            let admitted = self.send_all(region, &charges).await;
            for (charge, admitted) in charges.iter_mut().zip(admitted) {
                charge.cost = if admitted { charge.cost * 2 } else { charge.cost / 2 };
            }
            charges.retain(|charge| charge.cost > 0);
        }
    }

    fn charges(&self, cost: impl Fn(usize, &Account) -> Option<u64>) -> Vec<Charge> {
        let charge = |(caller, account)| Some(Charge { caller, cost: cost(caller, account)? });
        let accounts = self.ledger.lock().accounts.clone();
        accounts.iter().enumerate().filter_map(charge).collect()
    }

    /// Sends the charges to the running nodes of a region in turn, and returns which were admitted.
    async fn send_all(&self, region: &str, charges: &[Charge]) -> Vec<bool> {
        let mut nodes = Vec::new();
        for node in self.nodes.iter().filter(|node| node.region == region) {
            if node.readyz().await.is_ok() {
                nodes.push(node);
            }
        }
        assert!(!nodes.is_empty(), "no node of {region} responds");

        let mut admitted = Vec::new();
        for (batch, node) in charges.chunks(BATCH_SIZE).zip(nodes.iter().cycle()) {
            let checks = self.send(node, batch).await.expect("a running node responds");
            admitted.extend(checks.iter().map(|check| check.allowed));
            if checks.iter().any(is_failure) {
                sleep(RETRY_DELAY).await;
            }
        }
        admitted
    }

    async fn sample(&self, node: &NodeClient, batch: &[Charge]) {
        let sent = Instant::now();
        let Some(checks) = self.send(node, batch).await else { return };
        let received = Instant::now();

        for (charge, check) in batch.iter().zip(checks) {
            if Role::of(charge.caller) == Role::Active {
                let denial = (!check.allowed).then(|| check.reason.unwrap_or_default());
                let sample = Sample { address: node.http.clone(), sent, received, denial };
                self.ledger.lock().samples.push(sample);
            }
        }
    }

    /// Sends one batch and records it in the ledger. Returns `None` if the node is down.
    async fn send(&self, node: &NodeClient, batch: &[Charge]) -> Option<Vec<Decision>> {
        let mut requests = Vec::new();
        for &Charge { caller, cost } in batch {
            requests.push(json!({ "attributes": { "api_key": self.key(caller) }, "cost": cost }));
            if node.region == "eu" {
                self.ledger.lock().accounts[caller].spent_in_eu += cost;
            }
        }

        let url = format!("http://{}/v1/check/batch", node.http);
        let body = json!({ "checks": requests }).to_string();
        let Ok(response) = self.client.request(Method::POST, &url, &[], body).await else {
            for charge in batch {
                self.ledger.lock().accounts[charge.caller].in_doubt += charge.cost;
            }
            return None;
        };

        let BatchResponse { results } = serde_json::from_slice(&response.body)
            .unwrap_or_else(|error| panic!("{error}: {}", response.text()));
        for (charge, check) in batch.iter().zip(&results) {
            self.ledger.lock().record(&node.region, *charge, check);
        }
        Some(results)
    }

    fn key(&self, caller: usize) -> String {
        format!("{}-{caller}", self.cohort)
    }

    async fn print_usage(&self, caller: usize) {
        for node in self.nodes.iter() {
            let usage = node.usage(&[("api_key", &self.key(caller))]).await;
            println!("{}: {}", node.name, usage.unwrap_or_else(Into::into));
        }
    }
}

impl Ledger {
    fn record(&mut self, region: &str, Charge { caller, cost }: Charge, check: &Decision) {
        let account = &mut self.accounts[caller];
        account.is_used_up = check.reason.as_deref() == Some("limit") && check.remaining == Some(0);
        if check.allowed {
            assert!(!check.degraded, "admitted without the store: {check:?}");
            // Requests are free until the limit is added.
            if !check.limits.is_empty() {
                account.admitted += cost;
            }
            return;
        }

        if region == "eu" {
            account.spent_in_eu -= cost;
        }
        if is_failure(check) {
            assert!(check.retry_after_ms.is_some_and(|ms| ms <= 5_000), "{check:?}");
            account.in_doubt += cost;
        }
        if check.reason.as_deref() == Some("store_recovering") {
            assert_eq!(region, "eu", "an unaffected region is recovering");
            self.last_recovering = Some(Instant::now());
        }
    }
}

/// Whether a check was denied for a reason other than the caller's quota.
fn is_failure(check: &Decision) -> bool {
    !check.allowed && !matches!(check.reason.as_deref(), Some("limit" | "quota_elsewhere"))
}

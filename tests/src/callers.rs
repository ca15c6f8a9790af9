//! A set of callers on one route, charged and queried in batches.

use std::{iter::StepBy, ops::Range, time::Duration};

use hyper::Method;

use crate::{ensure, eventually, node::NodeClient};

/// Checks per batch. A freshly started node sheds load above 64 concurrent checks.
const BATCH: usize = 50;

/// The callers with the API keys `c0`, `c1` and so on.
#[derive(Debug, Clone)]
pub struct Callers {
    route: &'static str,
    numbers: StepBy<Range<usize>>,
}

impl Callers {
    /// The callers with these numbers.
    pub fn new(route: &'static str, numbers: Range<usize>) -> Self {
        Self { route, numbers: numbers.step_by(1) }
    }

    /// An evenly spaced sample of about `size` callers from this range.
    pub fn sample(route: &'static str, numbers: Range<usize>, size: usize) -> Self {
        let step = numbers.len().div_ceil(size).max(1);
        Self { route, numbers: numbers.step_by(step) }
    }

    /// Sends one check per caller and returns how many the store admitted.
    pub async fn charge(&self, node: &NodeClient, cost: u64) -> usize {
        let mut admitted = 0;
        for body in self.batches(cost) {
            let response = send(node, body).await;
            let without_store = response.matches(r#""degraded":true"#).count();
            admitted +=
                response.matches(r#"{"allowed":true"#).count().saturating_sub(without_store);
        }
        admitted
    }

    /// Waits until the node's store reports `used` for every limit of every caller.
    ///
    /// Uses zero-cost checks, which are not replicated and therefore trigger no read repair.
    ///
    /// # Panics
    ///
    /// If any batch takes longer than `within`.
    pub async fn wait_for_usage(&self, node: &NodeClient, used: u64, within: Duration) {
        let what = format!("{} counts {used}", node.name);
        let expected = used.to_string();
        for body in self.batches(0) {
            eventually(within, &what, async || {
                let response = send(node, body.clone()).await;
                let numbers = response.split(r#""used":"#).skip(1);
                let numbers: Vec<_> =
                    numbers.filter_map(|rest| rest.split([',', '}']).next()).collect();
                let wrong: Vec<_> = numbers.iter().filter(|number| **number != expected).collect();
                let is_read = !numbers.is_empty() && !response.contains(r#""degraded":true"#);
                if is_read && wrong.is_empty() {
                    return Ok(());
                }
                // Back off so that the store has time to process merges.
                tokio::time::sleep(Duration::from_millis(100)).await;
                ensure(is_read, || format!("{response:.300}"))?;
                Err(format!("{} of {} differ, such as {}", wrong.len(), numbers.len(), wrong[0]))
            })
            .await;
        }
    }

    fn batches(&self, cost: u64) -> impl Iterator<Item = String> {
        let route = self.route;
        let mut numbers = self.numbers.clone();
        let check = move |number| {
            format!(r#"{{"attributes":{{"api_key":"c{number}","route":"{route}"}},"cost":{cost}}}"#)
        };
        std::iter::from_fn(move || {
            let checks: Vec<_> = numbers.by_ref().take(BATCH).map(check).collect();
            (!checks.is_empty()).then(|| format!(r#"{{"checks":[{}]}}"#, checks.join(",")))
        })
    }
}

async fn send(node: &NodeClient, batch: String) -> String {
    let response = node.request(Method::POST, "/v1/check/batch", &[], batch).await;
    assert_eq!(response.status, 200, "{}: {}", node.name, response.text());
    response.text()
}

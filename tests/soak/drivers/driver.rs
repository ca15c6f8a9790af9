//! Soak test driver for the Rust client. See `driver.py` for the protocol.
//!
//! `{"call": "leased", "attributes": {…}, "count": 100}` runs `count` checks with leasing enabled. The response counts
//! the `admitted` and `unknown` checks, and `calls` counts those admitted without a lease.

use std::{collections::BTreeMap, error::Error, time::Duration};

use serde::Deserialize;
use serde_json::{Value, json};
use tidegate_client::{
    Admission, Charge, Client, ClientBuilder, LeaseSettings, OnFailure, Outcome, ReserveOptions,
};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};

#[derive(Deserialize)]
#[serde(tag = "call", rename_all = "lowercase")]
enum Call {
    Check { cost: u64, key: Option<String> },
    Reserve { cost: u64, actual: u64 },
    Leased { count: u64 },
}

#[derive(Deserialize)]
struct Request {
    attributes: BTreeMap<String, String>,
    #[serde(flatten)]
    call: Call,
}

#[tokio::main(flavor = "current_thread")]
#[expect(clippy::print_stdout, reason = "the soak reads the answers there")]
async fn main() -> Result<(), Box<dyn Error>> {
    let builder = || {
        let nodes = std::env::args().skip(1).fold(Client::builder(), ClientBuilder::node);
        nodes.timeout(Duration::from_secs(2)).on_failure(OnFailure::Closed)
    };
    let client = builder().build()?;
    let leasing = builder().lease(LeaseSettings::default()).build()?;
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let Request { attributes, call } = serde_json::from_str(&line)?;
        let pairs: Vec<_> = attributes.iter().map(|(name, value)| (&**name, &**value)).collect();
        let charge = Charge::new(&pairs);
        let response = match call {
            Call::Check { cost, key } => {
                let charge = key.as_deref().map_or(charge, |key| charge.idempotency_key(key));
                response_json(&client.check(charge.cost(cost)).await)
            }
            Call::Reserve { cost, actual } => reserve(&client, charge.cost(cost), actual).await,
            Call::Leased { count } => check_often(&leasing, charge, count).await,
        };
        println!("{response}");
    }
    tokio::join!(client.close(), leasing.close());
    Ok(())
}

async fn reserve(client: &Client, charge: Charge<'_>, actual: u64) -> Value {
    let options = ReserveOptions::default().ttl(Duration::from_secs(3));
    let mut response = match client.reserve(charge, options).await {
        Ok(mut reservation) => {
            let response = response_json(reservation.admission());
            reservation.use_cost(actual).await;
            reservation.settle().await;
            response
        }
        Err(admission) => response_json(&admission),
    };
    // The client does not expose settlement responses.
    response["settled"] = false.into();
    response
}

async fn check_often(client: &Client, charge: Charge<'_>, count: u64) -> Value {
    let mut admitted = 0;
    let mut unknown = 0;
    let mut calls = 0;
    for _ in 0..count {
        let admission = client.check(charge).await;
        admitted += u64::from(admission.is_allowed());
        unknown += u64::from(admission.error().is_some());
        calls += u64::from(admission.outcome() == Outcome::Admitted);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    json!({ "admitted": admitted, "unknown": unknown, "calls": calls })
}

fn response_json(admission: &Admission) -> Value {
    let Some(check) = admission.response().map(|response| &response.decision) else {
        let outcome = if admission.outcome() == Outcome::Invalid { "invalid" } else { "unknown" };
        return json!({ "outcome": outcome, "degraded": false, "reason": admission.to_string() });
    };
    let outcome = if check.allowed { "admitted" } else { "denied" };
    json!({ "outcome": outcome, "degraded": check.degraded, "reason": check.reason })
}

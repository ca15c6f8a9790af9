//! Runs the `calls` and `outages` in `clients/cases.json`, the conformance suite shared by all client libraries.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Map, Value, json};
use tidegate_client::{Admission, Charge, Client, CustomLimit, Error, OnFailure, ReserveOptions};
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
};
use tokio::{net::TcpSocket, time::sleep};

use super::link::Link;

const TOKEN: &str = "the-token-of-gateways";

/// The request of a step.
struct StepRequest<'a> {
    step: &'a Value,
    attributes: Vec<(&'a str, &'a str)>,
    costs: Vec<(&'a str, u64)>,
    limits: Vec<CustomLimit<'a>>,
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn pairs<'a, T>(object: &'a Value, read: fn(&'a Value) -> Option<T>) -> Vec<(&'a str, T)> {
    let members = object.as_object().into_iter().flatten();
    members.map(|(name, value)| (&**name, read(value).expect("a valid case"))).collect()
}

fn millis(value: &Value) -> Option<Duration> {
    value.as_u64().map(Duration::from_millis)
}

impl<'a> StepRequest<'a> {
    fn of(step: &'a Value) -> Self {
        let limit = |limit: &'a Value| {
            CustomLimit::new(
                limit["name"].as_str().expect("a name"),
                limit["quota"].as_u64().expect("a quota"),
            )
        };
        Self {
            step,
            attributes: pairs(&step["attributes"], Value::as_str),
            costs: pairs(&step["costs"], Value::as_u64),
            limits: list(&step["limits"]).map(limit).collect(),
        }
    }

    fn charge(&self) -> Charge<'_> {
        let cost = self.step["cost"].as_u64().unwrap_or(1);
        let charge =
            Charge::new(&self.attributes).cost(cost).costs(&self.costs).limits(&self.limits);
        self.step["idempotency_key"].as_str().map_or(charge, |key| charge.idempotency_key(key))
    }
}

fn describe(admission: &Admission) -> Value {
    let limits = admission.response().into_iter().flat_map(|response| &response.decision.limits);
    let remaining: Map<_, _> =
        limits.map(|limit| (limit.name.clone(), limit.remaining.into())).collect();
    json!({ "outcome": admission.outcome().as_str(), "allowed": admission.is_allowed(), "remaining": remaining })
}

async fn reserve(client: &Client, charge: Charge<'_>, step: &Value) -> Value {
    let options = ReserveOptions::default().ttl(millis(&step["ttl_ms"]).unwrap_or(SOON));
    let mut reservation = match client.reserve(charge, options).await {
        Ok(reservation) => reservation,
        Err(denial) => return describe(&denial),
    };
    let mut found = describe(reservation.admission());
    for used in list(&step["use"]) {
        sleep(millis(&step["pause_ms"]).unwrap_or_default()).await;
        found["room"] = match used["cost"].as_u64() {
            Some(cost) => reservation.use_cost(cost).await.into(),
            None => reservation.use_costs(&pairs(&used["costs"], Value::as_u64)).await.into(),
        };
    }
    match step["end"].as_str() {
        Some("cancel") => reservation.cancel().await,
        Some("error") => {
            drop(reservation);
            client.close().await;
        }
        _ => reservation.settle().await,
    }
    found
}

async fn run(client: &Client, step: &Value) -> Result<Value, Error> {
    let request = StepRequest::of(step);
    let checks: Vec<_> = list(&step["checks"]).map(StepRequest::of).collect();
    let (charge, checks) =
        (request.charge(), Vec::from_iter(checks.iter().map(StepRequest::charge)));
    Ok(match step["call"].as_str().expect("a call") {
        "check" => {
            let admission = client.check(charge).await;
            for _ in 0..step["release"].as_u64().unwrap_or(0) {
                admission.release().await;
            }
            describe(&admission)
        }
        "reserve" => reserve(client, charge, step).await,
        "report" => json!({ "allowed": client.report(charge).await?.allowed }),
        "reset" => json!(
            client
                .reset(&request.attributes, step["limit"].as_str().expect("a limit"), None)
                .await?
        ),
        "acquire" => {
            let (Ok(last) | Err(last)) =
                client.acquire(charge, millis(&step["timeout_ms"]).expect("a time")).await;
            describe(&last)
        }
        "batch" => {
            json!({ "allowed": Vec::from_iter(client.batch(&checks).await?.iter().map(|check| check.allowed)) })
        }
        "usage" => {
            let limits = client.usage(&request.attributes).await?.policies.remove(0).limits;
            json!({ "used": Map::from_iter(limits.into_iter().map(|limit| (limit.name, limit.used.into()))) })
        }
        "concurrent" => {
            let all = join_all(checks.iter().map(|charge| client.check(*charge))).await;
            let header = |one: &Admission| {
                Some(one.headers().get("x-ratelimit-remaining")?.to_str().ok()?.to_owned())
            };
            let outcomes = Vec::from_iter(all.iter().map(|one| one.outcome().as_str()));
            json!({ "outcomes": outcomes, "x-ratelimit-remaining": Vec::from_iter(all.iter().map(header)) })
        }
        "close" => {
            client.close().await;
            Value::Null
        }
        unknown => panic!("there is no call {unknown}"),
    })
}

async fn expect(client: &Client, case: &Value, step: &Value) {
    let failed = |error: Error| json!({ "outcome": if error.is_invalid_request() { "invalid" } else { "unavailable" } });
    let found = run(client, step).await.unwrap_or_else(failed);
    let expected = step["expect"].as_object().cloned().unwrap_or_default();
    let is_right = expected.iter().all(|(key, value)| found[key] == *value);
    assert!(
        is_right && expected.is_empty() == found.is_null(),
        "{}: {step} gave {found}",
        case["name"]
    );
}

fn cases(section: &str) -> Vec<Value> {
    let mut all: Value =
        serde_json::from_str(include_str!("../../../clients/cases.json")).expect("JSON");
    serde_json::from_value(all[section].take()).expect("a list")
}

async fn cluster() -> Cluster {
    let mut cluster = ClusterBuilder::new(&["eu"], include_str!("../../../clients/cases.toml"))
        .redis(1)
        .prepare()
        .await;
    cluster.site().write("token", TOKEN);
    cluster.configure(|_, config| config.replace("[listen]\n", "[listen]\ntoken_file = 'token'\n"));
    cluster.start_all().await;
    cluster
}

#[tokio::test]
async fn passes_shared_conformance_cases() {
    let cluster = cluster().await;
    let dead = TcpSocket::new_v4().expect("a socket");
    dead.bind(([127, 0, 0, 1], 0).into()).expect("a port");

    for case in cases("calls") {
        let address = match case["node"].as_str() {
            Some("dead") => dead.local_addr().expect("it is bound").to_string(),
            _ => cluster.node("eu-0").http.clone(),
        };
        let builder =
            Client::builder().node(format!("http://{address}")).token(TOKEN).timeout(SOON);
        let builder = match case["on_failure"].as_str() {
            Some("open") => builder.on_failure(OnFailure::Open),
            Some(_) => builder.on_failure(OnFailure::Closed),
            None => builder,
        };
        let client = builder.build().expect("valid");
        for step in list(&case["steps"]) {
            expect(&client, &case, step).await;
        }
    }
}

#[tokio::test]
async fn passes_shared_outage_cases() {
    let cluster = cluster().await;
    let node = &cluster.node("eu-0").http;
    let auditor =
        Client::builder().node(format!("http://{node}")).token(TOKEN).build().expect("valid");

    for case in cases("outages") {
        let mut links = [Link::to(node).await, Link::to(node).await];
        let [first, second] = links.each_ref().map(|link| format!("http://{}", link.address()));
        let client =
            Client::builder().node(first).node(second).token(TOKEN).build().expect("valid");
        for step in list(&case["steps"]) {
            for (link, state) in links.iter_mut().zip(list(&step["links"])) {
                link.set(state.as_str().expect("a state")).await;
            }
            sleep(millis(&step["pause_ms"]).unwrap_or_default()).await;
            match step["call"].as_str() {
                None => {}
                Some("billed") => until_billed(&auditor, &case, step).await,
                Some(_) => {
                    for _ in 0..step["times"].as_u64().unwrap_or(1) {
                        expect(&client, &case, step).await;
                    }
                }
            }
        }
    }
}

async fn until_billed(auditor: &Client, case: &Value, step: &Value) {
    let query = json!({ "call": "usage", "attributes": step["attributes"] });
    let expected = pairs(&step["expect"]["used"], Value::as_u64);
    eventually(SOON, &format!("{}: {step}", case["name"]), async || {
        let found = run(auditor, &query).await.map_err(|error| error.to_string())?;
        ensure(expected.iter().all(|(limit, used)| found["used"][limit] == *used), || {
            found.to_string()
        })
    })
    .await;
}

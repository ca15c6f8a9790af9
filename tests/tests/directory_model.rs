//! Random histories of keys, plans, contracts, overrides, damaged rows and restarts, on two nodes with Redis.
//!
//! After each step, every way to name a customer gives the same terms, and every lookup predicts the next check. At the
//! end, the exports equal a ledger of what was admitted.

use std::{collections::BTreeMap, fmt::Write as _};

use hyper::Method;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, json};
use tidegate_tests::{
    SOON,
    child::hang_up,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
};

use crate::callers::command;

const NODES: [&str; 2] = ["eu-0", "eu-1"];
const NAMES: [&str; 3] = ["acme", "globex", "initech"];
const DATES: [&str; 2] = ["2026-03-17", "2026-05-02"];
const SERVICE: (&str, &str) = ("authorization", "Bearer the-token-of-services");
/// `basic` has a policy of its own, so that a change of plan can move a customer's usage and idempotency keys.
const POLICIES: &str = r#"
[[policy]]
name = "basic"
match = { tier = "basic" }
key = ["customer"]
labels = ["customer", "tier"]
limit = [{ name = "quota", quota = 100_000, window = "year", anchor = "since" }]

[[policy]]
name = "plan"
match = { customer = "**", tier = { not = "basic" } }
key = ["customer"]
labels = ["customer", "tier"]
limit = [{ name = "rate", quota = 900_000, window = "1h" }, { name = "quota", quota = 200_000, window = "year", anchor = "since" }]
tier.pro = {}
tier.max.quota = { rate = "unlimited", quota = 300_000 }
"#;
const SETTINGS: &str = "
[customers]
source = 'file:customers.csv'
[identity]
headers = { api_key = ['X-API-Key', 'Authorization'], customer = 'X-Customer' }
trusted_attributes = ['customer']
";

#[derive(Default)]
struct Customer {
    keys: Vec<String>,
    tier: &'static str,
    since: &'static str,
    contract: Option<u64>,
    /// A run-time override under `plan`.
    overridden: Option<u64>,
    /// A row that disagrees with the others, or is invalid.
    bad_row: Option<&'static str>,
    /// The units that it was admitted, by policy and billing date.
    ledger: BTreeMap<(&'static str, &'static str), u64>,
}

impl Customer {
    fn policy(&self) -> &'static str {
        if self.tier == "basic" { "basic" } else { "plan" }
    }

    /// Its quota and usage.
    fn expected(&self) -> (u64, u64) {
        let of_tier = match self.tier {
            "basic" => 100_000,
            "pro" => 200_000,
            _ => 300_000,
        };
        let quota = self
            .overridden
            .filter(|_| self.policy() == "plan")
            .or(self.contract)
            .unwrap_or(of_tier);
        (quota, self.ledger.get(&(self.policy(), self.since)).copied().unwrap_or(0))
    }

    fn charge(&mut self, units: u64) {
        let account = (self.policy(), self.since);
        *self.ledger.entry(account).or_default() += units;
    }
}

struct History {
    cluster: Cluster,
    random: StdRng,
    customers: BTreeMap<&'static str, Customer>,
    step: u64,
}

fn quota_and_usage(limits: &Value) -> Option<(u64, u64)> {
    let limit =
        limits.as_array()?.iter().find(|it| it["name"] == "quota" || it["limit"] == "quota")?;
    Some((limit["quota"].as_u64()?, limit["used"].as_u64()?))
}

impl History {
    fn write_source(&self) {
        let mut text = format!(
            "api_key,customer,tier,since,quota.quota\nstep-{},marker,pro,2026-01-01,\n",
            self.step
        );
        for (name, Customer { keys, tier, since, contract, bad_row, .. }) in &self.customers {
            let contract = contract.map(|units| units.to_string()).unwrap_or_default();
            let _ = writeln!(text, ",{name},{tier},{since},{contract}");
            keys.iter().for_each(|key| _ = writeln!(text, "{key},{name},{tier},,"));
            bad_row.iter().for_each(|cells| _ = writeln!(text, "bad-{name},{name},{cells}"));
        }
        self.cluster.site().write("customers.csv", &text);
    }

    async fn publish(&self) {
        self.write_source();
        for name in NODES {
            hang_up(self.cluster.process(name).pid());
            let marker = format!("step-{}", self.step);
            eventually(SOON, "the source is read", async || {
                self.cluster.node(name).usage(&[("api_key", &marker)]).await
            })
            .await;
        }
    }

    fn any_node(&mut self) -> NodeClient {
        self.cluster.node(NODES.choose(&mut self.random).unwrap()).clone()
    }

    /// Makes one change to a customer, between two attempts of one request.
    async fn change(&mut self, name: &'static str) {
        self.step += 1;
        let (first_node, second_node) = (self.any_node(), self.any_node());
        let customer = self.customers.get_mut(name).unwrap();
        let path =
            *["/v1/check", "/v1/report", "/v1/deliver?count=1"].choose(&mut self.random).unwrap();
        let key = customer.keys.first().filter(|_| path != "/v1/check").cloned();
        let attributes = key
            .as_ref()
            .map_or_else(|| json!({ "customer": name }), |key| json!({ "api_key": key }));
        let once = self.step.to_string();
        let attempt = async |node: &NodeClient| {
            let body = json!({ "attributes": attributes, "cost": 50 }).to_string();
            let response = node
                .request(Method::POST, path, &[SERVICE, ("idempotency-key", &once)], body)
                .await;
            assert_eq!(response.status, 200, "{path} {}", response.text());
        };
        attempt(&first_node).await;
        customer.charge(50);

        let mut restarted = None;
        match self.random.random_range(0..10) {
            0 => customer.keys.push(format!("key-{once}")),
            1 => customer.keys = vec![format!("key-{once}")],
            2 => drop(customer.keys.pop()),
            3 if customer.bad_row.is_none() => {
                customer.bad_row = ["pro,2026-09-09,", "pro,,5k"].choose(&mut self.random).copied();
            }
            4 => {
                let quota = 500_000 + self.step;
                let set = command(
                    &first_node,
                    &format!("override set customer={name} --policy plan --quota quota={quota}"),
                )
                .await;
                assert!(set.status.success(), "{set:?}");
                customer.overridden = Some(quota);
            }
            5 => restarted = NODES.choose(&mut self.random),
            kind => {
                customer.bad_row = None;
                customer.tier = ["basic", "pro", "max"].choose(&mut self.random).unwrap();
                customer.contract = (kind == 6).then_some(400_000 + self.step);
                customer.since = if kind == 7 {
                    DATES.choose(&mut self.random).unwrap()
                } else {
                    customer.since
                };
            }
        }
        let removed = key.filter(|key| !customer.keys.contains(key));
        self.publish().await;
        if let Some(node) = restarted {
            self.cluster.restart(node).await;
            self.cluster.wait_ready().await;
        }

        attempt(&second_node).await;
        if let Some(key) = removed {
            assert_eq!(
                first_node.check(&[("api_key", &key)], 1).await.reason.as_deref(),
                Some("unknown_key")
            );
        }
    }

    async fn verify(&mut self, name: &'static str) {
        let node = self.any_node();
        let customer = self.customers.get_mut(name).unwrap();
        let mut ways = vec![("customer", "x-customer", name.to_owned())];
        for key in &customer.keys {
            ways.extend([
                ("api_key", "x-api-key", key.clone()),
                ("api_key", "authorization", format!("bearer {key}")),
            ]);
        }

        for (attribute, header, value) in ways {
            let expected = customer.expected();
            let context = format!("step {}, {header}: {value}", self.step);
            // An override takes a moment to reach the other node.
            eventually(SOON, &context, async || {
                let path = format!("/v1/usage?{attribute}={}", value.replace(' ', "%20"));
                let usage = node.request(Method::GET, &path, &[], "").await.json();
                ensure(quota_and_usage(&usage["policies"][0]["limits"]) == Some(expected), || {
                    format!("{expected:?} {usage}")
                })
            })
            .await;
            for selector in [json!({ "name": name }), json!({ "attributes": { attribute: value } })]
            {
                let usage = node
                    .request_admin(Method::POST, "/v1/callers/usage", selector.to_string())
                    .await
                    .unwrap()
                    .json();
                let caller = usage["callers"]
                    .as_array()
                    .and_then(|all| all.iter().find(|it| it["policy"] == customer.policy()));
                assert_eq!(
                    caller.and_then(|it| quota_and_usage(&it["limits"])),
                    Some(expected),
                    "{context}: {usage}"
                );
            }

            assert_eq!(
                node.request(Method::GET, "/v1/authorize/orders", &[(header, &value)], "")
                    .await
                    .status,
                200
            );
            let check = node
                .check_raw(&[(attribute, &value), ("tier", "max"), ("since", "2026-12-24")], 2)
                .await
                .json();
            customer.charge(3);
            assert_eq!(
                quota_and_usage(&check["limits"]),
                Some(customer.expected()),
                "{context}: {check}"
            );
        }
    }

    async fn verify_bills(&self) {
        for policy in ["basic", "plan"] {
            let mut expected = Vec::new();
            for (name, customer) in &self.customers {
                let accounts = customer.ledger.iter().filter(|((own, _), _)| *own == policy);
                expected.extend(accounts.map(|(_, used)| (name.to_string(), *used)));
            }
            expected.sort();

            let export = command(
                self.cluster.node(NODES[0]),
                &format!("export --policy {policy} --limit quota"),
            )
            .await;
            let rows =
                serde_json::Deserializer::from_slice(&export.stdout).into_iter::<Value>().flatten();
            let mut billed: Vec<_> = rows
                .map(|row| {
                    (
                        row["labels"]["customer"].as_str().unwrap().to_owned(),
                        row["used"].as_u64().unwrap(),
                    )
                })
                .collect();
            billed.sort();
            assert_eq!(billed, expected, "{export:?}");
        }
    }
}

async fn run(seed: u64) {
    let mut cluster = ClusterBuilder::new(&["eu"], POLICIES).redis(2).prepare().await;
    cluster.site().write("token", "the-token-of-services");
    cluster.configure(|spec, config| {
        let config =
            config.replace("state_dir = false", &format!("state_dir = 'state-{}'", spec.node));
        config.replace("[listen]\n", "[listen]\ntoken_file = 'token'\n") + SETTINGS
    });
    let customer = |name| {
        (
            name,
            Customer {
                keys: vec![format!("key-{name}")],
                tier: "basic",
                since: DATES[0],
                ..Customer::default()
            },
        )
    };
    let mut history = History {
        cluster,
        random: StdRng::seed_from_u64(seed),
        customers: NAMES.map(customer).into(),
        step: 0,
    };
    history.write_source();
    history.cluster.start_all().await;

    for _ in 0..24 {
        let name = NAMES.choose(&mut history.random).unwrap();
        history.change(name).await;
        for name in NAMES {
            history.verify(name).await;
        }
    }
    history.verify_bills().await;
    history.cluster.stop().await;
}

/// `DIRECTORY_SEEDS` runs more histories.
#[tokio::test]
async fn every_name_of_a_customer_has_the_same_terms_and_one_bill() {
    for seed in 0..std::env::var("DIRECTORY_SEEDS").map_or(1, |text| text.parse().unwrap()) {
        println!("seed {seed}");
        run(seed).await;
    }
}

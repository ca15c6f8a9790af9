//! Random requests of clients, Envoy and operators, aimed at the policies in force.

use hyper::Method;
use serde_json::{Value, json};
use tidegate_core::policy::{Algorithm, Limit, Policy};
use tidegate_envoy::rate_limit::{Descriptor, Entry, RateLimitOverride, RateLimitRequest};
use tidegate_tests::{
    http::{HttpClient, HttpResponse},
    node::NodeClient,
};

use super::{NODES, TOKEN, World, dice::Dice, sources::USERS};

/// The attributes of a request to which a policy applies.
pub(super) fn attributes(dice: &mut Dice, policy: &Policy) -> [(&'static str, String); 6] {
    let long = format!("/a/{}", "é".repeat(300));
    let dates = ["2024-02-29", "0000-01-31", "9999-12-31", "2026-01-01T00:00:00Z", "never"];
    [
        ("app", if dice.one_in(10) { "all" } else { &policy.name }),
        ("user", dice.pick(&USERS)),
        ("tier", dice.pick(&["", "", "gold", "free"])),
        ("route", dice.pick(&["/a/b", "/a/b", &long])),
        ("ip", dice.pick(&["0.0.0.0", "ffff::ffff", "none"])),
        ("date", dice.pick(&dates)),
    ]
    .map(|(name, value)| (name, value.to_owned()))
}

/// The body of a check that matters to a limit.
fn check(dice: &mut Dice, policy: &Policy, limit: &Limit) -> Value {
    let attributes: Value = attributes(dice, policy).into_iter().collect();
    let mut body = json!({ "attributes": attributes, "cost": dice.around(limit.capacity()) });
    if limit.unit.is_some() {
        body["costs"] = json!({ "tokens": dice.around(limit.capacity()) });
    }
    if policy.request_limits && dice.one_in(2) {
        let mut own =
            json!({ "policy": policy.name, "name": limit.name, "quantity": dice.count() });
        if dice.one_in(2) {
            own["name"] = "own".into();
            own["window"] = dice.pick(&["1ms", "1s", "400d", "year"]).into();
            own["algorithm"] = dice.pick(&Algorithm::NAMES).into();
        }
        body["limits"] = json!([own]);
    }
    body
}

impl World {
    /// Sends random requests to both nodes.
    pub(super) async fn exercise(&mut self, requests: usize) {
        for _ in 0..requests {
            let index = self.dice.below(NODES.len());
            let node = self.cluster.node(NODES[index]).clone();
            let policy = self.dice.pick(&self.set.policies[1..]);
            let limit = self.dice.pick(&policy.limits);
            match self.dice.below(12) {
                0 | 1 => self.call_as_envoy(index).await,
                2 | 3 => self.call_as_operator(&node, &policy, &limit).await,
                _ => self.call_as_client(&node, &policy, &limit).await,
            }
        }
    }

    async fn call_as_client(&mut self, node: &NodeClient, policy: &Policy, limit: &Limit) {
        let mut body = check(&mut self.dice, policy, limit);
        match self.dice.below(10) {
            0 => drop(self.post(node, "/v1/report", &body).await),
            1 => {
                let batch = batch(&mut self.dice, policy, limit);
                self.post(node, "/v1/check/batch", &batch).await;
            }
            2 => {
                let attributes = &body["attributes"];
                let reset =
                    json!({ "attributes": attributes, "policy": policy.name, "limit": limit.name });
                self.post(node, "/v1/reset", &reset).await;
            }
            3..=5 => {
                body["ttl_ms"] = self.dice.pick(&[1, 50, 86_400_000, 86_400_000]).into();
                body["on_expiry"] = self.dice.pick(&["refund", "charge"]).into();
                let mut answer = self.post(node, "/v1/reserve", &body).await;
                for _ in 0..self.dice.below(3) {
                    answer = self.settle(node, limit, &answer["reservation"]).await;
                }
            }
            _ => {
                let answer = self.post(node, "/v1/check", &body).await;
                if self.dice.one_in(3) {
                    let cost = self.dice.around(body["cost"].as_u64().expect("a number"));
                    let label = &answer["limits"][0]["label"];
                    let refund =
                        json!({ "attributes": body["attributes"], "cost": cost, "label": label });
                    self.post(node, "/v1/refund", &refund).await;
                }
            }
        }
    }

    async fn settle(&mut self, node: &NodeClient, limit: &Limit, reservation: &Value) -> Value {
        let mut body = json!({ "reservation": reservation });
        if self.dice.one_in(4) {
            return self.post(node, "/v1/refund", &body).await;
        }
        body["actual"] = self.dice.around(limit.capacity()).into();
        body["final"] = self.dice.one_in(2).into();
        if limit.unit.is_some() {
            body["costs"] = json!({ "tokens": self.dice.around(limit.capacity()) });
        }
        self.post(node, "/v1/settle", &body).await
    }

    /// Posts to the address for checks, and counts the kinds of limits that admit the request.
    async fn post(&mut self, node: &NodeClient, path: &str, body: &Value) -> Value {
        let (bearer, key) = (format!("Bearer {TOKEN}"), self.dice.below(50).to_string());
        let headers = [("Authorization", &*bearer), ("Idempotency-Key", &*key)];
        let headers = &headers[..=usize::from(self.dice.one_in(4))];
        let answer = node.request(Method::POST, path, headers, body.to_string()).await;
        self.count_answer(path, &answer);
        let answer = answer.json();
        if answer["allowed"] == true && answer["degraded"] == false {
            let limits = answer["limits"].as_array().into_iter().flatten();
            for kind in limits.flat_map(|limit| [&limit["algorithm"], &limit["consistency"]]) {
                self.count(kind.as_str().unwrap_or("region"), 1);
            }
        }
        answer
    }

    async fn call_as_operator(&mut self, node: &NodeClient, policy: &Policy, limit: &Limit) {
        let attributes = check(&mut self.dice, policy, limit)["attributes"].take();
        let mut body =
            json!({ "attributes": attributes, "policy": policy.name, "limit": limit.name });
        let (path, body) = match self.dice.below(7) {
            0 => ("/v1/reset".into(), body),
            1 | 2 => {
                body["amount"] = self.dice.count().into();
                ("/v1/credit".into(), body)
            }
            3 | 4 => ("/v1/caller".into(), json!({ "attributes": attributes })),
            _ => {
                let by = self.dice.pick(&["used", "share", "refused", "banned"]);
                (
                    format!("/v1/top?policy={}&limit={}&by={by}", policy.name, limit.name),
                    Value::Null,
                )
            }
        };
        self.send_admin(node, &path, &body).await;
    }

    /// Posts a body to the address for operators, or sends a `GET` without one.
    pub(super) async fn send_admin(&mut self, node: &NodeClient, path: &str, body: &Value) {
        let (method, text) = if body.is_null() {
            (Method::GET, String::new())
        } else {
            (Method::POST, body.to_string())
        };
        let url = format!("http://{}{path}", node.admin);
        let bearer = format!("Bearer {TOKEN}");
        let answer =
            HttpClient::default().request(method, &url, &[("Authorization", &bearer)], text).await;
        self.count_answer(path, &answer.unwrap_or_else(|error| panic!("{path} {body}: {error}")));
    }

    /// Exports the first limit that can be exported.
    pub(super) async fn export(&mut self) {
        let node = self.cluster.node(self.dice.pick(&NODES)).clone();
        for policy in self.set.policies.clone() {
            for limit in &policy.limits {
                let path = format!("/v1/export?policy={}&limit={}", policy.name, limit.name);
                // An export breaks its connection when its window has expired.
                let Ok(answer) = node.request_admin(Method::GET, &path, "").await else { return };
                if answer.status == 200 {
                    return self.count_answer(&path, &answer);
                }
            }
        }
    }

    fn count_answer(&mut self, path: &str, answer: &HttpResponse) {
        assert!(answer.status < 500 || answer.status == 503, "{path}: {}", answer.text());
        let endpoint = path.split('?').next().expect("a split has a first part");
        self.count(endpoint, u64::from(answer.status == 200));
    }

    async fn call_as_envoy(&mut self, node: usize) {
        let domain = self.dice.pick(&[self.domain, self.domain, "of policies"]).into();
        let descriptors = (0..=self.dice.below(3)).map(|_| descriptor(&mut self.dice)).collect();
        let request = RateLimitRequest { domain, descriptors, hits_addend: self.dice.narrow() };
        let answer = self.call_grpc(node, request).await;
        self.count("grpc", answer.is_ok().into());
    }
}

fn batch(dice: &mut Dice, policy: &Policy, limit: &Limit) -> Value {
    let checks = dice.list(8, |dice| {
        let one = check(dice, policy, limit);
        json!({ "attributes": one["attributes"], "cost": one["cost"] })
    });
    json!({ "checks": checks })
}

fn descriptor(dice: &mut Dice) -> Descriptor {
    let entry = |dice: &mut Dice| Entry {
        key: dice.pick(&["user", "app"]).into(),
        value: dice.pick::<&[u8]>(&[b"ann", b"bob", b"a", b"all", b"", b"\xc3\xa9\xff"]).into(),
    };
    let limit = RateLimitOverride {
        requests_per_unit: dice.narrow(),
        unit: dice.pick(&[1, 2, 3, 4, 5, 6]),
        unit_multiplier: dice.one_in(2).then(|| dice.narrow()),
    };
    Descriptor {
        entries: (0..=dice.below(2)).map(|_| entry(dice)).collect(),
        limit: dice.one_in(10).then_some(limit),
        hits_addend: dice.one_in(2).then(|| if dice.one_in(4) { dice.wide() } else { 1 }),
        is_negative_hits: dice.one_in(8),
    }
}

//! Request bodies.

use anyhow::bail;
use bytes::Bytes;
use serde_json::{Map, Value};

/// Generates request bodies.
#[derive(Debug)]
pub(super) struct Requests {
    fixed: Map<String, Value>,
    varied: Vec<VariedAttribute>,
    /// The cost in each named unit.
    costs: Map<String, Value>,
    /// The body when nothing in it varies.
    constant: Bytes,
}

/// An attribute whose value is `template`, with `{}` replaced by a random number below `count`.
#[derive(Debug)]
struct VariedAttribute {
    name: String,
    template: String,
    count: u64,
}

impl Requests {
    /// Every request carries `attributes`. Each attribute in `vary` is drawn independently from that many values.
    pub(super) fn new(
        attributes: &[(String, String)],
        vary: &[(String, u64)],
        costs: &[(String, u64)],
    ) -> anyhow::Result<Self> {
        let mut fixed = Map::new();
        for (name, value) in attributes {
            if fixed.insert(name.clone(), Value::from(value.as_str())).is_some() {
                bail!("--attribute names `{name}` twice");
            }
        }

        let mut varied: Vec<VariedAttribute> = Vec::new();
        for (name, count) in vary {
            if varied.iter().any(|other| other.name == *name) {
                bail!("`{name}` is varied twice; remove one --vary or --keys");
            }
            let given = fixed.remove(name);
            let template = given.as_ref().and_then(Value::as_str).unwrap_or("key-{}").to_owned();
            if !template.contains("{}") {
                bail!(
                    "`{name}` is both fixed and varied; put {{}} in its --attribute where the number goes"
                );
            }
            varied.push(VariedAttribute { name: name.clone(), template, count: *count });
        }

        let is_template = |value: &Value| value.as_str().is_some_and(|text| text.contains("{}"));
        if let Some((name, _)) = fixed.iter().find(|(_, value)| is_template(value)) {
            bail!("`{name}` has {{}} in its value; add --vary {name}=N");
        }

        let costs: Map<String, Value> =
            costs.iter().map(|(unit, cost)| (unit.clone(), Value::from(*cost))).collect();
        let constant = body(&fixed, &costs);
        Ok(Self { fixed, varied, costs, constant })
    }

    /// The next body.
    pub(super) fn next(&self) -> Bytes {
        if self.varied.is_empty() {
            return self.constant.clone();
        }
        let mut attributes = self.fixed.clone();
        for VariedAttribute { name, template, count } in &self.varied {
            let number: u64 = rand::random_range(0..*count);
            attributes.insert(name.clone(), template.replace("{}", &number.to_string()).into());
        }
        body(&attributes, &self.costs)
    }
}

fn body(attributes: &Map<String, Value>, costs: &Map<String, Value>) -> Bytes {
    let mut body = serde_json::json!({ "attributes": attributes, "cost": 1 });
    if !costs.is_empty() {
        body["costs"] = Value::Object(costs.clone());
    }
    body.to_string().into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn fixed_attributes_are_in_every_body() {
        let requests =
            Requests::new(&[("route".into(), "/\"x\"".into())], &[], &[]).expect("sound");
        let body: Value = serde_json::from_slice(&requests.next()).expect("is JSON");
        assert_eq!(body, serde_json::json!({"attributes": {"route": "/\"x\""}, "cost": 1}));
    }

    #[test]
    fn costs_are_sent_by_unit() {
        let requests = Requests::new(&[], &[], &[("tokens".into(), 800)]).expect("sound");
        let body: Value = serde_json::from_slice(&requests.next()).expect("is JSON");
        assert_eq!(body["costs"], serde_json::json!({"tokens": 800}));
    }

    #[test]
    fn keys_cover_exactly_their_range() {
        let requests =
            Requests::new(&[("route".into(), "/".into())], &[("api_key".into(), 4)], &[])
                .expect("sound");
        let key = |body: Bytes| {
            let body: Value = serde_json::from_slice(&body).expect("is JSON");
            assert_eq!(body["attributes"]["route"], "/");
            body["attributes"]["api_key"].as_str().expect("text").to_owned()
        };
        let seen: BTreeSet<_> = (0..1_000).map(|_| key(requests.next())).collect();
        assert_eq!(seen, (0..4).map(|i| format!("key-{i}")).collect());
    }

    #[test]
    fn rejects_conflicting_attributes() {
        let twice = [("a".into(), "1".into()), ("a".into(), "2".into())];
        assert!(Requests::new(&[], &[("a".into(), 1), ("a".into(), 2)], &[]).is_err());
        assert!(Requests::new(&twice, &[], &[]).is_err());
        assert!(
            Requests::new(&[("api_key".into(), "k".into())], &[("api_key".into(), 2)], &[])
                .is_err()
        );
    }
}

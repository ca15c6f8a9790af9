//! A stand-in for nodes, for the tests of applications.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use hyper::{StatusCode, header::RETRY_AFTER};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    call::{Call, Endpoint},
    error::Error,
    response::FromHttp,
    sync::{Mutex, lock},
};

const NAME: &str = "the test double";
const MAX_RECORDED: usize = 10_000;

/// Decides in place of nodes, without a network. It admits everything until it is told otherwise, and records the
/// checks. Clones share their state.
///
/// ```
/// use std::time::Duration;
/// use tidegate_client::TestDouble;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let tidegate = TestDouble::new();
/// tidegate.deny("minute", Duration::from_secs(30));
/// assert_eq!(tidegate.client().check(&[("api_key", "k")]).await.status(), 429);
/// assert_eq!(tidegate.checks()[0].attributes["api_key"], "k");
/// # }
/// ```
#[derive(Debug, Clone, Default)]
pub struct TestDouble(Arc<Mutex<State>>);

/// A check, reservation or report that a [`TestDouble`] has received.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct RecordedCheck {
    /// The attributes, by name.
    pub attributes: BTreeMap<String, String>,
    /// The cost for limits without a unit.
    pub cost: u64,
    /// The cost for each named unit.
    #[serde(default)]
    pub costs: BTreeMap<String, u64>,
}

#[derive(Debug, Default)]
struct State {
    mode: Mode,
    checks: VecDeque<RecordedCheck>,
}

#[derive(Debug, Default)]
enum Mode {
    #[default]
    Admit,
    Deny {
        limit: String,
        retry_after_ms: u64,
    },
    Unavailable,
}

impl TestDouble {
    /// Creates a double that admits everything.
    pub fn new() -> Self {
        Self::default()
    }

    /// Admits all further checks.
    pub fn admit(&self) {
        lock(&self.0).mode = Mode::Admit;
    }

    /// Denies all further checks, as if the limit of this name were used up.
    pub fn deny(&self, limit: &str, retry_after: Duration) {
        let retry_after_ms = u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX);
        lock(&self.0).mode = Mode::Deny { limit: limit.to_owned(), retry_after_ms };
    }

    /// Fails all further calls as if no node were reachable, so that the failure mode applies. Nothing is delivered
    /// afterwards.
    pub fn be_unavailable(&self) {
        lock(&self.0).mode = Mode::Unavailable;
    }

    /// Returns the last 10,000 checks, reservations and reports, oldest first.
    pub fn checks(&self) -> Vec<RecordedCheck> {
        lock(&self.0).checks.iter().cloned().collect()
    }

    pub(crate) fn respond<T: FromHttp>(&self, call: &Call) -> Result<T, Error> {
        let request: Value = serde_json::from_slice(&call.body).unwrap_or_default();
        let mut state = lock(&self.0);
        let body = match call.endpoint {
            Endpoint::Check | Endpoint::Post("reserve" | "report") => state.decide(&request),
            Endpoint::Post("check/batch") => {
                let checks = request["checks"].as_array().into_iter().flatten();
                json!({ "results": Vec::from_iter(checks.map(|check| state.decide(check))) })
            }
            Endpoint::Usage(_) => json!({ "region": "test", "policies": [] }),
            _ => json!({ "settled": true, "charged": 0 }),
        };

        let mut response = hyper::Response::new(body.to_string().into());
        match (&state.mode, &call.endpoint) {
            (Mode::Unavailable, _) => {
                return Err(Error::Unreachable {
                    url: NAME.into(),
                    reason: "it is unavailable".into(),
                });
            }
            (Mode::Deny { retry_after_ms, .. }, Endpoint::Check | Endpoint::Post("reserve")) => {
                *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                response
                    .headers_mut()
                    .insert(RETRY_AFTER, retry_after_ms.div_ceil(1_000).max(1).into());
            }
            _ => {}
        }
        T::read_or_error(NAME, response)
    }
}

impl State {
    fn decide(&mut self, check: &Value) -> Value {
        self.checks.extend(RecordedCheck::deserialize(check));
        if self.checks.len() > MAX_RECORDED {
            self.checks.pop_front();
        }
        let mut decision = json!({
            "allowed": true, "cost": check["cost"], "shadow": false, "degraded": false, "limits": [],
        });
        if let Mode::Deny { limit, retry_after_ms } = &self.mode {
            decision["allowed"] = false.into();
            decision["reason"] = "limit".into();
            decision["limit"] = limit.as_str().into();
            decision["remaining"] = 0.into();
            decision["retry_after_ms"] = (*retry_after_ms).into();
        }
        decision
    }
}

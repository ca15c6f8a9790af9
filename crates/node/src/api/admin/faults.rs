//! `/v1/faults`: fault injection. Delays, loses or cuts what this node sends to other regions, and nothing else, to
//! test its guarantees. Exists only if it was enabled at the start.

use axum::{body::Body, extract::State, http::StatusCode, response::Response};
use serde::{Deserialize, Serialize};
use tidegate_listener::{
    body::{self, BODY_BYTES_MAX},
    problem::{FieldErrors, HttpProblem},
    response,
};

use super::AdminState;

/// The longest delay and jitter, in milliseconds.
const DELAY_MS_MAX: f64 = 60_000.0;

/// Controls the faults that a node injects.
pub trait FaultControl: Send + Sync {
    /// Replaces the faults of what goes to region `to` (`*`: every other region). Fields that `fault` leaves out return
    /// to the baseline.
    fn set(&self, to: &str, fault: Fault) -> Result<(), UnknownRegion>;

    /// The current faults, one entry for each other region.
    fn table(&self) -> Vec<FaultView>;

    /// Returns every region to the baseline.
    fn clear(&self);
}

/// No region of that name is known here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no other region is called `{0}`")]
pub struct UnknownRegion(pub String);

/// The requested faults; `None` is the baseline.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Fault {
    /// Drop every datagram.
    pub cut: Option<bool>,
    /// Hold every datagram back, 0 to 60,000 ms.
    pub delay_ms: Option<f64>,
    /// Hold each back for up to this much longer, at random, 0 to 60,000 ms.
    pub jitter_ms: Option<f64>,
    /// Drop this share of the datagrams, 0 to 1, at random.
    pub loss: Option<f64>,
}

/// The current faults of what goes to one region.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct FaultView {
    /// The region.
    pub to: String,
    /// Whether every datagram is dropped.
    pub cut: bool,
    /// How long every datagram is held back, in milliseconds.
    pub delay_ms: f64,
    /// How much longer at most, at random, in milliseconds.
    pub jitter_ms: f64,
    /// The share of datagrams that is dropped, at random, 0 to 1.
    pub loss: f64,
}

#[derive(Debug, Serialize)]
struct FaultList {
    faults: Vec<FaultView>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FaultChange {
    to: String,
    cut: Option<bool>,
    delay_ms: Option<f64>,
    jitter_ms: Option<f64>,
    loss: Option<f64>,
}

impl FaultChange {
    fn checked(self) -> Result<(String, Fault), HttpProblem> {
        let mut mistakes = FieldErrors::default();
        for (field, span) in [("delay_ms", self.delay_ms), ("jitter_ms", self.jitter_ms)] {
            if span.is_some_and(|span| !(0.0..=DELAY_MS_MAX).contains(&span)) {
                mistakes.add(field, format!("expected 0 to {DELAY_MS_MAX}"));
            }
        }
        if self.loss.is_some_and(|loss| !(0.0..=1.0).contains(&loss)) {
            mistakes.add("loss", "expected a fraction from 0 to 1");
        }
        let Self { to, cut, delay_ms, jitter_ms, loss } = self;
        mistakes.or_else_ok((to, Fault { cut, delay_ms, jitter_ms, loss }))
    }
}

pub(crate) async fn read(State(node): AdminState) -> Result<Response, HttpProblem> {
    Ok(table(enabled(node.faults())?))
}

pub(crate) async fn set(State(node): AdminState, body: Body) -> Result<Response, HttpProblem> {
    enabled(node.faults())?;
    let body = body::read(body, BODY_BYTES_MAX).await?;
    let asked: FaultChange = serde_json::from_slice(&body)
        .map_err(|error| HttpProblem::field("body", error.to_string()))?;
    let (to, fault) = asked.checked()?;
    let control = enabled(node.faults())?;
    control
        .set(&to, fault)
        .map_err(|error| HttpProblem::new(StatusCode::NOT_FOUND, error.to_string()))?;
    Ok(table(control))
}

pub(crate) async fn clear(State(node): AdminState) -> Result<Response, HttpProblem> {
    let control = enabled(node.faults())?;
    control.clear();
    Ok(table(control))
}

fn enabled(control: Option<&dyn FaultControl>) -> Result<&dyn FaultControl, HttpProblem> {
    control.ok_or_else(|| {
        let detail = "faults are not enabled; start the node with `--enable-faults`";
        HttpProblem::new(StatusCode::NOT_FOUND, detail)
    })
}

fn table(control: &dyn FaultControl) -> Response {
    response::json(StatusCode::OK, &FaultList { faults: control.table() })
}

//! The `expect` table: thresholds that a run must meet.

use serde::{Deserialize, Deserializer, Serialize, de::Error};

/// Upper bounds on a run's results. A bound on something that was not measured is never met.
#[derive(Debug, Clone, Copy, PartialEq, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Expectations {
    /// Over-admission of each limit in the worst window of any caller, in percent.
    #[serde(deserialize_with = "percentage")]
    pub over_admission: Option<f64>,
    /// Wrongful denials in percent of honest callers' requests, for each enforced limit and overall.
    #[serde(deserialize_with = "percentage")]
    pub wrongful_denials: Option<f64>,
    /// Admitted units of live windows that some store lacks at the end.
    pub lost: Option<u64>,
    /// Bytes between regions for each admitted request.
    pub bytes_per_admitted: Option<u64>,
    /// Bounds on the effects of a flood.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flood: Option<FloodExpectations>,
}

/// Bounds on the fields of a [`FloodReport`](crate::report::FloodReport).
#[derive(Debug, Clone, Copy, PartialEq, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct FloodExpectations {
    /// The minimum goodput, in percent of the stores' capacity.
    #[serde(deserialize_with = "percentage")]
    pub goodput: Option<f64>,
    /// The maximum percentage of degraded checks in any other load.
    #[serde(deserialize_with = "percentage")]
    pub others_degraded: Option<f64>,
    /// The maximum replication lag of other limits.
    pub replication_ms: Option<u64>,
    /// The maximum time to write back the backlog.
    pub drain_ms: Option<u64>,
    /// The maximum number of times that circuit breakers open in the whole run.
    pub breaker_trips: Option<u64>,
}

/// A threshold could not be parsed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ExpectationError {
    #[error(
        "unknown expectation `{0}`; use over_admission, wrongful_denials, lost or bytes_per_admitted"
    )]
    UnknownKey(String),
    #[error("\"{0}\" is not a whole number")]
    InvalidCount(String),
    #[error("\"{0}\" is not a percentage such as \"0.5%\"")]
    InvalidPercentage(String),
}

impl Expectations {
    /// Sets one threshold from text such as `over_admission=5%`. Fails on an unknown key or an invalid value.
    pub fn set(&mut self, assignment: &str) -> Result<(), ExpectationError> {
        let (key, value) = assignment.split_once('=').unwrap_or((assignment, ""));
        let value = value.trim();
        let count = || value.parse().map_err(|_| ExpectationError::InvalidCount(value.into()));
        match key.trim() {
            "over_admission" => self.over_admission = Some(parse_percentage(value)?),
            "wrongful_denials" => self.wrongful_denials = Some(parse_percentage(value)?),
            "lost" => self.lost = Some(count()?),
            "bytes_per_admitted" => self.bytes_per_admitted = Some(count()?),
            _ => {
                return Err(ExpectationError::UnknownKey(key.into()));
            }
        }
        Ok(())
    }
}

fn percentage<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<f64>, D::Error> {
    parse_percentage(&String::deserialize(deserializer)?).map(Some).map_err(D::Error::custom)
}

fn parse_percentage(text: &str) -> Result<f64, ExpectationError> {
    tidegate_policy::parse_millionths(&text.replace(" %", "%"))
        .map(|millionths| f64::from(millionths) / 1e4)
        .ok_or_else(|| ExpectationError::InvalidPercentage(text.into()))
}

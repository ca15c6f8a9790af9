//! The table `expect`: thresholds that a run must keep.

use serde::{Deserialize, Deserializer, de::Error};

/// The most that a run may measure. `None`: anything.
#[derive(Debug, Clone, Copy, PartialEq, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Expectations {
    /// Over-admission in the worst window of any caller, in percent.
    #[serde(deserialize_with = "percentage")]
    pub over_worst: Option<f64>,
    /// The part of honest callers' requests that is refused, in percent.
    #[serde(deserialize_with = "percentage")]
    pub honest_refused: Option<f64>,
    /// Admitted units of live windows that some store lacks at the end.
    pub lost: Option<u64>,
    /// Bytes between regions for each admitted request.
    pub bytes_per_admitted: Option<u64>,
}

fn percentage<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<f64>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let number = text.strip_suffix('%').and_then(|number| number.trim().parse::<f64>().ok());
    match number {
        Some(number) if number.is_finite() && number >= 0.0 => Ok(Some(number)),
        _ => Err(D::Error::custom(format_args!("\"{text}\" is no percentage such as \"0.5%\""))),
    }
}

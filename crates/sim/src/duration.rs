//! Durations in files, such as `"50ms"`.

use serde::{Deserialize, Deserializer, de::Error};
use tidegate_core::time::Micros;

/// A duration that is written as text.
#[derive(Debug, Clone, Copy, Default)]
pub struct DurationText(pub Micros);

impl<'de> Deserialize<'de> for DurationText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize(deserializer).map(Self)
    }
}

/// Reads a field that has `#[serde(with = "duration")]`.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(text: D) -> Result<Micros, D::Error> {
    String::deserialize(text)?.parse().map_err(D::Error::custom)
}

/// Deserializes an optional duration.
pub(crate) fn optional<'de, D: Deserializer<'de>>(text: D) -> Result<Option<Micros>, D::Error> {
    deserialize(text).map(Some)
}

/// Reads a duration, or `"off"`.
pub(crate) fn or_off<'de, D: Deserializer<'de>>(text: D) -> Result<Option<Micros>, D::Error> {
    match String::deserialize(text)?.as_str() {
        "off" => Ok(None),
        text => text.parse().map(Some).map_err(D::Error::custom),
    }
}

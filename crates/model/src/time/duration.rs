//! Parses human-readable durations such as `250ms`, `1s`, `5m`, `1h` and `1d`.

use core::str::FromStr;

use super::Micros;

/// The error returned when parsing an invalid duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a duration: write a whole number and one unit of ms, s, m, h, d, such as \"250ms\" or \"1h\""
)]
pub struct ParseDurationError;

impl FromStr for Micros {
    type Err = ParseDurationError;

    fn from_str(text: &str) -> Result<Self, ParseDurationError> {
        let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let (number, unit) = text.split_at(digits);
        let unit = match unit {
            "ms" => Self::from_millis(1),
            "s" => Self::from_secs(1),
            "m" => Self::from_secs(60),
            "h" => Self::from_secs(3_600),
            "d" => Self::from_secs(86_400),
            _ => return Err(ParseDurationError),
        };
        let number: u64 = number.parse().map_err(|_| ParseDurationError)?;
        number.checked_mul(unit.0).map(Self).ok_or(ParseDurationError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_number_and_unit() {
        for (text, span) in [
            ("250ms", Micros::from_millis(250)),
            ("1s", Micros::from_secs(1)),
            ("5m", Micros::from_secs(300)),
            ("1h", Micros::from_secs(3_600)),
            ("1d", Micros::from_secs(86_400)),
            ("0s", Micros::ZERO),
        ] {
            assert_eq!(text.parse(), Ok(span), "{text}");
        }
    }

    #[test]
    fn rejects_malformed_durations() {
        let too_long = "9".repeat(15) + "d";
        for text in
            ["", "1", "s", "1 s", "-1s", "+1s", "1.5s", "1h30m", "1S", "1us", "٣s", &too_long]
        {
            assert_eq!(text.parse::<Micros>(), Err(ParseDurationError), "{text}");
        }
    }
}

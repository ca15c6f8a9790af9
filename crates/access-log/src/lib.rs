//! Parses access logs: the usual formats of gateways, any nginx or Envoy format, and JSON lines.
//!
//! ```
//! use tidegate_access_log::{Field, LogFormat};
//!
//! let format: LogFormat = "$msec $http_x_api_key \"$request\"".parse()?;
//! let line = format.read("1700000000.250 k1 \"GET /orders HTTP/1.1\"")?;
//! assert_eq!(line.time(None)?, 1_700_000_000_250_000);
//! assert_eq!(Field::usual("api_key").read(&line).as_deref(), Some("k1"));
//! assert_eq!(Field::usual("route").read(&line).as_deref(), Some("/orders"));
//! # Ok::<(), tidegate_access_log::LogError>(())
//! ```

pub use error::LogError;
pub use field::Field;
pub use format::LogFormat;
pub use line::LogLine;
pub use lines::LogLines;
pub use source::open;
pub use time::{has_whole_seconds, spread_over_seconds};

mod error;
mod field;
mod format;
mod known;
mod line;
mod lines;
mod pattern;
mod prefix;
mod source;
mod tally;
#[cfg(test)]
mod tests;
mod time;

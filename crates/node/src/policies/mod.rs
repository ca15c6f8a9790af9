//! Policies from their source to the limiter: read, validated as a whole, and released.
//!
//! 1. A `source::PolicySource` returns [`PolicyTexts`]: a file, a folder, etcd or PostgreSQL.
//! 2. [`PolicyTexts::validate`] is the one validator for all of them.
//! 3. A `rollout::Rollout` decides which policies are in force: the new ones at once, or a canary first.
//! 4. The rows of a table are added to the policies in force. They need no canary.
//! 5. The `cache` and the `row_cache` keep the last good ones over a restart.

pub(crate) use clients::ClientTable;
pub use clients::{CsvError, IgnoredRows, abridged};
pub use error::LoadError;
pub use forecast::{CallerForecast, LiveForecast};
pub use rollout::{CanaryCommand, CanaryError, CanaryState};
pub use source::{SourceError, read_path};
pub use texts::{PolicyDocument, PolicyTexts};

pub(crate) mod cache;
mod clients;
mod error;
pub(crate) mod forecast;
pub(crate) mod node_rules;
pub(crate) mod rollout;
pub(crate) mod row_cache;
pub(crate) mod source;
mod texts;

//! Policy sources, which read documents and detect changes but do not validate.

use std::time::Duration;

use async_trait::async_trait;
use tokio::time;

use super::PolicyTexts;
use crate::config::SourceAddress;

#[cfg(feature = "postgres")]
pub(crate) use connection::PostgresConnection;
pub use files::read_path;
pub(crate) use files::{read_directory, read_file};

#[cfg(feature = "postgres")]
mod connection;
#[cfg(feature = "etcd")]
mod etcd;
mod files;
#[cfg(feature = "postgres")]
mod postgres;

/// The default read timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// An error reading a policy source.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum SourceError {
    /// The server did not respond or rejected the request. Retrying may succeed.
    Unreachable(String),
    /// The content is unusable until it changes.
    Wrong(String),
}

/// A source of policies. Both async methods must be cancel safe.
#[async_trait]
pub(crate) trait PolicySource: Send + Sync {
    /// Returns the source's current contents.
    async fn read(&mut self) -> Result<PolicyTexts, SourceError>;

    /// Waits until the source may have changed since the last read. Spurious wake-ups are allowed.
    async fn changed(&mut self);

    /// Makes the next read fetch everything, if the source usually fetches only changes.
    fn start_over(&mut self) {}

    /// How long a read may take.
    fn max_read_time(&self) -> Duration {
        READ_TIMEOUT
    }
}

/// Creates a source, which connects lazily on its first read.
pub(crate) fn open(address: &SourceAddress) -> Box<dyn PolicySource> {
    match address {
        SourceAddress::File(path) => Box::new(files::FileSource::file(path)),
        SourceAddress::Folder(path) => Box::new(files::FileSource::dir(path)),
        #[cfg(feature = "etcd")]
        SourceAddress::Etcd(address) => Box::new(etcd::EtcdSource::new((**address).clone())),
        #[cfg(not(feature = "etcd"))]
        SourceAddress::Etcd(_) => unreachable!("the configuration rejects it"),
        #[cfg(feature = "postgres")]
        SourceAddress::Postgres(address) => {
            Box::new(postgres::PostgresSource::new((**address).clone()))
        }
    }
}

/// Reads a source, and gives up after its [`max_read_time`](PolicySource::max_read_time).
pub(crate) async fn read_with_timeout(
    source: &mut dyn PolicySource,
) -> Result<PolicyTexts, SourceError> {
    within(source.max_read_time(), source.read()).await
}

/// Gives up on a response after `max_time`.
pub(crate) async fn within<T>(
    max_time: Duration,
    response: impl Future<Output = Result<T, SourceError>>,
) -> Result<T, SourceError> {
    let late = || SourceError::Unreachable(format!("it did not respond within {max_time:?}"));
    time::timeout(max_time, response).await.unwrap_or_else(|_| Err(late()))
}

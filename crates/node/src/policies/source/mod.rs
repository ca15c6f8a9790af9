//! Where policies come from. A source reads texts and notices changes. It validates nothing.

use std::time::Duration;

use async_trait::async_trait;
use tokio::time;

use super::PolicyTexts;
use crate::config::SourceAddress;

pub use files::read_path;
pub(crate) use files::{read_directory, read_file};

#[cfg(feature = "etcd")]
mod etcd;
mod files;
#[cfg(feature = "postgres")]
mod postgres;

/// How long a source may take to answer.
const MAX_READ: Duration = Duration::from_secs(10);

/// Why a source has returned no texts.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum SourceError {
    /// Its server does not answer, or refuses the request. Another attempt may succeed.
    Unreachable(String),
    /// What it has cannot be used, until that changes.
    Wrong(String),
}

/// A place that has policies. The caller may drop the future of either method at any time.
#[async_trait]
pub(crate) trait PolicySource: Send + Sync {
    /// Returns all that the source has now.
    async fn read(&mut self) -> Result<PolicyTexts, SourceError>;

    /// Completes when the source may differ from the last read. It may complete without a change.
    async fn changed(&mut self);

    /// Makes the next read fetch everything, if the source usually fetches only changes.
    fn start_over(&mut self) {}

    /// How long a read may take.
    fn max_read_time(&self) -> Duration {
        MAX_READ
    }
}

/// The source at an address. It connects with its first read.
pub(crate) fn open(address: &SourceAddress) -> Box<dyn PolicySource> {
    match address {
        SourceAddress::File(path) => Box::new(files::FileSource::file(path)),
        SourceAddress::Folder(path) => Box::new(files::FileSource::dir(path)),
        #[cfg(feature = "etcd")]
        SourceAddress::Etcd(address) => Box::new(etcd::EtcdSource::new((**address).clone())),
        #[cfg(not(feature = "etcd"))]
        SourceAddress::Etcd(_) => unreachable!("the configuration refuses it"),
        #[cfg(feature = "postgres")]
        SourceAddress::Postgres(address) => {
            Box::new(postgres::PostgresSource::new((**address).clone()))
        }
    }
}

/// Reads a source, and gives up after its [`max_read_time`](PolicySource::max_read_time).
pub(crate) async fn read_in_time(
    source: &mut dyn PolicySource,
) -> Result<PolicyTexts, SourceError> {
    within(source.max_read_time(), source.read()).await
}

async fn within<T>(
    max_time: Duration,
    response: impl Future<Output = Result<T, SourceError>>,
) -> Result<T, SourceError> {
    let late = || SourceError::Unreachable(format!("it did not answer within {max_time:?}"));
    time::timeout(max_time, response).await.unwrap_or_else(|_| Err(late()))
}

//! The sources of a node's customer directory. The directory itself is in `tidegate_customers`.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tidegate_core::policy::{CUSTOMER, DirectoryOutline};
use tidegate_customers::{Directory, Extent, Needs, ReadError, Reading};
use tokio::task;

use crate::{
    config::{CustomerSource, IdentityConfig},
    policies::SourceError,
};

#[cfg(feature = "postgres")]
pub(crate) use database::{ChangeFeed, Replay};
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use fuzzing::fuzz_file;

#[cfg(feature = "postgres")]
mod database;
#[cfg(any(test, feature = "fuzzing"))]
mod fuzzing;
#[cfg(feature = "postgres")]
mod types;

impl From<ReadError> for SourceError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Unavailable(text) => Self::Unreachable(text),
            ReadError::Invalid(text) => Self::Wrong(text),
        }
    }
}

/// Reads all rows, and validates them for `needs`. Nothing changes until the result is committed.
pub fn read_all<'a>(
    source: &'a CustomerSource,
    directory: &'a Arc<Directory>,
    needs: Arc<Needs>,
) -> BoxFuture<'a, Result<Reading, SourceError>> {
    Box::pin(async move {
        let reading = Reading::begin(directory, Extent::All, needs);
        match source {
            CustomerSource::File(path) => {
                let path = path.clone();
                in_background(reading, move |reading| reading.read_file(&path)).await
            }
            #[cfg(feature = "postgres")]
            CustomerSource::Postgres(queries) => database::read_all(queries, reading).await,
        }
    })
}

/// Continues a read on a thread that serves no checks.
async fn in_background(
    mut reading: Reading,
    work: impl FnOnce(&mut Reading) -> Result<(), ReadError> + Send + 'static,
) -> Result<Reading, SourceError> {
    let continued = task::spawn_blocking(move || work(&mut reading).map(|()| reading));
    Ok(continued.await.map_err(|panic| SourceError::Wrong(panic.to_string()))??)
}

/// Warns if a gateway names customers in a header that nobody has declared trustworthy.
pub fn ignored_customer_header(
    outline: &DirectoryOutline,
    identity: &IdentityConfig,
) -> Option<String> {
    let is_read = identity.headers.iter().any(|header| header.attribute == CUSTOMER);
    (is_read && outline.adds(CUSTOMER) && !identity.trusted_attributes.iter().any(|name| name == CUSTOMER)).then(|| {
        "`identity.headers.customer` names no customer, because a visitor may have set that header: if your gateway \
         always sets or removes it, add \"customer\" to `identity.trusted_attributes`, or else remove the setting"
            .to_owned()
    })
}

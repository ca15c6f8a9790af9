//! Flushes the caller labels and scores recorded by checks to the store's catalog.

use std::time::Duration;

use tidegate_store::StoreError;
use tokio::time;
use tokio_util::sync::CancellationToken;

use super::write_failures::WriteFailures;
use crate::service::Limiter;

mod denials;
mod labels;
mod rankings;

/// How often scores are written, and how soon a write that has failed is repeated.
const TICK: Duration = Duration::from_secs(1);

/// Runs until `stop`, then allows up to one second for a final flush.
pub(crate) async fn run(limiter: &Limiter, stop: &CancellationToken) {
    let writer = CatalogWriter { limiter, stop, failures: WriteFailures::default() };
    tokio::select! {
        _ = async { tokio::join!(writer.keep_writing_labels(), writer.keep_writing_scores()) } => {}
        () = async { stop.cancelled().await; time::sleep(TICK).await } => {}
    }
}

struct CatalogWriter<'a> {
    limiter: &'a Limiter,
    stop: &'a CancellationToken,
    failures: WriteFailures,
}

impl CatalogWriter<'_> {
    /// Waits for `work`. Returns false on shutdown, in which case the next round is the last.
    async fn wait_for<T>(&self, work: impl Future<Output = T>) -> bool {
        self.stop.run_until_cancelled(work).await.is_some()
    }

    fn log(&self, what: &str, error: &StoreError) {
        self.failures.report(self.limiter, &format!("store {what}"), error);
    }
}

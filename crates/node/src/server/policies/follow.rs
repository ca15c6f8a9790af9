//! Reads the policy source again whenever it may have changed.

use std::{
    future::pending,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tidegate_system::reload_state::run_blocking;
use tokio::{sync::watch, time};
use tracing::info;

use super::{NodePolicies, ReadCause};
use crate::{
    config::SourceAddress,
    policies::source::{self, PolicySource, SourceError},
    server::canary,
};

/// The fallback polling interval, in case a notification is lost.
const READ_INTERVAL: Duration = Duration::from_secs(300);
/// The retry interval for an unreachable source.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The retry interval for policies that were rejected because a region could not tell whether it has usage.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum time between reads, which coalesces a burst of changes into one reload.
const PAUSE: Duration = Duration::from_millis(100);

/// Follows the source, and drives the canary. `requests` signals a reload. Never returns.
pub(in crate::server) async fn keep_current(
    mut requests: watch::Receiver<()>,
    policies: Option<&Arc<NodePolicies>>,
) {
    let Some(policies) = policies else {
        while requests.changed().await.is_ok() {
            info!("cannot reload policies: the configuration names no policy file");
        }
        return pending().await;
    };
    let source = policies.source.lock().take();
    let source = source.unwrap_or_else(|| source::open(&policies.config.source));
    tokio::join!(follow(source, requests, policies), canary::drive(policies));
}

/// Reads the source whenever it changes, one read at a time, so that the latest wins.
async fn follow(
    mut source: Box<dyn PolicySource>,
    mut requests: watch::Receiver<()>,
    policies: &Arc<NodePolicies>,
) {
    // Read a remote source immediately, as it may have been down at startup. File watches fire once initially anyway.
    let is_server =
        !matches!(policies.config.source, SourceAddress::File(_) | SourceAddress::Folder(_));
    let mut wait = if is_server { Duration::ZERO } else { READ_INTERVAL };
    loop {
        let cause = tokio::select! {
            // Without a sender no request will come, but the source may still change.
            Ok(()) = requests.changed() => ReadCause::Signal,
            () = source.changed() => ReadCause::Change,
            () = time::sleep(wait) => ReadCause::Timer,
        };
        if cause == ReadCause::Signal {
            source.start_over();
        }
        let read = source::read_with_timeout(&mut *source).await;
        let is_down = matches!(read, Err(SourceError::Unreachable(_)));
        let reloading = Arc::clone(policies);
        run_blocking("reloading policies", move || reloading.handle_read(read, cause)).await;
        time::sleep(if is_down { RETRY_INTERVAL } else { PAUSE }).await;
        wait = if is_down {
            Duration::ZERO
        } else if policies.needs_recheck.swap(false, Ordering::Relaxed) {
            RECHECK_INTERVAL
        } else {
            READ_INTERVAL
        };
    }
}

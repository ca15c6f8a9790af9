//! Reloads the certificate of `listen.cert` when its files change or on request.

use std::sync::Arc;

use tidegate_limiter::telemetry::{Metrics, ReloadResult};
use tidegate_listener::ServerTls;
use tidegate_system::{
    file_watch::FileWatch,
    reload_state::{ReloadState, run_blocking},
};
use tokio::sync::watch;
use tracing::{error, info};

/// The certificate of all listeners, if they have one.
pub(super) struct ListenerCertificate {
    pub(super) tls: Option<Arc<ServerTls>>,
    pub(super) state: ReloadState,
    metrics: Arc<Metrics>,
}

impl ListenerCertificate {
    pub(super) fn new(tls: Option<Arc<ServerTls>>, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self { tls, state: ReloadState::new("certificates of `listen.cert`"), metrics })
    }

    /// Invalid files change nothing. Never returns.
    pub(super) async fn keep_reloading(self: &Arc<Self>, mut asked: watch::Receiver<()>) {
        let Some(tls) = &self.tls else { return std::future::pending().await };
        let paths = tls.paths();
        let mut watch = FileWatch::new(&paths);
        loop {
            tokio::select! {
                Ok(()) = asked.changed() => {}
                () = watch.changed() => {}
            }
            let (tls, this) = (Arc::clone(tls), Arc::clone(self));
            let reload = move || match tls.reload() {
                Ok(false) => this.state.accept(),
                Ok(true) => {
                    info!("the certificate of `listen.cert` was reloaded");
                    this.state.accept();
                    this.metrics.certificates_reloaded(ReloadResult::Loaded);
                }
                Err(error) => {
                    error!(
                        "the certificate of `listen.cert` was not reloaded, the old one stays in force: {error}"
                    );
                    this.state.reject(&error);
                    this.metrics.certificates_reloaded(ReloadResult::Rejected);
                }
            };
            run_blocking("reloading certificates", reload).await;
        }
    }
}

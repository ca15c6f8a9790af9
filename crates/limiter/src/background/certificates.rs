//! Atomically reloads the peer certificate, key and CAs, and warns before the certificate expires.

use std::{sync::Arc, time::Duration};

use tidegate_system::{
    certs::Validity,
    clock,
    file_watch::FileWatch,
    reload_state::{ReloadState, keep_reloading},
};
use tokio::sync::watch;

use crate::{
    config::CertificateFiles,
    network::ClusterNetwork,
    telemetry::{Metrics, NodeProblem, ProblemKind},
};

/// Warn during the last 1/`EXPIRY_WARNING_DIVISOR` of a certificate's lifetime, but at most [`MAX_NOTICE`] ahead.
const EXPIRY_WARNING_DIVISOR: u32 = 10;
const MAX_NOTICE: Duration = Duration::from_secs(30 * 86_400);

/// Keeps the certificate for other nodes up to date.
pub(crate) struct PeerCertificate {
    network: Arc<ClusterNetwork>,
    metrics: Arc<Metrics>,
    pub(crate) state: ReloadState,
    /// Forces a reload even if no file has changed.
    pub(crate) requests: watch::Sender<()>,
}

impl PeerCertificate {
    pub(crate) fn new(network: Arc<ClusterNetwork>, metrics: Arc<Metrics>) -> Arc<Self> {
        let state = ReloadState::new("certificates");
        let requests = watch::Sender::new(());
        Arc::new(Self { network, metrics, state, requests })
    }

    /// Reloads the files whenever one of them changes. Never returns.
    pub(crate) async fn keep_reloading(self: &Arc<Self>, files: &CertificateFiles) {
        let watch = FileWatch::new(&[&files.ca, &files.cert, &files.key]);
        let files = files.clone();
        let this = Arc::clone(self);
        keep_reloading(watch, self.requests.subscribe(), move || this.reload(&files)).await;
    }

    fn replace(&self, files: &CertificateFiles) -> Result<bool, Box<dyn std::error::Error>> {
        let [ca, cert, key] = files.read();
        Ok(self.network.replace_credentials(&ca?, &cert?, &key?)?)
    }

    /// Applies the certificate files if they are valid and have changed.
    fn reload(&self, files: &CertificateFiles) {
        let replaced = self.replace(files);
        self.state.record(&replaced);
        self.metrics.certificates_reloaded(&replaced);
    }
}

/// Returns a problem if the certificate in `setting` has expired, or soon will.
pub fn expiry_problem(setting: &str, validity: Validity) -> Option<NodeProblem> {
    let (kind, state) = match end(validity, clock::unix_time()) {
        CertificateExpiry::Far => return None,
        CertificateExpiry::Near => (ProblemKind::CertificateExpiring, "expires soon"),
        CertificateExpiry::Past => {
            (ProblemKind::Certificate, "has expired, so new connections fail")
        }
    };
    let text = format!(
        "the certificate in `{setting}` {state}: replace it, with `tidegate certs` or your own CA; no restart is needed"
    );
    Some(NodeProblem::new(kind, text))
}

/// How close a certificate is to its expiry.
#[derive(Debug, PartialEq, Eq)]
enum CertificateExpiry {
    Far,
    Near,
    Past,
}

fn end(validity: Validity, now: Duration) -> CertificateExpiry {
    let lifetime = validity.not_after.saturating_sub(validity.not_before);
    match validity.not_after.checked_sub(now) {
        None => CertificateExpiry::Past,
        Some(left) if left <= MAX_NOTICE.min(lifetime / EXPIRY_WARNING_DIVISOR) => {
            CertificateExpiry::Near
        }
        Some(_) => CertificateExpiry::Far,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_near_in_the_last_tenth_of_lifetime() {
        let at = Duration::from_secs;
        let validity = Validity { not_before: at(1_000), not_after: at(2_000) };
        assert_eq!(end(validity, at(0)), CertificateExpiry::Far);
        assert_eq!(end(validity, at(1_899)), CertificateExpiry::Far);
        assert_eq!(end(validity, at(1_900)), CertificateExpiry::Near);
        assert_eq!(end(validity, at(2_000)), CertificateExpiry::Near);
        assert_eq!(end(validity, at(2_001)), CertificateExpiry::Past);
    }
}

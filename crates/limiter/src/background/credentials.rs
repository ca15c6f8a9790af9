//! Reloads the cluster's secrets and the peer certificate, and warns before the certificate expires.

use std::{path::PathBuf, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tidegate_cluster::transport::Transport;
use tidegate_system::{
    certs::Validity,
    clock,
    cluster_keys::{ClusterKeys, ClusterKeysError},
    file_watch::FileWatch,
    reload_state::{ReloadState, keep_reloading},
};
use tokio::sync::watch;

use crate::{
    config::ClusterConfig,
    error::LimiterError,
    service::Limiter,
    telemetry::{NodeProblem, ProblemKind},
};

/// Warn during the last 1/`EXPIRY_WARNING_DIVISOR` of a certificate's lifetime, but at most [`MAX_NOTICE`] ahead.
const EXPIRY_WARNING_DIVISOR: u32 = 10;
const MAX_NOTICE: Duration = Duration::from_secs(30 * 86_400);

/// Keeps the credentials for other nodes up to date.
pub(crate) struct PeerCredentials {
    /// The keys in force, or `None` without a cluster.
    keys: Mutex<Option<ClusterKeys>>,
    pub(crate) secrets: ReloadState,
    pub(crate) certificates: ReloadState,
    /// Forces a reload even if no file has changed.
    pub(crate) requests: watch::Sender<()>,
}

impl PeerCredentials {
    pub(crate) fn new(cluster: Option<&ClusterConfig>) -> Arc<Self> {
        Arc::new(Self {
            keys: Mutex::new(cluster.map(|cluster| cluster.keys.clone())),
            secrets: ReloadState::new("cluster secrets"),
            certificates: ReloadState::new("certificates"),
            requests: watch::Sender::new(()),
        })
    }

    /// Whether the hash key would still let a node join.
    pub(crate) fn accepts_hash_key(&self) -> bool {
        self.keys.lock().as_ref().is_some_and(ClusterKeys::accepts_hash_key)
    }

    /// Reloads the files whenever one of them changes. Never returns.
    pub(crate) async fn keep_reloading(
        self: &Arc<Self>,
        cluster: &ClusterConfig,
        limiter: &Limiter,
        transport: &Transport,
    ) {
        let certificates = cluster.certificates.iter().flat_map(|it| [&it.ca, &it.cert, &it.key]);
        let files: Vec<_> =
            cluster.keys.files().chain(certificates).map(PathBuf::as_path).collect();
        let watch = FileWatch::new(&files);
        let (this, cluster) = (Arc::clone(self), Arc::new(cluster.clone()));
        let (limiter, transport) = (limiter.clone(), transport.clone());
        let reload = move || this.reload(&cluster, &limiter, &transport);
        keep_reloading(watch, self.requests.subscribe(), reload).await;
    }

    /// Applies the files that are valid and have changed. Invalid secrets do not hold up a renewed certificate.
    fn reload(&self, cluster: &ClusterConfig, limiter: &Limiter, transport: &Transport) {
        let replace_certificates = |keys: &ClusterKeys| {
            let node = &limiter.engine().incarnation().id;
            let [ca, cert, key] = cluster.credentials(node, &keys.secrets)?;
            Ok::<_, LimiterError>(transport.replace_credentials(&ca, &cert, &key)?)
        };
        if cluster.certificates.is_some() {
            let replaced = replace_certificates(&cluster.keys);
            self.certificates.record(&replaced);
            limiter.metrics().certificates_reloaded(&replaced);
        }

        let keys = match cluster.keys.reread() {
            Ok(keys) if Some(&keys) == self.keys.lock().as_ref() => return self.secrets.accept(),
            Ok(keys) => keys,
            Err(error @ (ClusterKeysError::SecretIsHashKey | ClusterKeysError::ChangedHashKey)) => {
                return self.secrets.refuse(&error.to_string());
            }
            Err(error) => return self.secrets.reject(&error.to_string()),
        };
        // Derived certificates change first, so that the new connections have them.
        let derived =
            if cluster.certificates.is_some() { Ok(true) } else { replace_certificates(&keys) };
        if derived.is_ok() {
            transport.replace_secrets(keys.secret_keys());
            limiter.set_signing_keys(keys.secret_keys());
            *self.keys.lock() = Some(keys);
        }
        self.secrets.record(&derived);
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

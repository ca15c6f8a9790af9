//! Reloads certificates, their keys and the authorities when the files change or on request, all or none: those for other
//! nodes, and those of the listeners. Warns before a node's certificate expires.

use std::{fs, path::Path, sync::Arc, time::Duration};

use tokio::{sync::watch, time};
use tracing::{error, info, warn};

use super::{run_blocking, view::View};
use crate::{
    certs::Validity,
    clock,
    config::{ClusterConfig, NodeConfig},
    file_watch::FileWatch,
    telemetry::ReloadResult,
};

/// How often the certificate's expiry is checked.
const REMIND_EVERY: Duration = Duration::from_secs(3600);
/// A certificate is about to expire in the last 1/`PARTS` of its life.
const PARTS: u32 = 10;
const EXPIRED: &str =
    "the certificate in `cluster.cert` has expired, and peers refuse its new connections";
const REMEDY: &str = "make another with `tidegate certs node`; no restart is needed";

/// Reloads the files whenever one of them changes or `asked` is signalled, one reload at a time. Invalid files change
/// nothing. Never returns.
pub(super) async fn keep_reloading(
    asked: watch::Receiver<()>,
    config: &NodeConfig,
    view: &Arc<View>,
) {
    tokio::join!(reload_for_listeners(asked.clone(), view), reload_for_peers(asked, config, view));
}

/// Keeps the certificate of `listen.cert` up to date.
async fn reload_for_listeners(mut asked: watch::Receiver<()>, view: &Arc<View>) {
    let Some(tls) = &view.tls else { return std::future::pending().await };
    let paths = tls.paths();
    let mut watch = FileWatch::new(&paths);
    loop {
        tokio::select! {
            Ok(()) = asked.changed() => {}
            () = watch.changed() => {}
        }
        let (tls, view) = (Arc::clone(tls), Arc::clone(view));
        let reload = move || match tls.reload() {
            Ok(false) => view.listener_certificate_reload.accept(),
            Ok(true) => {
                info!("the certificate of `listen.cert` was reloaded");
                view.listener_certificate_reload.accept();
                view.metrics.certificates_reloaded(ReloadResult::Loaded);
            }
            Err(error) => {
                error!(
                    "the certificate of `listen.cert` was not reloaded, the old one stays in force: {error}"
                );
                view.listener_certificate_reload.reject(&error);
                view.metrics.certificates_reloaded(ReloadResult::Rejected);
            }
        };
        run_blocking("reloading certificates", reload).await;
    }
}

/// Keeps the certificate for other nodes up to date.
async fn reload_for_peers(mut asked: watch::Receiver<()>, config: &NodeConfig, view: &Arc<View>) {
    let Some(cluster) = &config.cluster else { return std::future::pending().await };
    let paths = [&cluster.ca, &cluster.cert, &cluster.key].map(|path| path.as_path());
    let mut watch = FileWatch::new(&paths);
    let mut remind = time::interval(REMIND_EVERY);
    loop {
        tokio::select! {
            // Without a sender no request will come, but files may still change.
            Ok(()) = asked.changed() => {}
            () = watch.changed() => {}
            _ = remind.tick() => {
                remind_of_end(view);
                continue;
            }
        }
        let (cluster, view) = (cluster.clone(), Arc::clone(view));
        run_blocking("reloading certificates", move || reload(&cluster, &view)).await;
    }
}

/// The contents of the three files.
struct CertificateTexts {
    ca: Vec<u8>,
    cert: Vec<u8>,
    key: Vec<u8>,
}

fn texts(cluster: &ClusterConfig) -> Result<CertificateTexts, String> {
    let read = |field: &str, path: &Path| {
        fs::read(path)
            .map_err(|error| format!("cannot read {} (`{field}`): {error}", path.display()))
    };
    Ok(CertificateTexts {
        ca: read("cluster.ca", &cluster.ca)?,
        cert: read("cluster.cert", &cluster.cert)?,
        key: read("cluster.key", &cluster.key)?,
    })
}

/// Puts the certificates in the files in force, if they are valid and not in force already.
fn reload(cluster: &ClusterConfig, view: &View) {
    let replaced = texts(cluster)
        .and_then(|texts| view.network.replace_credentials(&texts.ca, &texts.cert, &texts.key));
    match replaced {
        Ok(false) => view.certificate_reload.accept(),
        Ok(true) => {
            let days = view.network.validity().map(|validity| days_left(validity, now()));
            info!(days_left = days, "certificates reloaded");
            view.certificate_reload.accept();
            view.metrics.certificates_reloaded(ReloadResult::Loaded);
            remind_of_end(view);
        }
        Err(error) => {
            error!("certificates not reloaded, the old ones stay in force: {error}");
            view.certificate_reload.reject(&error);
            view.metrics.certificates_reloaded(ReloadResult::Rejected);
        }
    }
}

fn now() -> Duration {
    clock::unix_time()
}

fn days_left(validity: Validity, now: Duration) -> u64 {
    validity.not_after.saturating_sub(now).as_secs() / 86_400
}

/// What an operator must know and do, if the node's certificate has expired.
pub(super) fn expiry_problem(view: &View) -> Option<String> {
    let has_expired = end(view.network.validity()?, now()) == CertificateExpiry::Past;
    has_expired.then(|| format!("{EXPIRED}: {REMEDY}"))
}

fn remind_of_end(view: &View) {
    let Some(validity) = view.network.validity() else { return };
    match end(validity, now()) {
        CertificateExpiry::Far => {}
        CertificateExpiry::Near(left) => {
            let hours = left.as_secs() / 3600;
            warn!(hours, "the certificate in `cluster.cert` expires soon: {REMEDY}");
        }
        CertificateExpiry::Past => error!("{EXPIRED}: {REMEDY}"),
    }
}

/// How close a certificate is to its expiry.
#[derive(Debug, PartialEq, Eq)]
enum CertificateExpiry {
    Far,
    /// In the last tenth of its life, with this much time left.
    Near(Duration),
    Past,
}

fn end(validity: Validity, now: Duration) -> CertificateExpiry {
    let life = validity.not_after.saturating_sub(validity.not_before);
    match validity.not_after.checked_sub(now) {
        None => CertificateExpiry::Past,
        Some(left) if left <= life / PARTS => CertificateExpiry::Near(left),
        Some(_) => CertificateExpiry::Far,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_tenth_of_a_certificates_life_is_near_its_end() {
        let at = Duration::from_secs;
        let validity = Validity { not_before: at(1_000), not_after: at(2_000) };
        assert_eq!(end(validity, at(0)), CertificateExpiry::Far);
        assert_eq!(end(validity, at(1_899)), CertificateExpiry::Far);
        assert_eq!(end(validity, at(1_900)), CertificateExpiry::Near(at(100)));
        assert_eq!(end(validity, at(2_000)), CertificateExpiry::Near(at(0)));
        assert_eq!(end(validity, at(2_001)), CertificateExpiry::Past);
    }
}

//! The listeners' certificate, bearer tokens and JWT keys. They are reloaded when their files change, or on request.
//! Invalid files change nothing.

use std::{future::pending, sync::Arc};

use tidegate_limiter::telemetry::Metrics;
use tidegate_listener::ServerTls;
use tidegate_system::{
    file_watch::FileWatch,
    reload_state::{ReloadState, keep_reloading},
    secret::BearerToken,
};
use tokio::sync::watch;

use crate::jwt::TokenVerifier;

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

    /// Never returns.
    pub(super) async fn keep_reloading(self: Arc<Self>, requests: watch::Receiver<()>) {
        let Some(tls) = self.tls.clone() else { return pending().await };
        let files = FileWatch::new(&tls.paths());
        let reload = move || {
            let result = tls.reload();
            self.state.record(&result);
            self.metrics.certificates_reloaded(&result);
        };
        keep_reloading(files, requests, reload).await;
    }
}

/// The file of one of the node's tokens.
pub(super) struct TokenFile {
    /// `None` if the token is not configured.
    pub(super) token: Option<BearerToken>,
    pub(super) reload: ReloadState,
}

impl TokenFile {
    /// `name` appears in the log and in `/readyz`.
    pub(super) fn new(name: &'static str, token: Option<BearerToken>) -> Arc<Self> {
        Arc::new(Self { token, reload: ReloadState::new(name) })
    }

    /// Never returns.
    pub(super) async fn keep_reloading(self: Arc<Self>, requests: watch::Receiver<()>) {
        let Some(token) = self.token.clone() else { return pending().await };
        let files = FileWatch::new(token.file().as_slice());
        keep_reloading(files, requests, move || self.reload.record(&token.reload())).await;
    }
}

/// The keys that verify the tokens of clients.
pub(super) struct TokenKeys {
    /// Set with `identity.jwt`.
    pub(super) verifier: Option<Arc<TokenVerifier>>,
    pub(super) reload: ReloadState,
}

impl TokenKeys {
    pub(super) fn new(verifier: Option<TokenVerifier>) -> Arc<Self> {
        let reload = ReloadState::new("JWT keys");
        Arc::new(Self { verifier: verifier.map(Arc::new), reload })
    }

    /// Never returns.
    pub(super) async fn keep_reloading(self: Arc<Self>, requests: watch::Receiver<()>) {
        let Some(tokens) = self.verifier.clone() else { return pending().await };
        let files = FileWatch::new(&[tokens.key_file()]);
        keep_reloading(files, requests, move || self.reload.record(&tokens.reload())).await;
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, future::pending};

    use tokio::{sync::mpsc, task};

    use crate::{
        api::admin::Admin as _,
        jwt::test_tokens::{SECRET, hs256},
        server::tests::{config, start},
    };

    #[tokio::test]
    async fn invalid_key_file_keeps_old_keys_and_shows_in_readyz() {
        let home = tempfile::tempdir().unwrap();
        let keys = home.path().join("keys");
        fs::write(&keys, SECRET).unwrap();
        let jwt = "[identity.jwt]\nkeys = \"keys\"\nalgorithms = [\"HS256\"]\n";
        let server = start(config(home.path(), "eu", None, jwt)).await;
        let status = server.status.clone();
        let (asks, mut asked) = mpsc::channel::<()>(1);
        let running =
            tokio::spawn(server.run(pending(), async move || asked.recv().await.is_some()));
        let rejected = || status.token_keys.reload.reason();

        fs::write(&keys, "short").unwrap();
        asks.send(()).await.unwrap();
        while rejected().is_none() {
            task::yield_now().await;
        }
        let reasons = status.ready().reasons.join("\n");
        assert!(reasons.contains("JWT keys were not reloaded"), "{reasons}");
        let token = hs256(r#"{"sub":"ann","exp":9999999999}"#);
        let tokens = status.token_keys.verifier.as_ref().unwrap();
        assert_eq!(tokens.verify(&token), Ok(vec![("user", "ann".to_owned())]));

        fs::write(&keys, "another secret, which is long enough").unwrap();
        asks.send(()).await.unwrap();
        while rejected().is_some() {
            task::yield_now().await;
        }
        assert!(tokens.verify(&token).is_err());
        running.abort();
    }
}

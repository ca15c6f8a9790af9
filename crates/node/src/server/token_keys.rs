//! Reloads the keys that verify clients' tokens when their file changes or on request.

use std::sync::Arc;

use tidegate_system::{
    file_watch::FileWatch,
    reload_state::{ReloadState, run_blocking},
};
use tokio::sync::watch;
use tracing::{error, info};

use crate::jwt::TokenVerifier;

/// The keys that verify the tokens of clients.
pub(super) struct TokenKeys {
    /// Set with `identity.jwt`.
    pub(super) verifier: Option<Arc<TokenVerifier>>,
    pub(super) reload: ReloadState,
}

impl TokenKeys {
    pub(super) fn new(verifier: Option<TokenVerifier>) -> Arc<Self> {
        Arc::new(Self {
            verifier: verifier.map(Arc::new),
            reload: ReloadState::new("keys for tokens"),
        })
    }

    /// Reloads the keys whenever their file changes or `asked` is signalled, one reload at a time. A file with a
    /// mistake changes nothing. Never returns.
    pub(super) async fn keep_reloading(self: &Arc<Self>, mut asked: watch::Receiver<()>) {
        let Some(tokens) = &self.verifier else { return std::future::pending().await };
        let paths = [tokens.key_file()];
        let mut watch = FileWatch::new(&paths);
        loop {
            tokio::select! {
                // Without a sender no request will come, but the file may still change.
                Ok(()) = asked.changed() => {}
                () = watch.changed() => {}
            }
            let (tokens, this) = (Arc::clone(tokens), Arc::clone(self));
            run_blocking("reloading the keys for tokens", move || reload(&tokens, &this.reload))
                .await;
        }
    }
}

fn reload(tokens: &TokenVerifier, state: &ReloadState) {
    match tokens.reload() {
        Ok(false) => state.accept(),
        Ok(true) => {
            info!("keys for tokens reloaded");
            state.accept();
        }
        Err(error) => {
            error!("keys for tokens not reloaded, the old ones stay in force: {error}");
            state.reject(&error);
        }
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
    async fn a_file_with_a_mistake_changes_nothing_and_readyz_names_it() {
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
        assert!(reasons.contains("keys: this file has a secret of 5 bytes"), "{reasons}");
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

//! Reloads the keys that verify clients' tokens when their file changes or on request.

use std::sync::Arc;

use tokio::sync::watch;
use tracing::{error, info};

use super::{run_blocking, view::View};
use crate::file_watch::FileWatch;
use crate::jwt::TokenVerifier;

/// Reloads the keys whenever their file changes or `asked` is signalled, one reload at a time. A file with a mistake
/// changes nothing. Never returns.
pub(super) async fn keep_reloading(mut asked: watch::Receiver<()>, view: &Arc<View>) {
    let Some(tokens) = &view.tokens else { return std::future::pending().await };
    let paths = [tokens.key_file()];
    let mut watch = FileWatch::new(&paths);
    loop {
        tokio::select! {
            // Without a sender no request will come, but the file may still change.
            Ok(()) = asked.changed() => {}
            () = watch.changed() => {}
        }
        let (tokens, view) = (Arc::clone(tokens), Arc::clone(view));
        run_blocking("reloading the keys for tokens", move || reload(&tokens, &view)).await;
    }
}

fn reload(tokens: &TokenVerifier, view: &View) {
    match tokens.reload() {
        Ok(false) => view.token_key_reload.accept(),
        Ok(true) => {
            info!("keys for tokens reloaded");
            view.token_key_reload.accept();
        }
        Err(error) => {
            error!("keys for tokens not reloaded, the old ones stay in force: {error}");
            view.token_key_reload.reject(&error);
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
        let view = server.view.clone();
        let (asks, mut asked) = mpsc::channel::<()>(1);
        let running =
            tokio::spawn(server.run(pending(), async move || asked.recv().await.is_some()));
        let rejected = || view.token_key_reload.reason();

        fs::write(&keys, "short").unwrap();
        asks.send(()).await.unwrap();
        while rejected().is_none() {
            task::yield_now().await;
        }
        let reasons = view.ready().reasons.join("\n");
        assert!(reasons.contains("keys: this file has a secret of 5 bytes"), "{reasons}");
        let token = hs256(r#"{"sub":"ann","exp":9999999999}"#);
        let tokens = view.tokens.as_ref().unwrap();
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

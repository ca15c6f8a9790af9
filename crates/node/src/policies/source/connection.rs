//! A connection to PostgreSQL, for the client table and the customer directory.
//!
//! It uses only simple queries, each with its own settings, so that it works through a transaction pooler.

use std::error::Error;

use futures_util::{Stream, TryStreamExt as _};
use tidegate_system::{
    client_tls::{ServerVerifier, tls_config_with},
    sanitize::sanitize,
};
use tokio::task;
use tokio_postgres::{Client, Config, SimpleQueryMessage, SimpleQueryRow};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use super::{READ_TIMEOUT, SourceError, within};
use crate::config::PostgresServer;

/// Leaves room for the tokens that clouds use as passwords.
const MAX_PASSWORD_BYTES: u64 = 64 << 10;

/// Closes when it is dropped.
pub(crate) struct PostgresConnection {
    client: Client,
    _driver: AbortOnDropHandle<()>,
}

impl PostgresConnection {
    pub(crate) async fn open(server: &PostgresServer) -> Result<Self, SourceError> {
        let server = server.clone();
        let files = task::spawn_blocking(move || read_files(server))
            .await
            .unwrap_or_else(|panic| Err(panic.into()));
        let (settings, tls) = files.map_err(|error| SourceError::Unreachable(error.to_string()))?;

        let connect = async { settings.connect(tls).await.map_err(unreachable) };
        let (client, connection) = within(READ_TIMEOUT, connect).await?;
        let driver = AbortOnDropHandle::new(tokio::spawn(async { drop(connection.await) }));
        Ok(Self { client, _driver: driver })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs statements in one transaction, and returns their few rows.
    pub(crate) async fn query(&self, statements: &str) -> Result<Vec<SimpleQueryRow>, SourceError> {
        let response = async { self.client.simple_query(statements).await.map_err(unreachable) };
        let messages = within(READ_TIMEOUT, response).await?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Like [`query`](Self::query), but it yields the results as they arrive, and has no timeout.
    pub(crate) async fn stream(
        &self,
        statements: &str,
    ) -> Result<impl Stream<Item = Result<SimpleQueryMessage, SourceError>>, SourceError> {
        let messages = self.client.simple_query_raw(statements).await.map_err(unreachable)?;
        Ok(messages.map_err(unreachable))
    }
}

/// Reads the password and the certificates, which may have been replaced since the last connection. Blocks.
fn read_files(
    server: PostgresServer,
) -> Result<(Config, MakeRustlsConnect), Box<dyn Error + Send + Sync>> {
    let PostgresServer { mut settings, tls, expected_name, password_file } = server;
    if let Some(path) = password_file {
        let text = tidegate_text::read(&path, MAX_PASSWORD_BYTES);
        let text = text.map_err(|error| {
            format!("cannot read {} (`password_file`): {error}", path.display())
        })?;
        settings.password(text.trim_end_matches(['\r', '\n']));
    }

    // This is used only if the URL asks for TLS.
    let verifier = ServerVerifier::read(&tls)?.expecting(expected_name);
    Ok((settings, MakeRustlsConnect::new(tls_config_with(&tls, verifier.into())?)))
}

/// An error with its cause, which has the server's message.
#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn unreachable(error: tokio_postgres::Error) -> SourceError {
    let reason = match error.code().map(tokio_postgres::error::SqlState::code) {
        // The message of a data exception quotes the value, which may be an API key.
        Some(code) if code.starts_with("22") => {
            format!("the query fails on a value (SQLSTATE {code}), which the database's log has")
        }
        _ => error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")),
    };
    SourceError::Unreachable(sanitize(&reason))
}

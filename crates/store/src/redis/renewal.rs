//! Reauthenticates open connections when the password file changes, so that token rotation fails no calls.

use std::time::Duration;

use tokio::time;

use super::{
    StoreError,
    connection::{ConnectOptions, RedisConnection, RedisEndpoint},
    login::Credentials,
};

/// How often the files are read.
const READ_EVERY: Duration = Duration::from_millis(500);
/// The maximum number of polls between retries of a rejected password, which the server may accept later.
const MAX_READINGS_PER_ATTEMPT: u32 = 16;

/// Keeps a connection's credentials in sync with the files until it closes.
pub(super) async fn renew_login(
    server: RedisEndpoint,
    mut connection: RedisConnection,
    mut in_use: Credentials,
) {
    let mut latest = in_use.clone();
    let mut readings = 0_u32;
    while !connection.has_ended() {
        time::sleep(READ_EVERY).await;
        let current = server.login.current().await;
        readings = if current == latest { readings.saturating_add(1) } else { 1 };
        latest = current;
        let is_due =
            readings.is_power_of_two() || readings.is_multiple_of(MAX_READINGS_PER_ATTEMPT);
        if latest == in_use || !is_due {
            continue;
        }
        match Box::pin(log_in_again(&server, &mut connection, &latest)).await {
            Ok(()) => {
                in_use = latest.clone();
                server.login.mark_accepted(&in_use);
            }
            Err(reason) => server.login.mark_failed(&latest, &reason),
        }
    }
}

async fn log_in_again(
    server: &RedisEndpoint,
    connection: &mut RedisConnection,
    credentials: &Credentials,
) -> Result<(), StoreError> {
    // twemproxy and Envoy revoke the current login on a wrong password, so test it on a separate connection first.
    let options = ConnectOptions { credentials, database: 0, within: connection.within };
    server.open(&connection.address, options).await?;
    server.authenticate(connection, credentials).await
}

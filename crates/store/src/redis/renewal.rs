//! Logs in again on an open connection when the file with its password changes. So no call fails when a token expires.

use std::time::Duration;

use tokio::time;

use super::{
    StoreError,
    connection::{ConnectOptions, RedisConnection, RedisEndpoint},
    login::Credentials,
};

/// How often the files are read.
const READ_EVERY: Duration = Duration::from_millis(500);
/// Readings between two attempts with a password that the server rejects, at most. The server may get it later.
const MAX_READINGS_PER_ATTEMPT: u32 = 16;

/// Keeps the login of a connection equal to the files, until the connection ends.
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
    // A wrong password ends the earlier login at twemproxy and Envoy. So another connection tries it first.
    let options = ConnectOptions { credentials, database: 0, within: connection.within };
    server.open(&connection.address, options).await?;
    server.authenticate(connection, credentials).await
}

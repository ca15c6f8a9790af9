//! Finds the primary among the addresses of a name that also leads to replicas, such as a headless service.

use std::net::SocketAddr;

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use redis::{RedisResult, Value};
use tidegate_core::store_guard::StoreFailure;

use super::{
    StoreError,
    connection::{ConnectOptions, RedisConnection, RedisEndpoint, SocketAddress},
};

/// Connects to all addresses at once. Returns the first connection whose server does not identify as a replica.
pub(super) async fn connect_to_primary(
    server: &RedisEndpoint,
    addresses: &[SocketAddr],
    options: ConnectOptions<'_>,
) -> Result<RedisConnection, StoreError> {
    let attempt = |address: SocketAddr| async move {
        let address = SocketAddress::Tcp(address);
        let mut connection = server.open(&address, options).await?;
        match is_replica(&mut connection).await {
            Ok(is_replica) => Ok((!is_replica).then_some(connection)),
            Err(error) if error.is_timeout() => Err(StoreError::from_redis(&error)),
            // twemproxy closes the connection on an unknown command.
            Err(error) if error.is_io_error() => server.open(&address, options).await.map(Some),
            // The server does not report its role.
            Err(_) => Ok(Some(connection)),
        }
    };
    let mut attempts: FuturesUnordered<_> = addresses.iter().copied().map(attempt).collect();
    let mut replicas = 0;
    let mut errors = Vec::new();
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok(Some(connection)) => return Ok(connection),
            Ok(None) => replicas += 1,
            Err(error) => errors.push(error),
        }
    }
    // A rejection is more informative than a timeout.
    let error = errors.into_iter().max_by_key(|error| error.kind == StoreFailure::Rejected);
    Err(match error {
        Some(error) if replicas == 0 || error.kind == StoreFailure::Rejected => error,
        _ => StoreError::rejected(format!(
            "{replicas} of the {} addresses of `{}` lead to a replica, and none to a primary: promote one, or write \
             the primary's name in `store.url`",
            addresses.len(),
            server.host
        )),
    })
}

/// Queries the server's role with `INFO`, or with `ROLE` if it rejects that.
async fn is_replica(connection: &mut RedisConnection) -> RedisResult<bool> {
    match redis::cmd("INFO").arg("replication").query_async::<String>(connection).await {
        Ok(info) => Ok(info.lines().any(|line| line == "role:slave")),
        Err(error) if error.code().is_none() => Err(error),
        Err(_) => {
            let role: Vec<Value> = redis::cmd("ROLE").query_async(connection).await?;
            Ok(matches!(role.first(), Some(Value::BulkString(name)) if name == b"slave"))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redis::ValueCodec;
    use tokio::{io::AsyncWriteExt as _, net::TcpListener, time};
    use tokio_util::codec::FramedRead;

    use super::*;
    use crate::redis::login::{Credentials, RedisLogin};

    const DENIED: &str = "-NOPERM no\r\n";

    /// Starts a server with these responses to `INFO` and `ROLE`. An empty response makes it disconnect.
    async fn server(info: &'static str, role: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (read, mut write) = stream.into_split();
                let mut commands = FramedRead::new(read, ValueCodec::default());
                while let Some(Ok(command)) = commands.next().await {
                    let words: Vec<String> = redis::from_redis_value(command).unwrap();
                    let response = match &*words[0] {
                        "INFO" => info,
                        "ROLE" => role,
                        _ => "+OK\r\n",
                    };
                    if response.is_empty() || write.write_all(response.as_bytes()).await.is_err() {
                        break;
                    }
                }
            }
        });
        address
    }

    async fn choose(addresses: &[SocketAddr]) -> Result<SocketAddr, StoreError> {
        let server = RedisEndpoint::new("name", 1, RedisLogin::default(), None);
        let no_login = Credentials::default();
        let long = Duration::from_secs(3_600);
        let options = ConnectOptions { credentials: &no_login, database: 0, within: long };
        let chosen = connect_to_primary(&server, addresses, options);
        let mut connection = time::timeout(Duration::from_secs(10), chosen).await.unwrap()?;
        redis::cmd("PING").exec_async(&mut connection).await.expect("it is open");
        let SocketAddress::Tcp(address) = *connection.address else { panic!("no TCP") };
        Ok(address)
    }

    #[tokio::test]
    async fn skips_replicas_and_unresponsive_servers() {
        let replica = server("$12\r\nrole:slave\r\n\r\n", DENIED).await;
        let without_info = server(DENIED, "*1\r\n$5\r\nslave\r\n").await;
        let error = choose(&[replica, without_info]).await.unwrap_err().to_string();
        assert!(error.contains("2 of the 2 addresses of `name` lead to a replica"), "{error}");
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (info, role) in [
            ("$13\r\nrole:master\r\n\r\n", DENIED),
            (DENIED, "*1\r\n$6\r\nmaster\r\n"),
            (DENIED, DENIED),
            ("", ""),
        ] {
            let usable = server(info, role).await;
            let all = [silent.local_addr().unwrap(), replica, without_info, usable];
            assert_eq!(choose(&all).await.unwrap(), usable, "{info:?}");
        }
    }
}

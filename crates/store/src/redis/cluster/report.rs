//! Asks one server for its view of the cluster.

use std::time::Duration;

use redis::{FromRedisValue, RedisResult, Value};
use tidegate_core::store_guard::StoreFailure;
use tokio::time;

use super::{Address, RedisConnection, StoreError, slot_map::host_names};

/// The connect and response timeout for each server.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// One server's view of the cluster.
pub(super) struct ClusterReport {
    pub(super) sent_by: Address,
    /// The output of `CLUSTER NODES`.
    pub(super) nodes: String,
    /// Whether to dial the announced host names rather than the addresses.
    pub(super) prefers_names: bool,
}

impl ClusterReport {
    /// Queries the server at `sent_by`. With `needs_names`, its own preference does not matter.
    pub(super) async fn query(
        sent_by: Address,
        mut connection: RedisConnection,
        needs_names: bool,
    ) -> Result<Self, StoreError> {
        let nodes = cluster::<String>("NODES", &mut connection).await?;
        let nodes = nodes.map_err(|error| StoreError::from_redis(&error))?;
        if needs_names || host_names(&nodes).next().is_none() {
            return Ok(Self { sent_by, nodes, prefers_names: needs_names });
        }

        // `CLUSTER NODES` does not show `cluster-preferred-endpoint-type`, and managed servers forbid `CONFIG`.
        let ranges = match cluster::<Vec<Value>>("SLOTS", &mut connection).await? {
            Ok(ranges) => ranges,
            // A user who may not run this command can still reach the addresses.
            Err(error) if error.code().is_some() => Vec::new(),
            Err(error) => return Err(StoreError::from_redis(&error)),
        };
        let endpoint = ranges.iter().find_map(preferred_endpoint);
        let prefers_names = host_names(&nodes).any(|name| Some(name.as_bytes()) == endpoint);
        Ok(Self { sent_by, nodes, prefers_names })
    }
}

/// The primary's endpoint in an entry of `CLUSTER SLOTS`: `[from, to, [endpoint, port, …], …]`. It is `?` for a server
/// that should have a host name but has none.
fn preferred_endpoint(range: &Value) -> Option<&[u8]> {
    match range.as_sequence()?.get(2)?.as_sequence()?.first()? {
        Value::BulkString(endpoint) if endpoint != b"?" => Some(endpoint),
        _ => None,
    }
}

/// Runs a subcommand of `CLUSTER`. The outer error is a timeout.
async fn cluster<T: FromRedisValue>(
    subcommand: &str,
    connection: &mut RedisConnection,
) -> Result<RedisResult<T>, StoreFailure> {
    let mut query = redis::cmd("CLUSTER");
    let response = time::timeout(QUERY_TIMEOUT, query.arg(subcommand).query_async(connection));
    response.await.map_err(|_| StoreFailure::Timeout)
}

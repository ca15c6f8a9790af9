//! Checks a server's capabilities and permissions on connect, because later script errors do not name the missing
//! permission.

use std::time::Duration;

use redis::{RedisError, RedisResult, Value};
use tidegate_core::store_guard::StoreFailure;
use tidegate_system::sanitize::sanitize;

use super::{
    StoreError,
    cluster::is_redirect,
    connection::{RedisConnection, RedisEndpoint},
    error::{is_permission_denied, is_proxy_error},
    info::{field, run_id},
    link::ConnectionManager,
    names::KeyNames,
    script::{LuaScript, StaticScript},
};

static INSPECT: StaticScript = StaticScript::new(|| LuaScript::new(include_str!("inspect.lua")));

/// Each command that the scripts need, in a form that changes nothing.
const NEEDED: [&str; 16] = [
    "GET KEY",
    "SET KEY - XX PXAT 1",
    "DEL KEY",
    "EXISTS KEY",
    "EXPIRE KEY 1",
    "PERSIST KEY",
    "PTTL KEY",
    "HGET KEY -",
    "HGETALL KEY",
    "HLEN KEY",
    "HSCAN KEY 0",
    // Redis checks the permission before it finds the odd number of arguments.
    "HSET KEY - - -",
    "HDEL KEY -",
    "ZADD KEY XX 0 -",
    "ZRANGEBYSCORE KEY 0 0",
    "ZREM KEY -",
];

/// The commands that scripts can do without.
const OPTIONAL: [&str; 2] = ["TIME", "INFO"];

/// A server's optional capabilities.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServerFindings {
    /// Whether scripts may call `TIME`. Otherwise they read the clock in whole milliseconds.
    pub has_time: bool,
    /// Whether the server supports `INFO`.
    pub has_info: bool,
    /// Whether scripts may call `INFO`, which also works through a proxy.
    pub has_info_in_scripts: bool,
    /// Whether `INFO` has a `run_id`, which reveals a restart or failover before the first check.
    pub has_run_id: bool,
    /// Its name and version, such as `Redis 7.0.15`, if it reports them.
    pub version: Option<String>,
}

/// How a node uses a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServerRole {
    /// A single server that holds all records.
    Alone,
    /// A proxy. Its `INFO`, if any, does not describe the server that holds the records.
    Proxy,
    /// A primary in a Redis Cluster.
    InCluster,
}

/// Connects to a server and verifies the required permissions. `names` belongs to one of its shards, if it has any.
pub(super) async fn connect(
    server: RedisEndpoint,
    role: ServerRole,
    names: Option<&KeyNames>,
    within: Duration,
) -> Result<ConnectionManager, StoreError> {
    let mut connection = open(&server, within).await?;
    let mut info = None;
    // Try twice: twemproxy disconnects on every unknown command, whereas a server that crashed does so only once.
    for _ in 0..if role == ServerRole::Proxy { 0 } else { 2 } {
        match read_info(&mut connection).await {
            Err(error) if error.is_io_error() && !error.is_timeout() => {
                connection = open(&server, within).await?;
                continue;
            }
            Err(error) if !is_forbidden(&error.to_string()) => {
                return Err(StoreError::from_redis(&error));
            }
            response => info = response.ok(),
        }
        break;
    }
    // Envoy merges the `INFO` of its servers, and calls itself a cluster. A real cluster's server has a replication ID.
    let info = info.filter(|info| {
        field(info, "cluster_enabled") != Some("1") || field(info, "master_replid").is_some()
    });
    let reported = |name| info.as_deref().and_then(|info| field(info, name));
    if role == ServerRole::Alone && reported("cluster_enabled") == Some("1") {
        return Err(StoreError::of_cluster());
    }
    let version = [("Valkey", "valkey_version"), ("Redis", "redis_version")]
        .into_iter()
        .find_map(|(name, field)| Some(format!("{name} {}", sanitize(reported(field)?))));
    let [has_time, has_info_in_scripts] = try_commands(&mut connection, role, names).await?;
    let findings = ServerFindings {
        has_time,
        has_info_in_scripts,
        has_info: info.is_some(),
        has_run_id: info.as_deref().and_then(run_id).is_some(),
        version,
    };
    Ok(ConnectionManager::new(server, findings, within, connection))
}

/// Connects, and selects the database of `store.url`.
async fn open(server: &RedisEndpoint, within: Duration) -> Result<RedisConnection, StoreError> {
    let mut connection = server.connect(0, within).await?;
    let database = server.database();
    if database == 0 {
        return Ok(connection);
    }
    match redis::cmd("SELECT").arg(database).exec_async(&mut connection).await {
        Ok(()) => Ok(connection),
        Err(error) if is_permission_denied(&error) => Err(lacks(&["+select".into()])),
        Err(error) if error.is_timeout() => Err(StoreFailure::Timeout.into()),
        Err(error) => Err(StoreError::rejected(format!(
            "database {database} of `store.url` cannot be selected ({}): proxies and many managed services have only \
             database 0",
            sanitize(&error.to_string())
        ))),
    }
}

async fn read_info(connection: &mut RedisConnection) -> RedisResult<String> {
    // Some proxies return a list or map covering several servers, which is of no use here.
    match redis::cmd("INFO").query_async(connection).await? {
        Value::BulkString(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
        _ => Err((redis::ErrorKind::Client, "unsupported response").into()),
    }
}

/// Tries all commands that a node needs, and returns whether scripts may call each [`OPTIONAL`] one.
async fn try_commands(
    connection: &mut RedisConnection,
    role: ServerRole,
    names: Option<&KeyNames>,
) -> Result<[bool; 2], StoreError> {
    let mut missing = Vec::new();
    if role == ServerRole::InCluster {
        for words in [&["CLUSTER", "NODES"][..], &["CLUSTER", "INFO"], &["ASKING"]] {
            let response = redis::cmd(words[0]).arg(&words[1..]).exec_async(connection).await;
            if response.is_err_and(|error| is_permission_denied(&error)) {
                missing.push(format!("+{}", words.join("|").to_lowercase()));
            }
        }
    }
    let response = match run_inspection(connection, names).await {
        // The shard is moving, or the cluster is down. Its calls will show a missing permission.
        Err(error) if role == ServerRole::InCluster && is_redirect(&error) => {
            run_inspection(connection, None).await
        }
        response => response,
    };
    let errors = response.map_err(|error| no_scripts(&error, names))?;
    let Some((optional, errors)) = errors.split_first_chunk() else {
        return Err(StoreError::unreadable("a script returned nothing".into()));
    };
    for (command, error) in NEEDED.iter().zip(errors) {
        if error.contains("READONLY") {
            return Err(StoreError::of_replica());
        } else if command.contains("PXAT") && error.contains("syntax error") {
            let reason =
                "the server of `store.url` does not know `SET … PXAT`: use Redis 6.2 or later";
            return Err(StoreError::rejected(reason.into()));
        } else if is_forbidden(error) {
            // Other errors, such as running out of memory, are unrelated to permissions.
            missing
                .extend(command.split(' ').next().map(|name| format!("+{}", name.to_lowercase())));
        }
    }
    if missing.is_empty() {
        Ok(optional.each_ref().map(String::is_empty))
    } else {
        Err(lacks(&missing))
    }
}

/// Returns the error from every optional command and, if `names` is given, from every required command. An empty string means success.
async fn run_inspection(
    connection: &RedisConnection,
    names: Option<&KeyNames>,
) -> RedisResult<Vec<String>> {
    let mut call = INSPECT.call(if names.is_some() { 2 } else { 0 }, 0);
    match names {
        Some(names) => call.arg(&names.marker).arg(names.absent()).arg(&OPTIONAL).arg(&NEEDED),
        None => call.arg(&OPTIONAL),
    };
    // Another user may have loaded this script already. Send the source anyway, to test `EVAL`.
    INSPECT.send_text(connection, &call, false).await?;
    Ok(redis::from_redis_value(INSPECT.send(connection, &call, false).await?)?)
}

/// Diagnoses a failure to run any script.
fn no_scripts(error: &RedisError, names: Option<&KeyNames>) -> StoreError {
    let message = error.to_string();
    if is_permission_denied(error) {
        let keys = names.and_then(|names| names.marker.split_once(':'));
        let on_keys = keys.map(|(namespace, _)| format!(" on keys ~{namespace}:*"));
        lacks(&[format!("+eval and +evalsha{}", on_keys.unwrap_or_default())])
    } else if is_forbidden(&message) {
        StoreError::rejected(format!(
            "the server of `store.url` does not run Lua scripts (EVAL and EVALSHA), which every check needs: {}. \
             If it is a sentinel, write redis-sentinel://",
            sanitize(message.split(", with args").next().unwrap_or_default())
        ))
    } else if is_redirect(error) {
        StoreError::of_cluster()
    } else {
        StoreError::from_redis(error)
    }
}

/// Whether an error says that a command does not exist here, or is not allowed.
fn is_forbidden(message: &str) -> bool {
    if is_proxy_error(message) {
        return false;
    }
    let message = message.to_lowercase();
    let words = ["unknown", "unsupported", "not supported", "noperm", "permission", "acl failure"];
    let in_scripts = ["not allowed from script", "can't run", "can't access"];
    words.iter().chain(&in_scripts).any(|words| message.contains(words))
}

fn lacks(permissions: &[String]) -> StoreError {
    StoreError::rejected(format!(
        "the user of `store.url` lacks the permissions {}: grant them with ACL SETUSER",
        permissions.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::scripts::{STEP_SCRIPT, UPKEEP_SCRIPT, assemble};

    #[test]
    fn inspection_covers_all_script_commands() {
        let scripts = [STEP_SCRIPT, UPKEEP_SCRIPT].map(assemble);
        let calls = scripts.each_ref().map(|script| script.split("call('").skip(1));
        let mut called: Vec<_> =
            calls.into_iter().flatten().filter_map(|call| call.split('\'').next()).collect();
        called.sort_unstable();
        called.dedup();
        let mut tried: Vec<_> = NEEDED.iter().filter_map(|words| words.split(' ').next()).collect();
        tried.extend(OPTIONAL);
        // Only retries depend on it, and `read_check_ids` tries it for them.
        tried.push("APPEND");
        tried.sort_unstable();
        assert_eq!(called, tried);
    }
}

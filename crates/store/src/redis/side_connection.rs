//! A separate connection for large or slow scripts, so that checks never queue behind them.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use redis::{FromRedisValue, ToRedisArgs};
use tidegate_core::{store::StoreShard, store_guard::StoreFailure};
use tokio::{sync::Mutex, time};

use super::{
    RedisStore, StoreError, connection::RedisConnection, link::ConnectionManager, script::LuaScript,
};

/// The call timeout, which allows for reconnecting and for a disk write on the server.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A dedicated connection that follows the store to its current server.
pub struct SideConnection {
    max_response_bytes: usize,
    /// The connection, and the store's connection manager at the time it was opened.
    current: Mutex<Option<(Weak<ConnectionManager>, RedisConnection)>>,
}

impl SideConnection {
    /// A script for [`run`](Self::run): this Lua text, after the part that reads the server's clock.
    pub fn script(text: &str) -> LuaScript {
        LuaScript::new([include_str!("clock.lua"), text].concat())
    }

    /// Creates a lazily established connection with a response size limit.
    pub fn new(max_response_bytes: usize) -> Self {
        Self { max_response_bytes, current: Mutex::default() }
    }

    /// Runs a [`script`](Self::script). After an error, it is unknown whether the script ran.
    pub async fn run<T: FromRedisValue>(
        &self,
        store: &RedisStore,
        script: &LuaScript,
        keys: &[String],
        arguments: impl ToRedisArgs,
    ) -> Result<T, StoreError> {
        let call = async {
            let manager = store.server_of(StoreShard::ALL)?.manager()?;
            let clock = (!manager.findings.has_time).then_some(&store.shards[0].names.clock);
            let mut call = script.call(keys.len() + usize::from(clock.is_some()), 0);
            call.arg(keys).arg(clock).arg(arguments);
            let response = script.send(&self.connection(&manager).await?, &call, false).await;
            let response = response.and_then(|value| Ok(redis::from_redis_value(value)?));
            response.map_err(|error| StoreError::from_redis(&error))
        };
        let response = time::timeout(CALL_TIMEOUT, Box::pin(call))
            .await
            .unwrap_or(Err(StoreFailure::Timeout.into()));
        // A silently dropped connection would never close on its own.
        if response
            .as_ref()
            .is_err_and(|error| error.kind == StoreFailure::Timeout || error.ends_connection())
            && let Ok(mut current) = self.current.try_lock()
        {
            *current = None;
        }
        response
    }

    async fn connection(
        &self,
        manager: &Arc<ConnectionManager>,
    ) -> Result<RedisConnection, StoreError> {
        let of_store = Arc::downgrade(manager);
        let mut current = self.current.lock().await;
        if let Some((opened_for, connection)) = &*current
            && opened_for.ptr_eq(&of_store)
            && !connection.has_ended()
        {
            return Ok(connection.clone());
        }
        let server = manager.server.clone().with_response_limit(self.max_response_bytes);
        let connection = server.connect(server.database(), CALL_TIMEOUT).await?;
        *current = Some((of_store, connection.clone()));
        Ok(connection)
    }
}

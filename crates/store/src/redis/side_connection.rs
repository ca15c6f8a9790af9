//! A second connection to the store's server, for large and slow scripts. Checks never wait behind them in a socket.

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

/// How long a call may take, with a new connection and a write to the server's disk.
const MAX_CALL: Duration = Duration::from_secs(5);

/// It follows the store to its current server.
pub struct SideConnection {
    max_answer_bytes: usize,
    /// The connection, and the store's own at the time when it was opened.
    current: Mutex<Option<(Weak<ConnectionManager>, RedisConnection)>>,
}

impl SideConnection {
    /// A script for [`run`](Self::run): this Lua text, after the part that reads the server's clock.
    pub fn script(text: &str) -> LuaScript {
        LuaScript::new([include_str!("clock.lua"), text].concat())
    }

    /// A connection whose answers have at most this size. It connects at its first call.
    pub fn new(max_answer_bytes: usize) -> Self {
        Self { max_answer_bytes, current: Mutex::default() }
    }

    /// Runs a [`script`](Self::script). After an error, it may have run or not.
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
        let response = time::timeout(MAX_CALL, Box::pin(call))
            .await
            .unwrap_or(Err(StoreFailure::Timeout.into()));
        // A connection that the network has lost never ends by itself.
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
        let server = manager.server.clone().with_response_limit(self.max_answer_bytes);
        let connection = server.connect(server.database(), MAX_CALL).await?;
        *current = Some((of_store, connection.clone()));
        Ok(connection)
    }
}

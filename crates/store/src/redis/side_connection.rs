//! A second connection to the store's server, for large and slow scripts. Checks never wait behind them in a socket.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use redis::{FromRedisValue, ToRedisArgs};
use tidegate_core::{store::CallerBucket, store_guard::StoreFailure};
use tokio::{sync::Mutex, time};

use super::{
    RedisStore, StoreError, connection::RedisConnection, link::ConnectionManager, script::LuaScript,
};

/// How long a call may take, with a new connection and a write to the server's disk.
const CALL_MAX: Duration = Duration::from_secs(5);

/// It follows the store to its current server.
pub struct SideConnection {
    answer_bytes_max: usize,
    /// The connection, and the store's own at the time when it was opened.
    current: Mutex<Option<(Weak<ConnectionManager>, RedisConnection)>>,
}

impl SideConnection {
    /// A script for [`run`](Self::run): this Lua text, after the part that reads the server's clock.
    pub fn script(text: &str) -> LuaScript {
        LuaScript::new([include_str!("clock.lua"), text].concat())
    }

    /// A connection whose answers have at most this size. It connects at its first call.
    pub fn new(answer_bytes_max: usize) -> Self {
        Self { answer_bytes_max, current: Mutex::default() }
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
            let manager = store.server_of(CallerBucket::ALL)?.manager()?;
            let clock = (!manager.findings.has_time).then_some(&store.buckets[0].names.clock);
            let mut call = script.call(keys.len() + usize::from(clock.is_some()), 0);
            call.arg(keys).arg(clock).arg(arguments);
            let answer = script.send(&self.connection(&manager).await?, &call, false).await;
            let answer = answer.and_then(|value| Ok(redis::from_redis_value(value)?));
            answer.map_err(|error| StoreError::from_redis(&error))
        };
        let answer = time::timeout(CALL_MAX, Box::pin(call))
            .await
            .unwrap_or(Err(StoreFailure::Timeout.into()));
        // A connection that the network has lost never ends by itself.
        if answer
            .as_ref()
            .is_err_and(|error| error.kind == StoreFailure::Timeout || error.ends_connection())
            && let Ok(mut current) = self.current.try_lock()
        {
            *current = None;
        }
        answer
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
        let server = manager.server.clone().with_answers_of(self.answer_bytes_max);
        let connection = server.connect(server.database(), CALL_MAX).await?;
        *current = Some((of_store, connection.clone()));
        Ok(connection)
    }
}

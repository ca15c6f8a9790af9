//! Lua script invocation. It avoids the `SCRIPT` command, which proxies do not support.

use std::sync::LazyLock;

use redis::{Arg, Cmd, ErrorKind, RedisResult, ServerErrorKind, Value, aio::ConnectionLike as _};

use super::connection::RedisConnection;

/// A script and its SHA-1.
pub struct LuaScript {
    text: String,
    hash: String,
}

/// A script in a `static`.
pub type StaticScript = LazyLock<LuaScript>;

impl LuaScript {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        let text = text.into();
        Self { hash: redis::Script::new(&text).get_hash().to_owned(), text }
    }

    /// Begins a call with this many keys. They come next, and then the arguments, which take about `bytes` together.
    pub(super) fn call(&self, keys: usize, bytes: usize) -> Cmd {
        let mut call = Cmd::with_capacity(keys + 8, bytes + 64);
        call.arg("EVALSHA").arg(&self.hash).arg(keys);
        call
    }

    /// Sends a [`call`](Self::call), including the script source if the server has not cached it. The caller must set a
    /// deadline. If `asking` is set, sends `ASKING` first, as required by the target of a slot migration.
    pub(super) async fn send(
        &self,
        connection: &RedisConnection,
        call: &Cmd,
        asking: bool,
    ) -> RedisResult<Value> {
        match send_once(connection, call, asking).await {
            // A server that has restarted, or is new, has not run the script.
            Err(error) if error.kind() == ErrorKind::Server(ServerErrorKind::NoScript) => {
                Box::pin(self.send_text(connection, call, asking)).await
            }
            response => response,
        }
    }

    /// Sends a call with the script's text in place of its hash. The server then has the script.
    pub(super) async fn send_text(
        &self,
        connection: &RedisConnection,
        call: &Cmd,
        asking: bool,
    ) -> RedisResult<Value> {
        let mut with_text = redis::cmd("EVAL");
        with_text.arg(&self.text);
        for argument in call.args_iter().skip(2) {
            if let Arg::Simple(bytes) = argument {
                with_text.arg(bytes);
            }
        }
        send_once(connection, &with_text, asking).await
    }
}

async fn send_once(
    connection: &RedisConnection,
    command: &Cmd,
    asking: bool,
) -> RedisResult<Value> {
    let mut connection = connection.clone();
    if !asking {
        return connection.send_without_timeout(command).await;
    }
    // In one pipeline, so that no other command comes between the two.
    let mut both = redis::pipe();
    both.cmd("ASKING").add_command(command.clone());
    let mut responses = connection.req_packed_commands(&both, 0, 2).await?;
    responses.pop().unwrap_or(Value::Nil).extract_error()
}

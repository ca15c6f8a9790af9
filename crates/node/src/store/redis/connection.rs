//! Connections to a server. Errors explain in terms of `store.url` why there is none.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::{ArcSwap, ArcSwapOption};
use futures_util::{StreamExt as _, future::select_ok};
use redis::{
    AsyncConnectionConfig, Cmd, Pipeline, RedisConnectionInfo, RedisError, RedisFuture,
    RedisResult, Value, ValueCodec,
    aio::{ConnectionLike, MultiplexedConnection},
};
use rustls::pki_types::ServerName;
use tidegate_core::store_guard::StoreFailure;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, lookup_host},
    sync::Mutex,
    task::{AbortHandle, JoinSet},
    time::{self, Instant},
};
use tokio_rustls::TlsConnector;
use tokio_util::codec::FramedRead;

use super::{
    StoreError, answer_limit::LimitedAnswers, grouped_writes::GroupedWrites, url::RedisLogin,
};
use crate::sanitize::sanitize;

/// Bytes of an answer, at most. The longest is that of a transfer command: 13,000 numbers with 32 regions.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Addresses of one host that are tried at a time.
const ADDRESSES_MAX: usize = 16;

/// The error if a server requires a password that a node does not have.
pub(super) const WANTS_PASSWORD: &str = "the server requires a password, and `store.url` has none: \
    write it before the host, as in redis://:password@host:port, or with a user as in \
    redis://user:password@host:port";

/// What is wrong with user or password, if that is why a server refused.
pub(super) fn login_mistake(error: &RedisError) -> Option<&'static str> {
    match error.code() {
        Some("NOAUTH") => Some(WANTS_PASSWORD),
        Some("WRONGPASS") => Some(
            "the server does not accept the user or the password in `store.url`: compare them with its `requirepass` or \
             ACL",
        ),
        _ if error.to_string().contains("without any password configured") => Some(
            "the server has no password, and `store.url` has one: remove it there, or set `requirepass` on the server",
        ),
        _ => None,
    }
}

/// The address of a server, and how to log in there.
#[derive(Clone)]
pub(super) struct RedisEndpoint {
    pub(super) host: String,
    pub(super) port: u16,
    login: RedisLogin,
    tls: Option<TlsConnector>,
    answer_bytes_max: usize,
}

impl RedisEndpoint {
    /// A server; `tls` has the certificates, if connections to it are encrypted.
    pub(super) fn new(host: &str, port: u16, login: RedisLogin, tls: Option<TlsConnector>) -> Self {
        Self { host: host.into(), port, login, tls, answer_bytes_max: ANSWER_BYTES_MAX }
    }

    /// The database that the node uses there.
    pub(super) const fn database(&self) -> i64 {
        self.login.database
    }

    /// Sets another bound on the size of answers.
    pub(super) fn with_answers_of(self, answer_bytes_max: usize) -> Self {
        Self { answer_bytes_max, ..self }
    }

    /// Connects, logs in, and selects a database. `within` bounds connecting, and later each answer.
    pub(super) async fn connect(
        &self,
        database: i64,
        within: Duration,
    ) -> Result<RedisConnection, StoreError> {
        let until = Instant::now() + within;
        let stream = time::timeout_at(until, reach(&self.host, self.port)).await;
        let stream = stream
            .map_err(|_| StoreFailure::Timeout)?
            .map_err(|error| self.no_connection(&error))?;
        stream.set_nodelay(true).map_err(|error| self.no_connection(&error))?;
        let Some(tls) = &self.tls else {
            return self.log_in(stream, database, within).await;
        };
        let name = ServerName::try_from(self.host.clone());
        let name = name.map_err(|error| StoreError::refused(error.to_string()))?;
        let stream = match time::timeout_at(until, tls.connect(name, stream)).await {
            Ok(stream) => stream.map_err(|error| no_tls(&error.to_string()))?,
            // A server without TLS waits for the end of a line.
            Err(_) => return Err(no_tls("no answer in time")),
        };
        self.log_in(stream, database, within).await
    }

    async fn log_in(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        database: i64,
        within: Duration,
    ) -> Result<RedisConnection, StoreError> {
        let mut stream = LimitedAnswers::new(stream, self.answer_bytes_max);
        let greeted = time::timeout(within, greet(&mut stream)).await;
        if let Err(error) = greeted.map_err(|_| StoreFailure::Timeout)?
            && self.is_turned_away(&error)
        {
            return Err(self.no_answer(&error));
        }
        // `RedisConnection` has the timeout, so that a call with its own deadline is spared a second timer.
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        // The library would only log in: it does not report why a login failed.
        let no_login = RedisConnectionInfo::default();
        let stream = GroupedWrites::new(stream);
        let made = MultiplexedConnection::new_with_config(&no_login, stream, config);
        let made = time::timeout(within, made).await.map_err(|_| StoreFailure::Timeout)?;
        let (calls, driver) = made.map_err(|error| self.no_answer(&error))?;
        let mut drivers = JoinSet::new();
        let driver = drivers.spawn(driver);
        let driver = Arc::new(Driver { task: driver, _owner: drivers });
        let mut connection = RedisConnection { calls, driver, within };

        if let Some(password) = &self.login.password {
            let mut login = redis::cmd("AUTH");
            let login = login.arg(self.login.user.as_deref()).arg(password);
            let answer = login.query_async::<Value>(&mut connection).await;
            answer.map_err(|error| self.no_login(&error))?;
        }
        if database != 0 {
            let mut select = redis::cmd("SELECT");
            let selected = select.arg(database).query_async::<Value>(&mut connection).await;
            selected.map_err(|error| StoreError::from_redis(&error))?;
        }
        Ok(connection)
    }

    /// Why a TCP connection could not be made.
    fn no_connection(&self, error: &io::Error) -> StoreError {
        let kind = match error.kind() {
            io::ErrorKind::ConnectionRefused => StoreFailure::Unreachable,
            _ => StoreFailure::Broken,
        };
        let why = sanitize(&error.to_string());
        StoreError::new(kind, format!("{}:{}: {why}", self.host, self.port))
    }

    /// Whether the server rejects all commands of this node, given its answer to the first.
    fn is_turned_away(&self, error: &RedisError) -> bool {
        match error.code() {
            Some("NOAUTH") => self.login.password.is_none(),
            // It has no room for another client, or accepts none from other machines.
            None | Some("ERR" | "DENIED") => true,
            // This user may not send PING, or the server cannot write at the moment: it still reports its cluster.
            Some(_) => false,
        }
    }

    /// Why the server did not accept the login. An unknown message is not repeated: a server that lacks the command
    /// puts the password into it.
    fn no_login(&self, error: &RedisError) -> StoreError {
        if error.code().is_none() || login_mistake(error).is_some() {
            return self.no_answer(error);
        }
        StoreError::refused(
            "the server answers AUTH with an error, which may contain the password and is not shown: does it support \
             the login in `store.url`?"
                .into(),
        )
    }

    /// Why the server did not answer the first commands as it should.
    fn no_answer(&self, error: &RedisError) -> StoreError {
        if error.is_timeout() || !error.is_io_error() {
            return StoreError::from_redis(error);
        }
        let remedy = if self.tls.is_some() {
            "check `store.cert` and `store.key`"
        } else {
            "if it speaks TLS only, begin `store.url` with rediss:// or rediss-cluster://"
        };
        let why = sanitize(&error.to_string());
        StoreError::refused(format!(
            "the server closed the connection at the first command ({why}): {remedy}"
        ))
    }
}

/// Connects to the first address of a host that answers: the others may be of servers that are gone.
async fn reach(host: &str, port: u16) -> io::Result<TcpStream> {
    first_of(lookup_host((host, port)).await?.take(ADDRESSES_MAX)).await
}

async fn first_of(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let tries: Vec<_> = addresses.map(|address| Box::pin(TcpStream::connect(address))).collect();
    if tries.is_empty() {
        return Err(io::Error::other("the host has no address"));
    }
    select_ok(tries).await.map(|(stream, _)| stream)
}

/// Sends a first command, before the client library has the stream. A server that hangs up at once says why, and the
/// library drops that. The command is short, since a server that requires a password hangs up at a long one.
async fn greet(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> RedisResult<Value> {
    let ping = redis::cmd("PING").get_packed_command();
    let sent = async {
        stream.write_all(&ping).await?;
        stream.flush().await
    };
    let sent = sent.await;
    let answer = FramedRead::new(stream, ValueCodec::default()).next().await;
    match answer {
        Some(answer) => answer?.extract_error(),
        None => Err(sent.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()).into()),
    }
}

fn no_tls(why: &str) -> StoreError {
    let remedy = if why.contains("CaUsedAsEndEntity") {
        "the server uses an authority's certificate, or a self-signed one: give it its own certificate, signed by \
         the authority in `store.ca`"
    } else if why.contains("not valid for name") {
        "write the host in `store.url` as the server's certificate names it; in a Redis Cluster, set \
         `cluster-announce-hostname` on its servers"
    } else {
        "check `store.ca`; if the server speaks no TLS, begin `store.url` with redis:// or redis-cluster://"
    };
    StoreError::refused(format!("TLS with the server failed ({}): {remedy}", sanitize(why)))
}

/// A connection that many calls share (multiplexed). It closes with its last clone.
#[derive(Clone)]
pub(super) struct RedisConnection {
    calls: MultiplexedConnection,
    driver: Arc<Driver>,
    /// How long a call through [`ConnectionLike`] waits for its answer.
    within: Duration,
}

/// The task that writes calls and reads answers.
struct Driver {
    task: AbortHandle,
    /// Ends the task when it is dropped.
    _owner: JoinSet<()>,
}

impl RedisConnection {
    /// Whether the connection has ended: what is sent now does not reach the server.
    pub(super) fn has_ended(&self) -> bool {
        self.driver.task.is_finished()
    }

    /// Sends a command, and waits for its answer without a timeout. The caller must have a deadline.
    pub(super) async fn send_without_timeout(&mut self, command: &Cmd) -> RedisResult<Value> {
        self.calls.req_packed_command(command).await?.extract_error()
    }
}

/// Fails a call with a timeout if it takes longer than `within`.
fn with_timeout<'a, T: 'a>(within: Duration, call: RedisFuture<'a, T>) -> RedisFuture<'a, T> {
    Box::pin(async move { time::timeout(within, call).await.map_err(io::Error::from)? })
}

impl ConnectionLike for RedisConnection {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        with_timeout(self.within, self.calls.req_packed_command(command))
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        commands: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        with_timeout(self.within, self.calls.req_packed_commands(commands, offset, count))
    }

    fn get_db(&self) -> i64 {
        self.calls.get_db()
    }
}

/// A connection, and the server's replication ID. A broken one is never used again, so it belongs to one server.
pub(super) struct RedisLink {
    pub(super) connection: RedisConnection,
    /// The server's replication ID; empty until the first probe.
    pub(super) history: ArcSwap<String>,
}

impl RedisLink {
    pub(super) fn new(connection: RedisConnection) -> Self {
        Self { connection, history: ArcSwap::default() }
    }
}

/// Keeps a connection to one server. After it ended, the next call opens another one, and concurrent calls wait for it.
pub(super) struct ConnectionManager {
    server: RedisEndpoint,
    within: Duration,
    current: ArcSwapOption<RedisLink>,
    /// Held by the call that connects.
    connecting: Mutex<()>,
}

impl ConnectionManager {
    /// Begins with a connection to the server.
    pub(super) fn new(
        server: RedisEndpoint,
        within: Duration,
        connection: RedisConnection,
    ) -> Self {
        let current = ArcSwapOption::from_pointee(RedisLink::new(connection));
        Self { server, within, current, connecting: Mutex::new(()) }
    }

    pub(super) const fn server(&self) -> &RedisEndpoint {
        &self.server
    }

    /// Returns the connection, or opens a new one.
    pub(super) async fn link(&self) -> Result<Arc<RedisLink>, StoreError> {
        match self.usable() {
            Some(link) => Ok(link),
            // Boxed, so that the future of every call is not as large as this one.
            None => Box::pin(self.connect()).await,
        }
    }

    fn usable(&self) -> Option<Arc<RedisLink>> {
        self.current.load_full().filter(|link| !link.connection.has_ended())
    }

    async fn connect(&self) -> Result<Arc<RedisLink>, StoreError> {
        let _turn = self.connecting.lock().await;
        if let Some(made_meanwhile) = self.usable() {
            return Ok(made_meanwhile);
        }
        let connection = self.server.connect(self.server.database(), self.within).await?;
        let made = Arc::new(RedisLink::new(connection));
        self.current.store(Some(Arc::clone(&made)));
        Ok(made)
    }

    /// Records that a call found this connection broken.
    pub(super) fn mark_broken(&self, broken: &Arc<RedisLink>) {
        self.current.compare_and_swap(broken, None);
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::{rights::REGIONS_MAX, store::COUNT_MAX};
    use tokio::{
        io::AsyncReadExt as _,
        net::{TcpListener, TcpSocket},
    };

    use super::*;

    const SOON: Duration = Duration::from_secs(10);
    const PASSWORD: &str = "correct-horse";

    fn endpoint(listener: &TcpListener, login: RedisLogin) -> RedisEndpoint {
        let address = listener.local_addr().unwrap();
        RedisEndpoint::new(&address.ip().to_string(), address.port(), login, None)
    }

    /// Connects to a server that gives this answer to a command of this name, and `+OK` to others.
    async fn connect_to(
        name: &'static str,
        answer: &'static str,
        hangs_up: bool,
    ) -> Result<RedisConnection, StoreError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let login = RedisLogin { password: Some(PASSWORD.into()), ..RedisLogin::default() };
        let server = endpoint(&listener, login);
        let serve = async {
            let (stream, _) = listener.accept().await.unwrap();
            let (read, mut write) = stream.into_split();
            let mut commands = FramedRead::new(read, ValueCodec::default());
            while let Some(Ok(command)) = commands.next().await {
                let words: Vec<String> = redis::from_redis_value(command).unwrap();
                let is_named = words[0] == name;
                let answer = if is_named { answer } else { "+OK\r\n" };
                write.write_all(answer.as_bytes()).await.unwrap();
                if is_named && hangs_up {
                    return;
                }
            }
        };
        let (connection, ()) = tokio::join!(server.connect(0, SOON), async {
            // An open connection outlives this.
            let _ = time::timeout(Duration::from_secs(1), serve).await;
        });
        connection
    }

    #[tokio::test]
    async fn the_longest_answer_to_a_node_passes() {
        /// Operations of a command that transfers rights or heals.
        const OPERATIONS: usize = 64;
        // All regions were replaced by others within the window.
        let numbers = 7 + OPERATIONS * (8 + 6 * 2 * REGIONS_MAX);
        let answer = format!("*{numbers}\r\n{}", format!(":{COUNT_MAX}\r\n").repeat(numbers));
        let mut stream = LimitedAnswers::new(answer.as_bytes(), ANSWER_BYTES_MAX);
        let mut read = Vec::new();
        stream.read_to_end(&mut read).await.expect("it is not too long");
        assert_eq!(read.len(), answer.len());
    }

    #[tokio::test]
    async fn a_server_that_hangs_up_is_quoted() {
        for answer in [
            "-ERR max number of clients reached\r\n",
            "-DENIED Redis is running in protected mode\r\n",
        ] {
            let error = connect_to("PING", answer, true).await.err().expect("refused");
            let words = answer.trim_end().split_once(' ').unwrap().1;
            assert!(error.to_string().contains(words), "{error}");
        }
    }

    #[tokio::test]
    async fn a_server_that_cannot_write_is_connected_to() {
        let answer = "-MISCONF Redis is configured to save RDB snapshots\r\n";
        assert!(connect_to("PING", answer, false).await.is_ok());
    }

    #[tokio::test]
    async fn a_server_that_repeats_the_password_is_not_quoted() {
        let answer = "-ERR unknown command 'AUTH', with args beginning with: 'correct-horse' \r\n";
        let error = connect_to("AUTH", answer, false).await.err().expect("refused");
        assert!(error.kind == StoreFailure::Refused, "{error:?}");
        assert!(!error.to_string().contains(PASSWORD), "{error}");
    }

    #[tokio::test]
    async fn commands_and_pipelines_time_out_if_the_server_is_silent() {
        let server = RedisEndpoint::new("unused", 0, RedisLogin::default(), None);
        let (stream, far_end) = tokio::io::duplex(1_024);
        let (read, mut write) = tokio::io::split(far_end);
        let answer_all_but_get = async {
            let mut commands = FramedRead::new(read, ValueCodec::default());
            while let Some(Ok(command)) = commands.next().await {
                let words: Vec<String> = redis::from_redis_value(command).unwrap();
                if words[0] != "GET" {
                    write.write_all(b"+OK\r\n").await.unwrap();
                }
            }
        };
        let calls = async {
            let mut connection = server.log_in(stream, 0, SOON).await.unwrap();
            assert_eq!(connection.within, SOON);
            connection.within = Duration::from_millis(10);
            let alone = redis::cmd("GET").exec_async(&mut connection).await;
            let together = redis::pipe().cmd("GET").exec_async(&mut connection).await;
            [alone, together].map(|answer| StoreError::from_redis(&answer.unwrap_err()).kind)
        };
        tokio::select! {
            () = answer_all_but_get => panic!("the connection has ended"),
            failures = time::timeout(SOON, calls) => assert_eq!(failures, Ok([StoreFailure::Timeout; 2])),
        }
    }

    #[tokio::test]
    async fn a_connection_that_ended_while_it_was_idle_fails_no_call() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = endpoint(&listener, RedisLogin::default());
        let (end, mut ended) = tokio::sync::mpsc::channel::<()>(1);
        let serve = async {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let (read, mut write) = stream.into_split();
                let mut commands = FramedRead::new(read, ValueCodec::default());
                loop {
                    tokio::select! {
                        Some(Ok(_)) = commands.next() => write.write_all(b"+OK\r\n").await.unwrap(),
                        _ = ended.recv() => break,
                    }
                }
            }
        };
        let calls = async {
            let connection = server.connect(0, SOON).await.unwrap();
            let manager = ConnectionManager::new(server, SOON, connection);
            for _ in 0..3 {
                let link = manager.link().await.unwrap();
                let mut connection = link.connection.clone();
                redis::cmd("PING").exec_async(&mut connection).await.expect("it is a new one");
                end.send(()).await.unwrap();
                while !connection.has_ended() {
                    tokio::task::yield_now().await;
                }
            }
        };
        tokio::select! {
            () = serve => {}
            done = time::timeout(SOON, calls) => done.expect("in time"),
        }
    }

    #[tokio::test]
    async fn an_address_that_does_not_answer_delays_no_other() {
        let gone = TcpSocket::new_v4().unwrap();
        gone.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        // A pending connection takes the only place in the backlog: the system drops what others send.
        let gone = gone.listen(0).unwrap();
        let gone = gone.local_addr().map(|address| (gone, address)).unwrap();
        let mut waiting = Vec::new();
        while let Ok(stream) =
            time::timeout(Duration::from_millis(200), TcpStream::connect(gone.1)).await
        {
            waiting.push(stream.unwrap());
        }
        let alive = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let alive = alive.local_addr().map(|address| (alive, address)).unwrap();
        let found = time::timeout(SOON, first_of([gone.1, alive.1].into_iter())).await;
        assert_eq!(found.expect("in time").unwrap().peer_addr().unwrap(), alive.1);
    }
}

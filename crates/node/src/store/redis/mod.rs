//! The store on Redis. Only this module and the queue of webhooks use the Redis client.
//!
//! One script per check, one shared connection, a deadline on every call. A broken connection is replaced, but no
//! command is ever sent twice. A call that may have been carried out returns [`StoreFailure::Timeout`] or
//! [`StoreFailure::Broken`], and its caller decides.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use rand::{SeedableRng as _, rngs::StdRng};
use redis::{ErrorKind, RedisError, ServerErrorKind, Value, aio::ConnectionLike};
use tidegate_core::{
    ids::Secret,
    store::{CallerBucket, RecordPage, RosterCall, RosterReply, StoreCommand, StoreReply},
    store_guard::{CallAdmissionSettings, CallAdmissionStatus, StoreFailure},
};
use tokio::{sync::watch, time};

use super::{
    Store, StoreError, UnsafeForRights,
    guard::{StoreAccess, StoreGuard},
};
use crate::{
    clock::{self, SystemClock},
    sanitize::sanitize,
};
use address::{ClusterSeeds, ServerLocator};
pub use cluster::RedisCluster;
use connection::{ConnectionManager, RedisEndpoint, RedisLink, login_mistake};
use names::KeyNames;
use probe::{PROBE_TIMEOUT, load_script};
pub use protocol::STEP_SCRIPT;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) use protocol::fuzz_reply;
use protocol::read_answer;
use roster::{Markers, ROSTER_SCRIPT};
pub(crate) use side_connection::SideConnection;
pub use tls::RedisTlsConnector;
pub use url::{RedisLogin, RedisUrl};

mod acl;
mod address;
mod answer_limit;
mod cluster;
mod connection;
mod grouped_writes;
mod names;
mod pack;
mod page;
mod probe;
mod protocol;
mod record;
mod roster;
mod side_connection;
mod tls;
mod url;

/// Where Redis is, and how it is used.
#[derive(Clone)]
pub struct RedisSettings {
    /// Its servers, and how to log in there.
    pub url: RedisUrl,
    /// Certificates, if connections are encrypted.
    pub tls: Option<RedisTlsConnector>,
    /// The prefix of every key.
    pub namespace: String,
    /// When calls to one server are made, and how long each may take.
    pub calls: CallAdmissionSettings,
}

impl RedisSettings {
    /// How long a call may take before it fails with a timeout.
    fn timeout(&self) -> Duration {
        clock::duration(self.calls.timeout)
    }

    /// Creates the circuit breaker and the concurrency limit of one server.
    fn new_guard(&self, clock: SystemClock) -> StoreGuard {
        StoreGuard::new(self.calls, clock, Box::new(StdRng::from_rng(&mut rand::rng())))
    }
}

/// Omits the TLS keys.
impl fmt::Debug for RedisSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisSettings")
            .field("url", &self.url)
            .field("namespace", &self.namespace)
            .finish_non_exhaustive()
    }
}

impl Store {
    /// A store on Redis that is not connected yet: run [`maintain`](Self::maintain) beside it.
    pub fn on_redis(settings: RedisSettings, clock: SystemClock) -> Self {
        let tls = settings.tls.clone().map(|tls| tls.0);
        let server = match settings.url.clone() {
            RedisUrl::Server { host, port, login } => {
                ServerLocator::At(Box::new(RedisEndpoint::new(&host, port, login, tls)))
            }
            RedisUrl::Sentinel { sentinels, name, login } => {
                ServerLocator::Primary { name, sentinels, login }
            }
            RedisUrl::Cluster { seeds, login } => {
                let seeds = ClusterSeeds { places: seeds, login, tls };
                return Self::Cluster(Box::new(RedisCluster::new(settings, seeds, clock)));
            }
        };
        Self::Redis(Box::new(RedisStore::new(settings, server, clock)))
    }
}

/// A Redis server that the nodes of a region share.
pub struct RedisStore {
    settings: RedisSettings,
    place: ServerLocator,
    guard: Arc<StoreGuard>,
    /// Absent until the first connection, and after a probe that failed.
    manager: ArcSwapOption<ConnectionManager>,
    reachable: AtomicBool,
    /// Why the last probe failed.
    last_error: ArcSwapOption<StoreError>,
    /// The newest epoch that a probe has read, 0 before the first.
    epoch: AtomicU64,
    /// The server's identity at the last probe; absent if that failed.
    identity: ArcSwapOption<String>,
    /// Why the server is unsafe for limits under rights.
    unsafe_for_rights: watch::Sender<Option<UnsafeForRights>>,
    /// Its memory, at the last probe that read it.
    fill: ArcSwapOption<super::StoreFill>,
    /// The script's SHA-1 in hex, for `EVALSHA`.
    hash: String,
    names: KeyNames,
}

impl RedisStore {
    fn new(settings: RedisSettings, place: ServerLocator, clock: SystemClock) -> Self {
        Self {
            guard: Arc::new(settings.new_guard(clock)),
            names: KeyNames::on_one(&settings.namespace),
            settings,
            place,
            manager: ArcSwapOption::empty(),
            reachable: AtomicBool::new(false),
            last_error: ArcSwapOption::empty(),
            epoch: AtomicU64::new(0),
            identity: ArcSwapOption::empty(),
            unsafe_for_rights: watch::Sender::new(Some(UnsafeForRights::NotChecked)),
            fill: ArcSwapOption::empty(),
            hash: hash(),
        }
    }

    /// The guard of its calls, and whether it can be reached.
    pub(super) fn access(&self) -> StoreAccess {
        StoreAccess {
            guard: Arc::clone(&self.guard),
            reachable: self.is_reachable(),
            last_error: self.last_error(),
        }
    }

    /// The state of its circuit breaker and its concurrency limit.
    pub(super) fn guard_state(&self) -> CallAdmissionStatus {
        self.guard.state(self.is_reachable())
    }

    /// Whether the last probe was answered.
    pub fn is_reachable(&self) -> bool {
        self.reachable.load(Ordering::Relaxed)
    }

    /// Returns the secret that hashes this region's callers: `ours`, unless an earlier node stored one.
    pub async fn agree_on_secret(&self, ours: Secret) -> Result<Secret, StoreError> {
        let key = self.names.secret();
        let mut pipeline = redis::pipe();
        pipeline.cmd("SET").arg(&key).arg(&ours.0[..]).arg("NX").ignore();
        pipeline.cmd("GET").arg(&key);
        let call = |link: Arc<RedisLink>| async move {
            let answer = pipeline.query_async::<(Vec<u8>,)>(&mut link.connection.clone()).await;
            answer.map_err(|error| StoreError::from_redis(&error))
        };
        let (found,) = self.on_link(PROBE_TIMEOUT, call).await?;
        read_secret(&key, found)
    }

    /// Carries out one command. Callers must bound how many run at a time: see [`Store::admit`].
    pub async fn apply(&self, command: &StoreCommand) -> Result<StoreReply, StoreError> {
        if !self.is_reachable() {
            return Err(StoreError::without_connection(self.last_error()));
        }
        self.on_link(self.settings.timeout(), |link| self.apply_on(link, command)).await
    }

    /// Makes a call on the shared connection, within `timeout`.
    ///
    /// If the connection breaks, the next call connects again, perhaps to another server behind the same address. Until
    /// the next probe, the script checks the replication ID.
    async fn on_link<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        timeout: Duration,
        call: impl FnOnce(Arc<RedisLink>) -> F,
    ) -> Result<T, StoreError> {
        let manager = self.manager.load_full().ok_or(StoreFailure::Unreachable)?;
        let calling = async {
            let link = manager.link().await?;
            let answer = call(Arc::clone(&link)).await;
            let failure = answer.as_ref().err().map(|error| error.kind);
            if matches!(failure, Some(StoreFailure::Broken | StoreFailure::Unreadable)) {
                manager.mark_broken(&link);
            }
            answer
        };
        time::timeout(timeout, calling).await.unwrap_or(Err(StoreFailure::Timeout.into()))
    }

    /// Answers a node's call about the roster.
    pub async fn answer_roster(&self, call: &RosterCall) -> Result<RosterReply, StoreError> {
        Box::pin(roster::answer(self, CallerBucket::ALL, call)).await
    }

    /// Reads a page of the records under global limits.
    pub async fn read_page(&self, cursor: u64) -> Result<RecordPage, StoreError> {
        Box::pin(page::read_page(self, CallerBucket::ALL, cursor)).await
    }

    async fn apply_on(
        &self,
        link: Arc<RedisLink>,
        command: &StoreCommand,
    ) -> Result<StoreReply, StoreError> {
        let connection = &mut link.connection.clone();
        let packed = self.call(&link.history.load(), command);
        let answer = match connection.send_without_timeout(&packed).await {
            // A restarted Redis has lost the script, and has not run it.
            Err(e) if e.kind() == ErrorKind::Server(ServerErrorKind::NoScript) => {
                match load_script(connection).await {
                    Ok(()) => connection.send_without_timeout(&packed).await,
                    Err(e) => Err(e),
                }
            }
            other => other,
        };
        read_answer(command, &answer.map_err(|e| StoreError::from_redis(&e))?)
    }

    fn call(&self, history: &str, command: &StoreCommand) -> redis::Cmd {
        let newest = self.epoch.load(Ordering::Relaxed);
        self.names.step(CallerBucket::ALL, &self.hash, (history, newest), command)
    }
}

/// The script's SHA-1 in hex.
fn hash() -> String {
    redis::Script::new(STEP_SCRIPT).get_hash().to_owned()
}

/// Messages of Redis and the script for a record that cannot be used, since its key holds something else. Older servers
/// put other words in front, and the client library separates the first word.
const OF_ONE_RECORD: [&str; 5] = [
    "WRONGTYPE",
    "TIDEGATE record",
    "\"TIDEGATE\": record",
    "Bad data format in input",
    "bytes in input",
];

/// Whether Redis refused since the user, or the script, lacks a permission.
fn is_permission_denied(error: &RedisError) -> bool {
    let message = error.to_string();
    // Messages about scripts, of servers of version 6 and of later ones.
    let of_scripts = ["ACL failure in script", "The user executing the script can't"];
    error.code() == Some("NOPERM") || of_scripts.iter().any(|words| message.contains(words))
}

impl StoreError {
    /// Converts an error, with the server's own text sanitized.
    fn from_redis(error: &RedisError) -> Self {
        let message = error.to_string();
        let clean = sanitize(&message);
        match error.kind() {
            _ if error.is_timeout() => StoreFailure::Timeout.into(),
            _ if error.is_connection_refusal() => StoreFailure::Unreachable.into(),
            ErrorKind::Io => Self::new(StoreFailure::Broken, clean),
            // The answer is malformed; the command may have been carried out.
            ErrorKind::Parse | ErrorKind::UnexpectedReturnType => Self::unreadable(clean),
            _ if is_permission_denied(error) => Self::refused(format!(
                "the user of `store.url` lacks a permission, see its ACL: {clean}"
            )),
            // The script reads everything before its first write, so an error means that nothing was written. The other
            // errors are found before anything is sent.
            _ if OF_ONE_RECORD.iter().any(|words| message.contains(words)) => {
                Self::new(StoreFailure::Record, clean)
            }
            _ => Self::refused(login_mistake(error).map_or(clean, Into::into)),
        }
    }
}

/// Reads the value of a secret's key.
fn read_secret(key: &str, found: Vec<u8>) -> Result<Secret, StoreError> {
    let wrong = |_| StoreError::refused(format!("`{key}` is not a secret of 16 bytes: remove it"));
    found.try_into().map(Secret).map_err(wrong)
}

impl Markers for RedisStore {
    fn names(&self) -> &KeyNames {
        &self.names
    }

    async fn empty_step(&self, _: CallerBucket) -> Result<StoreReply, StoreError> {
        self.apply(&StoreCommand::default()).await
    }

    async fn ask(&self, _: CallerBucket, command: redis::Cmd) -> Result<Value, StoreError> {
        let call = |link: Arc<RedisLink>| async move {
            let answer = command.query_async(&mut link.connection.clone()).await;
            answer.map_err(|error| StoreError::from_redis(&error))
        };
        self.on_link(PROBE_TIMEOUT, call).await
    }

    async fn run(&self, bucket: CallerBucket, args: &[&[u8]]) -> Result<Value, StoreError> {
        let call = |link: Arc<RedisLink>| async move {
            let answer =
                run_roster_script(&mut link.connection.clone(), &self.names, bucket, args).await;
            answer.map_err(|error| StoreError::from_redis(&error))
        };
        self.on_link(PROBE_TIMEOUT, call).await
    }
}

/// Runs the script of rosters, which the server may not have loaded yet.
async fn run_roster_script(
    connection: &mut impl ConnectionLike,
    names: &KeyNames,
    bucket: CallerBucket,
    args: &[&[u8]],
) -> Result<Value, RedisError> {
    let hash = redis::Script::new(ROSTER_SCRIPT).get_hash().to_owned();
    let mut call = redis::cmd("EVALSHA");
    call.arg(hash).arg(1).arg(names.marker(bucket)).arg(args);
    match call.query_async(connection).await {
        Err(e) if e.kind() == ErrorKind::Server(ServerErrorKind::NoScript) => {
            let mut load = redis::cmd("SCRIPT");
            load.arg("LOAD").arg(ROSTER_SCRIPT).query_async::<()>(connection).await?;
            call.query_async(connection).await
        }
        other => other,
    }
}

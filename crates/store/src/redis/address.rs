//! Finds the server: at a fixed address, or through Redis Sentinel.

use std::{collections::HashMap, time::Duration};

use futures_util::future::join_all;
use tidegate_core::store_guard::StoreFailure;
use tokio::time;

use super::{
    StoreError,
    connection::{RedisEndpoint, WANTS_PASSWORD},
    login::RedisLogin,
    probe::PROBE_EVERY,
    tls::RedisTlsConnector,
};

/// The maximum length of a host name.
const MAX_HOST_CHARS: usize = 253;
/// The connect and response timeout for each sentinel.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// How to find the server.
pub(super) enum ServerLocator {
    At(RedisEndpoint),
    /// The named primary, as reported by the sentinel that saw the latest failover.
    Primary(Sentinels),
}

/// The sentinels that monitor a primary.
pub(super) struct Sentinels {
    /// Their name for the primary.
    name: String,
    endpoints: Vec<RedisEndpoint>,
    /// The primary's credentials.
    login: RedisLogin,
    tls: Option<RedisTlsConnector>,
}

/// A cluster's seed servers and its credentials.
pub(super) struct ClusterSeeds {
    pub(super) addresses: Vec<(String, u16)>,
    login: RedisLogin,
    tls: Option<RedisTlsConnector>,
}

impl ClusterSeeds {
    pub(super) fn new(
        addresses: Vec<(String, u16)>,
        login: RedisLogin,
        tls: Option<RedisTlsConnector>,
    ) -> Self {
        let tls = tls.map(|tls| tls.with_hosts_of_url(&addresses));
        Self { addresses, login, tls }
    }

    /// Whether servers are addressed by host name, as their certificates require.
    pub(super) const fn are_named(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns the endpoint for a server in the cluster.
    pub(super) fn server(&self, host: &str, port: u16) -> RedisEndpoint {
        RedisEndpoint::new(host, port, self.login.clone(), self.tls.clone())
    }
}

impl ServerLocator {
    /// Resolves the server's current endpoint.
    pub(super) async fn server(&self) -> Result<RedisEndpoint, StoreError> {
        match self {
            Self::At(server) => Ok(server.clone()),
            Self::Primary(sentinels) => {
                let SentinelReply { host, port, .. } = sentinels.primary().await?;
                Ok(RedisEndpoint::new(&host, port, sentinels.login.clone(), sentinels.tls.clone()))
            }
        }
    }

    /// Whether the primary is known to have moved. Returns false if no sentinel responds.
    pub(super) async fn has_moved(&self, server: &RedisEndpoint) -> bool {
        let is_elsewhere =
            |now: SentinelReply| (&*now.host, now.port) != (&*server.host, server.port);
        let Self::Primary(sentinels) = self else { return false };
        sentinels.primary().await.is_ok_and(is_elsewhere)
    }

    /// Completes once the sentinels name another primary. Never completes for a fixed address.
    pub(super) async fn wait_until_moved(&self, server: &RedisEndpoint) {
        loop {
            time::sleep(PROBE_EVERY).await;
            if self.has_moved(server).await {
                return;
            }
        }
    }
}

impl Sentinels {
    /// Follows the primary of this name. `login` is for the primary, and `tls` for it and the sentinels.
    pub(super) fn new(
        addresses: &[(String, u16)],
        sentinel_login: &RedisLogin,
        name: String,
        login: RedisLogin,
        tls: Option<RedisTlsConnector>,
    ) -> Self {
        let endpoint = |(host, port): &(String, u16)| {
            RedisEndpoint::new(host, *port, sentinel_login.clone(), tls.clone())
        };
        let endpoints = addresses.iter().map(endpoint).collect();
        let tls = tls.map(|tls| tls.with_hosts_of_url(addresses));
        Self { name, endpoints, login, tls }
    }

    /// Queries all sentinels concurrently for the primary. The latest failover wins, because a partitioned sentinel
    /// still reports the old primary.
    async fn primary(&self) -> Result<SentinelReply, StoreError> {
        let name = &self.name;
        let responses = self.endpoints.iter().map(async |sentinel| {
            query(sentinel, name).await.map_err(|mut error| {
                if error.kind == StoreFailure::Rejected {
                    const SETTING: &str = "`store.sentinel_password_file`";
                    let detail = if error.detail == WANTS_PASSWORD {
                        format!("it requires a password: set {SETTING}")
                    } else {
                        // The login in the URL is the primary's.
                        let detail = error
                            .detail
                            .replace("password in `store.url`", &format!("password in {SETTING}"));
                        detail.replace("`store.url` has one", &format!("{SETTING} has one"))
                    };
                    let of =
                        format!("the sentinel {}:{} of `store.url`", sentinel.host, sentinel.port);
                    error.detail = format!("{of}, queried for `{name}`: {detail}");
                }
                error
            })
        });
        let (known, errors): (Vec<_>, Vec<_>) =
            join_all(responses).await.into_iter().partition(Result::is_ok);
        let newest = known.into_iter().flatten().max_by_key(|known| known.failover);
        newest.ok_or_else(|| {
            StoreError::without_connection(errors.into_iter().filter_map(Result::err))
        })
    }
}

/// A sentinel's response about a primary.
struct SentinelReply {
    host: String,
    port: u16,
    /// The configuration epoch of the failover that promoted it.
    failover: u64,
}

/// Queries a sentinel for the address of a primary.
async fn query(sentinel: &RedisEndpoint, name: &str) -> Result<SentinelReply, StoreError> {
    let mut sentinel = sentinel.connect(0, QUERY_TIMEOUT).await?;
    let mut question = redis::cmd("SENTINEL");
    let response = question.arg("master").arg(name).query_async(&mut sentinel).await;
    let fields: HashMap<String, String> =
        response.map_err(|error| StoreError::from_redis(&error))?;
    let number = |field: &str| fields.get(field).and_then(|number| number.parse::<u64>().ok());

    // `SENTINEL master` names the old primary until all replicas are reconfigured, whereas this command names the new
    // one right after its promotion. An ACL may forbid it.
    let mut request = redis::cmd("SENTINEL");
    request.arg("get-master-addr-by-name").arg(name);
    let current: Option<(String, u16)> = request.query_async(&mut sentinel).await.ok();

    let known = || {
        let (host, port) = match current {
            Some(address) => address,
            None => (fields.get("ip")?.clone(), u16::try_from(number("port")?).ok()?),
        };
        let failover = number("config-epoch")?;
        is_host(&host).then_some(SentinelReply { host, port, failover })
    };
    known().ok_or_else(|| StoreError::unreadable("it does not report the primary's address".into()))
}

/// Whether `text` is a plausible host name or address. These come from servers and end up in logs.
pub(super) fn is_host(text: &str) -> bool {
    let is_valid =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b':' | b'%');
    (1..=MAX_HOST_CHARS).contains(&text.len()) && text.bytes().all(is_valid)
}

//! Parses `store.url`.

use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use redis::{ConnectionAddr, IntoConnectionInfo as _};

use super::login::{Credentials, RedisLogin};

/// The default Sentinel port.
const SENTINEL_PORT: u16 = 26_379;
/// The default Redis port.
const PORT: u16 = 6_379;

/// A parsed `store.url`: which servers to use, and how to log in there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisUrl {
    pub(super) servers: RedisServers,
    pub(super) login: RedisLogin,
}

/// The servers that a URL names. A scheme that begins with `rediss` has TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RedisServers {
    /// One server: `redis://[user:password@]host:port/database`.
    Server { host: String, port: u16 },
    /// One server on this machine: `unix://[user:password@]/path[?db=database]`, or `redis+unix://…`.
    Socket(PathBuf),
    /// A proxy that spreads keys over several servers by their hash tag: `redis-proxy://[user:password@]host:port`.
    Proxy { host: String, port: u16 },
    /// The primary that sentinels report: `redis-sentinel://[user:password@]host:port,host:port/name[/database]`.
    Sentinel { sentinels: Vec<(String, u16)>, name: String, sentinel_login: Box<RedisLogin> },
    /// Some servers of a Redis Cluster: `redis-cluster://[user:password@]host:port,host:port`.
    Cluster(Vec<(String, u16)>),
}

/// An invalid Redis URL. Messages follow the name of a setting, and never quote the URL, which may hold a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The scheme is missing or unknown.
    #[error(
        "does not begin with redis://, redis-proxy://, redis-sentinel://, redis-cluster://, one of these \
         with rediss for TLS, or unix://"
    )]
    Scheme,
    /// The URL has a query or a fragment.
    #[error(
        "contains a # or ?, but takes no options. For TLS, begin it with rediss. In a password, \
         write # and ? as %23 and %3F"
    )]
    Options,
    /// The credentials contain a slash.
    #[error("has a / in its user or password; write it as %2F")]
    UnescapedSlash,
    /// The host, port or database is missing or invalid.
    #[error("is not complete")]
    Incomplete,
    /// The URL does not have the given format, which its scheme requires.
    #[error("is not {0}")]
    Format(&'static str),
    /// The given kind of server supports only database 0.
    #[error("names a database: a {0} has only database 0, leave it out")]
    Database(&'static str),
}

impl RedisUrl {
    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// Returns a [`UrlError`] if it is malformed.
    pub fn parse(url: &str) -> Result<Self, UrlError> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
        if matches!(scheme, "unix" | "redis+unix") {
            return Self::parse_socket(rest)
                .ok_or(UrlError::Format("unix:///path, or unix://user:password@/path?db=0"));
        }
        let has_tls = scheme.starts_with("rediss");
        let kind = scheme.strip_prefix(if has_tls { "rediss" } else { "redis" });
        let Some(kind @ ("" | "-proxy" | "-sentinel" | "-cluster")) = kind else {
            return Err(UrlError::Scheme);
        };
        // A `#` can turn off the verification of the server. A `?` can choose a protocol in which the client library
        // reconnects silently.
        if rest.contains(['#', '?']) {
            return Err(UrlError::Options);
        }
        // The credentials end at the last `@`, but a URL's host ends at the first slash.
        let (user, servers) = rest.split_at(rest.rfind('@').map_or(0, |at| at + 1));
        if user.contains('/') {
            return Err(UrlError::UnescapedSlash);
        }
        match kind {
            "" => {
                let (host, port, login) =
                    parse_server(rest, has_tls).ok_or(UrlError::Incomplete)?;
                Ok(Self { servers: RedisServers::Server { host, port }, login })
            }
            "-proxy" => {
                let (host, port, login) = parse_server(rest, has_tls)
                    .ok_or(UrlError::Format("redis-proxy://host:port"))?;
                if login.database != 0 {
                    return Err(UrlError::Database("proxy"));
                }
                Ok(Self { servers: RedisServers::Proxy { host, port }, login })
            }
            "-sentinel" => Self::parse_sentinel(user, servers, has_tls).ok_or(UrlError::Format(
                "redis-sentinel://host:port,host:port/name or …/name/database",
            )),
            _ => Self::parse_cluster(user, servers, has_tls),
        }
    }

    /// Parses `[user:password@]/path[?db=database]`.
    fn parse_socket(text: &str) -> Option<Self> {
        let (text, database) = text.split_once("?db=").unwrap_or((text, "0"));
        let (user, path) = text.split_at(text.find('/')?);
        let is_user = user.is_empty() || user.ends_with('@');
        if !is_user || text.contains(['#', '?']) || path.ends_with('/') {
            return None;
        }
        let login = parse_login(user, &database.parse::<u32>().ok()?.to_string(), false)?;
        let path = percent_decode_str(path).decode_utf8().ok()?.into_owned().into();
        Some(Self { servers: RedisServers::Socket(path), login })
    }

    /// Parses `host:port,host:port/name[/database]`. `user` ends with an `@`, or is empty.
    fn parse_sentinel(user: &str, servers: &str, has_tls: bool) -> Option<Self> {
        if user.contains(',') {
            return None; // the user is the primary's: the sentinels' password is in a file
        }
        let mut parts = servers.split('/');
        let sentinels = parse_hosts(parts.next()?, SENTINEL_PORT)?;
        let name = parts.next().filter(|name| !name.is_empty())?.to_owned();
        let login = parse_login(user, parts.next().unwrap_or("0"), has_tls)?;
        let sentinel_login = Box::new(RedisLogin::new(Credentials::default(), 0, has_tls));
        let servers = RedisServers::Sentinel { sentinels, name, sentinel_login };
        parts.next().is_none().then_some(Self { servers, login })
    }

    /// Parses `host:port,host:port[/0]`. `user` ends with an `@`, or is empty.
    fn parse_cluster(user: &str, servers: &str, has_tls: bool) -> Result<Self, UrlError> {
        const MALFORMED: UrlError = UrlError::Format("redis-cluster://host:port,host:port");
        if user.contains(',') {
            return Err(MALFORMED); // one user for all: they are one cluster
        }
        let (hosts, database) = servers.split_once('/').unwrap_or((servers, ""));
        if !matches!(database, "" | "0") {
            return Err(UrlError::Database("Redis Cluster"));
        }
        let seeds = parse_hosts(hosts, PORT).ok_or(MALFORMED)?;
        let login = parse_login(user, "0", has_tls).ok_or(UrlError::Incomplete)?;
        Ok(Self { servers: RedisServers::Cluster(seeds), login })
    }

    /// Whether keys are spread over several servers: by a Redis Cluster, or by a proxy.
    pub const fn is_spread(&self) -> bool {
        matches!(self.servers, RedisServers::Cluster(_) | RedisServers::Proxy { .. })
    }

    /// Whether connections to the servers are encrypted.
    pub const fn has_tls(&self) -> bool {
        self.login.has_tls
    }
}

/// Parses `[user:password@]host:port/database`.
fn parse_server(text: &str, has_tls: bool) -> Option<(String, u16, RedisLogin)> {
    // The client library has no TLS here, so it would reject `rediss://`.
    let info = format!("redis://{text}").into_connection_info().ok()?;
    let ConnectionAddr::Tcp(host, port) = info.addr() else { return None };
    let settings = info.redis_settings();
    let credentials = Credentials {
        user: settings.username().map(Into::into),
        password: settings.password().map(Into::into),
    };
    Some((host.clone(), *port, RedisLogin::new(credentials, settings.db(), has_tls)))
}

/// Parses a login without a server. `user` ends with an `@`, or is empty.
fn parse_login(user: &str, database: &str, has_tls: bool) -> Option<RedisLogin> {
    // The client library requires a host, so use a placeholder.
    parse_server(&format!("{user}127.0.0.1:1/{database}"), has_tls).map(|(_, _, login)| login)
}

/// Parses `host:port,host,[host]:port`; `port` is the default. An IPv6 address is enclosed in brackets.
fn parse_hosts(hosts: &str, port: u16) -> Option<Vec<(String, u16)>> {
    let parse_host = |host: &str| {
        let (host, port) = match host.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, port.parse().ok()?),
            _ => (host, port),
        };
        let host = host.strip_prefix('[').map_or(Some(host), |host| host.strip_suffix(']'))?;
        (!host.is_empty()).then(|| (host.to_owned(), port))
    };
    hosts.split(',').map(parse_host).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(database: i64, has_tls: bool) -> RedisLogin {
        let credentials = Credentials { user: Some("u".into()), password: Some("p".into()) };
        RedisLogin::new(credentials, database, has_tls)
    }

    fn hosts<const N: usize>(hosts: [(&str, u16); N]) -> Vec<(String, u16)> {
        hosts.map(|(host, port)| (host.to_owned(), port)).into()
    }

    #[test]
    fn parses_server_urls() {
        let server = |url| match RedisUrl::parse(url) {
            Ok(RedisUrl { servers: RedisServers::Server { host, port }, login }) => {
                (host, port, login)
            }
            other => panic!("{url}: {other:?}"),
        };
        assert_eq!(server("redis://u:p@a:1/3"), ("a".to_owned(), 1, login(3, false)));
        assert_eq!(server("rediss://u:p@a"), ("a".to_owned(), PORT, login(0, true)));
        assert!(!RedisUrl::parse("redis://cluster:1/0").is_ok_and(|url| url.is_spread()));
        assert!(RedisUrl::parse("redis://a:1/0?protocol=resp3").is_err());
    }

    #[test]
    fn parses_proxy_and_socket_urls() {
        let proxy = RedisUrl {
            servers: RedisServers::Proxy { host: "a".into(), port: 1 },
            login: login(0, true),
        };
        assert_eq!(RedisUrl::parse("rediss-proxy://u:p@a:1/0"), Ok(proxy));
        let socket =
            RedisUrl { servers: RedisServers::Socket("/run/r@1 a".into()), login: login(3, false) };
        assert_eq!(RedisUrl::parse("redis+unix://u:p@/run/r@1%20a?db=3"), Ok(socket));
        for bad in ["redis-proxy://a:1/3", "unix://run/r", "unix:///", "unix:///r?db=1&pass=p"] {
            assert!(RedisUrl::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn parses_sentinel_urls() {
        let url = RedisUrl::parse("rediss-sentinel://u:p@a:1,b,[::1]:7,[::1]/main/3");
        let servers = RedisServers::Sentinel {
            sentinels: hosts([("a", 1), ("b", SENTINEL_PORT), ("::1", 7), ("::1", SENTINEL_PORT)]),
            name: "main".into(),
            sentinel_login: Box::new(RedisLogin::new(Credentials::default(), 0, true)),
        };
        assert_eq!(url, Ok(RedisUrl { servers, login: login(3, true) }));
        let bad = ["a:1", "a:1/", "/main", "a:x/main", "a:1,/main", "a:1/main/0/1", "a:1/main/x"];
        let worse =
            ["u:p@a:1,u:p@b:1/main", "u:p?x@a:1/main", "u:p#@a/main", "[::1/main", "a/main?x"];
        for bad in bad.into_iter().chain(worse) {
            assert!(RedisUrl::parse(&format!("redis-sentinel://{bad}")).is_err(), "{bad}");
        }
        assert!(RedisUrl::parse("redis-sentinel://a:1/main").is_ok());
    }

    #[test]
    fn parses_cluster_urls() {
        let url = "rediss-cluster://u:p@a:1,b,[::1]:7/0";
        let seeds = hosts([("a", 1), ("b", PORT), ("::1", 7)]);
        assert_eq!(
            RedisUrl::parse(url),
            Ok(RedisUrl { servers: RedisServers::Cluster(seeds), login: login(0, true) })
        );
        for good in ["redis-cluster://a", "redis-cluster://a:1,b:2/"] {
            assert!(RedisUrl::parse(good).is_ok_and(|url| url.is_spread()), "{good}");
        }
        for (bad, expected) in [
            ("a:1/3", "only database 0"),
            ("a:1/main", "only database 0"),
            ("a:x", "is not redis-cluster://"),
            ("a:1,", "is not redis-cluster://"),
            ("u:p@a:1,u:p@b:1", "is not redis-cluster://"),
            ("u:p#@a:1", "a # or ?"),
            ("", "is not redis-cluster://"),
        ] {
            let wrong = RedisUrl::parse(&format!("redis-cluster://{bad}")).expect_err("rejected");
            assert!(wrong.to_string().contains(expected), "{bad}: {wrong}");
        }
    }
}

//! Client configuration.

use std::{env, fmt, sync::Arc, time::Duration};

use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};

use super::{ActiveSpan, Client, ClientParts};
use crate::{
    admission::OnFailure,
    backlog::Backlog,
    connector::Certificates,
    denials::Denials,
    double::TestDouble,
    error::BuildError,
    leases::{LeaseSettings, Leases},
    nodes::{NodeSettings, NodeUrl, Nodes},
    sharing::SharedChecks,
};

/// The default response timeout: 1 s. It covers a node's own deadline of 100 ms plus a `wait` of 500 ms.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Builds a [`Client`]. Without a [`node`](Self::node), it reads `TIDEGATE_URL`, which lists URLs with commas.
///
/// ```
/// use std::time::Duration;
/// use tidegate_client::{Client, LeaseSettings};
///
/// let client = Client::builder()
///     .node("http://127.0.0.1:8080")
///     .node("http://127.0.0.1:8081")
///     .timeout(Duration::from_millis(250))
///     .lease(LeaseSettings::default().allow_bursts(true))
///     .build()?;
/// # Ok::<(), tidegate_client::BuildError>(())
/// ```
#[derive(Clone)]
#[must_use]
pub struct ClientBuilder<'a> {
    urls: Vec<String>,
    nodes: NodeSettings,
    certificates: Certificates<'a>,
    token: Option<String>,
    check_token: Option<String>,
    on_failure: Option<OnFailure>,
    active_span: Option<Arc<ActiveSpan>>,
    double: Option<TestDouble>,
    leases: Option<LeaseSettings>,
}

impl<'a> ClientBuilder<'a> {
    pub(super) fn new() -> Self {
        Self {
            urls: Vec::new(),
            nodes: NodeSettings {
                timeout: DEFAULT_TIMEOUT,
                connect_timeout: DEFAULT_CONNECT_TIMEOUT,
                circuit_breaker: true,
                max_connections: 64,
                http2: false,
            },
            certificates: Certificates::default(),
            token: None,
            check_token: None,
            on_failure: None,
            active_span: None,
            double: None,
            leases: None,
        }
    }

    /// Adds a node in the local region: `http://host:port`, `https://host:port` or `unix:PATH`.
    ///
    /// Each address that the hostname resolves to is treated as a node. Hostnames are re-resolved every 5 s.
    pub fn node(mut self, url: impl Into<String>) -> Self {
        self.urls.push(url.into());
        self
    }

    /// Sets how long a node may take to respond to a check, 1 ms to 1 h. Default: 1 s.
    ///
    /// Connecting, queueing and stalls of this process do not count. Other calls get at least one second.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.nodes.timeout = timeout;
        self
    }

    /// Sets how long DNS, TCP and TLS may take before the next node is tried, 1 ms to 1 h. Default: 500 ms.
    pub const fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.nodes.connect_timeout = timeout;
        self
    }

    /// Sets the service token, a line from `listen.token_file`. Required for reports, refunds, resets and custom
    /// limits.
    pub fn token(mut self, token: &str) -> Self {
        self.token = Some(format!("Bearer {}", token.trim()));
        self
    }

    /// Sets the check token, which is required if the nodes set `listen.check_token_file`.
    pub fn check_token(mut self, token: &str) -> Self {
        self.check_token = Some(token.trim().to_owned());
        self
    }

    /// Sets how to handle a request when no node returns a decision. By default, checks fail open, while
    /// [`reserve`](Client::reserve) and [`acquire`](Client::acquire) fail closed.
    pub const fn on_failure(mut self, on_failure: OnFailure) -> Self {
        self.on_failure = Some(on_failure);
        self
    }

    /// Sets a function that returns the W3C `traceparent` of the application's active span, if there is one. Checks,
    /// reservations and reports become its children. A malformed value is ignored.
    pub fn active_span(
        mut self,
        traceparent: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        self.active_span = Some(Arc::new(traceparent));
        self
    }

    /// Sends all calls to `double` instead of any node, and takes no leases.
    pub fn test_double(mut self, double: &TestDouble) -> Self {
        self.double = Some(double.clone());
        self
    }

    /// Enables leases, which let [`Client::check`] decide requests from busy callers in process. Default: off.
    ///
    /// The client reserves a batch of units and later settles the amount spent. Call [`Client::close`] before the
    /// process exits.
    pub const fn lease(mut self, settings: LeaseSettings) -> Self {
        self.leases = Some(settings);
        self
    }

    /// Never marks a node down, so every check is attempted. This is for tests and load generators.
    pub const fn without_circuit_breaker(mut self) -> Self {
        self.nodes.circuit_breaker = false;
        self
    }

    /// Sets the maximum number of in-flight requests per node, from 1 to 65,536. Checks and other calls are counted
    /// separately. Default: 64.
    ///
    /// Up to 10,000 more are queued. Over HTTP/1.1, each in-flight request uses its own connection.
    pub const fn max_connections(mut self, connections: usize) -> Self {
        self.nodes.max_connections = connections;
        self
    }

    /// Enables HTTP/2, which multiplexes checks over one connection per node but uses more CPU.
    #[cfg(feature = "http2")]
    pub const fn http2(mut self) -> Self {
        self.nodes.http2 = true;
        self
    }

    /// Sets the certificates for `https://` nodes. Requires the `tls` feature. Default: the system's CAs.
    pub const fn certificates(mut self, certificates: Certificates<'a>) -> Self {
        self.certificates = certificates;
        self
    }

    /// Builds the client, which connects on its first call.
    ///
    /// # Errors
    ///
    /// Returns a [`BuildError`] if there is no node, or if a URL, certificate or setting is invalid.
    pub fn build(mut self) -> Result<Client, BuildError> {
        if self.double.is_some() {
            self.urls.clear();
            self.leases = None;
        } else if self.urls.is_empty() {
            let list = env::var("TIDEGATE_URL").unwrap_or_default();
            let urls = list.split(',').map(str::trim).filter(|url| !url.is_empty());
            self.urls = urls.map(str::to_owned).collect();
        }
        self.validate()?;
        let tokens = self.token_headers()?;
        let parse = |url: &String| {
            NodeUrl::parse(url, &self.certificates, self.nodes.http2, tokens.clone()).map(Arc::new)
        };
        let nodes = Nodes::new(self.urls.iter().map(parse).collect::<Result<_, _>>()?, self.nodes);
        let leases = self.leases.map(|settings| Leases::new(settings, Arc::clone(&nodes)));
        let shared = SharedChecks::new(Arc::clone(&nodes));
        Ok(Client(Arc::new(ClientParts {
            backlog: Backlog::new(Arc::clone(&nodes)),
            denials: Denials::default(),
            nodes,
            shared,
            leases,
            on_failure: self.on_failure,
            active_span: self.active_span,
            double: self.double,
        })))
    }

    fn token_headers(&self) -> Result<HeaderMap, BuildError> {
        let mut headers = HeaderMap::new();
        for (setting, name, token) in [
            ("token", AUTHORIZATION, &self.token),
            ("check_token", HeaderName::from_static("tidegate-check-token"), &self.check_token),
        ] {
            let Some(token) = token else { continue };
            let mut value = HeaderValue::from_str(token)
                .map_err(|_| BuildError::Setting { setting, expected: "one line of ASCII" })?;
            value.set_sensitive(true);
            headers.insert(name, value);
        }
        Ok(headers)
    }

    fn validate(&self) -> Result<(), BuildError> {
        let NodeSettings { timeout, connect_timeout, max_connections, .. } = self.nodes;
        let lease = self.leases.unwrap_or_default();
        let rules = [
            (
                !self.urls.is_empty() || self.double.is_some(),
                "node",
                "at least one URL, here or in TIDEGATE_URL",
            ),
            ((1..=3_600_000).contains(&timeout.as_millis()), "timeout", "1 ms to 1 h"),
            (
                (1..=3_600_000).contains(&connect_timeout.as_millis()),
                "connect_timeout",
                "1 ms to 1 h",
            ),
            ((1..=65_536).contains(&max_connections), "max_connections", "1 to 65536"),
            (
                (10..=60_000).contains(&lease.duration.as_millis()),
                "lease",
                "a `duration` of 10 ms to 60 s",
            ),
        ];
        match rules.into_iter().find(|(holds, ..)| !holds) {
            Some((_, setting, expected)) => Err(BuildError::Setting { setting, expected }),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for ClientBuilder<'_> {
    /// Omits the private key and the tokens.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder").field("urls", &self.urls).finish_non_exhaustive()
    }
}

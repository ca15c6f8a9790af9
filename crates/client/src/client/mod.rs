//! The client, and its calls to the endpoints of a node.

use std::{fmt, sync::Arc};

use serde::de::IgnoredAny;
use tidegate_lease::SETTLE_WITHIN;
use tokio::time::timeout;

use crate::{
    admission::OnFailure,
    call::Call,
    charge::Charge,
    error::{BuildError, Error},
    leases::Leases,
    nodes::{NodeHealth, Nodes},
    response::{BatchResponse, Decision, FromHttp, Response, Settlement},
    sharing::SharedChecks,
    usage::Usage,
};

pub use builder::ClientBuilder;

mod builder;
mod decide;

/// A client of the nodes in one region. Clones share connections, circuit breakers and leases.
#[derive(Clone)]
pub struct Client(Arc<ClientParts>);

struct ClientParts {
    nodes: Arc<Nodes>,
    shared: Arc<SharedChecks>,
    leases: Option<Arc<Leases>>,
    on_failure: OnFailure,
}

impl Client {
    /// Creates a client for one node, such as `http://127.0.0.1:8080`, with the default settings.
    ///
    /// # Errors
    ///
    /// Returns a [`BuildError`] if `url` is not valid for [`ClientBuilder::node`].
    pub fn new(url: &str) -> Result<Self, BuildError> {
        Self::builder().node(url).build()
    }

    /// Returns a builder, for several nodes or custom settings.
    pub fn builder<'a>() -> ClientBuilder<'a> {
        ClientBuilder::new()
    }

    /// The nodes, and whether they are marked down. It sends nothing.
    pub fn health(&self) -> Vec<NodeHealth> {
        self.0.nodes.health()
    }

    /// Settles all leases, and waits up to 2 s for settlements in flight. Later checks work, but take no leases.
    pub async fn close(&self) {
        if let Some(leases) = &self.0.leases {
            leases.close();
        }
        // Later, the reservations of leases have expired anyway.
        let _ = timeout(SETTLE_WITHIN, self.0.nodes.work.finished()).await;
    }

    /// Sends a check in a request of its own, and leaves failures to the caller. It uses no lease.
    ///
    /// # Errors
    ///
    /// Each [`Error`] says whether the request may have been charged.
    /// A denied request is not an error, but a [`Response`] that is not `allowed`.
    pub async fn send_check(&self, charge: impl Into<Charge<'_>>) -> Result<Response, Error> {
        self.0.nodes.decide(&Call::check(charge.into())?).await.map(|(response, _)| response)
    }

    /// Sends 1 to 1,000 checks in one request, and returns their responses in order.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Rejected`] and charges nothing if any check is invalid, or has `limits` or an idempotency key.
    /// Otherwise it fails like [`send_check`](Self::send_check).
    pub async fn batch(&self, checks: &[Charge<'_>]) -> Result<Vec<Decision>, Error> {
        Ok(self.send::<BatchResponse>(&Call::batch(checks)?).await?.results)
    }

    /// Counts usage that has happened, also beyond the limits. `allowed` in the response says whether there is room for more.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Rejected`] without a valid [token](ClientBuilder::token), or another [`Error`] if no node
    /// responds. With an idempotency key, it is safe to retry after any error.
    pub async fn report(&self, charge: impl Into<Charge<'_>>) -> Result<Decision, Error> {
        self.send(&Call::report(charge.into())?).await
    }

    /// Refunds the `cost` of a check. `window` is the [window_id](crate::LimitStatus::window_id) of a limit in its response.
    ///
    /// It needs the [token](ClientBuilder::token) if the nodes have any token configured.
    ///
    /// # Errors
    ///
    /// [`Error::Rejected`] has the status 404 if that is neither the current window nor the previous one. With an
    /// idempotency key, it is safe to retry after any error.
    pub async fn refund(
        &self,
        charge: impl Into<Charge<'_>>,
        window: u64,
    ) -> Result<Settlement, Error> {
        self.send(&Call::refund(charge.into(), window)?).await
    }

    /// Clears one limit of one caller in all regions, such as after a good login. `policy` is needed if several have
    /// that limit.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Rejected`] without a valid [token](ClientBuilder::token), or another [`Error`] if no node
    /// responds. It is always safe to retry.
    pub async fn reset(
        &self,
        attributes: &[(&str, &str)],
        limit: &str,
        policy: Option<&str>,
    ) -> Result<(), Error> {
        self.send::<IgnoredAny>(&Call::reset(attributes, limit, policy)?).await.map(drop)
    }

    /// Reads what the caller of such a request has used, and charges nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Rejected`] has the status 503 if the node's store does not respond. It is always safe to retry.
    pub async fn usage(&self, attributes: &[(&str, &str)]) -> Result<Usage, Error> {
        self.send(&Call::usage(attributes)?).await
    }

    pub(crate) fn on_failure(&self) -> OnFailure {
        self.0.on_failure
    }

    async fn send<T: FromHttp>(&self, call: &Call) -> Result<T, Error> {
        self.0.nodes.send_with_long_timeout(call, |_| true).await.map(|(response, _)| response)
    }
}

impl fmt::Debug for Client {
    /// Leaves out the leases, which contain the keys of callers.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("nodes", &self.health()).finish_non_exhaustive()
    }
}

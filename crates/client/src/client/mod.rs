//! The client, and its calls to the endpoints of a node.

use std::{fmt, sync::Arc};

use serde::de::IgnoredAny;
use tidegate_lease::SETTLE_WITHIN;
use tokio::time::timeout;

use crate::{
    admission::OnFailure,
    answer::{Answer, BatchAnswer, Check, ReadAnswer, Settlement},
    call::Call,
    charge::Charge,
    error::{BuildError, Error},
    leases::Leases,
    nodes::{NodeHealth, Nodes},
    sharing::SharedChecks,
    usage::Usage,
};

pub use builder::{ClientBuilder, TIMEOUT_DEFAULT};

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
    /// Makes a client of one node, such as `http://127.0.0.1:8080`, with the default settings.
    ///
    /// # Errors
    ///
    /// If `url` is not valid for [`ClientBuilder::node`].
    pub fn new(url: &str) -> Result<Self, BuildError> {
        Self::builder().node(url).build()
    }

    /// Begins a client with several nodes, or other settings.
    pub fn builder<'a>() -> ClientBuilder<'a> {
        ClientBuilder::new()
    }

    /// The nodes, and whether they are marked down. It sends nothing.
    pub fn health(&self) -> Vec<NodeHealth> {
        self.0.nodes.health()
    }

    /// Settles all leases, and waits up to 2 s for settlements under way. Later checks work, but take no leases.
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
    /// A refused request is no error, but an [`Answer`] that is not `allowed`.
    pub async fn send_check(&self, charge: impl Into<Charge<'_>>) -> Result<Answer, Error> {
        self.0.nodes.decide(&Call::check(charge.into())?).await.map(|(answer, _)| answer)
    }

    /// Sends 1 to 1,000 checks in one request, and returns their answers in order.
    ///
    /// # Errors
    ///
    /// If one check has a mistake, `limits` or an idempotency key, none is charged.
    pub async fn batch(&self, checks: &[Charge<'_>]) -> Result<Vec<Check>, Error> {
        Ok(self.send::<BatchAnswer>(&Call::batch(checks)?).await?.results)
    }

    /// Counts use that has happened, also beyond the limits. `allowed` in the answer says whether there is room for more.
    ///
    /// # Errors
    ///
    /// It needs the [token](ClientBuilder::token). With an idempotency key, it is safe to retry after any error.
    pub async fn report(&self, charge: impl Into<Charge<'_>>) -> Result<Check, Error> {
        self.send(&Call::report(charge.into())?).await
    }

    /// Refunds the `cost` of a check. `window` is the [label](crate::Verdict::label) of a limit in its answer.
    ///
    /// It needs the [token](ClientBuilder::token) if the nodes have any token configured.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] has the status 404 if that is neither the current window nor the previous one. With an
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
    /// It needs the [token](ClientBuilder::token). It is always safe to retry.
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
    /// [`Error::Refused`] has the status 503 if the node's store does not answer. It is always safe to retry.
    pub async fn usage(&self, attributes: &[(&str, &str)]) -> Result<Usage, Error> {
        self.send(&Call::usage(attributes)?).await
    }

    pub(crate) fn on_failure(&self) -> OnFailure {
        self.0.on_failure
    }

    async fn send<T: ReadAnswer>(&self, call: &Call) -> Result<T, Error> {
        self.0.nodes.send_patiently(call, |_| true).await.map(|(answer, _)| answer)
    }
}

impl fmt::Debug for Client {
    /// Leaves out the leases, which contain the keys of callers.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("nodes", &self.health()).finish_non_exhaustive()
    }
}

//! The client, and its calls to the endpoints of a node.

use std::{fmt, sync::Arc};

use tidegate_lease::SETTLE_WITHIN;
use tokio::time::timeout;

use crate::{
    admission::OnFailure,
    answer::{Answer, BatchAnswer, Check, ReadAnswer, Settlement},
    call::{Call, ReserveOptions},
    error::{BuildError, Error},
    leases::Leases,
    nodes::{NodeHealth, Nodes},
    sync::OpenWork,
    usage::Usage,
};

pub(crate) use admit::SettleOnDrop;
pub use builder::{ClientBuilder, TIMEOUT_DEFAULT};

mod admit;
mod builder;

/// A client of the nodes in one region. Clones share connections, circuit breakers and leases.
#[derive(Clone)]
pub struct Client(Arc<ClientParts>);

struct ClientParts {
    nodes: Arc<Nodes>,
    leases: Option<Arc<Leases>>,
    work: OpenWork,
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

    /// The nodes, and whether their circuit breakers are closed. It sends nothing.
    pub fn health(&self) -> Vec<NodeHealth> {
        self.0.nodes.health()
    }

    /// Settles all leases, and waits up to 2 s for settlements under way. Later checks work, but take no leases.
    pub async fn close(&self) {
        if let Some(leases) = &self.0.leases {
            leases.close();
        }
        // Later, the reservations of leases have expired anyway.
        let _ = timeout(SETTLE_WITHIN, self.0.work.finished()).await;
    }

    /// Has a node check a request, and charge `cost` units if it is within its limits. It uses no lease.
    ///
    /// `attributes` are at most 32 pairs of a name and a value, each name once. `cost` is 0 to 2^53 - 1.
    ///
    /// # Errors
    ///
    /// Each [`Error`] says whether the request may have been charged.
    /// A refused request is no error, but an [`Answer`] that is not `allowed`.
    pub async fn check(&self, attributes: &[(&str, &str)], cost: u64) -> Result<Answer, Error> {
        self.decide(&Call::check(attributes, cost)?).await
    }

    /// Like [`check`](Self::check), with an idempotency key: 1 to 255 printable ASCII characters.
    ///
    /// It is safe to retry after any error, on every node of the region. An admitted request is charged once, and each
    /// retry gets its answer. A refused one is not remembered, so a retry may be admitted.
    ///
    /// The region's store remembers a key for one hour by default. If a node has admitted the request without the store
    /// ([`Check::degraded`]), only that node remembers the key.
    ///
    /// # Errors
    ///
    /// Those of [`check`](Self::check), and [`Error::BadName`] for an invalid key. [`Error::Refused`] has the status
    /// 422 if the key was sent with another request.
    pub async fn check_once(
        &self,
        idempotency_key: &str,
        attributes: &[(&str, &str)],
        cost: u64,
    ) -> Result<Answer, Error> {
        self.decide(&Call::check(attributes, cost)?.with_key(Some(idempotency_key))?).await
    }

    /// Like [`check`](Self::check), for a request whose real cost is known only afterwards.
    ///
    /// Charges `cost` units. [Settle](Self::settle) [`Check::reservation`] before its time is over.
    ///
    /// # Errors
    ///
    /// Those of [`check_once`](Self::check_once). It is safe to retry with an idempotency key.
    pub async fn reserve(
        &self,
        attributes: &[(&str, &str)],
        cost: u64,
        options: ReserveOptions<'_>,
    ) -> Result<Answer, Error> {
        self.decide(&Call::reserve(attributes, cost, options)?).await
    }

    /// Settles a reservation: keeps `actual` units of the charge, and refunds the rest.
    ///
    /// `actual` may exceed the reserved cost. It is safe to retry after any error, on every node of the region: the first
    /// settlement counts, and each retry gets its result.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] has the status 404 if the reservation has expired or is unknown.
    pub async fn settle(&self, reservation: &str, actual: u64) -> Result<Settlement, Error> {
        self.send(&Call::settle(reservation, actual)?).await
    }

    /// Refunds `cost` units of a check that had these attributes.
    ///
    /// `label` is the [window](crate::Verdict::label) of a limit in the check's answer. No more is refunded than is
    /// used in that window.
    ///
    /// # Errors
    ///
    /// After [`Error::TimedOut`], [`Error::Interrupted`] and [`Error::Refused`] with the status 503, the refund may
    /// have been made. A retry refunds again, unless it has the same idempotency key. The status is 404 if no current
    /// or previous window has this `label`.
    pub async fn refund(
        &self,
        attributes: &[(&str, &str)],
        cost: u64,
        label: u64,
        idempotency_key: Option<&str>,
    ) -> Result<Settlement, Error> {
        self.send(&Call::refund(attributes, cost, label)?.with_key(idempotency_key)?).await
    }

    /// Sends 1 to 1,000 checks in one request, each with its attributes and cost. Returns their answers in order.
    ///
    /// # Errors
    ///
    /// Those of [`check`](Self::check). If one check has a mistake, none is charged.
    pub async fn check_batch(
        &self,
        checks: &[(&[(&str, &str)], u64)],
    ) -> Result<Vec<Check>, Error> {
        Ok(self.send::<BatchAnswer>(&Call::batch(checks)?).await?.results)
    }

    /// Reads what the caller of such a request has used, and charges nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] has the status 503 if the node's store does not answer. It is always safe to retry.
    pub async fn usage(&self, attributes: &[(&str, &str)]) -> Result<Usage, Error> {
        self.send(&Call::usage(attributes)?).await
    }

    async fn decide(&self, call: &Call) -> Result<Answer, Error> {
        self.0.nodes.decide(call).await.map(|(answer, _)| answer)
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

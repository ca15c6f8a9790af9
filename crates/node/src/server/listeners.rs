//! The connections of a node's listeners, and whether it takes checks.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tidegate_limiter::LimiterControl;
use tidegate_listener::{Connections, MAX_TURNED_AWAY};

use crate::config::ListenConfig;

/// Connections that may be open at a time on a listener for operators.
pub const MAX_OPERATORS: usize = 256;

/// Connections that a node may have open beside those of its callers. They belong to operators, and to clients that
/// are being refused.
pub const MAX_CONNECTIONS_BESIDE_CALLERS: usize = MAX_OPERATORS + 2 * MAX_TURNED_AWAY;

/// The connections of all listeners. Each has its own bound, so that the clients of one cannot fill another.
#[derive(Clone)]
pub(super) struct Listeners {
    pub(super) http: Arc<Connections>,
    pub(super) grpc: Arc<Connections>,
    #[cfg(feature = "webhooks")]
    pub(super) webhook: Arc<Connections>,
    pub(super) admin: Arc<Connections>,
}

impl Listeners {
    pub(super) fn new(config: &ListenConfig) -> Self {
        let http = Connections::new(config.max_connections);
        Self {
            grpc: http.beside(config.grpc_connection_age),
            #[cfg(feature = "webhooks")]
            webhook: http.beside(config.grpc_connection_age).allow_untrusted(),
            http,
            admin: Connections::new(MAX_OPERATORS).allow_untrusted(),
        }
    }
}

/// Whether a node takes checks. Until it can decide, connections are refused, so that load balancers and clients use
/// another node at once. In a backlog they would wait and time out.
pub(super) struct CallerGate {
    pub(super) control: Arc<LimiterControl>,
    has_opened: AtomicBool,
    is_draining: AtomicBool,
}

impl CallerGate {
    pub(super) fn new(control: Arc<LimiterControl>) -> Arc<Self> {
        Arc::new(Self { control, has_opened: false.into(), is_draining: false.into() })
    }

    pub(super) fn open(&self) {
        self.has_opened.store(true, Ordering::Release);
    }

    pub(super) fn has_opened(&self) -> bool {
        self.has_opened.load(Ordering::Acquire)
    }

    pub(super) fn drain(&self) {
        self.is_draining.store(true, Ordering::Release);
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Acquire)
    }

    /// Whether clients should send checks here. The node answers them by `on_store_failure` if need be.
    pub(super) fn accepts_checks(&self) -> bool {
        self.has_opened() && !self.is_draining() && self.control.accepts_checks()
    }

    /// Whether all is well, for operators. An open circuit breaker does not make the node unready: all nodes of a region
    /// would be at once, and none could answer by `on_store_failure`.
    pub(super) fn is_ready(&self) -> bool {
        let limiter = self.control.limiter();
        limiter.store().is_reachable() && limiter.has_started() && self.accepts_checks()
    }
}

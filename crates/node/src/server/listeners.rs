//! Listener connection limits and the readiness gate.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tidegate_limiter::LimiterControl;
use tidegate_listener::{Connections, MAX_LINGERING};

use crate::config::ListenConfig;

/// The maximum number of concurrent connections on an admin listener.
pub const MAX_ADMIN_CONNECTIONS: usize = 256;

/// Connections needed beyond `listen.max_connections`, for admin clients and for clients being rejected.
pub const RESERVED_CONNECTIONS: usize = MAX_ADMIN_CONNECTIONS + 2 * MAX_LINGERING;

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
            admin: Connections::new(MAX_ADMIN_CONNECTIONS).allow_untrusted(),
        }
    }
}

/// Tracks whether the node accepts checks. Until it is ready, connections are refused so that clients fail over
/// immediately instead of timing out in the backlog.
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

    /// Whether clients should send checks here, even if they may be decided by `on_store_failure`.
    pub(super) fn accepts_checks(&self) -> bool {
        self.has_opened() && !self.is_draining() && self.control.accepts_checks()
    }

    /// Readiness as reported to operators. Ignores an open circuit breaker, which would make every node in the region
    /// unready at once and leave none to apply `on_store_failure`.
    pub(super) fn is_ready(&self) -> bool {
        let limiter = self.control.limiter();
        limiter.store().is_reachable() && limiter.has_started() && self.accepts_checks()
    }
}

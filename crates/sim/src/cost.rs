//! The load that checks put on stores and on the network.

use serde::Serialize;

/// The mean cost of a check, admitted or denied, across all regions while the load runs.
///
/// Background work is included, so the figures are higher under light traffic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct CheckCost {
    /// Calls that a store executed. A batch is one call.
    pub store_calls: f64,
    /// Records merged into a store by replication or recovery.
    pub merges: f64,
    /// Bytes of UDP payload between regions, including QUIC overhead.
    pub bytes: f64,
}

/// Running totals of the work done by stores.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StoreWork {
    pub calls: u64,
    pub merges: u64,
}

impl StoreWork {
    /// Divides this work and `bytes` among `checks`. The cost is zero if there were none.
    pub(crate) fn per_check(self, bytes: u64, checks: u64) -> CheckCost {
        let mean = |total: u64| if checks == 0 { 0.0 } else { total as f64 / checks as f64 };
        CheckCost { store_calls: mean(self.calls), merges: mean(self.merges), bytes: mean(bytes) }
    }
}

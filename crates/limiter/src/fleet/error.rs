//! The reasons that an operator's query fails.

use crate::peers::RegionResponses;

/// Maximum concurrent exports per node.
pub(super) const MAX_EXPORTS: usize = 2;

/// The reason that a query failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The policy or limit was not found, or the policy has no `labels`.
    #[error("{0}")]
    NotFound(String),
    /// The limit does not support this query.
    #[error("{0}")]
    Unsupported(String),
    /// Required regions did not respond.
    #[error("{}", .0.iter().map(|(region, reason)| format!("region {region} is missing: {reason}")).collect::<Vec<_>>().join("; "))]
    MissingRegions(Vec<(String, String)>),
    /// An import cannot run, because a region is unreachable or recovering.
    #[error(
        "region {region} is not ready for an import ({reason}): wait until `tidegate status` succeeds"
    )]
    NotReady {
        /// The region's name.
        region: String,
        /// Why the region is not ready.
        reason: String,
    },
    /// Nodes may hold usage not yet written to their stores. Each message gives a node and the reason.
    #[error("{}; check `tidegate status`, and try again", .0.join("; "))]
    NodesNotReady(Vec<String>),
    /// A region's store started a new epoch while it was being exported.
    #[error("the store of region {0} may have lost data during the export: run it again")]
    StoreChanged(String),
    /// Some of the window's usage is known or likely to be lost.
    #[error("the window may lack usage, because {0}")]
    Loss(String),
    /// This node is already running the maximum number of exports.
    #[error(
        "this node runs {MAX_EXPORTS} exports already: try again when one has ended, or use another node"
    )]
    Busy,
    /// The exported window expired during the export.
    #[error("a new window has begun during the export, so the counts of the exported one are gone")]
    WindowExpired,
}

impl<T> RegionResponses<T> {
    /// Fails unless every region responded.
    pub(crate) fn require_all(self) -> Result<Vec<(String, T)>, QueryError> {
        if self.missing.is_empty() {
            Ok(self.responded)
        } else {
            Err(QueryError::MissingRegions(self.missing))
        }
    }

    /// Fails if no region responded.
    pub(crate) fn unless_empty(self) -> Result<Self, QueryError> {
        if self.responded.is_empty() {
            Err(QueryError::MissingRegions(self.missing))
        } else {
            Ok(self)
        }
    }
}

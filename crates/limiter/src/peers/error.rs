//! Errors from querying a single region or node.

use std::{sync::LazyLock, time::Duration};

use bincode::{
    Decode, Encode,
    de::Decoder,
    enc::Encoder,
    error::{DecodeError, EncodeError},
};
use tidegate_cluster::transport::RequestError;
use tidegate_core::{engine::BacklogFull, ids::NameError, region_weights::RegionWeightsError};
use tidegate_store::StoreError;
use tidegate_system::{clock::SystemClock, log_throttle::LogThrottle};
use tracing::warn;

use crate::service::AdjustmentError;

/// The reason that a region or node could not serve a query. Messages are shown after its name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegionError {
    /// The query was never sent to its region, so it is safe to try another route.
    #[error("none of its nodes can be reached")]
    NoRoute,
    #[error("there is no cluster")]
    NoCluster,
    #[error("it did not respond within {0:?}")]
    TimedOut(Duration),
    #[error("the request timed out")]
    HandoffTimedOut,
    #[error("it has too many names to search in {0:?}: look the caller up by its attributes")]
    SearchTimedOut(Duration),
    #[error("it does not respond")]
    Unresponsive,
    #[error("a message cannot be read: run the same release on all nodes")]
    Undecodable,
    #[error("it does not have this limit: give all nodes the same policies")]
    UnknownLimit,
    #[error("its store is overloaded or unavailable")]
    Unconfirmed,
    #[error("it holds {0} unwritten units")]
    UnwrittenUsage(u64),
    #[error("it holds unwritten labels")]
    UnwrittenLabels,
    #[error("it is recovering from a failure of its store")]
    Restoring,
    #[error("its {0} cannot be read")]
    Unreadable(&'static str),
    #[error("other nodes keep changing its {0}")]
    Contended(&'static str),
    #[error("only a node of its own region may ask that")]
    NotASibling,
    #[error("its store may lack recent usage")]
    Behind,
    #[error("it is stopping too")]
    Stopping,
    #[error("it already holds too much usage for other regions")]
    HintsFull,
    #[error(transparent)]
    Backlog(#[from] BacklogFull),
    #[error(transparent)]
    Change(#[from] ChangeError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Reset(#[from] AdjustmentError),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An error message from another node.
    #[error("{0}")]
    Remote(String),
}

impl RegionError {
    /// Logs a message that cannot be read, and returns the error for it.
    pub(crate) fn undecodable() -> Self {
        static LOG: LazyLock<(LogThrottle, SystemClock)> =
            LazyLock::new(|| (LogThrottle::default(), SystemClock::start()));
        if let Some(times) = LOG.0.take_count(LOG.1.now()) {
            warn!(times, "a peer's message cannot be read: run the same release on all nodes");
        }
        Self::Undecodable
    }
}

/// The reason that a change of regions is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error("region {region} cannot both stay and leave")]
    Contradictory { region: String },
    #[error(
        "this node has no list of regions to change: set `cluster.regions` on every node to all regions that \
         the cluster should have"
    )]
    NoRegionList,
    #[error(
        "no store has the regions yet, so `cluster.regions` still decides: `tidegate ready` says what \
         this node waits for. To add this node's region, use a node of the existing cluster"
    )]
    NotStored,
    #[error("region {region} still runs, so it is not gone: remove it, and stop it later")]
    StillRunning { region: String },
    #[error("there is no region {region}: the regions are {}", known.join(", "))]
    UnknownRegion { region: String, known: Vec<String> },
    #[error(
        "there is no region {region}: the regions are {}. If an earlier change has removed it, nothing is left to do",
        known.join(", ")
    )]
    NothingToRemove { region: String, known: Vec<String> },
    #[error("region {region} has not recorded the change, because {reason}: run the command again")]
    NotAdmitted { region: String, reason: String },
    #[error("the new regions are not possible: {0}")]
    Weights(RegionWeightsError),
    #[error(transparent)]
    Name(#[from] NameError),
}

/// The encoding of [`RegionError::NoRoute`], the only remote error that a sender acts on. It must not change.
const NO_ROUTE: &str = "none of its nodes can be reached";

/// Errors travel as text, so that adding a variant does not change the wire format.
impl Encode for RegionError {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        match self {
            Self::NoRoute => NO_ROUTE.encode(encoder),
            other => other.to_string().encode(encoder),
        }
    }
}

impl<Context> Decode<Context> for RegionError {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let message = String::decode(decoder)?;
        Ok(if message == NO_ROUTE { Self::NoRoute } else { Self::Remote(message) })
    }
}

bincode::impl_borrow_decode!(RegionError);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn errors_travel_as_text_and_no_route_stays_recognizable() {
        let stopping = codec::encode(&RegionError::Stopping);
        assert_eq!(stopping, codec::encode(&"it is stopping too"));
        assert!(matches!(codec::decode(&stopping), Some(RegionError::Remote(_))));

        let no_route = codec::encode(&"none of its nodes can be reached");
        assert!(matches!(codec::decode(&no_route), Some(RegionError::NoRoute)));
    }
}

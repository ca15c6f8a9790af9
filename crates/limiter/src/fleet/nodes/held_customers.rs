//! Has every node apply the changes that its customer directory has held back.

use std::time::Duration;

use bincode::{Decode, Encode};
use serde::Serialize;

use crate::peers::{EveryNode, Peers, Query};

const REGION_TIMEOUT: Duration = Duration::from_secs(3);
const SIBLING_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The result of accepting held changes.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcceptedChanges {
    /// The nodes that had held back changes, and now apply them.
    pub nodes: u64,
    /// The most rows that one of them had held back.
    pub rows: u64,
    /// The regions in which a node did not respond.
    pub missing_regions: Vec<String>,
}

/// Has a node apply its held changes. The response is their number of rows.
#[derive(Encode, Decode)]
pub(crate) struct AcceptCustomersQuery;

impl Query for AcceptCustomersQuery {
    const NAME: &str = "accept_customers";
    type Response = u64;
}

/// Releases the held changes of customer directories.
pub struct HeldCustomers {
    pub(crate) peers: Peers,
}

impl HeldCustomers {
    /// Accepts the changes that the nodes' customer directories have held back so far.
    pub async fn accept(&self) -> AcceptedChanges {
        let query = EveryNode { query: AcceptCustomersQuery, within: SIBLING_TIMEOUT };
        let responses = self.peers.gather(&self.peers.regions(), &query, REGION_TIMEOUT).await;

        let missing_regions = responses.missing_regions();
        let mut accepted = AcceptedChanges { missing_regions, ..AcceptedChanges::default() };
        for (region, nodes) in responses.responded {
            accepted.missing_regions.extend((!nodes.is_complete()).then_some(region));
            for rows in nodes.successes().filter(|rows| *rows > 0) {
                accepted.nodes += 1;
                accepted.rows = accepted.rows.max(rows);
            }
        }
        accepted
    }
}

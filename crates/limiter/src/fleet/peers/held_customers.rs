//! Has every node apply the changes that its customer directory has held back.

use std::time::Duration;

use bincode::{Decode, Encode};
use serde::Serialize;

use super::messages::RegionQuery;
use crate::{callers::CustomerDirectory, fleet::Fleet};

const REGION_TIMEOUT: Duration = Duration::from_secs(3);
const SIBLING_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The result of accepting held changes.
#[derive(Debug, Default, Serialize, Encode, Decode)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcceptedChanges {
    /// The nodes that had held back changes, and now apply them.
    pub nodes: u64,
    /// The most rows that one of them had held back.
    pub rows: u64,
    /// The regions in which a node did not respond.
    pub missing_regions: Vec<String>,
}

impl AcceptedChanges {
    fn add(mut self, other: Self) -> Self {
        self.nodes = self.nodes.saturating_add(other.nodes);
        self.rows = self.rows.max(other.rows);
        self.missing_regions.extend(other.missing_regions);
        self
    }
}

impl Fleet {
    /// Accepts the changes that the nodes' customer directories have held back so far.
    pub async fn accept_held_customers(&self) -> AcceptedChanges {
        let query = RegionQuery::RegionAcceptCustomers;
        let responses =
            self.gather::<AcceptedChanges>(&self.regions(), &query, REGION_TIMEOUT).await;
        let missing = AcceptedChanges {
            missing_regions: responses.missing_regions(),
            ..AcceptedChanges::default()
        };
        responses.responded.into_iter().map(|(_, one)| one).fold(missing, AcceptedChanges::add)
    }

    pub(crate) async fn region_accept_customers(&self) -> AcceptedChanges {
        let asked = self.peers_in(self.own_region()).len();
        let siblings = self.ask_siblings(&RegionQuery::NodeAcceptCustomers, SIBLING_TIMEOUT).await;

        let mut own = self.node_accept_customers();
        own.missing_regions.extend((siblings.len() < asked).then(|| self.own_region().to_owned()));
        siblings.into_iter().fold(own, AcceptedChanges::add)
    }

    pub(crate) fn node_accept_customers(&self) -> AcceptedChanges {
        let rows = self.limiter().directory().map_or(0, CustomerDirectory::accept_held_changes);
        AcceptedChanges { nodes: (rows > 0).into(), rows, missing_regions: Vec::new() }
    }
}

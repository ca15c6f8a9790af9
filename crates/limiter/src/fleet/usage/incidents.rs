//! Lists and accepts the incidents of all regions.

use std::{sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use serde::Serialize;
use tidegate_core::{
    finality::{IncidentId, Journal, Process},
    time::ClusterTime,
};

use crate::{
    fleet::QueryError,
    journal::{
        JournalWriter,
        incidents::{self, ListedIncident},
        seal::SealedJournal,
    },
    peers::{Peers, Query, RegionError},
    service::Limiter,
};

const REGION_TIMEOUT: Duration = Duration::from_secs(3);

/// The incidents that affect windows which can still be exported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IncidentList {
    /// By region, the oldest first.
    pub incidents: Vec<ListedIncident>,
    /// The regions that did not respond.
    pub missing_regions: Vec<String>,
}

/// A region's journal, after sealing the windows that end by `until`. The `drained` processes have passed the barrier.
#[derive(Encode, Decode)]
pub(crate) struct SealQuery {
    pub(crate) until: ClusterTime,
    pub(crate) drained: Vec<Process>,
}

impl Query for SealQuery {
    const NAME: &str = "seal";
    type Response = SealedJournal;
}

/// Accepts those of these incidents that a region's journal has.
#[derive(Encode, Decode)]
pub(crate) struct AcceptIncidentsQuery(pub(crate) Vec<IncidentId>);

impl Query for AcceptIncidentsQuery {
    const NAME: &str = "accept_incidents";
    type Response = ();
}

/// Lists and accepts incidents.
pub struct Incidents {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    pub(crate) journal: Arc<JournalWriter>,
}

impl Incidents {
    /// Lists the incidents of all regions.
    ///
    /// # Errors
    ///
    /// If no region responds.
    pub async fn list(&self) -> Result<IncidentList, QueryError> {
        let query = SealQuery { until: ClusterTime(0), drained: Vec::new() };
        let responses = self
            .peers
            .gather(&self.peers.regions(), &query, REGION_TIMEOUT)
            .await
            .unless_empty()?;
        let missing_regions = responses.missing_regions();
        let journals = responses.responded.into_iter().map(|(region, it)| (region, it.journal));
        Ok(IncidentList {
            incidents: incidents::list(&self.limiter, &self.peers, journals.collect()),
            missing_regions,
        })
    }

    /// Accepts incidents, and writes off the silent nodes among them. Returns the list afterwards.
    ///
    /// # Errors
    ///
    /// If an ID is not listed, in which case nothing changes, or if the region of one does not respond.
    pub async fn accept(&self, ids: &[String]) -> Result<IncidentList, QueryError> {
        let IncidentList { mut incidents, missing_regions } = self.list().await?;
        if let Some(unknown) = ids.iter().find(|id| incidents.iter().all(|it| it.id != **id)) {
            let place =
                if missing_regions.is_empty() { "" } else { " in the regions that respond" };
            return Err(QueryError::NotFound(format!(
                "there is no incident {unknown:?}{place}: `tidegate incident list` shows the IDs, and a silent node's is gone once it returns"
            )));
        }

        incidents.retain(|incident| ids.contains(&incident.id));
        let query = AcceptIncidentsQuery(ids.iter().filter_map(|id| id.parse().ok()).collect());
        let mut regions: Vec<_> = incidents.into_iter().map(|incident| incident.region).collect();
        regions.dedup();
        self.peers.gather(&regions, &query, REGION_TIMEOUT).await.require_all()?;
        self.list().await
    }

    pub(crate) async fn accept_in_region(&self, ids: &[IncidentId]) -> Result<(), RegionError> {
        let now = self.limiter.cluster_time();
        let mut accept = |journal: &mut Journal| {
            for id in ids {
                journal.accept(*id, now);
            }
        };
        self.journal.update(&mut accept).await
    }
}

//! The regions that may connect although neither `cluster.regions` nor the stored configuration has them.
//!
//! `--add` lists a region in every store, because the configuration can only take it in once it has responded. A store
//! from a release that admitted every region starts its list with those whose usage it has.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use tidegate_core::{
    ids::RegionNumber,
    region_weights::{MAX_REGIONS, Regions},
    store::PageRequest,
    time::Micros,
};
use tidegate_store::{Catalog, catalog::ADMITTED_REGIONS_KEY};
use tidegate_system::clock;
use tokio::time;
use tracing::debug;

use crate::{
    control::LimiterControl,
    peers::{ChangeError, Peers, Query, RegionError},
    service::Limiter,
    stored_list::StoredList,
};

const ADMITTED: StoredList<RegionList> = StoredList::new(
    ADMITTED_REGIONS_KEY,
    "list of admitted regions",
    Micros::from_secs(3_650 * 86_400),
);
/// A change is announced to the nodes, so reading only makes up for a lost announcement or a wiped store.
const READ_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
const REGION_TIMEOUT: Duration = Duration::from_secs(3);

type RegionList = BTreeSet<RegionNumber>;

/// A change to the regions that may connect before they are part of the cluster's configuration.
#[derive(Debug, Clone, Default, Encode, Decode)]
pub(crate) struct Admission {
    pub(crate) add: BTreeSet<RegionNumber>,
    pub(crate) withdraw: BTreeSet<RegionNumber>,
}

impl Query for Admission {
    const NAME: &str = "admission";
    type Response = ();
}

/// Has a node read its region's list.
#[derive(Encode, Decode)]
pub(crate) struct ReadAdmissionsQuery;

impl Query for ReadAdmissionsQuery {
    const NAME: &str = "read_admissions";
    type Response = ();
}

/// Keeps the store's list of admitted regions, and this node's copy of it.
pub(crate) struct Admissions {
    pub(crate) limiter: Limiter,
    pub(crate) control: Arc<LimiterControl>,
    pub(crate) peers: Peers,
}

impl Admissions {
    /// Keeps this node's copy of the list current. Never returns.
    pub(crate) async fn follow_admissions(&self) {
        let store = self.limiter.store();
        while !store.is_reachable() {
            time::sleep(RETRY_INTERVAL).await;
        }
        let mut is_adopted = false;
        let mut ticks = clock::ticks(READ_INTERVAL);
        loop {
            ticks.tick().await;
            let read = async {
                if !is_adopted {
                    self.adopt_known_regions().await?;
                    is_adopted = true;
                }
                self.read_admissions().await
            };
            // Other tasks report a store that fails or has unreadable data.
            if let Err(error) = read.await {
                debug!("could not read the list of admitted regions: {error}");
            }
        }
    }

    /// Admits the regions whose usage a store without a list has, unless the settings name the other regions.
    async fn adopt_known_regions(&self) -> Result<(), RegionError> {
        let store = self.limiter.store();
        let lists_others =
            self.control.config().regions().is_some_and(|regions| !Regions::is_one(regions));
        if lists_others || ADMITTED.read(store.catalog()).await?.is_some() {
            return Ok(());
        }

        let mut known = RegionList::new();
        let mut next = Some(0);
        while let Some(cursor) = next {
            let page = store.read_page(PageRequest { cursor, limit: None }).await?;
            let entries = page.records.iter().flat_map(|(_, record)| record.entries.all());
            let regions = self.limiter.engine().weights().regions();
            // The configuration decides about those that it has ever had.
            known.extend(entries.map(|entry| entry.region).filter(|region| {
                ![RegionNumber::LOCAL, RegionNumber::NONE].contains(region)
                    && !regions.has_ever_had(*region)
            }));
            self.control.border.added.lock().extend(&known);
            next = page.next;
            // The memory store never yields.
            tokio::task::yield_now().await;
        }
        self.change_admissions(&Admission { add: known, ..Admission::default() }).await
    }

    pub(crate) async fn read_admissions(&self) -> Result<(), RegionError> {
        self.change_admissions(&Admission::default()).await
    }

    /// Changes the list in this region's store, and copies it.
    async fn change_admissions(&self, change: &Admission) -> Result<(), RegionError> {
        let copy = &self.control.border.added;
        let mut list = RegionList::new();
        let apply = |stored: Option<RegionList>| {
            // A wiped store gets the list back.
            let before = stored.clone().unwrap_or_else(|| copy.lock().clone());

            // Once the configuration has a region, removing it from there must also shut it out.
            let status = self.limiter.engine().weights().config_status();
            let is_configured = |region| status.is_stored && status.regions.takes_part(region);
            let all = change.add.iter().chain(&before).copied();
            list = all
                .filter(|it| !change.withdraw.contains(it) && !is_configured(*it))
                .take(2 * MAX_REGIONS)
                .collect();
            Ok((stored.as_ref() != Some(&list)).then(|| list.clone()))
        };
        ADMITTED.change(self.limiter.store().catalog(), apply).await?;
        *copy.lock() = list;
        Ok(())
    }

    /// Changes this region's list, and has its nodes read it.
    pub(crate) async fn admit_in_region(&self, change: &Admission) -> Result<(), RegionError> {
        self.change_admissions(change).await?;
        self.peers.ask_siblings(&ReadAdmissionsQuery, NODE_TIMEOUT).await;
        Ok(())
    }

    /// Adds the list of this region's previous store.
    pub(crate) async fn adopt_admissions(&self, previous: Catalog<'_>) -> Result<(), RegionError> {
        let add = ADMITTED.read(previous).await?.unwrap_or_default();
        self.admit_in_region(&Admission { add, ..Admission::default() }).await
    }

    /// Changes the list in every region that responds. The others admit a new region when they learn the configuration.
    pub(super) async fn admit(&self, change: Admission) -> Result<(), ChangeError> {
        let responses = self.peers.gather(&self.peers.regions(), &change, REGION_TIMEOUT).await;
        let own =
            responses.missing.into_iter().find(|(region, _)| region == self.peers.own_region());
        own.map_or(Ok(()), |(region, reason)| Err(ChangeError::NotAdmitted { region, reason }))
    }
}

//! Deletes a policy's usage in all regions, to free the memory that a flood has taken.

use std::{collections::BTreeMap, time::Duration};

use bincode::{Decode, Encode};
use futures_util::future::join;
use serde::Serialize;
use tidegate_core::{
    ids::LimitId,
    policy::{BilledCount, Policy},
};
use tokio::time::timeout;

use super::orphans::{ListedCountsQuery, listed_counts};
use crate::{
    background::store_pressure::{REQUEST_LIMITS, groups_of},
    callers::names_of,
    fleet::QueryError,
    peers::{Peers, Query, RegionError},
    service::Limiter,
};

/// Enough for tens of millions of callers.
const FREE_TIMEOUT: Duration = Duration::from_secs(120);
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of freeing a policy's memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FreedMemory {
    /// How many entries each region has deleted. A caller has one or a few.
    pub deleted: BTreeMap<String, u64>,
    /// The other regions that have kept the policy's usage, because it is billed and their policies do not list it
    /// under `discard`. They copy the counts of global limits back.
    pub kept: Vec<String>,
}

/// Has a region delete these groups of limits. The response is the number of entries, or `None` if they have bills.
#[derive(Encode, Decode)]
pub(crate) struct FreeQuery(pub(crate) Vec<u32>);

impl Query for FreeQuery {
    const NAME: &str = "free";
    type Response = Option<u64>;
}

/// Has a sibling drop what it has yet to write in these groups.
#[derive(Encode, Decode)]
pub(crate) struct DiscardQuery(pub(crate) Vec<u32>);

impl Query for DiscardQuery {
    const NAME: &str = "discard";
    type Response = ();
}

/// Deletes policies' usage.
pub struct FreeMemory {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
}

impl FreeMemory {
    /// Deletes the counts, bans, reservations and labels of the policy with this name or `id`, in every region.
    ///
    /// # Errors
    ///
    /// Without `force`, fails if the policy has a `billed` or `strict` limit, a store lists a billed count of it, or it
    /// is not loaded and so may have had them.
    /// Also fails if a region is missing, which would copy its counts back.
    pub async fn free_policy(&self, name: &str, force: bool) -> Result<FreedMemory, QueryError> {
        let loaded = self.groups_to_free(name, force)?;
        if !force {
            self.require_no_listed_count(name).await?;
        }
        let is_loaded = loaded.is_some();
        let groups =
            loaded.unwrap_or_else(|| Vec::from_iter(groups_of(&Policy::new(name, Vec::new()))));

        // `force` is an administrator's word to this region only. The others decide for themselves.
        let (others, query) = (self.peers.other_regions(), FreeQuery(groups.clone()));
        let local = timeout(FREE_TIMEOUT, self.free_groups(&groups));
        let (mut responses, local) =
            join(self.peers.gather(&others, &query, FREE_TIMEOUT), local).await;
        match local.unwrap_or(Err(RegionError::TimedOut(FREE_TIMEOUT))) {
            Ok(count) => responses.responded.push((self.peers.own_region().into(), Some(count))),
            Err(error) => {
                responses.missing.push((self.peers.own_region().into(), error.to_string()));
            }
        }

        let mut freed = FreedMemory { deleted: BTreeMap::new(), kept: Vec::new() };
        for (region, count) in responses.require_all()? {
            freed.kept.extend(count.is_none().then(|| region.clone()));
            freed.deleted.insert(region, count.unwrap_or(0));
        }
        if !is_loaded && freed.kept.is_empty() && freed.deleted.values().all(|count| *count == 0) {
            return Err(QueryError::NotFound(format!(
                "there is no policy \"{name}\", and nothing is stored under that id: check the name"
            )));
        }
        Ok(freed)
    }

    /// Returns `None` if the policy is not loaded.
    fn groups_to_free(&self, name: &str, force: bool) -> Result<Option<Vec<u32>>, QueryError> {
        if name == REQUEST_LIMITS {
            return Ok(Some(vec![LimitId::AD_HOC.group()]));
        }
        let policies = self.limiter.policies();
        let versions: Vec<_> = policies.with_domains().filter(|it| it.is_known_as(name)).collect();
        if versions.is_empty() {
            let message = format!(
                "there is no policy \"{name}\": check the name. If it has been removed, set `force` to delete what is \
                 stored under its id. That erases any bills, and leaves `strict` counts to expire"
            );
            return force.then_some(None).ok_or(QueryError::NotFound(message));
        }
        if !force && versions.iter().any(|policy| policy.is_protected()) {
            return Err(QueryError::Unsupported(format!(
                "policy \"{name}\" has a `billed` or `strict` limit, so this would erase bills and renew spent \
                 quotas: stop its checks, run `tidegate export` for the current and the previous window, set `force`, \
                 and then `tidegate import` the rows of real callers"
            )));
        }
        Ok(Some(versions.into_iter().flat_map(|policy| groups_of(policy)).collect()))
    }

    /// Fails if the policy has a billed count that this node does not define: an orphan, or one of other nodes.
    async fn require_no_listed_count(&self, name: &str) -> Result<(), QueryError> {
        let (regions, query) = (self.peers.regions(), ListedCountsQuery);
        let lists = self.peers.gather(&regions, &query, LIST_TIMEOUT).await;
        let mut counts = lists.require_all()?.into_iter().flat_map(|(_, list)| list);

        let policies = self.limiter.policies();
        let listed = counts.find(|count| {
            policies.with_domains().any(|it| it.is_known_as(name) && *it.id == *count.policy_id())
        });
        listed.map_or(Ok(()), |count| {
            Err(QueryError::Unsupported(format!(
                "policy \"{name}\" still has the billed count {}, so this would erase bills: restore that limit and \
                 export its usage first, and then set `force`",
                count.name()
            )))
        })
    }

    /// Frees a policy's groups for a peer. Returns `None` if they are kept: a policy's limits and labels share their
    /// groups, so one billed count keeps them all.
    pub(crate) async fn free_unbilled_groups(
        &self,
        groups: &[u32],
    ) -> Result<Option<u64>, RegionError> {
        let policies = self.limiter.policies();
        let mut billed = listed_counts(&self.limiter).await?;
        billed.retain(|count| !policies.accounts_for(count));
        billed.extend(policies.billed_counts());

        let groups_of_count = |it: &BilledCount| [it.id.group(), names_of(it.policy_id()).group()];
        if billed.iter().flat_map(groups_of_count).any(|group| groups.contains(&group)) {
            return Ok(None);
        }
        self.free_groups(groups).await.map(Some)
    }

    /// Deletes groups in this region's store, and returns the number of their entries.
    async fn free_groups(&self, groups: &[u32]) -> Result<u64, RegionError> {
        // What the nodes have queued while the store was full would fill it again.
        self.discard_unwritten(groups);
        self.peers.ask_siblings(&DiscardQuery(groups.to_vec()), DISCARD_TIMEOUT).await;

        let mut deleted = 0;
        for group in groups {
            deleted += self.limiter.store().remove_group(*group).await?;
        }
        Ok(deleted)
    }

    pub(crate) fn discard_unwritten(&self, groups: &[u32]) {
        let limiter = &self.limiter;
        limiter.engine().discard_unwritten(limiter.clock().now(), groups);
        limiter.callers().names.discard(groups);
    }
}

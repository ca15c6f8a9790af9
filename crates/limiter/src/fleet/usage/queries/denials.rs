//! Reads a caller's denial history from all regions.

use std::{cmp::Reverse, sync::atomic::Ordering::Relaxed};

use bincode::{Decode, Encode};
use futures_util::future::try_join_all;
use serde::Serialize;
use tidegate_core::{
    ids::Caller,
    policy::{MAX_LIMITS, Policy},
};
use tidegate_store::catalog::MAX_RANKED;

use super::round::{ROUND_TIMEOUT, find_limit};
use crate::{
    callers::{RankBy, denials},
    peers::{Peers, Query, RegionError},
    service::Limiter,
};

/// A caller's denials under one policy in the last 24 to 26 hours.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Encode, Decode)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DenialHistory {
    /// Newest first.
    pub entries: Vec<DenialCount>,
    /// Whether denials may be missing, because a region did not respond, lost data, or denied too many callers.
    pub incomplete: bool,
}

/// The denials in a five-minute interval that had the same limit, reason and region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DenialCount {
    /// The start of the interval, as a Unix timestamp in milliseconds.
    pub at_ms: u64,
    /// The limit's name.
    pub limit: String,
    /// The check's `reason`, or `shadow` if a policy in shadow mode would have denied it.
    pub reason: String,
    /// The region that denied the requests.
    pub region: String,
    /// The number of requests.
    pub count: u64,
}

/// A caller's denial history under limits of one policy.
#[derive(Encode, Decode)]
pub(crate) struct DenialsQuery {
    pub(crate) limits: Vec<u64>,
    pub(crate) caller: [u8; 16],
}

impl Query for DenialsQuery {
    const NAME: &str = "denials";
    type Response = DenialHistory;
}

/// Reads callers' denial histories.
pub(crate) struct Denials {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
}

impl Denials {
    /// Returns a caller's denials in all regions. The history is empty if the policy has no `labels`.
    pub(crate) async fn denial_history(&self, policy: &Policy, caller: Caller) -> DenialHistory {
        if policy.labels.is_empty() {
            return DenialHistory::default();
        }
        let bans = policy.bans().into_iter().flat_map(|bans| &bans.limits);
        let limits = policy.limits.iter().chain(bans).map(|limit| limit.id.0).collect();
        let query = DenialsQuery { limits, caller: caller.to_bytes() };
        let responses = self.peers.gather(&self.peers.regions(), &query, ROUND_TIMEOUT).await;

        let mut incomplete = !responses.missing.is_empty();
        let mut entries = Vec::new();
        for (_, history) in responses.responded {
            incomplete |= history.incomplete;
            entries.extend(history.entries);
        }
        entries.sort_by_key(|entry| Reverse(entry.at_ms));
        DenialHistory { entries, incomplete }
    }

    /// Reads a caller's denials in this region's store.
    pub(crate) async fn local_denial_history(
        &self,
        limits: &[u64],
        caller: [u8; 16],
    ) -> Result<DenialHistory, RegionError> {
        let caller = Caller::from_bytes(caller);
        let policies = self.limiter.policies();
        let catalog = self.limiter.store().catalog();
        let lost_at = self.limiter.callers().rankings_lost_at.load(Relaxed);
        let mut history = DenialHistory::default();
        // Each limit may have a ban.
        for id in limits.iter().take(2 * MAX_LIMITS) {
            let (policy, limit) = find_limit(&policies, *id)?;
            let periods = RankBy::Denied.rankings(policy, limit, self.limiter.cluster_time());
            let names: Vec<_> = periods.iter().map(|one| denials::partition(caller, one)).collect();
            let reads: Vec<_> =
                names.iter().map(|name| catalog.ranking(name, MAX_RANKED)).collect();
            let rankings = try_join_all(reads).await?;

            for (period, members) in periods.iter().zip(rankings) {
                history.incomplete |= members.len() == MAX_RANKED || period.begins.0 < lost_at;
                history.entries.extend(members.into_iter().filter_map(|(member, count)| {
                    let (start, reason) = denials::decode(member, caller, period)?;
                    Some(DenialCount {
                        at_ms: start.0 / 1_000,
                        limit: limit.name.to_string(),
                        reason: reason.to_owned(),
                        region: self.peers.own_region().to_owned(),
                        count,
                    })
                }));
            }
        }
        Ok(history)
    }
}

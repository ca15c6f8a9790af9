//! Grants a credit in another region, for limits under which each region has its own quota.

use std::{collections::BTreeSet, time::Duration};

use bincode::{Decode, Encode};
use tidegate_core::{
    engine::{CreditError, CreditOutcome},
    ids::{Caller, LimitId},
    policy::Limit,
    time::ClusterTime,
};

use crate::{
    callers::{Profile, ResolvedCaller},
    fleet::QueryError,
    peers::{Peers, Query, RegionError},
    service::{AdjustmentError, Limiter},
};

const CREDIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The credit, quota, usage and end of a [`CreditOutcome`], or the reason that the credit was rejected.
type CreditReply = Result<(u64, u64, u64, u64), Rejection>;

/// Why a region has refused a credit.
#[derive(Debug, Encode, Decode, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Rejection(String);

/// A credit, and the caller as the sender has resolved it.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct CreditQuery {
    pub(crate) limit: u64,
    pub(crate) caller: Caller,
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) profile: Profile,
    pub(crate) stored: Option<Profile>,
    pub(crate) amount: u64,
    pub(crate) idempotency_key: String,
}

impl Query for CreditQuery {
    const NAME: &str = "credit";
    type Response = CreditReply;
}

/// Grants credits in other regions, and for them.
pub struct Credits {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
}

impl Credits {
    /// Has `region` grant a credit.
    ///
    /// # Errors
    ///
    /// [`QueryError::NotFound`] for an unknown region, and [`QueryError::Unsupported`] if the region rejects the credit.
    /// After any other error, the credit may have been applied.
    pub async fn grant_in(
        &self,
        region: &str,
        caller: &ResolvedCaller<'_>,
        limit: &Limit,
        amount: u64,
        idempotency_key: Option<&str>,
    ) -> Result<CreditOutcome, QueryError> {
        let regions = self.peers.regions();
        if !regions.iter().any(|known| known == region) {
            let message =
                format!("there is no such region: the regions are {}", regions.join(", "));
            return Err(QueryError::NotFound(message));
        }

        // Peers never see a caller's other attributes, which may include its API key.
        let attributes = caller.known_attributes();
        let labels = caller.policy.shown(&attributes);
        let query = CreditQuery {
            limit: limit.id.0,
            caller: caller.id,
            labels: labels.map(|(name, value)| (name.into(), value.into())).collect(),
            profile: caller.profile.clone(),
            stored: caller.stored.clone(),
            amount,
            // Routing may try several nodes, which must not each grant the credit.
            idempotency_key: idempotency_key
                .map_or_else(|| rand::random::<u64>().to_string(), str::to_owned),
        };
        let mut responses = self.peers.gather(&[region.to_owned()], &query, CREDIT_TIMEOUT).await;
        let Some((_, reply)) = responses.responded.pop() else {
            return Err(QueryError::MissingRegions(responses.missing));
        };

        let (credit, quota, used, until) =
            reply.map_err(|rejection| QueryError::Unsupported(rejection.0))?;
        Ok(CreditOutcome { credit, quota, used, until: ClusterTime(until) })
    }

    /// Grants a credit in this region's store.
    pub(crate) async fn local_credit(
        &self,
        query: &CreditQuery,
    ) -> Result<CreditReply, RegionError> {
        let policies = self.limiter.policies();
        let (policy, limit) =
            policies.limit(LimitId(query.limit)).ok_or(RegionError::UnknownLimit)?;
        let caller = ResolvedCaller {
            policy,
            id: query.caller,
            labels: query.labels.iter().cloned().collect(),
            assumes_default_tier: false,
            attributes: query.labels.clone(),
            profile: query.profile.clone(),
            stored: query.stored.clone(),
            other_periods: BTreeSet::new(),
        };

        match self.limiter.credit(&caller, limit, query.amount, Some(&query.idempotency_key)).await
        {
            Ok(CreditOutcome { credit, quota, used, until }) => {
                Ok(Ok((credit, quota, used, until.0)))
            }
            Err(error @ AdjustmentError::Credit(CreditError::NoReply)) => Err(error.into()),
            Err(error) => Ok(Err(Rejection(error.to_string()))),
        }
    }
}

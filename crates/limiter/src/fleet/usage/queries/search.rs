//! Searches callers by label. Each region does a full scan, so checks don't have to maintain an index.

use std::{collections::BTreeMap, time::Duration};

use bincode::{Decode, Encode};
use serde::Serialize;
use tidegate_core::ids::Caller;
use tidegate_store::catalog::CallerSlice;
use tokio::time::Instant;

use crate::{
    callers::{CallerId, Profile, name_key, names_of},
    codec,
    fleet::{
        Fleet, QueryError,
        peers::{error::RegionError, messages::RegionQuery},
        usage::choice::listed,
    },
};

/// Maximum number of results.
const MAX_FOUND: usize = 20;
/// Search time limit per region, enough for about a million callers.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The callers that match a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = FoundCallers))]
pub struct SearchResult {
    /// Up to 20 matches.
    pub callers: Vec<FoundCaller>,
    /// Whether there may be more.
    pub more: bool,
    /// The regions that did not respond.
    pub missing_regions: Vec<String>,
}

/// A caller that was found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FoundCaller {
    /// The policy's name.
    pub policy: String,
    /// The caller's ID.
    pub id: CallerId,
    /// The attributes in the policy's `labels`.
    pub labels: BTreeMap<String, String>,
}

/// One region's matches, as `(policy, caller, profile)`.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct NameMatches {
    found: Vec<(String, [u8; 16], Profile)>,
    more: bool,
}

impl Fleet {
    /// Finds callers with a label equal to `name`, ignoring ASCII case. Falls back to substring matching if there are
    /// none.
    ///
    /// # Errors
    ///
    /// Fails if no region responds.
    pub async fn search(&self, name: &str) -> Result<SearchResult, QueryError> {
        let whole = self.search_exact(name).await?;
        if whole.callers.is_empty() && !whole.more {
            self.search_for(name, false).await
        } else {
            Ok(whole)
        }
    }

    /// Like [`search`](Self::search), without the fallback to substrings.
    ///
    /// # Errors
    ///
    /// If no region responds.
    pub async fn search_exact(&self, name: &str) -> Result<SearchResult, QueryError> {
        self.search_for(name, true).await
    }

    async fn search_for(&self, name: &str, is_exact: bool) -> Result<SearchResult, QueryError> {
        let query = RegionQuery::Search { name: name.to_owned(), is_exact };
        let responses = self
            .gather::<NameMatches>(&self.regions(), &query, SEARCH_TIMEOUT + SEARCH_TIMEOUT / 2)
            .await
            .unless_empty()?;
        let policies = self.limiter().policies();
        let all = responses.responded.iter().map(|(_, one)| one);
        let mut found: Vec<_> = all.clone().flat_map(|matches| &matches.found).collect();
        found.sort_by_key(|(policy, id, profile)| (policy, id, std::cmp::Reverse(profile.version)));
        found.dedup_by_key(|(policy, id, _)| (policy, id));
        let mut callers: Vec<_> = found
            .into_iter()
            .filter_map(|(policy, id, profile)| {
                // Regions send the policy's `id`, since they may disagree about its name.
                let policy = listed(&policies).find(|one| *one.id == **policy)?;
                let labels = profile.shown_by(policy);
                Some(FoundCaller {
                    policy: policy.name.to_string(),
                    id: CallerId(Caller::from_bytes(*id)),
                    labels,
                })
            })
            .collect();
        callers.sort_by(|one, other| one.labels.cmp(&other.labels));
        let more = callers.len() > MAX_FOUND || all.clone().any(|matches| matches.more);
        callers.truncate(MAX_FOUND);
        Ok(SearchResult { callers, more, missing_regions: responses.missing_regions() })
    }

    /// Searches the names in this region's store.
    pub(crate) async fn local_matches(
        &self,
        name: &str,
        is_exact: bool,
    ) -> Result<NameMatches, RegionError> {
        let policies = self.limiter().policies();
        let until = Instant::now() + SEARCH_TIMEOUT;
        let name = name.to_ascii_lowercase();
        // Including the length prefix from the profile encoding restricts the search to whole values.
        let text = if is_exact { codec::encode(&name) } else { name.clone().into_bytes() };
        let is_match = |value: &String| {
            if is_exact {
                value.eq_ignore_ascii_case(&name)
            } else {
                value.to_ascii_lowercase().contains(&name)
            }
        };
        let mut policies: Vec<_> = listed(&policies).collect();
        policies.dedup_by_key(|policy| &policy.id);
        let mut found = Vec::new();
        for slice in (0..CallerSlice::COUNT).map(CallerSlice::new) {
            let _guard = self.reading.lock().await;
            for policy in &policies {
                let catalog = self.limiter().store().catalog();
                let annotations = catalog.find_annotations(names_of(&policy.id), slice, &text);
                let annotations = annotations.await?;
                let profiles = annotations.iter().filter_map(|(id, bytes)| {
                    Some((id, Profile::read(catalog, name_key(&policy.id, *id), bytes)?))
                });
                let matching =
                    profiles.filter(|(_, profile)| profile.shown_by(policy).values().any(is_match));
                let matching =
                    matching.map(|(id, profile)| (policy.id.to_string(), id.to_bytes(), profile));
                found.extend(matching.take(MAX_FOUND + 1));
                let is_late = Instant::now() > until;
                // An empty result would claim that there is no such caller.
                if is_late && found.is_empty() {
                    return Err(RegionError::SearchTimedOut(SEARCH_TIMEOUT));
                }
                if is_late || found.len() > MAX_FOUND {
                    return Ok(NameMatches { found, more: true });
                }
            }
        }
        Ok(NameMatches { found, more: false })
    }
}

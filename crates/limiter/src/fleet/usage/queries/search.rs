//! Searches callers by label. Unless the label is the key, each region does a full scan, so that checks don't have to
//! maintain an index.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use serde::Serialize;
use tidegate_core::{
    ids::Caller,
    policy::{MAX_LABEL_BYTES, Policy},
};
use tidegate_store::catalog::{CallerSlice, SliceWalk};
use tokio::{sync::Mutex, time::Instant};
use unicode_normalization::{UnicodeNormalization as _, char::canonical_combining_class};

use crate::{
    callers::{CallerId, Profile, name_key, names_of},
    codec,
    fleet::{QueryError, usage::choice::listed},
    peers::{Peers, Query, RegionError},
    service::Limiter,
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

/// A policy's ID, a caller and its profile.
type NameMatch = (String, [u8; 16], Profile);

/// One region's matches.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct NameMatches {
    found: Vec<NameMatch>,
    more: bool,
}

/// The callers with a label that is or resembles `name`.
#[derive(Encode, Decode)]
pub(crate) struct SearchQuery {
    pub(crate) name: String,
    pub(crate) is_exact: bool,
}

impl Query for SearchQuery {
    const NAME: &str = "search";
    type Response = NameMatches;
}

/// Finds callers by their labels.
pub struct Search {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    /// Shared by exports and searches, which take turns to limit the load on the store.
    pub(crate) reading: Arc<Mutex<()>>,
}

impl Search {
    /// Finds callers with a label that contains `name`, ignoring case and accents. Exact matches come first.
    ///
    /// # Errors
    ///
    /// Fails if no region responds.
    pub async fn similar(&self, name: &str) -> Result<SearchResult, QueryError> {
        self.search_for(name, false).await
    }

    /// Finds callers with a label equal to `name`. Those that only have it as their tier may be left out.
    ///
    /// # Errors
    ///
    /// If no region responds.
    pub async fn exact(&self, name: &str) -> Result<SearchResult, QueryError> {
        self.search_for(name, true).await
    }

    async fn search_for(&self, name: &str, is_exact: bool) -> Result<SearchResult, QueryError> {
        let query = SearchQuery { name: name.to_owned(), is_exact };
        let responses = self
            .peers
            .gather(&self.peers.regions(), &query, SEARCH_TIMEOUT + SEARCH_TIMEOUT / 2)
            .await
            .unless_empty()?;
        let policies = self.limiter.policies();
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
        callers.sort_by_cached_key(|FoundCaller { labels, .. }| {
            (!labels.values().any(|value| value.eq_ignore_ascii_case(name)), labels.clone())
        });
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
        let until = Instant::now() + SEARCH_TIMEOUT;
        let policies = self.limiter.policies();
        let mut policies: Vec<_> = listed(&policies).map(|policy| &**policy).collect();
        // Including the length prefix from the profile encoding restricts a scan to whole values.
        let whole = codec::encode(&name.to_ascii_lowercase());
        if is_exact {
            let (keyed, mut others): (Vec<_>, Vec<_>) =
                policies.into_iter().partition(|policy| naming_key(policy, name).is_some());
            others.dedup_by_key(|policy| &policy.id);
            let mut matches = self.scan_names(&others, &whole, |it| it == name, until).await?;
            matches.found.extend(self.look_up_name(&keyed, name).await?);
            return Ok(matches);
        }

        // The closest matches come first. The store filters much faster than it sends every name, but it only knows
        // ASCII case. The sender removes duplicates.
        policies.dedup_by_key(|policy| &policy.id);
        let folded = fold(name);
        let is_match = |value: &str| {
            value.eq_ignore_ascii_case(name) || !folded.is_empty() && fold(value).contains(&folded)
        };
        let mut all = NameMatches::default();
        for text in [&whole, name.as_bytes(), b""] {
            match self.scan_names(&policies, text, is_match, until).await {
                Ok(NameMatches { found, more }) => {
                    all.found.extend(found);
                    all.more = more;
                }
                Err(error) if all.found.is_empty() => return Err(error),
                Err(_) => all.more = true,
            }
            if all.more {
                break;
            }
        }
        Ok(all)
    }

    /// Reads the profiles of the callers whose key is `name`.
    async fn look_up_name(
        &self,
        policies: &[&Policy],
        name: &str,
    ) -> Result<Vec<NameMatch>, RegionError> {
        let secret = self.limiter.hash_key();
        let key_of = |policy: &&Policy| {
            let attributes = naming_key(policy, name).map(|attribute| (attribute, name));
            name_key(&policy.id, policy.caller(&secret, attributes.as_slice()))
        };
        let keys: Vec<_> = policies.iter().map(key_of).collect();
        let catalog = self.limiter.store().catalog();
        let annotations = catalog.annotations(&keys).await?;

        let found =
            policies.iter().zip(keys).zip(annotations).filter_map(|((policy, key), bytes)| {
                let profile = Profile::read(catalog, key, &bytes?)?;
                Some((policy.id.to_string(), key.caller.to_bytes(), profile))
            });
        Ok(found.collect())
    }

    /// Reads the profiles that contain `text`, and keeps those with a label that passes `is_match`.
    async fn scan_names(
        &self,
        policies: &[&Policy],
        text: &[u8],
        is_match: impl Fn(&str) -> bool + Send + Sync,
        until: Instant,
    ) -> Result<NameMatches, RegionError> {
        let mut found = Vec::new();
        let mut walks = vec![SliceWalk::new(CallerSlice::new(0)); policies.len()];
        for slice in (0..CallerSlice::COUNT).map(CallerSlice::new) {
            for (policy, walk) in policies.iter().zip(&mut walks) {
                *walk = walk.on_to(slice);
                while let Some(range) = walk.range() {
                    let _guard = self.reading.lock().await;
                    let catalog = self.limiter.store().catalog();
                    let annotations = catalog.find_annotations(names_of(&policy.id), range, text);
                    let annotations = annotations.await?;
                    // This bounds only what the node decodes. The store pages through the rest by itself.
                    walk.advance(annotations.len());
                    let profiles = annotations.iter().filter_map(|(id, bytes)| {
                        Some((id, Profile::read(catalog, name_key(&policy.id, *id), bytes)?))
                    });
                    let matching = profiles.filter(|(_, profile)| {
                        profile.shown_by(policy).values().any(|value| is_match(value))
                    });
                    let matching = matching
                        .map(|(id, profile)| (policy.id.to_string(), id.to_bytes(), profile));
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
        }
        Ok(NameMatches { found, more: false })
    }
}

/// The attribute that is both a policy's key and its only label besides the tier, so that `name` has one possible caller.
fn naming_key<'a>(policy: &'a Policy, name: &str) -> Option<&'a str> {
    let [key] = &policy.key.first()?[..] else { return None };
    let is_only_name = policy.labels.iter().all(|label| label == key || &**label == "tier");
    // A longer value may have been cut to this one, at a character boundary.
    let is_whole = name.len() <= MAX_LABEL_BYTES - 4;
    (is_only_name && is_whole && !policy.has_path_parameter(key)).then_some(&**key)
}

/// Removes case, accents and compatibility forms, such as ligatures and full-width letters.
fn fold(name: &str) -> String {
    if name.is_ascii() {
        return name.to_ascii_lowercase();
    }

    // Unicode does not decompose letters with a stroke.
    let without_stroke = |letter| match letter {
        'ø' => 'o',
        'ł' => 'l',
        'đ' => 'd',
        'ħ' => 'h',
        other => other,
    };
    // The detour through upper case unites `ß` with `ss`, `ς` with `σ`, and `ı` with `i`.
    name.nfkd()
        .filter(|letter| canonical_combining_class(*letter) == 0)
        .flat_map(char::to_lowercase)
        .flat_map(char::to_uppercase)
        .flat_map(char::to_lowercase)
        .map(without_stroke)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::fold;

    #[test]
    fn folding_ignores_case_and_accents_in_any_script() {
        for (stored, typed) in [
            ("École Müller", "ecole MULLER"),
            ("Cafe\u{301}", "CAFÉ"),
            ("Ромашка", "ромашка"),
            ("Straße", "STRASSE"),
            ("ΟΔΟΣ", "οδός"),
            ("Işık İnşaat", "isik insaat"),
            ("Łódź Ørsted", "lodz orsted"),
            ("ＡＣＭＥ", "acme"),
            ("مُحَمَّد", "محمد"),
        ] {
            assert_eq!(fold(stored), fold(typed));
        }
        assert_ne!(fold("किला"), fold("कुल"));
    }
}

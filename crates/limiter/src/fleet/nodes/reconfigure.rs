//! Changes the list of regions, which exports, the status and `strict` limits all use.
//!
//! Each call takes the next safe step and reports what it is waiting for. The operator repeats the call, on any node,
//! until the change completes. A change that has not begun leaves nothing behind but the admission of its new regions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use tidegate_core::{
    ids::{ConfigEpoch, RegionName, RegionNumber},
    region_weights::{RegionWeights, Regions},
    time::Micros,
};
use tidegate_system::{clock, log_throttle::LogThrottle};
use tracing::info;

use super::admission::{Admission, Admissions};
use crate::{
    control::LimiterControl,
    fleet::QueryError,
    peers::{ChangeError, Peers, Query, RegionResponses},
    service::Limiter,
};

/// Timeout for each region's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const ENROLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long after its end a window may still be current in a region whose clock is behind.
const CLOCK_MARGIN: Micros = Micros::from_secs(1);

/// An idempotent change to the set of regions.
#[derive(Debug, Clone, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionChange {
    /// New regions. Their weight defaults to 1.
    pub add: BTreeSet<String>,
    /// New weights, by region.
    pub weights: BTreeMap<String, u32>,
    /// Regions that are still running, but get no share of later windows.
    pub remove: BTreeSet<String>,
    /// Regions that have stopped permanently.
    pub force_remove: BTreeSet<String>,
}

/// The cluster's regions, and the progress of a change.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionsReport {
    /// The configuration version. 0 until the first change.
    pub number: u64,
    /// The current regions, plus those removed by the last change.
    pub regions: Vec<RegionReport>,
    /// Whether this configuration has the requested regions and weights.
    pub has_begun: bool,
    /// What the change is waiting for. Empty once it is complete.
    pub waiting_for: Vec<String>,
    /// The time until new windows use these weights, or null until the regions agree.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub new_windows_in_ms: Option<u64>,
}

/// One region's weight and progress.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionReport {
    /// The region's name.
    pub region: String,
    /// Its weight, or null if it was removed.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub weight: Option<u32>,
    /// `ready`, `changing`, `no answer`, `removed` or `gone`.
    pub state: String,
}

/// A region's reconfiguration progress, as seen by one of its nodes.
#[derive(Debug, Encode, Decode)]
pub(crate) struct ConfigProgress {
    /// Fingerprint of the stored configuration, or `None` if the region is still using its settings.
    fingerprint: Option<u64>,
    /// When the weights take effect, in Unix microseconds. `None` until the regions agree.
    agreed: Option<u64>,
    /// Whether its store has yet to finish a recovery. The coordinator rejects proposals until then.
    is_recovering: bool,
}

type Weights = BTreeMap<RegionName, u32>;

impl RegionChange {
    /// The regions and weights after this change.
    fn apply_to(&self, regions: &Regions) -> Result<Weights, ChangeError> {
        let weighted = |name: &RegionName| (name.clone(), regions.weight(RegionNumber::of(name)));
        let mut weights: Weights = regions.present_names().map(weighted).collect();
        let stays =
            |region: &&String| self.add.contains(*region) || self.weights.contains_key(*region);
        if let Some(region) = self.remove.union(&self.force_remove).find(stays) {
            return Err(ChangeError::Contradictory { region: region.clone() });
        }
        for region in &self.add {
            // A region that has enrolled itself is already listed, with weight 0.
            let weight = weights.entry(RegionName::new(region)?).or_default();
            *weight = (*weight).max(1);
        }
        let known = || regions.present_names().map(ToString::to_string).collect();
        for (region, weight) in &self.weights {
            let unknown = || ChangeError::UnknownRegion { region: region.clone(), known: known() };
            *weights.get_mut(&RegionName::new(region)?).ok_or_else(unknown)? = *weight;
        }
        for region in self.remove.union(&self.force_remove) {
            // A region that this very change has removed is still known.
            if !regions.has(RegionNumber::of(&RegionName::new(region)?)) {
                return Err(ChangeError::NothingToRemove {
                    region: region.clone(),
                    known: known(),
                });
            }
            weights.remove(&RegionName::new(region)?);
        }

        // A region that is absent from two configurations in a row is gone, and its share is inherited. Only
        // `force_remove` may cause that, so any further change lists a removed region again, without a share.
        if split_of(&weights)? != *regions.weights() {
            for name in regions.names().filter(|name| !self.force_remove.contains(name.as_str())) {
                if is_draining(regions, name) {
                    weights.entry(name.clone()).or_insert(0);
                }
            }
        }
        Ok(weights)
    }
}

/// Whether a region was removed, but may still transfer its units.
fn is_draining(regions: &Regions, name: &RegionName) -> bool {
    let region = RegionNumber::of(name);
    regions.takes_part(region) && !regions.has_now(region)
}

fn split_of(weights: &Weights) -> Result<RegionWeights, ChangeError> {
    let numbered: Vec<_> =
        weights.iter().map(|(name, weight)| (RegionNumber::of(name), *weight)).collect();
    RegionWeights::new(&numbered).map_err(ChangeError::Weights)
}

impl RegionResponses<ConfigProgress> {
    fn of(&self, region: &str) -> Option<&ConfigProgress> {
        self.responded.iter().find(|(name, _)| name == region).map(|(_, progress)| progress)
    }

    /// Why a region is not ready for the next change, if it is not.
    fn obstacle(&self, region: &RegionName, regions: &Regions) -> Option<String> {
        let Some(progress) = self.of(region.as_str()) else {
            let hint = if is_draining(regions, region) {
                ": force-remove it if it has stopped"
            } else {
                ""
            };
            return Some(format!("region {region} does not respond{hint}"));
        };
        let reason = if progress.fingerprint.is_none() {
            "has not received the regions yet"
        } else if progress.fingerprint != Some(regions.fingerprint()) {
            "has other regions than this node. If that lasts, it has run on its own: run `tidegate export`, restart it \
             with the right `cluster.regions` and a new `store.namespace`, and run `tidegate import`"
        } else if progress.is_recovering && regions.coordinator() == Some(RegionNumber::of(region))
        {
            "is still recovering its store"
        } else if progress.agreed.is_none() && regions.present_names().any(|name| name == region) {
            "has not finished the change"
        } else {
            return None;
        };
        Some(format!("region {region} {reason}"))
    }
}

/// A region's progress with the configuration.
#[derive(Encode, Decode)]
pub(crate) struct ConfigProgressQuery;

impl Query for ConfigProgressQuery {
    const NAME: &str = "config_progress";
    type Response = ConfigProgress;
}

/// Proposes the regions and weights that succeed configuration epoch `after`. The response says whether a node accepted them.
#[derive(Encode, Decode)]
pub(crate) struct ProposeRegionsQuery {
    pub(crate) after: u64,
    pub(crate) weights: Vec<(String, u32)>,
}

impl Query for ProposeRegionsQuery {
    const NAME: &str = "propose_regions";
    type Response = bool;
}

/// Changes the cluster's regions.
pub struct RegionChanges {
    pub(crate) limiter: Limiter,
    pub(crate) control: Arc<LimiterControl>,
    pub(crate) peers: Peers,
    pub(crate) admissions: Arc<Admissions>,
}

impl RegionChanges {
    /// Advances `change` by one step, if given, and reports the state of the regions.
    ///
    /// # Errors
    ///
    /// Returns [`QueryError::Unsupported`], without side effects, if the change is invalid.
    pub async fn change(&self, change: Option<&RegionChange>) -> Result<RegionsReport, QueryError> {
        let step = async {
            let rest = match change {
                Some(change) => Some(self.apply_admissions(change).await?),
                None => None,
            };
            self.advance(rest.as_ref()).await
        };
        step.await.map_err(|error| QueryError::Unsupported(error.to_string()))
    }

    /// Admits the change's new regions, and shuts out the removed ones that are only admitted. Returns the change
    /// without the latter, which the configuration has never had.
    async fn apply_admissions(&self, change: &RegionChange) -> Result<RegionChange, ChangeError> {
        let regions = self.stored_regions()?;
        let admitted = self.control.border.added.lock().clone();
        let number = |name: &String| RegionName::new(name).ok().map(|name| RegionNumber::of(&name));
        let is_only_admitted =
            |it: &RegionNumber| admitted.contains(it) && !regions.takes_part(*it);

        let removed = change.remove.union(&change.force_remove);
        let withdraw: BTreeSet<_> = removed.filter_map(number).filter(is_only_admitted).collect();
        let mut rest = change.clone();
        for names in [&mut rest.remove, &mut rest.force_remove] {
            names.retain(|name| {
                change.add.contains(name) || number(name).is_none_or(|it| !withdraw.contains(&it))
            });
        }
        split_of(&rest.apply_to(&regions)?)?;

        let added = change.add.iter().filter_map(number);
        let add: BTreeSet<_> =
            added.filter(|it| !admitted.contains(it) && !regions.takes_part(*it)).collect();
        if !add.is_empty() || !withdraw.is_empty() {
            self.admissions.admit(Admission { add, withdraw }).await?;
        }
        Ok(rest)
    }

    /// The configuration, if this node has one that can be changed.
    fn stored_regions(&self) -> Result<Arc<Regions>, ChangeError> {
        let status = self.limiter.engine().weights().config_status();
        match self.control.config().regions() {
            None => Err(ChangeError::NoRegionList),
            Some(_) if !status.is_stored => Err(ChangeError::NotStored),
            Some(_) => Ok(status.regions),
        }
    }

    async fn advance(&self, change: Option<&RegionChange>) -> Result<RegionsReport, ChangeError> {
        let limiter = &self.limiter;
        let history = limiter.engine().weights();
        let regions = self.stored_regions()?;
        let weights = change.cloned().unwrap_or_default().apply_to(&regions)?;
        let split = split_of(&weights)?;
        let names: BTreeSet<_> =
            regions.names().chain(weights.keys()).map(ToString::to_string).collect();
        let names: Vec<_> = names.into_iter().collect();
        let progress = self.peers.gather(&names, &ConfigProgressQuery, RESPONSE_TIMEOUT).await;

        let gone: Vec<_> = change.iter().flat_map(|change| &change.force_remove).collect();
        if let Some(region) = gone.iter().find(|region| progress.of(region).is_some()) {
            return Err(ChangeError::StillRunning { region: (*region).clone() });
        }
        let is_gone = |name: &&RegionName| gone.iter().any(|gone| *gone == name.as_str());
        let needed = regions.present_names().filter(|name| !is_gone(name)).chain(weights.keys());
        let needed: BTreeSet<_> = needed.collect();
        // If any other region is also unresponsive, this node may be the one that is partitioned.
        if needed.iter().all(|name| progress.of(name.as_str()).is_some()) {
            let gone: Vec<_> = regions.names().filter(is_gone).map(RegionNumber::of).collect();
            history.declare_gone(limiter.clock().now(), &gone);
        }

        let regions = history.regions();
        let mut waiting_for: Vec<_> =
            needed.iter().filter_map(|name| progress.obstacle(name, &regions)).collect();
        let missing = history.config_status().missing;
        let left = regions
            .names()
            .filter(|name| !needed.contains(name) && missing.contains(&RegionNumber::of(name)));
        waiting_for.extend(left.map(|name| format!("region {name} has not adopted its removal")));
        waiting_for.extend(weights.keys().filter_map(|name| self.return_obstacle(name, &regions)));
        let has_begun = split == *regions.weights() && regions.present_names().eq(weights.keys());
        if change.is_some() && !has_begun && waiting_for.is_empty() {
            waiting_for.push(self.propose(&regions, &weights).await);
        }
        let agreed = progress.responded.iter().filter_map(|(_, progress)| progress.agreed).max();
        let ahead = |agreed: u64| agreed.saturating_sub(limiter.cluster_time().0).div_ceil(1_000);
        Ok(RegionsReport {
            number: regions.epoch().0,
            regions: regions.names().map(|name| report(name, &regions, &progress)).collect(),
            has_begun,
            new_windows_in_ms: agreed.filter(|_| waiting_for.is_empty()).map(ahead),
            waiting_for,
        })
    }

    /// Why a region that is gone cannot return yet: it would reclaim shares that the heir may have spent.
    fn return_obstacle(&self, name: &RegionName, regions: &Regions) -> Option<String> {
        let region = RegionNumber::of(name);
        if regions.takes_part(region) || !regions.has_ever_had(region) {
            return None;
        }

        let now = self.limiter.cluster_time() - CLOCK_MARGIN;
        let policies = self.limiter.policies();
        let limit = policies.with_domains().flat_map(|policy| &policy.limits).find(|limit| {
            let oldest_start = limit.window.start(limit.window.oldest_running_at(now));
            limit.is_strict() && regions.gone_at(oldest_start).next().is_some()
        })?;
        Some(format!(
            "region {name} cannot return while limit {} has inherited shares: wait for its window to end, or add \
             the region under a new name",
            limit.name
        ))
    }

    /// Lists this region once it has served traffic, so that exports cannot overlook it when it is unreachable.
    /// Weight 0 leaves every share as it is. Never returns.
    pub(crate) async fn enroll_region(&self) {
        let limiter = &self.limiter;
        let name = &self.control.config().id.region;
        let change = RegionChange {
            add: [name.to_string()].into(),
            weights: [(name.to_string(), 0)].into(),
            ..RegionChange::default()
        };

        let throttle = LogThrottle::default();
        let mut ticks = clock::ticks(ENROLL_INTERVAL);
        loop {
            ticks.tick().await;
            let is_known =
                limiter.engine().weights().regions().has_ever_had(RegionNumber::of(name));
            if is_known || limiter.metrics().all_requests().allowed == 0 {
                continue;
            }

            let progress = match self.advance(Some(&change)).await {
                Ok(report) => report.waiting_for.join("; "),
                Err(error) => error.to_string(),
            };
            if throttle.take_count(limiter.clock().now()).is_some() {
                info!(
                    progress,
                    "adding region {name} to the list of regions, because it serves traffic"
                );
            }
        }
    }

    /// Proposes the next configuration to the coordinator, and returns a description of what to wait for.
    async fn propose(&self, regions: &Regions, weights: &Weights) -> String {
        let is_coordinator =
            |name: &&RegionName| Some(RegionNumber::of(name)) == regions.coordinator();
        let coordinator: Vec<_> =
            regions.names().filter(is_coordinator).map(ToString::to_string).collect();
        let weights = weights.iter().map(|(name, weight)| (name.to_string(), *weight)).collect();
        let proposal = ProposeRegionsQuery { after: regions.epoch().0, weights };
        // Ignore the response. The next call will see whether the store recorded the change.
        self.peers.gather(&coordinator, &proposal, RESPONSE_TIMEOUT).await;
        format!("the store of region {} has not recorded the change yet", coordinator.concat())
    }

    pub(crate) fn local_progress(&self) -> ConfigProgress {
        let status = self.limiter.engine().weights().config_status();
        let is_current = status.stored_epoch == Some(status.regions.epoch());
        let recovery = self.limiter.engine().recovery().status();
        ConfigProgress {
            fingerprint: status.is_stored.then(|| status.regions.fingerprint()),
            agreed: status.regions.agreed_from().filter(|_| is_current).map(|agreed| agreed.0),
            is_recovering: recovery.recovering + recovery.incomplete > 0,
        }
    }

    /// Returns whether this node accepted the proposal.
    pub(crate) fn local_proposal(
        &self,
        after: u64,
        weights: &[(String, u32)],
    ) -> Result<bool, ChangeError> {
        let named =
            |(name, weight): &(String, u32)| RegionName::new(name).map(|name| (name, *weight));
        let weights: Weights = weights.iter().map(named).collect::<Result<_, _>>()?;
        let limiter = &self.limiter;
        let split = split_of(&weights)?;
        let (now, names) = (limiter.clock().now(), weights.into_keys().collect());
        Ok(limiter.engine().weights().propose_regions(now, ConfigEpoch(after), split, names))
    }
}

fn report(
    name: &RegionName,
    regions: &Regions,
    progress: &RegionResponses<ConfigProgress>,
) -> RegionReport {
    let number = RegionNumber::of(name);
    let state = if regions.is_gone(number) {
        "gone"
    } else if !regions.has_now(number) {
        "removed"
    } else if progress.of(name.as_str()).is_none() {
        "no answer"
    } else if progress.obstacle(name, regions).is_some() {
        "changing"
    } else {
        "ready"
    };
    let weight = regions.has_now(number).then(|| regions.weight(number));
    RegionReport { region: name.to_string(), weight, state: state.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(change: &RegionChange) -> Result<String, ChangeError> {
        let names = ["eu", "us"].map(|name| RegionName::new(name).unwrap());
        let split = RegionWeights::even(&names.each_ref().map(RegionNumber::of)).unwrap();
        let weights = change.apply_to(&Regions::first(split).with_names(names))?;
        split_of(&weights).map(|_| format!("{weights:?}"))
    }

    #[test]
    fn applies_valid_changes_and_rejects_invalid_ones() {
        let one = |name: &str, weight| BTreeMap::from([(name.to_owned(), weight)]);
        let set = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        let none = RegionChange::default;
        let all = RegionChange {
            add: set(&["sa", "eu"]),
            weights: one("eu", 3),
            force_remove: set(&["us"]),
            ..none()
        };
        assert_eq!(applied(&all).as_deref(), Ok("{eu: 3, sa: 1}"));
        for (change, error) in [
            (
                RegionChange { weights: one("ue", 3), ..none() },
                "no region ue: the regions are eu, us",
            ),
            (RegionChange { remove: set(&["su"]), ..none() }, "no region su"),
            (RegionChange { remove: set(&["eu", "us"]), ..none() }, "names 0 regions"),
            (
                RegionChange { add: set(&["us"]), force_remove: set(&["us"]), ..none() },
                "both stay and leave",
            ),
            (RegionChange { add: set(&["s a"]), ..none() }, "s a"),
        ] {
            assert!(
                applied(&change).is_err_and(|found| found.to_string().contains(error)),
                "{change:?}"
            );
        }
    }
}

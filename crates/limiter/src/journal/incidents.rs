//! Describes the incidents in journals for operators.

use std::collections::BTreeMap;

use serde::Serialize;
use tidegate_core::{
    finality::{Cause, Finality, Incident, Journal, LimitTraits, Span},
    ids::{RegionName, RegionNumber},
    policy::PolicySet,
    time::ClusterTime,
};

use crate::{callers::UtcTime, peers::Peers, service::Limiter, telemetry::ProblemKind};

/// The IDs in a command that a message suggests.
const MAX_NAMED: usize = 100;

/// An event that may have lost usage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ListedIncident {
    /// Eight hexadecimal digits.
    pub id: String,
    /// The region in which it happened.
    pub region: String,
    /// Whether it waits for an operator.
    pub state: IncidentState,
    /// A description of its cause.
    pub cause: String,
    /// The start of the period whose usage it affects. Null if that is all earlier usage.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub from: Option<UtcTime>,
    /// The end of that period.
    pub until: UtcTime,
    /// Whether usage is known or likely to be missing, so that the rows of that period are `incomplete`.
    pub incomplete: bool,
    /// Whether it affects a billed limit.
    pub billed: bool,
}

/// Whether an incident waits for an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum IncidentState {
    /// A node is silent. No later row is final until it returns or is written off.
    Silent,
    /// Its rows are not final until an operator accepts it.
    Open,
    /// Its rows can be final.
    Accepted,
}

impl ListedIncident {
    fn new(region: &str, incident: &Incident, state: IncidentState, policies: &PolicySet) -> Self {
        let Span { from, until } = incident.period;
        Self {
            id: incident.id().to_string(),
            region: region.to_owned(),
            state,
            cause: describe(incident, state, policies),
            from: (from.0 > 0).then(|| from.into()),
            until: until.into(),
            incomplete: incident.lacks_usage,
            billed: false,
        }
    }

    /// Whether a bill waits for it.
    pub(crate) fn delays_bills(&self) -> bool {
        self.billed && self.state != IncidentState::Accepted
    }
}

/// Says what has happened, as a clause.
pub(crate) fn describe(incident: &Incident, state: IncidentState, policies: &PolicySet) -> String {
    let [from, until] = [incident.period.from, incident.period.until].map(UtcTime::from);
    match &incident.cause {
        Cause::Crash(process) => {
            format!(
                "node {} crashed after {from}, and may have held usage that Redis lacks",
                process.node
            )
        }
        Cause::WriteOff(process) if state == IncidentState::Silent => {
            format!("node {} has been silent since {from}", process.node)
        }
        Cause::WriteOff(process) if incident.lacks_usage => {
            format!(
                "node {} fell silent after {from}, while Redis was failing or lacked its usage",
                process.node
            )
        }
        Cause::WriteOff(process) => {
            format!("node {} fell silent after {from}, and was written off", process.node)
        }
        Cause::Duplicate(process) => {
            format!("the pending usage of node {} was resumed twice", process.node)
        }
        Cause::StoreLoss { .. } => {
            format!(
                "the store lost data before {until}, or a node used another one, and no other region had a copy"
            )
        }
        Cause::Eviction { of_protected: true } => {
            "Redis has evicted keys, which may include those of billed limits".into()
        }
        Cause::Eviction { of_protected: false } => "Redis has evicted keys".into(),
        Cause::Dropped { limit, callers } => {
            let name = policies
                .limit(*limit)
                .map(|(policy, limit)| format!("{}/{}", policy.name, limit.name));
            let whose =
                callers.as_ref().map_or_else(|| "unknown".to_owned(), |all| all.len().to_string());
            format!(
                "nodes could not store usage of {whose} callers under {}",
                name.unwrap_or_default()
            )
        }
        Cause::Several => {
            format!("there were too many incidents to list between {from} and {until}")
        }
    }
}

/// The command that accepts these incidents.
pub(crate) fn accept_command(ids: impl IntoIterator<Item = String>) -> String {
    let mut ids: Vec<_> = ids.into_iter().take(MAX_NAMED).collect();
    ids.sort_unstable();
    ids.dedup();
    format!("`tidegate incident accept {}`", ids.join(" "))
}

/// The journals by the numbers of their regions.
pub(crate) fn numbered<'a>(
    journals: impl IntoIterator<Item = (&'a String, &'a Journal)>,
) -> Vec<(RegionNumber, &'a Journal)> {
    let number =
        |name: &str| RegionName::new(name).map(|name| RegionNumber::of(&name)).unwrap_or_default();
    journals.into_iter().map(|(name, journal)| (number(name), journal)).collect()
}

/// The incidents in these regions' journals that affect an exportable window, and their silent nodes.
pub(crate) fn list(
    limiter: &Limiter,
    peers: &Peers,
    mut journals: BTreeMap<String, Journal>,
) -> Vec<ListedIncident> {
    // The other regions are assumed to have kept their copies.
    for region in peers.regions() {
        journals.entry(region).or_default();
    }
    let (policies, now) = (limiter.policies(), limiter.cluster_time());
    let numbers = numbered(&journals);
    let names: BTreeMap<_, _> =
        numbers.iter().map(|(number, _)| *number).zip(journals.keys()).collect();

    let mut listed = BTreeMap::new();
    let mut is_any_billed = false;
    for policy in policies.with_domains().filter(|policy| !policy.labels.is_empty()) {
        for limit in &policy.limits {
            is_any_billed |= limit.billed;
            let finality = Finality::new(LimitTraits::of(policy, limit), &numbers, ClusterTime(0));
            let from = limit.window.start(limit.window.oldest_running_at(now).previous());
            for affected in finality.incidents(Span { from, until: ClusterTime(u64::MAX) }) {
                let (region, incident) = (names[&affected.region], &affected.incident);
                let state =
                    if incident.is_open() { IncidentState::Open } else { IncidentState::Accepted };
                let entry = listed.entry((region, affected.id));
                entry
                    .or_insert_with(|| ListedIncident::new(region, incident, state, &policies))
                    .billed |= limit.billed;
            }
        }
    }

    for (region, journal) in &journals {
        let registrations = journal.registrations().iter();
        for incident in registrations.filter_map(|(process, it)| it.write_off(process, now)) {
            let silent = ListedIncident::new(region, &incident, IncidentState::Silent, &policies);
            listed.insert(
                (region, incident.id()),
                ListedIncident { billed: is_any_billed, ..silent },
            );
        }
    }

    let mut listed: Vec<_> = listed.into_values().collect();
    listed.sort_by(|a, b| (&a.region, a.until.0).cmp(&(&b.region, b.until.0)));
    listed
}

/// Raises a warning for alerts. It is no problem of this node, which a restart or a rollout could solve.
pub(super) fn warn_of(limiter: &Limiter, peers: &Peers, journal: Journal) {
    let incidents = list(limiter, peers, [(peers.own_region().to_owned(), journal)].into());
    let needs_operator =
        incidents.iter().any(|it| it.state == IncidentState::Open || it.delays_bills());
    let text =
        "usage may be lost, so some exports fail or are not final: see `tidegate incident list`";
    limiter.metrics().problems.set(ProblemKind::LostUsage, needs_operator.then(|| text.to_owned()));
}

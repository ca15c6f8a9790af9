//! Shows whether overrides work: how often each block has matched, and which attributes checks send at all.
//!
//! Nodes keep both in memory only, and they are added up for each list.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bincode::{Decode, Encode};
use futures_util::future::join_all;
use tidegate_core::{
    ids::Caller,
    policy::{PolicySet, likely_attribute},
};

use super::Overrides;
use crate::{
    fleet::nodes::override_set::Override,
    peers::{EveryNode, Query},
};

const REGION_TIMEOUT: Duration = Duration::from_millis(1_500);
const SIBLING_TIMEOUT: Duration = Duration::from_millis(750);
/// The response for this many blocks fits in one message.
const BLOCKS_PER_QUERY: usize = 1_000;
/// The most names that a warning lists.
const MAX_LISTED: usize = 12;

/// What one or more nodes have seen since they started.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct Activity {
    /// By the ID of a block: how many checks it has denied, and when it last did in Unix microseconds.
    pub(super) matches: BTreeMap<Caller, (u64, u64)>,
    attributes: BTreeSet<String>,
    /// Whether a node has seen more attributes than it remembers.
    has_more_attributes: bool,
}

impl Activity {
    fn merge(mut self, other: Self) -> Self {
        for (id, (checks, last)) in other.matches {
            let known = self.matches.entry(id).or_default();
            *known = (known.0.saturating_add(checks), known.1.max(last));
        }
        self.attributes.extend(other.attributes);
        self.has_more_attributes |= other.has_more_attributes;
        self
    }

    /// Warns if no check has sent an override's attribute.
    pub(super) fn warning(&self, entry: &Override, policies: &PolicySet) -> Option<String> {
        let name = entry.attribute.as_str();
        let policy = entry.policy.as_deref().and_then(|id| policies.named(id));
        if self.has_more_attributes
            || self.attributes.contains(name)
            || policy.is_some_and(|policy| policy.has_path_parameter(name))
        {
            return None;
        }

        let mut known: Vec<_> = self.attributes.iter().map(String::as_str).collect();
        let listed = known
            .iter()
            .take(MAX_LISTED)
            .map(|name| format!("`{}`", tidegate_system::sanitize::sanitize(name)))
            .collect::<Vec<_>>()
            .join(", ");
        // Before the first check, the policies are the best guess.
        if known.is_empty() {
            known = configured_attributes(policies);
            known.extend(policies.directory_attributes());
        }
        let advice = match likely_attribute(name, &known) {
            _ if policies.policies.iter().any(|policy| policy.has_path_parameter(name)) => {
                "it is a path parameter, so name the policy that has it".to_owned()
            }
            Some(likely) if likely == name => return None,
            Some(likely) => format!("did you mean `{likely}`?"),
            None if listed.is_empty() => "check its spelling".to_owned(),
            None => format!("checks send {listed}"),
        };
        Some(format!(
            "no check has sent the attribute `{name}`, so this override matches nothing: {advice}"
        ))
    }
}

fn configured_attributes(policies: &PolicySet) -> Vec<&str> {
    let of_policies = policies.policies.iter().flat_map(|policy| {
        let conditions =
            policy.overrides.iter().flat_map(|one| &one.matches).chain(&policy.matches);
        policy
            .key
            .iter()
            .flatten()
            .chain(&policy.labels)
            .chain(conditions.map(|one| &one.attribute))
    });
    let names: BTreeSet<_> = of_policies.map(|name| &**name).chain(["ip"]).collect();
    names.into_iter().collect()
}

/// Asks a node for the activity of these blocks, and for the attributes that it has seen in checks.
#[derive(Encode, Decode)]
pub(crate) struct ActivityQuery(pub(crate) Vec<Caller>);

impl Query for ActivityQuery {
    const NAME: &str = "activity";
    type Response = Activity;
}

impl Overrides {
    /// Collects the activity of all nodes for these blocks. Also returns the regions that did not respond.
    pub(super) async fn activity(&self, blocks: &[Caller]) -> (Activity, Vec<String>) {
        let regions = self.peers.regions();
        let query = async |ids: &[Caller]| {
            let query = EveryNode { query: ActivityQuery(ids.to_vec()), within: SIBLING_TIMEOUT };
            self.peers.gather(&regions, &query, REGION_TIMEOUT).await
        };
        let batches = blocks.chunks(BLOCKS_PER_QUERY).chain(blocks.is_empty().then_some(blocks));

        let (mut activity, mut missing) = (Activity::default(), BTreeSet::new());
        for responses in join_all(batches.map(query).collect::<Vec<_>>()).await {
            missing.extend(responses.missing_regions());
            activity = responses
                .responded
                .into_iter()
                .flat_map(|(_, nodes)| nodes.successes())
                .fold(activity, Activity::merge);
        }
        (activity, missing.into_iter().collect())
    }

    pub(crate) fn node_activity(&self, blocks: &[Caller]) -> Activity {
        let attributes = self.limiter.attribute_names();
        let replica = self.replica.lock();
        let matches = blocks.iter().filter_map(|id| {
            let (checks, last) = replica.matches(*id)?.get();
            (checks > 0).then_some((*id, (checks, last.0)))
        });
        Activity {
            matches: matches.collect(),
            has_more_attributes: attributes.is_none(),
            attributes: attributes.into_iter().flatten().collect(),
        }
    }
}

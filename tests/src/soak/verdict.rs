//! Compares the cluster's counts with the answers to clients, after all faults have ended.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::Serialize;
use serde_json::Value;
use tokio::time::Instant;

use super::{
    ledger::{AccountHolder, ClientAccount, ClientLedger},
    load::TargetNode,
    routes::Route,
};
use crate::{ensure, eventually, node::NodeClient};

/// How soon all nodes must have the exact sums after the last fault.
const CONVERGENCE: Duration = Duration::from_secs(30);

/// The sums of answers and of counts, over all holders.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Sums {
    /// Admissions in the answers to clients.
    pub(super) reported: u64,
    /// Requests without an answer, which may be counted or not.
    pub(super) ambiguous: u64,
    /// The counts on the nodes.
    pub(super) counted: u64,
    /// Admissions within a second before their node was killed: their counts may be missing.
    pub(super) at_risk: u64,
    /// Admissions whose counts are missing.
    pub(super) lost: u64,
    /// Counts above the admissions: steps that a store carried out although their callers got no reply.
    pub(super) surplus: u64,
}

/// How the counts of all nodes compare with the answers.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// How long it took until they matched, or until the wait ended.
    pub(super) took: Duration,
    pub(super) sums: BTreeMap<&'static str, Sums>,
    /// For each caller whose counts do not match: why, and what each node reports.
    pub(super) mismatches: Vec<String>,
}

/// Waits until every node's counts match the answers, for at most [`CONVERGENCE`].
pub(super) async fn converge(
    targets: &[TargetNode],
    regions: &[&str],
    ledger: &ClientLedger,
) -> Comparison {
    let begun = Instant::now();
    let mut comparison = Comparison::default();
    for route in Route::BOOKED {
        let sums = comparison.sums.entry(route.path()).or_default();
        for caller in 0..route.callers() {
            let accounts: Vec<_> = (0..regions.len())
                .map(|region| ledger.account(AccountHolder { route, caller, region }))
                .collect();
            let what = format!("{} of c{caller} is counted on every node", route.path());
            // A mismatch is reported, not thrown: a long soak has other verdicts too.
            let (views, matched) = eventually(2 * CONVERGENCE, &what, async || {
                let views = views(targets, route, caller, regions).await?;
                let matched = accounts.iter().enumerate().try_for_each(|(region, account)| {
                    agree(targets, &views, region, regions[region], route, *account)
                });
                if begun.elapsed() < CONVERGENCE {
                    matched.clone()?;
                }
                Ok((views, matched))
            })
            .await;
            if let Err(why) = matched {
                let names = targets.iter().map(|target| &target.node.name);
                let by_node: Vec<_> = names.zip(&views).collect();
                comparison.mismatches.push(format!("{what}: {why}; for {regions:?}: {by_node:?}"));
            }
            for (region, account) in accounts.iter().enumerate() {
                add(sums, targets, &views, region, *account);
            }
        }
    }
    comparison.took = begun.elapsed();
    comparison
}

/// What each node reports as the use of each region, or 0 if it reports none.
async fn views(
    targets: &[TargetNode],
    route: Route,
    caller: u32,
    regions: &[&str],
) -> Result<Vec<Vec<u64>>, String> {
    let name = format!("c{caller}");
    let attributes = [("api_key", &*name), ("route", route.path())];
    let mut views = Vec::new();
    for TargetNode { node, .. } in targets {
        let usage = node.usage(&attributes).await?;
        views.push(regions.iter().map(|region| used_in(node, &usage, region)).collect());
    }
    Ok(views)
}

fn used_in(node: &NodeClient, usage: &Value, region: &str) -> u64 {
    let by_region = usage["regions"][region]["used"].as_u64();
    // A regional limit has no regions but its own.
    let own = if node.region == region { usage["used"].as_u64() } else { None };
    by_region.or(own).unwrap_or(0)
}

/// Checks that all nodes' counts of a region match the answers, and that they agree.
fn agree(
    targets: &[TargetNode],
    views: &[Vec<u64>],
    index: usize,
    region: &str,
    route: Route,
    account: ClientAccount,
) -> Result<(), String> {
    let ClientAccount { admitted, ambiguous, degraded, unreplicated } = account;
    let mut reported = BTreeSet::new();
    for (TargetNode { node, region: at, .. }, view) in targets.iter().zip(views) {
        let (used, own) = (view[index], *at == index);
        if !own && !route.is_global() {
            continue;
        }
        reported.insert(used);
        // The store may have carried out steps that timed out.
        let most = admitted + ambiguous + degraded;
        ensure(used + unreplicated >= admitted && used <= most, || {
            format!("{} reports {used} for {region}, and clients {account:?}", node.name)
        })?;
    }
    ensure(reported.len() <= 1, || format!("nodes differ about {region}: {reported:?}"))
}

fn add(
    sums: &mut Sums,
    targets: &[TargetNode],
    views: &[Vec<u64>],
    index: usize,
    account: ClientAccount,
) {
    let mut own = targets.iter().zip(views).filter(|(target, _)| target.region == index);
    let counted = own.next().map_or(0, |(_, view)| view[index]);
    sums.reported += account.admitted;
    sums.ambiguous += account.ambiguous;
    sums.counted += counted;
    sums.at_risk += account.unreplicated;
    sums.lost += account.admitted.saturating_sub(counted);
    sums.surplus += counted.saturating_sub(account.admitted);
}

//! Human-readable descriptions of a scenario's faults.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::{
    queue::SimTime,
    scenario::Scenario,
    topology::{LinkPartition, NodeSelector},
};

/// Limits the faults shown, since a flapping link produces thousands.
const MAX_BANDS: usize = 100;

/// A fault and its time.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct FaultBand {
    /// A short description.
    pub what: String,
    /// When it begins.
    pub start_s: f64,
    /// When it ends. A fault without a duration ends at `start_s`.
    pub end_s: f64,
}

/// Returns the link, node and store faults, ordered by start time.
pub(crate) fn bands(scenario: &Scenario) -> Vec<FaultBand> {
    let Scenario { topology, faults, schedule, .. } = scenario;
    let regions = topology.region_names();
    let nodes = topology.nodes();
    let node = |at: usize| format!("{}-{}", regions[nodes[at].0], at % topology.regions[0].nodes);
    let mut all: Vec<(SimTime, SimTime, String)> = Vec::new();

    // One table in the file expands to a partition per pair of endpoints, so regroup them.
    let mut partitions: BTreeMap<_, Vec<&LinkPartition>> = BTreeMap::new();
    for partition in &topology.partitions {
        partitions.entry((partition.start, partition.end)).or_default().push(partition);
    }
    for ((start, end), same) in partitions {
        let is_in_all =
            |target: &NodeSelector| same.iter().all(|c| c.from == *target || c.to == *target);
        let target = [same[0].from, same[0].to].into_iter().find(is_in_all);
        let what = match target.filter(|_| same.len() >= 2 * (regions.len() - 1)) {
            Some(NodeSelector::Region(at)) => format!("{} cut off", regions[at]),
            Some(NodeSelector::Node(at)) => format!("{} cut off", node(at)),
            None => "links down".into(),
        };
        all.push((start, end, what));
    }
    all.extend(topology.link_faults.iter().map(|f| (f.start, f.end, "bad link".into())));
    all.extend(
        faults.pauses.iter().map(|f| (f.at, f.at + f.duration, format!("{} paused", node(f.node)))),
    );
    all.extend(faults.lies.iter().map(|f| (f.start, f.end, format!("{} lies", node(f.node)))));
    for restart in &faults.restarts {
        let end = restart.down.map_or(schedule.load_end, |_| restart.over());
        all.push((restart.at, end, format!("{} down", node(restart.node))));
    }
    for fault in &faults.store_faults {
        all.push((fault.start, fault.end, format!("store of {} fails", regions[fault.region])));
    }
    for loss in &faults.store_losses {
        all.push((loss.at, loss.at, format!("store of {} loses data", regions[loss.region])));
    }
    all.sort();
    all.dedup();
    let band = |(start, end, what)| FaultBand {
        what,
        start_s: schedule.seconds_of_load(start),
        end_s: schedule.seconds_of_load(end),
    };
    all.into_iter().take(MAX_BANDS).map(band).collect()
}

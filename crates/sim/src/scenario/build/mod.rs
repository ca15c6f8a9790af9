//! Builds a scenario from its file, reporting all errors at once.

use std::{fmt::Display, path::Path};

use tidegate_core::{
    ids::{MAX_NAME_BYTES, RegionName},
    policy::{Limit, PolicySet},
    region_weights::RegionWeights,
    time::{ClusterTime, Micros},
};

use super::{
    LEAD_IN, MAX_NODES, MAX_REGIONS, MAX_WINDOWS, Reload, RunSchedule, Scenario, ScenarioError,
    file, parse_policies, policy_text, reloads::differ_in_quotas,
};
use crate::{
    queue::SimTime,
    topology::{LinkQuality, RegionSpec, Topology},
    workload::{RequestSource, ScenarioLoad},
};

pub(super) mod coverage;
mod faults;
mod loads;
mod shapes;
mod store;

/// The load starts with the first window at or after this Unix time. It is fixed to keep runs reproducible.
const EPOCH: ClusterTime = ClusterTime(1_728_000_000_000_000);
/// The default number of unmeasured warm-up windows.
const WARM_UP: u64 = 2;
/// The longest simulated time.
const MAX_DURATION: Micros = Micros::from_secs(400 * 86_400);
/// The maximum number of policy reloads.
const MAX_RELOADS: usize = 16;
/// The largest cache or outbox of a node.
const MAX_ENTRIES: usize = 100_000_000;
/// The shortest gossip period.
const MIN_GOSSIP: Micros = Micros::from_millis(1);

/// Collects validation errors.
#[derive(Default)]
struct ScenarioErrors(Vec<String>);

impl ScenarioErrors {
    fn add(&mut self, location: &str, message: impl Display) {
        self.0.push(format!("{location}: {message}"));
    }

    fn check<T>(&mut self, result: Result<T, impl Display>) {
        self.0.extend(result.err().map(|error| error.to_string()));
    }

    fn into_error(self, name: &str) -> ScenarioError {
        ScenarioError(self.0.into_iter().map(|line| format!("{name}: {line}")).collect())
    }

    /// Reports an error unless `share` is between 0 and 1.
    fn share(&mut self, location: &str, share: f64) {
        if !(0.0..=1.0).contains(&share) {
            self.add(
                location,
                format_args!("{share} is out of range; expected a fraction from 0 to 1"),
            );
        }
    }

    fn region(&mut self, location: &str, topology: &Topology, name: &str) -> Option<usize> {
        let at = topology.region(name);
        if at.is_none() {
            let names = topology.region_names().join(", ");
            self.add(location, format_args!("unknown region `{name}`; available: {names}"));
        }
        at
    }
}

/// Builds the scenario. `name` is its name in errors, and `dir` is the directory of recorded loads.
pub(super) fn build(
    file: file::ScenarioFile,
    policies: PolicySet,
    name: &str,
    dir: &Path,
) -> Result<Scenario, ScenarioError> {
    let mut errors = ScenarioErrors::default();
    if file.gossip_interval.0 < MIN_GOSSIP {
        errors.add("gossip_interval", "must be 1ms or longer");
    }
    if !(Micros::from_secs(1)..=Micros::from_secs(3_600)).contains(&file.reclaim_after.0) {
        errors.add("reclaim_after", "must be from 1s to 1h");
    }
    if file.retry.is_some() && file.retries == 0 {
        errors.add("retry", "requires a retry count, such as `retries = 3`");
    }
    for (location, max) in
        [("node.max_cached", file.node.max_cached), ("node.max_outbox", file.node.max_outbox)]
    {
        if !(1..=MAX_ENTRIES).contains(&max) {
            errors.add(location, format_args!("must be 1 to {MAX_ENTRIES}"));
        }
    }
    let mut topology = build_topology(&mut errors, &file.topology);
    store::check(&mut errors, &file.store);
    let date = file.date.map_or(EPOCH, |date| date.0);
    policies.set_time(date);
    let loads = loads::build(&mut errors, &file.load, &topology, &policies, dir);
    let limit = loads.first().and_then(|load| Some((load, loads::subject(load, &policies)?)));
    let schedule = limit.and_then(|(load, limit)| {
        let longest = loads::longest_window(&loads, &policies);
        let multiple = loads::multiple_of(load, limit);
        let schedule = build_schedule(&mut errors, &file, &topology, limit, longest, multiple)?;
        // A logged request belongs in the window in which it was logged.
        let logged = loads
            .iter()
            .find_map(logged_epoch)
            .filter(|_| file.date.is_none() && file.begin.is_none());
        Some(RunSchedule { epoch: logged.unwrap_or(schedule.epoch), ..schedule })
    });
    // Without a window no times can be validated.
    let Some(schedule) = schedule else { return Err(errors.into_error(name)) };
    loads::check_times(&mut errors, &loads, &schedule);
    if let Some(refunds) = file.refunds {
        if loads.iter().any(|load| load.costs.has_units()) {
            errors
                .add("refunds", "limits with a unit cannot be refunded; use the load's `reserve`");
        }
        errors.share("refunds.share", refunds.share);
        if !(Micros::from_millis(1)..=Micros::from_secs(60)).contains(&refunds.after) {
            errors.add("refunds.after", "must be from 1ms to 60s");
        }
    }
    let reloads = build_reloads(&mut errors, &file.reload, &policies, &schedule, dir);
    let end = schedule.cluster_time(schedule.load_end);
    errors.check(coverage::check_overrides(&policies, date, end));
    for reload in &reloads {
        reload.policies.set_time(date);
        errors.check(coverage::check_overrides(&reload.policies, date, end));
        if errors.0.is_empty() {
            errors.check(coverage::check_reload(&loads, &policies, &reload.policies));
        }
    }
    let mut credits = Vec::new();
    for (number, table) in (1..).zip(&file.credit) {
        let location = format!("credit {number}");
        let at = schedule.load_start + table.at.0;
        let Some(region) = errors.region(&location, &topology, &table.region) else { continue };
        match table.resolve(&policies, at, region) {
            Some(credit) if at < schedule.load_end && credit.amount > 0 => credits.push(credit),
            Some(_) => {
                errors
                    .add(&location, "must have an `amount` above 0, and come before the load ends");
            }
            None => errors.add(
                &location,
                "no fixed window of this name limits a request with these attributes",
            ),
        }
    }
    let faults = faults::build(&mut errors, &file, &mut topology, &schedule);
    if !errors.0.is_empty() {
        return Err(errors.into_error(name));
    }
    Ok(Scenario {
        name: file.name,
        seed: file.seed,
        policies,
        topology,
        gossip_interval: file.gossip_interval.0,
        reclaim_after: file.reclaim_after.0,
        store: file.store,
        node: file.node,
        loads,
        refunds: file.refunds,
        reloads,
        credits,
        recover_within: file.recover_within.0,
        retries: file.retries,
        retry: file.retry.unwrap_or_default(),
        faults,
        schedule,
        expect: file.expect,
        records_responses: false,
    })
}

/// Validates and builds the policy reloads.
fn build_reloads(
    errors: &mut ScenarioErrors,
    written: &[file::ReloadTable],
    policies: &PolicySet,
    schedule: &RunSchedule,
    dir: &Path,
) -> Vec<Reload> {
    if written.len() > MAX_RELOADS {
        errors.add(
            "reload",
            format_args!("{} entries; at most {MAX_RELOADS} are allowed", written.len()),
        );
        return Vec::new();
    }
    let mut reloads: Vec<Reload> = Vec::new();
    for (n, reload) in written.iter().enumerate() {
        let location = format!("reload {}", n + 1);
        let read = policy_text(&reload.policies, &location, dir);
        let policies_now = match read.and_then(|(text, called)| parse_policies(&text, &called)) {
            Ok(policies) => policies,
            Err(ScenarioError(messages)) => {
                errors.0.extend(messages);
                continue;
            }
        };
        if !differ_in_quotas(policies, &policies_now) {
            errors.add(&location, "the new policies may differ from the old ones in quotas only");
        }
        let at = schedule.load_start + reload.at.0;
        let ends = at + reload.over.0;
        if ends >= schedule.load_end {
            errors.add(&location, "ends after the load does");
        }
        if reloads.last().is_some_and(|before| at <= before.at + before.over) {
            errors.add(&location, "begins before the previous reload has ended");
        }
        reloads.push(Reload { at, over: reload.over.0, policies: policies_now });
    }
    reloads
}

fn build_topology(errors: &mut ScenarioErrors, file: &file::TopologyTable) -> Topology {
    if file.regions.is_empty() || file.regions.len() > MAX_REGIONS {
        let n = file.regions.len();
        errors
            .add("topology.regions", format_args!("{n} regions; there must be 1 to {MAX_REGIONS}"));
    }
    if !(1..=MAX_NODES).contains(&file.nodes_per_region) {
        let n = file.nodes_per_region;
        errors.add("topology.nodes_per_region", format_args!("{n}; must be 1 to {MAX_NODES}"));
    }
    let mut regions: Vec<RegionSpec> = Vec::new();
    for name in &file.regions {
        match RegionName::new(name) {
            Err(bad) => errors.add("topology.regions", bad),
            // Its nodes are named `<region>-<k>`, which must be a valid name too.
            Ok(_) if name.len() + 3 > MAX_NAME_BYTES => {
                errors.add("topology.regions", format_args!("`{name}` is too long"));
            }
            Ok(name) if regions.iter().any(|region| region.name == name) => {
                errors.add("topology.regions", format_args!("`{name}` is listed twice"));
            }
            Ok(name) => {
                let weight = file.weights.get(name.as_str()).copied().unwrap_or(1);
                regions.push(RegionSpec { name, nodes: file.nodes_per_region, weight });
            }
        }
    }
    errors.share("topology.jitter", file.jitter);
    errors.share("topology.loss", file.loss);
    errors.share("topology.duplication", file.duplication);
    let quality = LinkQuality {
        jitter: file.jitter,
        jitter_tail: file.jitter_tail.0,
        loss: file.loss,
        duplication: file.duplication,
    };
    let mut topology = Topology::usual(regions, quality);
    for name in file.weights.keys().filter(|name| topology.region(name).is_none()) {
        errors.add("topology.weights", format_args!("`{name}` is not one of the regions"));
    }
    let weights = topology.weights();
    if let (Err(error), false) = (RegionWeights::new(&weights), weights.is_empty()) {
        errors.add("topology.weights", error);
    }
    for (a, row) in &file.round_trips {
        for (b, length) in row {
            let location = format!("topology.round_trips.{a}.{b}");
            let (Some(from), Some(to)) =
                (errors.region(&location, &topology, a), errors.region(&location, &topology, b))
            else {
                continue;
            };
            topology.round_trips[from][to] = length.0;
            topology.round_trips[to][from] = length.0;
        }
    }
    topology
}

/// The start of virtual time that keeps the times of a load's log, if it has one.
fn logged_epoch(load: &ScenarioLoad) -> Option<ClusterTime> {
    let RequestSource::Recorded(recording) = &load.requests else { return None };
    recording.logged_at?.checked_sub((load.start + LEAD_IN).0).map(ClusterTime)
}

/// Phase boundaries, as offsets from the start of the load.
struct Lengths {
    warm_up: Micros,
    measured: Micros,
    all: Micros,
}

fn build_schedule(
    errors: &mut ScenarioErrors,
    file: &file::ScenarioFile,
    topology: &Topology,
    limit: &Limit,
    longest: Micros,
    multiple: f64,
) -> Option<RunSchedule> {
    let window = limit.window;
    let length = window.nominal_length();
    if let (Some(_), Some((unit, _))) = (file.windows, window.unit()) {
        let unit = unit.as_str();
        errors.add(
            "windows",
            format_args!(
                "the limit's window is a calendar {unit}, which has no fixed length: set `duration`"
            ),
        );
        return None;
    }
    let lengths = match (file.windows, file.duration) {
        (Some(windows), None) => lengths_in_windows(errors, file, windows, length, multiple),
        (None, Some(all)) => lengths_in_time(errors, file, all.0, length),
        _ => {
            errors.add("windows", "set either `windows` (full windows of the limit) or `duration` (of the load, such as \"20s\")");
            None
        }
    }?;
    // Two gossip intervals, one and a half round trips, and some processing time.
    let usual = file.gossip_interval.0.times(2)
        + topology.longest_round_trip().times(3).divided_by(2)
        + Micros::from_millis(100);
    let within = file.converge_within.map_or(usual, |length| length.0);
    // A run with a `duration` may have windows that expire before their counts arrive. Only live ones must converge.
    let limit = if file.duration.is_some() { longest.max(lengths.all) } else { length };
    if within == Micros::ZERO || within > limit {
        errors.add("converge_within", format_args!(
            "{} ms for counts to converge; must be above 0 and at most a window or the `duration`, {} ms: lengthen the window, or set `converge_within`",
            within.as_millis(), limit.as_millis()));
        return None;
    }
    let begin = file.begin.map_or(Micros::ZERO, |length| length.0);
    // The start of the first window after the epoch.
    let from = file.date.map_or(EPOCH, |date| date.0);
    let window_id = window.id_at(from);
    let first = if window.start(window_id) == from { window_id } else { window_id.next() };
    if begin >= window.length_of(first) {
        errors
            .add("begin", "must be shorter than a window: it is how far into one the load begins");
        return None;
    }
    let load_start = SimTime(0) + LEAD_IN;
    let measured_to = load_start + lengths.measured;
    let load_end = load_start + lengths.all;
    Some(RunSchedule {
        load_start,
        measured_from: load_start + lengths.warm_up,
        measured_to,
        load_end,
        end: load_end + within,
        epoch: window.start(first) + begin - LEAD_IN,
    })
}

/// Computes the phases from `windows`, adding a partial window at the end.
fn lengths_in_windows(
    errors: &mut ScenarioErrors,
    file: &file::ScenarioFile,
    windows: u64,
    length: Micros,
    multiple: f64,
) -> Option<Lengths> {
    if !(1..=MAX_WINDOWS).contains(&windows) {
        errors.add("windows", format_args!("{windows}; must be 1 to {MAX_WINDOWS}"));
        return None;
    }
    let warm_up = file.warm_up.unwrap_or(WARM_UP);
    if warm_up >= windows {
        errors
            .add("warm_up", format_args!("{warm_up} of {windows} windows leaves none to measure"));
        return None;
    }
    let measured = length.times(windows);
    if measured > MAX_DURATION {
        errors.add("windows", "more than 400 days; lower `windows`");
        return None;
    }
    // The load ends when half of the limit is spent, so that there are still counts to replicate.
    let usual = Micros((length.0 as f64 / 2.0 / multiple.max(1.0)) as u64);
    let tail = file.tail.map_or(usual, |length| length.0);
    if tail == Micros::ZERO || tail >= length {
        errors.add("tail", "must be above 0 and shorter than a window: the load ends within a window, while its counts are live");
        return None;
    }
    Some(Lengths { warm_up: length.times(warm_up), measured, all: measured + tail })
}

/// Computes the phases from `duration`.
fn lengths_in_time(
    errors: &mut ScenarioErrors,
    file: &file::ScenarioFile,
    all: Micros,
    length: Micros,
) -> Option<Lengths> {
    if file.tail.is_some() {
        errors.add(
            "tail",
            "cannot be combined with `duration`, which is the length of the whole load",
        );
    }
    let warm_up = length.times(file.warm_up.unwrap_or(0));
    if all == Micros::ZERO || all > MAX_DURATION || warm_up >= all {
        errors.add("duration", "must be above 0, longer than the warm-up, and at most 400 days");
        return None;
    }
    Some(Lengths { warm_up, measured: all, all })
}

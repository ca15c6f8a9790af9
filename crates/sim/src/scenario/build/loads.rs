//! Validates loads: callers, rates, costs and times.

use std::{path::Path, sync::Arc};

use tidegate_core::{
    policy::{Algorithm, Limit, MAX_ATTRIBUTES, Policy, PolicySet, Scope},
    store::MAX_COUNT,
    time::Micros,
};

use super::{ScenarioErrors, coverage, shapes};
use crate::{
    scenario::{
        LoadCallers, MAX_CALLERS, RandomTraffic, RequestSource, RunSchedule, ScenarioLoad,
        file_load::{CostValue, LoadTable},
    },
    topology::Topology,
    workload::{
        Cost, LeasingClients, LoadCosts, MAX_BYTES, MAX_COST, Recording, StreamSettings, borrowed,
    },
};

/// The maximum request rate, already more than is practical to simulate.
const MAX_PER_SECOND: f64 = 10_000_000.0;
/// The range of a Pareto cost's shape, from the heaviest tail to the lightest.
const PARETO_SHAPES: std::ops::RangeInclusive<f64> = 0.1..=100.0;
/// With a larger exponent, the first caller has all requests.
const MAX_ZIPF: f64 = 10.0;
/// The maximum batch size, as on a real server.
const MAX_BATCH: u32 = 1_000;
/// The maximum length of `cost.list`.
const MAX_LIST: usize = 1_000;

pub(super) fn build(
    errors: &mut ScenarioErrors,
    files: &[LoadTable],
    topology: &Topology,
    policies: &PolicySet,
    dir: &Path,
) -> Vec<ScenarioLoad> {
    if files.is_empty() {
        errors.add(
            "load",
            "is missing; add a [[load]] with `multiple = 3.0` or `per_second = 3000.0`",
        );
    }
    let mut loads = Vec::new();
    for (n, file) in files.iter().enumerate() {
        let location = format!("load {}", n + 1);
        let recording = read_recording(errors, &location, file, dir, topology);
        let callers = match &recording {
            Some(recording) if !recording.callers.is_empty() => {
                LoadCallers::Named(recording.clone())
            }
            _ => LoadCallers::Numbered(file.callers),
        };
        check_callers(errors, &location, file, &callers);
        let start = file.start.map_or(Micros::ZERO, |start| start.0);
        let end = file.end.map(|end| end.0);
        if end.is_some_and(|end| end <= start) {
            errors.add(&location, "`end` must be after `start`");
        }
        let mut load = ScenarioLoad {
            name: file.name.clone().unwrap_or_else(|| location.clone()),
            attributes: file.attributes.clone().into_iter().collect(),
            caller: file.caller.clone(),
            callers,
            requests: RequestSource::Recorded(recording.clone().unwrap_or_default()),
            costs: build_costs(errors, &location, file),
            start,
            end,
            reserve: file.reserve,
            retries: file.retries,
            leases: file.leases,
            prior_usage_of: None,
            streams: file.streams.as_ref().map(|streams| StreamSettings {
                duration: streams.duration.0,
                reserve: streams.reserve,
                update_every: streams.update_every.unwrap_or(streams.duration).0,
            }),
        };
        if files.iter().any(|file| file.streams.is_some()) {
            check_streams(errors, &location, &load, &matched_limits(&load, policies));
        }
        if let Some(LeasingClients { clients, .. }) = load.leases {
            if !(1..=1_000).contains(&clients) {
                errors.add(&location, format!("`leases.clients` is {clients}; expected 1 to 1000"));
            }
            if file.reserve > 0.0 || file.retries > 0.0 {
                errors.add(
                    &location,
                    "a load with `leases` cannot have `reserve` or `retries`; write a second load",
                );
            }
        }
        for (name, share) in [("reserve", file.reserve), ("retries", file.retries)] {
            if !(0.0..=1.0).contains(&share) {
                errors.add(
                    &location,
                    format_args!("`{name}` is a share of requests; it must be 0 to 1"),
                );
            }
        }
        let is_fixed = |limit: &&Limit| limit.algorithm == Algorithm::FixedWindow;
        if load.leases.is_some() && !matched_limits(&load, policies).iter().all(is_fixed) {
            errors.add(&location, "leases support only fixed windows; remove `leases`");
        }
        match subject(&load, policies) {
            None => errors.add(
                &location,
                "no policy applies to its requests, or all their limits are \"unlimited\"; see `match` in the policies and `attributes` here",
            ),
            Some(limit) if recording.is_none() => {
                let traffic = traffic(errors, &location, file, &load.costs, limit, topology);
                load.requests = RequestSource::Random(traffic);
            }
            Some(_) => {}
        }
        loads.push(load);
    }
    let callers: u64 = loads.iter().fold(0, |sum, load| sum.saturating_add(load.callers.count()));
    if callers > MAX_CALLERS {
        errors.add(
            "load",
            format_args!("{callers} callers in all; at most {MAX_CALLERS} are simulated"),
        );
    } else {
        errors.check(coverage::check_loads(&loads, policies));
    }
    loads
}

fn build_costs(errors: &mut ScenarioErrors, location: &str, file: &LoadTable) -> LoadCosts {
    let costs =
        LoadCosts { unit: file.unit.clone(), fixed: file.costs.clone().into_iter().collect() };
    if file.unit.as_ref().is_some_and(|unit| file.costs.contains_key(unit)) {
        errors.add(location, "its `unit` is also listed in `costs`; remove one of them");
    }
    if file.costs.values().any(|cost| *cost > MAX_COUNT) {
        errors.add(location, format_args!("`costs` must be 0 to {MAX_COUNT}"));
    }
    if costs.has_units() && file.leases.is_some() {
        errors.add(location, "clients cannot lease limits with a unit; remove `leases`");
    }
    costs
}

fn check_streams(
    errors: &mut ScenarioErrors,
    location: &str,
    load: &ScenarioLoad,
    limits: &[&Limit],
) {
    let Some(StreamSettings { duration, reserve, update_every }) = load.streams else {
        return errors.add(location, "if one load has `streams`, all must have them");
    };
    if duration > Micros::from_secs(3_600)
        || !(Micros::from_millis(1)..=duration).contains(&update_every)
    {
        errors.add(
            location,
            "`streams.duration` must be 1 ms to 1 h, and `streams.update_every` no longer than that",
        );
    }
    if reserve.is_some_and(|reserve| reserve > MAX_COST) {
        errors.add(location, format_args!("`streams.reserve` must be 0 to {MAX_COST}"));
    }
    if load.reserve > 0.0 || load.retries > 0.0 || load.leases.is_some() {
        errors.add(location, "a load with `streams` cannot have `reserve`, `retries` or `leases`");
    }
    if limits.iter().any(|limit| limit.algorithm == Algorithm::Concurrency) {
        errors
            .add(location, "a concurrency limit cannot count the cost of `streams`; leave it out");
    }
}

fn check_callers(
    errors: &mut ScenarioErrors,
    location: &str,
    file: &LoadTable,
    callers: &LoadCallers,
) {
    if let LoadCallers::Named(_) = callers {
        if file.caller.is_none() {
            errors.add(location, "its trace names callers; set the attribute that identifies them, such as `caller = \"api_key\"`");
        }
        if file.callers != 1 {
            errors.add(
                location,
                "`callers` conflicts with a trace that names its callers; remove it",
            );
        }
    }
    if file.callers == 0 {
        errors.add(location, "`callers` must be 1 or more");
    }
    if file.callers > 1 && file.caller.is_none() {
        errors.add(location, "`callers` without `caller`; name the attribute that identifies them, such as `caller = \"api_key\"`");
    }
    let is_recorded = file.trace.is_some() || file.log.is_some();
    if file.callers > 1 && is_recorded && !matches!(callers, LoadCallers::Named(_)) {
        errors.add(location, "multiple callers require a `caller` column in the trace");
    }
    if let Some(name) = file.caller.as_ref().filter(|name| file.attributes.contains_key(*name)) {
        errors.add(location, format_args!("`{name}` is both `caller` and one of `attributes`"));
    }
    if file.attributes.len() >= MAX_ATTRIBUTES {
        errors.add(location, format_args!("too many attributes; at most {}", MAX_ATTRIBUTES - 1));
    }
}

/// All limits that apply to a load's first caller.
fn matched_limits<'a>(load: &ScenarioLoad, policies: &'a PolicySet) -> Vec<&'a Limit> {
    let attributes = load.attributes_of(0);
    let attributes = borrowed(&attributes);
    let limits_of = |policy: &'a Arc<Policy>| {
        policy.limits_for(&attributes).map(|index| policy.limit(index)).collect::<Vec<_>>()
    };
    policies.policies.iter().filter(|p| p.applies_to(&attributes)).flat_map(limits_of).collect()
}

/// Returns the reference limit for `multiple` and `windows`: the first global limit that applies to the load, or else
/// the first of any scope.
pub(super) fn subject<'a>(load: &ScenarioLoad, policies: &'a PolicySet) -> Option<&'a Limit> {
    let met = matched_limits(load, policies);
    met.iter().find(|limit| limit.scope == Scope::Global).or(met.first()).copied()
}

/// The longest window of any limit that applies to a load.
pub(super) fn longest_window(loads: &[ScenarioLoad], policies: &PolicySet) -> Micros {
    let met = loads.iter().flat_map(|load| matched_limits(load, policies));
    met.map(|limit| limit.window.nominal_length()).max().unwrap_or_default()
}

/// Units per second that a limit allows to all callers of a load.
fn allowed(limit: &Limit, callers: u64) -> f64 {
    limit.quota as f64 * 1e6 / limit.window.nominal_length().0 as f64 * callers.max(1) as f64
}

/// Returns a load's rate as a multiple of what `limit` allows.
pub(super) fn multiple_of(load: &ScenarioLoad, limit: &Limit) -> f64 {
    let fixed_demand = load.costs.fixed_cost(limit).map(|cost| load.per_second() * cost as f64);
    fixed_demand.unwrap_or_else(|| load.units_per_second()) / allowed(limit, load.callers.count())
}

/// Reports loads that extend past the end of the load phase.
pub(super) fn check_times(
    errors: &mut ScenarioErrors,
    loads: &[ScenarioLoad],
    schedule: &RunSchedule,
) {
    let all = schedule.load_end.since(schedule.load_start);
    for (n, load) in loads.iter().enumerate() {
        let location = format!("load {}", n + 1);
        if load.end.unwrap_or(load.start) > all {
            let message = format!(
                "starts or ends after the load phase, which ends at {} ms",
                all.as_millis()
            );
            errors.add(&location, message);
        }
        if let (RequestSource::Recorded(recording), None) = (&load.requests, load.end)
            && let Some(last) = recording.requests.last().map(|last| load.start.0 + last.at)
            && last >= all.0
        {
            let last = last / 1_000;
            let all = all.as_millis();
            errors.add(&location, format_args!(
                "the trace runs until {last} ms, but the load phase ends at {all} ms; extend the run, or truncate the trace with `end`"));
        }
    }
}

/// Random requests at a load's rate.
fn traffic(
    errors: &mut ScenarioErrors,
    location: &str,
    file: &LoadTable,
    costs: &LoadCosts,
    limit: &Limit,
    topology: &Topology,
) -> RandomTraffic {
    let cost =
        file.cost.as_ref().map_or(Cost::Constant(1), |cost| build_cost(errors, location, cost));
    let mean_cost = costs.fixed_cost(limit).map_or(cost.mean(), |fixed| fixed.max(1) as f64);
    let allowed_requests = allowed(limit, file.callers) / mean_cost;
    let added = file.split.as_ref().filter(|split| split.shape == "flash");
    let added = added.and_then(|split| {
        split.add.map(|add| shapes::mean_of_flash(split, add, limit.window.nominal_length()))
    });
    let per_second = match (file.multiple, file.per_second, added) {
        (Some(multiple), None, None) => multiple * allowed_requests,
        (None, Some(per_second), None) => per_second,
        (None, None, Some(mean)) => mean * allowed_requests,
        (_, _, None) => {
            errors.add(location, "set either `multiple` (of its limit, for every caller) or `per_second` (for all callers together)");
            allowed_requests
        }
        (_, _, Some(_)) => {
            errors.add(location, "`add` of a flash already sets the rate; leave out `multiple` and `per_second`, or `add`");
            allowed_requests
        }
    };
    if !(per_second > 0.0 && per_second <= MAX_PER_SECOND) {
        errors.add(
            location,
            format_args!(
                "{per_second} requests per second; must be above 0 and at most {MAX_PER_SECOND}"
            ),
        );
    }
    let window = limit.window.nominal_length();
    let shape =
        shapes::build(errors, location, file, topology, window, per_second / allowed_requests);
    let zipf = file.zipf;
    let batch = file.batch.unwrap_or(1);
    if zipf.is_some_and(|zipf| !(0.0..=MAX_ZIPF).contains(&zipf)) {
        errors.add(
            location,
            format_args!("`zipf` is an exponent such as 1.0; it must be 0 to {MAX_ZIPF}"),
        );
    }
    if file.flood && zipf.is_some() {
        errors.add(location, "a `flood` uses its callers in turn, so it cannot have `zipf`");
    }
    if !(1..=MAX_BATCH).contains(&batch) {
        errors
            .add(location, format_args!("`batch` is {batch}; a batch has 1 to {MAX_BATCH} checks"));
    }
    RandomTraffic {
        per_second,
        shape,
        bursty: file.bursty,
        cost,
        zipf,
        is_flood: file.flood,
        batch,
    }
}

fn build_cost(errors: &mut ScenarioErrors, location: &str, file: &CostValue) -> Cost {
    let errors_before = errors.0.len();
    let range = |errors: &mut ScenarioErrors, min: u64, max: u64| {
        if min < 1 || max > MAX_COST || min > max {
            errors.add(location, format_args!("`cost` must be 1 to {MAX_COST}, minimum first"));
        }
    };
    let cost = match file {
        CostValue::Constant(cost) => {
            range(errors, *cost, *cost);
            Cost::Constant(*cost)
        }
        CostValue::Uniform([min, max]) => {
            range(errors, *min, *max);
            Cost::Uniform { min: *min, max: *max }
        }
        CostValue::Pareto(pareto) => {
            range(errors, pareto.min, pareto.max);
            if !PARETO_SHAPES.contains(&pareto.shape) {
                let (from, to) = PARETO_SHAPES.into_inner();
                errors.add(location, format_args!("`cost.pareto.shape` must be {from} to {to}"));
            }
            Cost::Pareto { shape: pareto.shape, min: pareto.min, max: pareto.max }
        }
        CostValue::List(list) => {
            if list.is_empty() || list.len() > MAX_LIST {
                errors.add(location, format_args!("`cost.list` must have 1 to {MAX_LIST} costs"));
            }
            list.iter().for_each(|(cost, _)| range(errors, *cost, *cost));
            if !list.iter().all(|(_, weight)| *weight > 0.0 && weight.is_finite()) {
                errors.add(location, "`cost.list` is pairs of a cost and its weight, such as [[1, 9], [50, 1]]; weights must be above 0");
            }
            Cost::list(list)
        }
    };
    // After an error, return a placeholder that is never used.
    if errors.0.len() == errors_before { cost } else { Cost::Constant(1) }
}

/// The requests of a load's `trace` or `log`; `None` if it has neither.
fn read_recording(
    errors: &mut ScenarioErrors,
    location: &str,
    file: &LoadTable,
    dir: &Path,
    topology: &Topology,
) -> Option<Arc<Recording>> {
    let regions: Vec<&str> = topology.regions.iter().map(|r| r.name.as_str()).collect();
    let (source, read) = match (&file.trace, &file.log) {
        (None, None) => return None,
        (Some(name), None) => {
            let path = dir.join(name);
            let text =
                tidegate_text::read(&path, MAX_BYTES).map_err(|reason| vec![reason.to_string()]);
            (path.display().to_string(), text.and_then(|text| Recording::parse(&text, &regions)))
        }
        (None, Some(log)) => {
            ("log".into(), log.read(dir, &regions).map_err(|reason| vec![reason.to_string()]))
        }
        (Some(_), Some(_)) => ("log".into(), Err(vec!["set `trace` or `log`, not both".into()])),
    };
    shapes::reject_trace_conflicts(errors, location, file);
    for error in read.as_ref().err().into_iter().flatten() {
        errors.add(location, format_args!("{source}: {error}"));
    }
    Some(Arc::new(read.unwrap_or_default()))
}

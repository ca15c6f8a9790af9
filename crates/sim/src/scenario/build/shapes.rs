//! Validates how loads are distributed over regions and time.

use std::collections::BTreeMap;

use tidegate_core::time::Micros;

use super::ScenarioErrors;
use crate::{
    duration::DurationText,
    scenario::file_load::{LoadTable, SplitTable},
    topology::Topology,
    workload::TrafficShape,
};

/// The names of all shapes.
const SHAPES: [&str; 6] = ["uniform", "80/20", "one", "moving", "sine", "flash"];
/// The settings of each shape.
const SETTINGS: [(&str, &[&str]); 4] = [
    ("one", &["region"]),
    ("moving", &["period", "share"]),
    ("sine", &["period"]),
    ("flash", &["region", "base", "add", "every", "duration"]),
];
/// How long a moving load stays in one region, and that region's share.
const HOP: Micros = Micros::from_secs(5);
const HOP_SHARE: f64 = 0.9;
/// The period of a follow-the-sun load.
const DAY: Micros = Micros::from_secs(20);
const SWING: f64 = 0.9;
/// Flash crowd defaults: the base load as a multiple of the limit, then the interval and duration in windows.
const BASE: f64 = 0.5;
const FLASH_INTERVAL: u64 = 7;
const FLASH_DURATION: u64 = 2;
/// Bounds on durations. The maximum keeps sums from overflowing.
const MAX_SPAN: Micros = Micros::from_secs(400 * 86_400);
const MIN_SPAN: Micros = Micros::from_millis(1);

/// Builds the shape of a load that averages `multiple` times its limit. `window` is that limit's window length.
pub(super) fn build(
    errors: &mut ScenarioErrors,
    location: &str,
    load: &LoadTable,
    topology: &Topology,
    window: Micros,
    multiple: f64,
) -> TrafficShape {
    let regions = topology.regions.len();
    let split = match (&load.split, &load.weights) {
        (split, None) => split.as_ref(),
        (None, Some(table)) => return weights(errors, location, table, topology),
        (Some(_), Some(_)) => {
            errors.add(location, "`split` and `weights` are mutually exclusive");
            None
        }
    };
    let even = || TrafficShape::Constant(vec![1.0 / regions as f64; regions]);
    let Some(split) = split else { return even() };
    reject_inapplicable_settings(errors, location, split);
    let region =
        split.region.as_ref().map_or(Some(0), |name| errors.region(location, topology, name));
    let region = region.unwrap_or(0);
    match split.shape.as_str() {
        "uniform" => even(),
        // 80 % in the first region, the rest evenly in the others.
        "80/20" if regions > 1 => {
            let rest = 0.2 / (regions - 1) as f64;
            TrafficShape::Constant(
                (0..regions).map(|at| if at == 0 { 0.8 } else { rest }).collect(),
            )
        }
        "80/20" => even(),
        "one" => TrafficShape::Constant(
            (0..regions).map(|at| f64::from(u8::from(at == region))).collect(),
        ),
        "moving" => {
            let share = split.share.unwrap_or(HOP_SHARE);
            errors.share(&format!("{location}: split.share"), share);
            let share = if regions > 1 { share } else { 1.0 };
            let period = period_or(errors, location, split.period, HOP);
            TrafficShape::Moving { regions, period, share }
        }
        "sine" => {
            let period = period_or(errors, location, split.period, DAY);
            TrafficShape::Sine { regions, period, swing: SWING }
        }
        "flash" => flash(errors, location, split, [regions, region], window, multiple),
        other => {
            let known = SHAPES.map(|name| format!("\"{name}\"")).join(", ");
            errors.add(
                location,
                format_args!("`split = \"{other}\"` is unknown; use {known}, or a table `weights`"),
            );
            even()
        }
    }
}

/// Reports settings that do not apply to a split's shape.
fn reject_inapplicable_settings(errors: &mut ScenarioErrors, location: &str, split: &SplitTable) {
    let given = [
        ("region", split.region.is_some()),
        ("period", split.period.is_some()),
        ("share", split.share.is_some()),
        ("base", split.base.is_some()),
        ("add", split.add.is_some()),
        ("every", split.every.is_some()),
        ("duration", split.duration.is_some()),
    ];
    let shape = split.shape.as_str();
    let fits = SETTINGS.iter().find(|(name, _)| *name == shape).map_or(&[] as &[&str], |s| s.1);
    for (setting, _) in given.iter().filter(|(name, given)| *given && !fits.contains(name)) {
        let owner = SETTINGS.iter().filter(|(_, settings)| settings.contains(setting));
        let owners: Vec<_> = owner.map(|(name, _)| format!("\"{name}\"")).collect();
        let owners = owners.join(" and ");
        let message = format_args!("split.{setting} is for {owners}, not for \"{shape}\"");
        errors.add(location, message);
    }
}

fn period_or(
    errors: &mut ScenarioErrors,
    location: &str,
    given: Option<DurationText>,
    usual: Micros,
) -> Micros {
    let span = given.map_or(usual, |length| length.0);
    if (MIN_SPAN..=MAX_SPAN).contains(&span) {
        return span;
    }
    errors.add(location, "split.period must be 1ms to 400d");
    usual
}

/// Returns a flash crowd's base load as a multiple of the limit, its interval and its duration.
fn flash_of(split: &SplitTable, window: Micros) -> (f64, Micros, Micros) {
    let every = split.every.map_or(window.times(FLASH_INTERVAL), |length| length.0);
    let duration = split.duration.map_or(window.times(FLASH_DURATION), |length| length.0);
    (split.base.unwrap_or(BASE), every, duration)
}

/// Returns the mean load when flashes put `add` on top of the base. Both are multiples of the limit.
pub(super) fn mean_of_flash(split: &SplitTable, add: f64, window: Micros) -> f64 {
    let (base, every, duration) = flash_of(split, window);
    base + add * duration.0 as f64 / every.0.max(1) as f64
}

fn flash(
    errors: &mut ScenarioErrors,
    location: &str,
    split: &SplitTable,
    [regions, region]: [usize; 2],
    window: Micros,
    multiple: f64,
) -> TrafficShape {
    let (base, every, duration) = flash_of(split, window);
    if duration < MIN_SPAN || every <= duration || every > MAX_SPAN {
        errors.add(
            location,
            "split.every must be longer than split.duration (at least 1ms), and at most 400d",
        );
        return TrafficShape::Constant(vec![1.0; regions]);
    }
    if !(base >= 0.0 && base <= multiple) {
        errors.add(location, format_args!(
            "split.base is {base} times the limit; must be 0 or more, and not more than the whole load, {multiple}"));
        return TrafficShape::Constant(vec![1.0; regions]);
    }
    let base = base / multiple;
    let more = (1.0 - base) * every.0 as f64 / duration.0 as f64;
    TrafficShape::Flash { regions, base, more, region, every, duration }
}

/// Reads the table of weights; they need not add up to 1.
fn weights(
    errors: &mut ScenarioErrors,
    location: &str,
    table: &BTreeMap<String, f64>,
    topology: &Topology,
) -> TrafficShape {
    let mut weights = vec![0.0; topology.regions.len()];
    for (name, weight) in table {
        if !(weight.is_finite() && *weight >= 0.0) {
            errors.add(location, format_args!("weight {weight} of `{name}` must be 0 or more"));
        } else if let Some(at) = errors.region(location, topology, name) {
            weights[at] = *weight;
        }
    }
    let sum: f64 = weights.iter().sum();
    if !(sum.is_finite() && sum > 0.0) {
        errors.add(location, "`weights` must add up to more than 0");
        return TrafficShape::Constant(weights);
    }
    TrafficShape::Constant(weights.iter().map(|weight| weight / sum).collect())
}

/// Reports settings that do not apply to a recorded load.
pub(super) fn reject_trace_conflicts(
    errors: &mut ScenarioErrors,
    location: &str,
    load: &LoadTable,
) {
    let given = [
        ("multiple", load.multiple.is_some()),
        ("per_second", load.per_second.is_some()),
        ("split", load.split.is_some()),
        ("weights", load.weights.is_some()),
        ("bursty", load.bursty),
        ("cost", load.cost.is_some()),
        ("zipf", load.zipf.is_some()),
        ("batch", load.batch.is_some()),
    ];
    let recording = if load.trace.is_some() { "trace" } else { "log" };
    for (name, _) in given.into_iter().filter(|(_, given)| *given) {
        errors.add(
            location,
            format_args!(
                "`{name}` conflicts with `{recording}`, which already defines the requests; remove one"
            ),
        );
    }
}

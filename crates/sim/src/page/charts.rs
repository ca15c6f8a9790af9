//! The figures of timelines: one chart for each variant.

use super::{Chart, ChartFigure};
use crate::timeline::{TimeSeries, Timeline, UsageScale};

/// The timelines of the variants, with their names.
pub(super) type NamedTimelines<'a> = [(String, &'a Timeline)];

fn figure(title: &str, caption: &str, unit: &'static str, charts: Vec<Chart>) -> ChartFigure {
    ChartFigure {
        title: title.into(),
        caption: caption.into(),
        unit,
        is_stacked: true,
        is_by_region: false,
        has_lead: false,
        charts,
    }
}

fn charts(timelines: &NamedTimelines<'_>, series: fn(&Timeline) -> &TimeSeries) -> Vec<Chart> {
    let chart = |(name, timeline): &(String, &Timeline)| Chart {
        title: name.clone(),
        limit: None,
        faults: timeline.faults.clone(),
        series: series(timeline).clone(),
    };
    timelines.iter().map(chart).collect()
}

/// What the busiest caller of a limit got; `None` if no variant has the limit.
pub(super) fn usage(
    title: &str,
    limit: &str,
    timelines: &NamedTimelines<'_>,
) -> Option<ChartFigure> {
    let of_limit = timelines.iter().filter_map(|(name, timeline)| {
        Some((name, timeline, timeline.limits.iter().find(|usage| usage.limit == limit)?))
    });
    let caption = match of_limit.clone().next()?.2.scale {
        UsageScale::PerWindow => {
            "Units admitted in a window, by region. What lies above the line exceeds the limit."
        }
        UsageScale::PerSecond => {
            "Units admitted in a second, by region. The line is the limit's rate; a burst may be above it."
        }
        UsageScale::RunningTotal => {
            "Units admitted so far in the window, by region. The line is what the limit had left, and what lies above it exceeds the limit."
        }
    };
    let charts = of_limit.map(|(name, timeline, usage)| Chart {
        title: name.clone(),
        limit: Some(usage.allowed),
        faults: timeline.faults.clone(),
        series: usage.series.clone(),
    });
    Some(ChartFigure { is_by_region: true, ..figure(title, caption, "", charts.collect()) })
}

/// Admitted requests by group; `None` if there is only one.
pub(super) fn groups(timelines: &NamedTimelines<'_>) -> Option<ChartFigure> {
    let charts = charts(timelines, |timeline| &timeline.admitted);
    let has_several = charts.iter().any(|chart| chart.series.names.len() > 1);
    has_several.then(|| figure("Admitted by group", "Requests in a second.", "", charts))
}

/// Refusals of honest customers; `None` if there were none.
pub(super) fn refusals(timelines: &NamedTimelines<'_>) -> Option<ChartFigure> {
    let charts = charts(timelines, |timeline| &timeline.honest_refused_pct);
    let caption = "The part of their requests that was refused although one central limiter would have admitted it.";
    has_values(&charts)
        .then(|| figure("Customers within their limit, refused", caption, "%", charts))
}

/// The age of counts; `None` if no limit is global.
pub(super) fn staleness(timelines: &NamedTimelines<'_>) -> Option<ChartFigure> {
    let charts = charts(timelines, |timeline| &timeline.staleness_s);
    let caption = "The age of the oldest counts of another region by which each region decided.";
    has_values(&charts).then(|| ChartFigure {
        is_stacked: false,
        is_by_region: true,
        ..figure("Staleness", caption, "s", charts)
    })
}

fn has_values(charts: &[Chart]) -> bool {
    charts.iter().flat_map(|chart| &chart.series.values).flatten().any(|value| *value > 0.0)
}

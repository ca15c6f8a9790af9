//! SVG charts of cumulative usage.

use super::{
    Block, Section, Tone,
    html::{concat, escape},
};
use crate::{
    report::{LimitReport, RunReport},
    timeline::{LimitUsage, STEPS, Timeline},
};

/// The number of region colors in the style sheet.
const COLORS: usize = 6;
const CAPTION: &str = "Cumulative units admitted after the warm-up to each limit's busiest caller. \
    The line is an ideal central limiter. Faults are shaded.";

/// Charts each limit of `first` in the labeled runs that `runs_of` selects for it.
pub(super) fn section<'a>(
    first: &RunReport,
    runs_of: impl Fn(&LimitReport) -> Vec<(String, &'a RunReport)>,
) -> Section {
    let mut blocks = Vec::new();
    if first.timeline.is_some() {
        let legend = concat(first.order.iter().enumerate(), |(region, name)| {
            format!("<span><i class='region-{}'></i>{}</span>", region % COLORS, escape(name))
        });
        blocks.push(Block::Text(Tone::Muted, CAPTION.into()));
        blocks.push(Block::Html(format!("<p class='legend'>{legend}</p>\n")));
        blocks.extend(first.limits.iter().filter_map(|limit| charts(&limit.name, &runs_of(limit))));
    }
    Section::html_only("Charts", blocks)
}

fn charts(limit: &str, runs: &[(String, &RunReport)]) -> Option<Block> {
    let figures = runs.iter().filter_map(|(label, report)| {
        let timeline = report.timeline.as_ref()?;
        let usage = timeline.limits.iter().find(|usage| usage.limit == limit)?;
        Some(figure(label, timeline, usage))
    });
    let figures: String = figures.collect();
    let markup = format!("<h2>{}</h2><div class='charts'>\n{figures}</div>\n", escape(limit));
    (!figures.is_empty()).then_some(Block::Html(markup))
}

/// Draws on a square of 100 units, which the style sheet stretches. Labels are HTML, so they keep their size.
fn figure(label: &str, timeline: &Timeline, usage: &LimitUsage) -> String {
    let stacked = |regions: usize| -> Vec<f64> {
        (0..STEPS).map(|step| usage.regions[..regions].iter().map(|row| row[step]).sum()).collect()
    };
    let total = stacked(usage.regions.len());
    let peak = total.iter().chain(&usage.central).copied().fold(1.0, f64::max);

    // The tallest area is drawn first, and the others cover its lower part.
    let areas = concat((0..usage.regions.len()).rev(), |region| {
        let outline = path(&stacked(region + 1), peak);
        format!("<path class='region-{}' d='{outline}V100z'/>", region % COLORS)
    });
    let faults = concat(&timeline.faults, |fault| {
        let x = 100.0 * (fault.start_s - timeline.start_s) / timeline.duration_s;
        let width = (100.0 * (fault.end_s - fault.start_s) / timeline.duration_s).max(1.0);
        let title = escape(&fault.what);
        format!("<rect x='{x:.1}' width='{width:.1}' height='100'><title>{title}</title></rect>")
    });
    format!(
        "<figure><figcaption>{label}<small>{admitted:.0} admitted, {ideal:.0} ideal</small></figcaption>\
         <svg viewBox='0 0 100 100' preserveAspectRatio='none'>{areas}{faults}<path class='central' d='{line}'/></svg>\
         <small class='axis'><span>{start:.0} s</span><span>{end:.0} s</span></small><small>{caller}</small></figure>\n",
        label = escape(label),
        admitted = total[STEPS - 1],
        ideal = usage.central[STEPS - 1],
        line = path(&usage.central, peak),
        start = timeline.start_s,
        end = timeline.start_s + timeline.duration_s,
        caller = escape(&usage.caller),
    )
}

fn path(values: &[f64], peak: f64) -> String {
    let points = concat(values.iter().enumerate(), |(step, value)| {
        let x = 100.0 * (step + 1) as f64 / STEPS as f64;
        format!("L{x:.1} {:.1}", 100.0 - 95.0 * value / peak)
    });
    format!("M0 100{points}")
}

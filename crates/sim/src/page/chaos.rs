//! The report of `chaos`: the worst result of each limit over all faults and seeds.

use super::{
    Block, Cell, Page, Section, Tone, run,
    verdict::{self, Measure, distinct, percent},
};
use crate::{
    chaos::{Case, ChaosReport, Fault},
    report::LimitReport,
};

/// One limit's result in one run.
type Sample<'a> = (&'a Case, &'a LimitReport);

impl Page {
    /// Builds the report of a chaos test, which `command` reproduces.
    pub fn of_chaos(chaos: &ChaosReport, command: &str) -> Self {
        let configured = chaos.cases.iter().filter(|case| case.configured);
        let reports: Vec<_> = configured.map(|case| &case.report).collect();
        let (headline, tone) = verdict::headline(&reports);

        let mut summary = vec![trade_offs(chaos), scope(chaos)];
        summary.extend(chaos.abuser_cap.clone().map(|cap| Block::Text(Tone::Plain, cap)));
        summary.extend([limits(chaos, None), verdict::definitions()]);
        summary.extend(verdict::warnings(&reports));

        let details = details(chaos);
        Self {
            title: chaos.name.clone(),
            headline,
            tone,
            summary,
            charts: Vec::new(),
            details,
            explained_run: chaos.case_to_explain().map(label),
            command: command.into(),
        }
    }
}

fn trade_offs(chaos: &ChaosReport) -> Block {
    let lines = chaos.cases.chunk_by(|a, b| a.variant == b.variant).map(|cases| {
        let reports: Vec<_> = cases.iter().map(|case| &case.report).collect();
        format!("At worst, `{}` has {}.", cases[0].variant, verdict::trade_off(&reports))
    });
    Block::Text(Tone::Strong, lines.collect::<Vec<_>>().join("\n"))
}

fn scope(chaos: &ChaosReport) -> Block {
    let thresholds = [
        ("over-admission", chaos.expect.over_admission),
        ("wrongful denials", chaos.expect.wrongful_denials),
    ];
    let thresholds =
        thresholds.iter().filter_map(|(name, max)| Some(format!("{}% {name}", (*max)?)));
    let expected = match thresholds.collect::<Vec<_>>().join(" and ").as_str() {
        "" => {
            "Set thresholds with `--expect over_admission=5% --expect wrongful_denials=1%`.".into()
        }
        thresholds => format!("Expected: at most {thresholds}."),
    };
    let runs = match chaos.cases.len() / chaos.variants().len() {
        1 => "one run".into(),
        runs => format!("the worst of {runs} runs"),
    };
    let regions = chaos.regions.join(", ");
    Block::Text(Tone::Plain, format!("Each row is {runs} in {regions}.\n{expected}"))
}

fn label(case: &Case) -> String {
    format!("{}, {}", case.variant, case.fault)
}

fn details(chaos: &ChaosReport) -> Vec<Section> {
    let first_seed = chaos.cases.iter().filter(|case| case.report.seed == chaos.seeds[0]);
    let baselines = first_seed.filter(|case| case.fault == chaos.cases[0].fault);
    let cost = verdict::cost(baselines.map(|case| (label(case), &case.report)));

    let mut sections: Vec<_> = failures(chaos).into_iter().collect();
    sections.extend([
        Section::html_only("Results by fault", by_fault(chaos)),
        Section::new("Cost per check", cost),
        Section::html_only("Traffic", vec![run::groups(&chaos.cases[0].report)]),
    ]);
    sections
}

/// Shows the first failing seed of each variant and fault, and the first that violated an invariant.
fn failures(chaos: &ChaosReport) -> Option<Section> {
    // A violation is a bug in Tidegate, so it is reported for alternatives too.
    let violations =
        chaos.cases.iter().filter(|case| !case.configured && case.report.violations() > 0);
    let mut failed: Vec<_> = chaos.failures().chain(violations).collect();
    let title = format!(
        "Failed runs: {}, starting with seed {}",
        failed.len(),
        failed.first()?.report.seed
    );
    failed.sort_by_key(|case| case.report.violations() == 0);
    failed.dedup_by_key(|case| (&case.variant, case.fault, case.report.violations() == 0));

    let blocks = failed.into_iter().flat_map(|case| {
        let Case { variant, fault, report, command, .. } = case;
        let reasons: Vec<_> = verdict::failures(report).collect();
        let text =
            format!("Seed {} ({variant}, {fault}):\n- {}", report.seed, reasons.join("\n- "));
        [Block::Text(Tone::Bad, text), Block::Command(command.clone())]
    });
    Some(Section::new(&title, blocks.collect()))
}

fn by_fault(chaos: &ChaosReport) -> Vec<Block> {
    let faults = distinct(chaos.cases.iter().map(|case| case.fault));
    let blocks = faults.into_iter().flat_map(|fault| {
        let cases = chaos.cases.iter().filter(|case| case.fault == fault && fault != Fault::None);
        let seeds =
            distinct(cases.map(|case| format!("Seed {}: {}.", case.report.seed, case.description)));
        [
            Block::Text(Tone::Strong, fault.to_string()),
            limits(chaos, Some(fault)),
            Block::Text(Tone::Muted, seeds.join(" ")),
        ]
    });
    blocks.collect()
}

/// Builds a row for each limit and variant, from the runs with one fault or from all runs.
fn limits(chaos: &ChaosReport, fault: Option<Fault>) -> Block {
    let cases = chaos.cases.iter().filter(|case| fault.is_none_or(|fault| case.fault == fault));
    let samples = cases.flat_map(|case| case.report.limits.iter().map(move |limit| (case, limit)));

    let mut rows = Vec::new();
    for name in distinct(samples.clone().map(|(_, limit)| &limit.name)) {
        let samples: Vec<_> = samples.clone().filter(|(_, limit)| limit.name == *name).collect();
        let mut label = name.clone();
        for variant in samples.chunk_by(|a, b| a.0.variant == b.0.variant) {
            if is_relevant(variant[0].0, samples[0].1) || is_in_summary(chaos, variant) {
                rows.push(row(std::mem::take(&mut label), variant));
            }
        }
    }
    Block::table(verdict::COLUMNS, rows)
}

/// An alternative is relevant to the limits whose consistency it changes.
fn is_relevant(case: &Case, configured: &LimitReport) -> bool {
    let mut limits = case.report.limits.iter().filter(|limit| limit.name == configured.name);
    case.configured || limits.any(|limit| limit.consistency != configured.consistency)
}

/// Whether one of these samples of a variant is the error that the summary quotes for it. An alternative can also
/// change the results of the limits that it leaves alone.
fn is_in_summary(chaos: &ChaosReport, samples: &[Sample<'_>]) -> bool {
    let cases = chaos.cases.iter().filter(|case| case.variant == samples[0].0.variant);
    let limits = cases.flat_map(|case| &case.report.limits);
    [Measure::OverAdmission, Measure::WrongfulDenials].into_iter().any(|measure| {
        let worst = limits.clone().filter_map(|limit| measure.of(limit)).fold(0.0, f64::max);
        worst > 0.0 && samples.iter().any(|(_, limit)| measure.of(limit) >= Some(worst))
    })
}

fn row(label: String, samples: &[Sample<'_>]) -> [Cell; 4] {
    let (case, limit) = samples[0];
    let text = verdict::consistency(limit);
    let consistency = if !case.configured {
        let which = if case.variant == text { String::new() } else { format!("{} ", case.variant) };
        Cell { text, note: format!("{which}alternative"), tone: Tone::Muted }
    } else if case.variant == text {
        text.into()
    } else {
        Cell { text, note: case.variant.clone(), tone: Tone::Plain }
    };
    [
        label.into(),
        consistency,
        worst(samples, Measure::OverAdmission, case.report.expect.over_admission),
        worst(samples, Measure::WrongfulDenials, case.report.expect.wrongful_denials),
    ]
}

/// Shows the worst sample and, if a fault made it worse, the result without faults.
fn worst(samples: &[Sample<'_>], measure: Measure, threshold: Option<f64>) -> Cell {
    // A run that measured nothing is worse than any that did.
    let value = |sample: &Sample<'_>| measure.of(sample.1).unwrap_or(f64::INFINITY);
    let worst = samples.iter().fold(&samples[0], |a, b| if value(b) > value(a) { b } else { a });
    let baseline = samples.iter().filter(|(case, _)| case.fault == Fault::None).map(value);
    let (case, limit) = worst;

    let mut cell = measure.cell(limit);
    if let Some(baseline) = baseline.reduce(f64::max).filter(|_| value(worst) > 0.0) {
        cell.note = match case.fault {
            Fault::None if samples.iter().all(|(case, _)| case.fault == Fault::None) => {
                String::new()
            }
            Fault::None if baseline.is_infinite() => String::new(),
            Fault::None => "even without faults".into(),
            fault => format!("{fault}; {} without faults", percent(baseline)),
        };
    }
    if measure.of(limit).zip(threshold).is_some_and(|(value, max)| value > max) {
        cell.text.insert_str(0, "✗ ");
        cell.tone = Tone::Bad;
    }
    if !case.configured {
        cell.tone = Tone::Muted;
    }
    cell
}

//! Variants of one scenario on the same arrivals, side by side.

use std::{
    fmt,
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use serde::Serialize;

use crate::{
    ledger::TooManyWindowsError,
    report::RunReport,
    run_with_progress,
    scenario::{Variant, Variants},
    table::{percent, table},
};

/// The result of one variant.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct VariantReport {
    /// Its name.
    pub variant: String,
    /// Its run.
    #[serde(flatten)]
    pub report: RunReport,
}

/// The results of all variants.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct VariantComparison {
    /// Of the scenario.
    pub name: String,
    /// The seed of all randomness.
    pub seed: u64,
    /// In the order of the file.
    pub variants: Vec<VariantReport>,
}

/// Runs every variant with the same seed: the same requests come at the same instants. `threads` variants run at a
/// time. `progress` receives how much of all is done, in percent.
pub fn compare(
    variants: &Variants,
    seed: u64,
    threads: usize,
    progress: impl Fn(usize) + Sync,
) -> Result<VariantComparison, TooManyWindowsError> {
    let results: Vec<_> = variants.all.iter().map(|_| OnceLock::new()).collect();
    let (next, steps) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let step = || {
        let steps = steps.fetch_add(1, Ordering::Relaxed) + 1;
        if steps % results.len() == 0 {
            progress(steps / results.len());
        }
    };
    let take = || variants.all.iter().zip(&results).nth(next.fetch_add(1, Ordering::Relaxed));
    thread::scope(|scope| {
        for _ in 0..threads.clamp(1, results.len()) {
            scope.spawn(|| {
                while let Some((Variant { name, scenario }, result)) = take() {
                    let report = run_with_progress(scenario, seed, step);
                    result.get_or_init(|| {
                        Ok(VariantReport { variant: name.clone(), report: report? })
                    });
                }
            });
        }
    });
    let all = results.into_iter().filter_map(OnceLock::into_inner).collect::<Result<_, _>>()?;
    Ok(VariantComparison { name: variants.name.clone(), seed, variants: all })
}

impl VariantComparison {
    /// Whether no checker of any variant found a violation.
    pub fn holds(&self) -> bool {
        self.variants.iter().all(|compared| compared.report.holds())
    }

    /// One line of JSON.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("numbers and names can always be written as JSON")
    }
}

impl fmt::Display for VariantComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# {}\n\nSeed {}, the same requests for all.\n", self.name, self.seed)?;
        let rows = self.variants.iter().map(|VariantReport { variant, report }| {
            let violations: u64 = report.checkers.iter().map(|c| c.violations).sum();
            vec![
                variant.clone(),
                report.offered.to_string(),
                report.admitted.to_string(),
                percent(report.over.mean_pct),
                percent(report.over.worst_pct),
                percent(report.under.mean_pct),
                percent(report.under.worst_pct),
                format!("{:.1}", report.fairness_points),
                percent(report.needless.mean_pct),
                format!("{:.2}", report.bytes_per_admitted),
                violations.to_string(),
            ]
        });
        let head = [
            "variant",
            "offered",
            "admitted",
            "over, mean",
            "over, worst",
            "under, mean",
            "under, worst",
            "fairness, points",
            "needless",
            "bytes/admitted",
            "violations",
        ];
        table(f, &head, &rows.collect::<Vec<_>>())?;
        for VariantReport { variant, report } in &self.variants {
            for checker in report.checkers.iter().filter(|checker| checker.violations > 0) {
                writeln!(f, "\n{variant}, {}:", checker.name)?;
                checker.told.iter().try_for_each(|told| writeln!(f, "- {told}"))?;
            }
        }
        Ok(())
    }
}

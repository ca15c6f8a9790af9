//! Variants of one scenario on the same arrivals, side by side.

use std::fmt;

use serde::Serialize;

use crate::{
    ledger::TooManyWindowsError,
    parallel::run_all,
    report::RunReport,
    scenario::Variants,
    table::{percent, percent_if_any, table},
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
    let scenarios: Vec<_> = variants.all.iter().map(|variant| &variant.scenario).collect();
    let reports = run_all(&scenarios, seed, threads, progress)?;
    let named = variants.all.iter().zip(reports);
    let all = named
        .map(|(variant, report)| VariantReport { variant: variant.name.clone(), report })
        .collect();
    Ok(VariantComparison { name: variants.name.clone(), seed, variants: all })
}

impl VariantComparison {
    /// Whether every variant has no violation, and meets its expectations.
    pub fn holds(&self) -> bool {
        self.variants.iter().all(|compared| compared.report.holds())
    }
}

impl fmt::Display for VariantComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# {}\n\nSeed {}, the same requests for all.\n", self.name, self.seed)?;
        let rows = self.variants.iter().map(|VariantReport { variant, report }| {
            vec![
                variant.clone(),
                report.offered.to_string(),
                report.admitted.to_string(),
                percent(report.over.mean_pct),
                percent(report.over.worst_pct),
                percent(report.under.mean_pct),
                percent(report.under.worst_pct),
                format!("{:.1}", report.fairness_points),
                percent_if_any(report.honest_refused_pct),
                format!("{:.2}", report.bytes_per_admitted),
                report.violations().to_string(),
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
            "honest refused",
            "bytes/admitted",
            "violations",
        ];
        table(f, &head, rows)?;
        for VariantReport { variant, report } in &self.variants {
            for checker in report.failed_checkers() {
                writeln!(f, "\n{variant}, {}:", checker.name)?;
                checker.messages.iter().try_for_each(|message| writeln!(f, "- {message}"))?;
            }
            report.missed.iter().try_for_each(|missed| writeln!(f, "\n- {variant}: {missed}"))?;
        }
        Ok(())
    }
}

//! Per-run measurements and their per-cell aggregates.

use tidegate_sim::{
    ledger::WindowDeviation, report::CheckerReport, scenario::Scenario, simulation::Simulation,
};

/// A metric that a target can constrain.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Measure {
    /// Over-admission, mean of all windows.
    OverMean,
    /// Over-admission of the worst window.
    OverWorst,
    /// Over-admission of each run's first window.
    OverFirst,
    /// Under-admission, mean of all windows.
    UnderMean,
    /// Under-admission of the worst window.
    UnderWorst,
    /// From the end of the last fault until all nodes have exchanged counts.
    HealMs,
    /// The first full window after the last fault with no more over- and under-admission than this.
    HealWindow {
        /// Over, in percent.
        over: f64,
        /// Under, in percent.
        under: f64,
    },
    /// UDP payload between regions for each admitted request.
    BytesPerAdmitted,
    /// The difference between regions in the share of requests that they admitted.
    Fairness,
    /// Violations found by these checkers; empty: by all.
    Violations(Vec<String>),
}

impl Measure {
    /// Returns the name used in reports.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::OverMean => "over, mean".into(),
            Self::OverWorst => "over, worst window".into(),
            Self::OverFirst => "over, first window".into(),
            Self::UnderMean => "under, mean".into(),
            Self::UnderWorst => "under, worst window".into(),
            Self::HealMs => "counts exchanged".into(),
            Self::HealWindow { over, under } => {
                format!("window with over ≤ {over} %, under ≤ {under} %")
            }
            Self::BytesPerAdmitted => "bytes per admitted".into(),
            Self::Fairness => "fairness".into(),
            Self::Violations(_) => "violations".into(),
        }
    }

    /// Formats a value of this metric.
    pub(crate) fn show(&self, value: f64) -> String {
        if value.is_infinite() {
            return "never".into();
        }
        match self {
            Self::OverMean | Self::OverWorst | Self::OverFirst => format!("{value:.2} %"),
            Self::UnderMean | Self::UnderWorst => format!("{value:.2} %"),
            Self::HealMs => format!("{value:.0} ms"),
            Self::HealWindow { .. } => format!("no. {value:.0}"),
            Self::BytesPerAdmitted => format!("{value:.2} B"),
            Self::Fairness => format!("{value:.1} points"),
            Self::Violations(_) => format!("{value:.0}"),
        }
    }

    /// Aggregates a cell's runs. Mean metrics are averaged, and the others take the worst case.
    pub(crate) fn aggregate(&self, samples: &[RunSample]) -> f64 {
        let windows = || samples.iter().flat_map(|sample| &sample.windows);
        let mean = |values: &mut dyn Iterator<Item = f64>| {
            let (sum, count) = values.fold((0.0, 0.0), |(sum, n), value| (sum + value, n + 1.0));
            if count > 0.0 { sum / count } else { 0.0 }
        };
        let worst = |values: &mut dyn Iterator<Item = f64>| values.fold(0.0, f64::max);
        match self {
            Self::OverMean => mean(&mut windows().map(|window| window.mean_over_pct)),
            Self::OverWorst => worst(&mut windows().map(|window| window.over_pct)),
            Self::OverFirst => {
                let first = samples.iter().filter_map(|sample| sample.windows.first());
                worst(&mut first.map(|window| window.over_pct))
            }
            Self::UnderMean => mean(&mut windows().map(|window| window.mean_under_pct)),
            Self::UnderWorst => worst(&mut windows().map(|window| window.under_pct)),
            Self::HealMs => {
                worst(&mut samples.iter().map(|sample| sample.heal_ms.unwrap_or(f64::INFINITY)))
            }
            Self::HealWindow { over, under } => worst(&mut samples.iter().map(|sample| {
                let good = |w: &&WindowDeviation| w.over_pct <= *over && w.under_pct <= *under;
                let after = sample.windows_after_heal().enumerate();
                let first = after.filter(|(_, window)| good(window)).map(|(n, _)| n + 1).next();
                first.map_or(f64::INFINITY, |n| n as f64)
            })),
            Self::BytesPerAdmitted => mean(&mut samples.iter().map(|s| s.bytes_per_admitted)),
            Self::Fairness => mean(&mut samples.iter().map(|s| s.fairness_points)),
            Self::Violations(checkers) => {
                let found = samples.iter().flat_map(|sample| &sample.violations);
                let wanted = found.filter(|CheckerReport { name, .. }| {
                    // A run that ended in a panic counts as a violation of every property.
                    checkers.is_empty() || *name == PANIC || checkers.iter().any(|c| c == name)
                });
                wanted.map(|checker| checker.violations).sum::<u64>() as f64
            }
        }
    }
}

/// The checker name under which panics are reported.
pub(crate) const PANIC: &str = "panic";

/// The measurements of one run.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct RunSample {
    /// The seed.
    pub(crate) seed: u64,
    /// The measured windows of each enforced limit, in chronological order.
    pub(crate) windows: Vec<WindowDeviation>,
    /// When the last fault ended, in µs of true cluster time.
    pub(crate) healed: Option<u64>,
    /// From then until all nodes had exchanged counts.
    pub(crate) heal_ms: Option<f64>,
    /// UDP payload between regions.
    pub(crate) bytes_per_admitted: f64,
    /// Percentage points.
    pub(crate) fairness_points: f64,
    /// The checkers that found violations.
    pub(crate) violations: Vec<CheckerReport>,
}

impl RunSample {
    /// Runs a scenario that was validated.
    pub(crate) fn run(scenario: &Scenario, seed: u64) -> Result<Self, String> {
        let mut world = Simulation::new(scenario, seed).map_err(|error| error.to_string())?;
        let report = world.run();
        let healed = scenario.faults.healed(&scenario.topology);
        Ok(Self {
            seed,
            windows: world.windows(),
            healed: healed.map(|at| scenario.schedule.cluster_time(at).0),
            heal_ms: world.heal_time().map(|span| span.0 as f64 / 1e3),
            bytes_per_admitted: report.bytes_per_admitted,
            fairness_points: report.fairness_points,
            violations: report.failed_checkers().cloned().collect(),
        })
    }

    /// A run that ended in a panic, or never began.
    pub(crate) fn broken(seed: u64, reason: String) -> Self {
        let violations = vec![CheckerReport { name: PANIC, violations: 1, messages: vec![reason] }];
        Self { seed, violations, ..Self::default() }
    }

    /// The windows that begin after the last fault has ended.
    fn windows_after_heal(&self) -> impl Iterator<Item = &WindowDeviation> {
        let healed = self.healed.unwrap_or(0);
        self.windows.iter().filter(move |window| window.begins.0 >= healed)
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::time::ClusterTime;

    use super::*;

    fn sample(windows: &[(f64, f64)]) -> RunSample {
        let window = |(n, (over_pct, under_pct)): (usize, &(f64, f64))| WindowDeviation {
            begins: ClusterTime(n as u64),
            over_pct: *over_pct,
            under_pct: *under_pct,
            mean_over_pct: *over_pct,
            mean_under_pct: *under_pct,
        };
        let windows = windows.iter().enumerate().map(window).collect();
        RunSample { windows, fairness_points: 2.0, ..RunSample::default() }
    }

    #[test]
    fn aggregates_mean_and_worst_across_seeds() {
        let samples = [sample(&[(1.0, 0.0), (3.0, 8.0)]), sample(&[(4.0, 0.0), (0.0, 0.0)])];
        let of = |measure: Measure| measure.aggregate(&samples);
        assert_eq!((of(Measure::OverMean), of(Measure::OverWorst)), (2.0, 4.0));
        assert_eq!((of(Measure::UnderMean), of(Measure::UnderWorst)), (2.0, 8.0));
        assert_eq!(of(Measure::OverFirst), 4.0);
        assert_eq!(of(Measure::Fairness), 2.0);
    }

    #[test]
    fn heal_window_counts_from_end_of_fault() {
        let mut healed = sample(&[(0.0, 0.0), (9.0, 0.0), (0.5, 5.0), (0.5, 1.0)]);
        healed.healed = Some(1);
        let measure = Measure::HealWindow { over: 1.0, under: 2.0 };
        assert_eq!(measure.aggregate(&[healed.clone()]), 3.0);
        healed.windows.pop();
        assert_eq!(measure.aggregate(&[healed]), f64::INFINITY);
        assert_eq!(Measure::HealMs.aggregate(&[sample(&[])]), f64::INFINITY, "never");
    }

    #[test]
    fn counts_panics_and_selected_checkers() {
        let mut bad = sample(&[]);
        for (name, count) in [("gate", 2), ("convergence", 3)] {
            bad.violations.push(CheckerReport { name, violations: count, messages: Vec::new() });
        }
        let of = |names: &[&str], sample: &RunSample| {
            let names = names.iter().map(|name| (*name).to_owned()).collect();
            Measure::Violations(names).aggregate(std::slice::from_ref(sample))
        };
        assert_eq!((of(&[], &bad), of(&["gate"], &bad), of(&["liveness"], &bad)), (5.0, 2.0, 0.0));
        let broken = RunSample::broken(7, "it stopped".into());
        assert_eq!(of(&["gate"], &broken), 1.0);
    }
}

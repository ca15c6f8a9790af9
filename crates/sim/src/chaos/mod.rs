//! Chaos tests: the same traffic without faults, and through a partition, a crash and the loss of a store.
//!
//! A [`ChaosTest`] runs every combination of its variants, faults and seeds. Each run is one [`Case`] of the
//! [`ChaosReport`].

use std::{collections::BTreeMap, ops::Range};

use serde::Serialize;

pub use faults::Fault;
pub(crate) use input::{has_choice, with_consistency};

use crate::{
    console::quoted,
    ledger::TooManyWindowsError,
    parallel::{catch_panic, for_each},
    report::{MissedExpectation, RunReport},
    scenario::{Expectations, Scenario, Variant},
};

mod faults;
mod input;
pub mod traffic;

/// A reason why a chaos test has no result.
#[derive(Debug, thiserror::Error)]
pub enum ChaosError {
    /// The scenario leaves no time to recover from a fault.
    #[error(
        "the scenario is too short to inject a fault and recover from it; run it for 30 s or more, or pass `--fault none`"
    )]
    TooShort,
    /// The selected fault or variant is not part of the test.
    #[error("{option} does not apply to this input; choose from: {}", available.join(", "))]
    Unavailable {
        /// The command-line option, with its value.
        option: String,
        /// The values that it accepts.
        available: Vec<String>,
    },
    /// A run is too large to measure.
    #[error(transparent)]
    TooManyWindows(#[from] TooManyWindowsError),
    /// A run panicked, which is a bug in Tidegate.
    #[error("a run {message}\nPlease report this bug. To reproduce it: {command}")]
    Panic {
        /// The panic message.
        message: String,
        /// The command that repeats the run.
        command: String,
    },
}

/// The runs to perform.
#[derive(Debug, Clone)]
pub struct ChaosTest {
    name: String,
    /// At least one. The configured variants come first.
    pub variants: Vec<Variant>,
    /// Defaults to one seed per region, so that every region fails once.
    pub seeds: Range<u64>,
    /// Restricts the test to one fault.
    fault: Option<Fault>,
    abuser_cap: Option<String>,
}

/// The result of one run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Case {
    /// The name of its variant.
    pub variant: String,
    /// Whether it counts toward the verdict. Other cases are only shown for comparison.
    pub configured: bool,
    /// The kind of fault.
    pub fault: Fault,
    /// Where and when the fault occurred.
    pub description: String,
    /// The shell command that repeats this run alone and explains it.
    pub command: String,
    /// The measurements, including the seed.
    pub report: RunReport,
}

/// The results of a chaos test.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ChaosReport {
    /// The name of the scenario.
    pub name: String,
    /// The names of the regions.
    pub regions: Vec<String>,
    /// The seeds that each variant and fault ran with.
    pub seeds: Vec<u64>,
    /// The expectations of the first variant.
    pub expect: Expectations,
    /// A sentence that states how fast derived abusers send. `None` for a scenario file.
    pub abuser_cap: Option<String>,
    /// Ordered by variant, fault and seed.
    pub cases: Vec<Case>,
}

impl ChaosTest {
    /// Restricts the test to one variant, which then decides the verdict. Fails if no variant has this name.
    pub fn select_variant(&mut self, name: &str) -> Result<(), ChaosError> {
        self.variants = vec![Variant { configured: true, ..self.variant(name)?.clone() }];
        Ok(())
    }

    /// Restricts the test to one fault. Fails unless it applies to every variant.
    pub fn select_fault(&mut self, fault: Fault) -> Result<(), ChaosError> {
        for variant in &self.variants {
            let applicable = Fault::applicable(&variant.scenario);
            if !applicable.contains(&fault) {
                return Err(ChaosError::Unavailable {
                    option: format!("--fault {}", fault.argument()),
                    available: applicable.iter().map(|fault| fault.argument()).collect(),
                });
            }
        }

        self.fault = Some(fault);
        Ok(())
    }

    /// Performs all runs, `threads` at a time.
    ///
    /// `command` is the command line that loads this test and sets its expectations. `progress` receives the number of
    /// finished runs and their total.
    pub fn run(
        &self,
        command: &str,
        threads: usize,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<ChaosReport, ChaosError> {
        let mut runs = Vec::new();
        for variant in &self.variants {
            let faults = Fault::applicable(&variant.scenario).iter();
            for &fault in faults.filter(|fault| self.fault.is_none_or(|only| only == **fault)) {
                runs.extend(self.seeds.clone().map(|seed| (variant, fault, seed)));
            }
        }

        let total = runs.len() as u64;
        let mut cases = BTreeMap::new();
        let run_one = |index| {
            let (variant, fault, seed) = runs[index as usize];
            self.run_case(variant, fault, seed, command)
        };
        for_each(0..total, threads, run_one, |index, case| {
            cases.insert(index, case);
            progress(cases.len() as u64, total);
        });

        let first = &self.variants[0].scenario;
        Ok(ChaosReport {
            name: self.name.clone(),
            regions: first.topology.regions.iter().map(|region| region.name.to_string()).collect(),
            seeds: self.seeds.clone().collect(),
            expect: first.expect,
            abuser_cap: self.abuser_cap.clone(),
            cases: cases.into_values().collect::<Result<_, _>>()?,
        })
    }

    /// Rebuilds the scenario that a case ran, including its fault. Fails if the case belongs to another test.
    pub fn scenario_of(&self, case: &Case) -> Result<Scenario, ChaosError> {
        let mut scenario = self.variant(&case.variant)?.scenario.clone();
        case.fault.inject(&mut scenario, case.report.seed)?;
        Ok(scenario)
    }

    fn variant(&self, name: &str) -> Result<&Variant, ChaosError> {
        let found = self.variants.iter().find(|variant| variant.name == name);
        found.ok_or_else(|| ChaosError::Unavailable {
            option: format!("--variant {}", quoted(name)),
            available: self.variants.iter().map(|variant| quoted(&variant.name)).collect(),
        })
    }

    fn run_case(
        &self,
        variant: &Variant,
        fault: Fault,
        seed: u64,
        command: &str,
    ) -> Result<Case, ChaosError> {
        let mut scenario = variant.scenario.clone();
        let description = fault.inject(&mut scenario, seed)?;

        let command = format!(
            "{command} --variant {} --fault {} --seed {seed} --explain",
            quoted(&variant.name),
            fault.argument()
        );
        let mut report = catch_panic(|| crate::run(&scenario, seed)).map_err(|panic| {
            ChaosError::Panic { message: panic.to_string(), command: command.clone() }
        })??;
        fail_unreached_quotas(&mut report);

        Ok(Case {
            variant: variant.name.clone(),
            configured: variant.configured,
            fault,
            description,
            command,
            report,
        })
    }
}

/// Traffic that stays below a quota proves nothing about over-admission, unless another limit holds it there.
fn fail_unreached_quotas(report: &mut RunReport) {
    if report.expect.over_admission.is_none() {
        return;
    }
    // A limit that was never charged has already failed.
    let untested = report
        .limits
        .iter()
        .filter(|limit| limit.charged > 0 && !limit.reached_quota && !limit.hidden);
    report.missed.extend(untested.map(|limit| MissedExpectation {
        key: "over_admission",
        message: format!(
            "`over_admission` cannot be measured for {}: no caller reached the quota. \
             Test a smaller quota, or use a scenario file with heavier traffic.",
            limit.name
        ),
    }));
}

impl ChaosReport {
    /// Whether every configured run met its expectations without a checker violation.
    pub fn holds(&self) -> bool {
        self.failures().next().is_none()
    }

    /// The configured runs that missed an expectation or had a checker violation.
    pub fn failures(&self) -> impl Iterator<Item = &Case> {
        self.cases.iter().filter(|case| case.configured && !case.report.holds())
    }

    /// The names of the variants, in order.
    pub fn variants(&self) -> Vec<&str> {
        let mut names: Vec<_> = self.cases.iter().map(|case| case.variant.as_str()).collect();
        names.dedup();
        names
    }

    /// The run to explain: the first failure, or else the configured run with the largest error in either direction.
    pub fn case_to_explain(&self) -> Option<&Case> {
        let error = |case: &Case| {
            let limits = case.report.limits.iter();
            let errors =
                limits.flat_map(|limit| [limit.over_admission_pct, limit.wrongful_denials_pct]);
            errors.flatten().fold(0.0, f64::max)
        };
        let configured = self.cases.iter().filter(|case| case.configured);
        self.failures().next().or_else(|| configured.max_by(|a, b| error(a).total_cmp(&error(b))))
    }
}

//! The results table, as text and JSON.

use std::fmt;

use serde::Serialize;
use tidegate_sim::table::table;

/// Whether one requirement is met.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "verdict", rename_all = "lowercase")]
pub(crate) enum TargetVerdict {
    /// The requirement is met.
    Met,
    /// The requirement is missed.
    Missed,
    /// The measure has no target.
    Reported,
    /// The mode is unsupported, so nothing was measured.
    Rejected {
        /// The policy loader's error.
        reason: String,
    },
}

/// One requirement on one grid.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct TargetLine {
    /// The target's ID.
    pub(crate) id: String,
    /// The description of the target and this grid.
    pub(crate) what: String,
    /// The mode of its limits.
    pub(crate) mode: String,
    /// The metric's name.
    pub(crate) measure: String,
    /// The required value; empty if the measure is only reported.
    pub(crate) wanted: String,
    /// The measured value, or null if it is unavailable or the event never occurred.
    pub(crate) measured: Option<f64>,
    /// The measured value as text.
    #[serde(skip)]
    pub(crate) shown: String,
    /// The worst cell.
    pub(crate) cell: String,
    /// Whether the requirement is met.
    #[serde(flatten)]
    pub(crate) verdict: TargetVerdict,
}

/// A requirement that was missed, and how to reproduce it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct MissedTarget {
    /// The target's ID.
    pub(crate) id: String,
    /// The mode of its limits.
    pub(crate) mode: String,
    /// The metric's name.
    pub(crate) measure: String,
    /// The worst cell.
    pub(crate) cell: String,
    /// That cell's worst seed.
    pub(crate) seed: u64,
    /// The checkers' descriptions.
    pub(crate) messages: Vec<String>,
    /// The cell as a scenario file.
    pub(crate) scenario: String,
}

impl MissedTarget {
    /// A file name for its scenario.
    pub(crate) fn file_name(&self) -> String {
        let name = format!("{} {} {} {}", self.id, self.mode, self.cell, self.measure);
        let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
        let dashed: String = name.chars().map(plain).collect();
        let parts: Vec<&str> = dashed.split('-').filter(|part| !part.is_empty()).collect();
        format!("{}.toml", parts.join("-"))
    }
}

/// The results of all targets.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct TargetResults {
    /// Requirements, in file order.
    pub(crate) lines: Vec<TargetLine>,
    /// How many targets there are.
    pub(crate) targets: usize,
    /// The number of targets that met all requirements.
    pub(crate) met: usize,
    /// The missed requirements.
    #[serde(skip)]
    pub(crate) missed: Vec<MissedTarget>,
}

impl TargetResults {
    /// Whether every target is met.
    pub(crate) const fn holds(&self) -> bool {
        self.met == self.targets
    }
}

impl fmt::Display for TargetResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut last = "";
        let rows = self.lines.iter().map(|line| {
            // The target's description is shown in its first line only.
            let same = std::mem::replace(&mut last, &line.what) == line.what;
            let verdict = match &line.verdict {
                TargetVerdict::Met => "yes",
                TargetVerdict::Missed => "NO",
                TargetVerdict::Reported => "",
                TargetVerdict::Rejected { .. } => "NO, rejected",
            };
            vec![
                line.id.clone(),
                if same { String::new() } else { line.what.clone() },
                line.mode.clone(),
                line.measure.clone(),
                line.wanted.clone(),
                line.shown.clone(),
                line.cell.clone(),
                verdict.to_owned(),
            ]
        });
        let head = ["id", "what", "mode", "measure", "target", "measured", "worst cell", "met"];
        table(f, &head, rows)?;
        let mut rejected: Vec<(&str, &str)> = Vec::new();
        for line in &self.lines {
            if let TargetVerdict::Rejected { reason } = &line.verdict
                && !rejected.contains(&(&line.mode, reason))
            {
                rejected.push((&line.mode, reason));
                writeln!(f, "\nThe mode \"{}\" was rejected: {reason}", line.mode)?;
            }
        }
        for missed in self.missed.iter().filter(|missed| !missed.messages.is_empty()) {
            writeln!(
                f,
                "\n{} ({}), {}, seed {}:",
                missed.id, missed.mode, missed.cell, missed.seed
            )?;
            missed.messages.iter().try_for_each(|message| writeln!(f, "- {message}"))?;
        }
        writeln!(f, "\n{} of {} targets met", self.met, self.targets)
    }
}

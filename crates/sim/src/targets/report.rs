//! The table of targets, for people and as JSON.

use std::fmt;

use serde::Serialize;

use crate::table::table;

/// Whether one requirement is met.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "verdict", rename_all = "lowercase")]
pub enum TargetVerdict {
    /// The requirement is met.
    Met,
    /// It is missed.
    Missed,
    /// The measure has no target.
    Reported,
    /// There is nothing to measure: the mode does not exist yet.
    Refused {
        /// The policy loader's error.
        why: String,
    },
}

/// One requirement on one grid.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct TargetLine {
    /// The target's ID.
    pub id: String,
    /// The description of the target and this grid.
    pub what: String,
    /// The mode of its limits.
    pub mode: String,
    /// What is measured.
    pub measure: String,
    /// The required value; empty if the measure is only reported.
    pub wanted: String,
    /// The measured value; null if it cannot be measured, or never came.
    pub measured: Option<f64>,
    /// The measured value as text.
    #[serde(skip)]
    pub shown: String,
    /// The worst cell.
    pub cell: String,
    /// Whether the requirement is met.
    #[serde(flatten)]
    pub verdict: TargetVerdict,
}

/// A requirement that was missed, and how to reproduce it.
#[derive(Debug, Clone, PartialEq)]
pub struct MissedTarget {
    /// The target's ID.
    pub id: String,
    /// The mode of its limits.
    pub mode: String,
    /// What is measured.
    pub measure: String,
    /// The worst cell …
    pub cell: String,
    /// … and its worst seed.
    pub seed: u64,
    /// The checkers' descriptions.
    pub messages: Vec<String>,
    /// The cell as a scenario file.
    pub scenario: String,
}

impl MissedTarget {
    /// A file name for its scenario.
    pub fn file_name(&self) -> String {
        let name = format!("{} {} {} {}", self.id, self.mode, self.cell, self.measure);
        let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
        let dashed: String = name.chars().map(plain).collect();
        let parts: Vec<&str> = dashed.split('-').filter(|part| !part.is_empty()).collect();
        format!("{}.toml", parts.join("-"))
    }
}

/// The results of all targets.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct TargetResults {
    /// Requirements, in the order of the files.
    pub lines: Vec<TargetLine>,
    /// How many targets there are.
    pub targets: usize,
    /// Targets of which every requirement is met.
    pub met: usize,
    /// The missed requirements.
    #[serde(skip)]
    pub missed: Vec<MissedTarget>,
}

impl TargetResults {
    /// Whether every target is met.
    pub const fn holds(&self) -> bool {
        self.met == self.targets
    }

    /// One line of JSON.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("numbers and names can always be written as JSON")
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
                TargetVerdict::Refused { .. } => "NO, refused",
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
        table(f, &head, &rows.collect::<Vec<_>>())?;
        let mut refused: Vec<(&str, &str)> = Vec::new();
        for line in &self.lines {
            if let TargetVerdict::Refused { why } = &line.verdict
                && !refused.contains(&(&line.mode, why))
            {
                refused.push((&line.mode, why));
                writeln!(f, "\nThe mode \"{}\" is refused: {why}", line.mode)?;
            }
        }
        for missed in self.missed.iter().filter(|missed| !missed.messages.is_empty()) {
            writeln!(
                f,
                "\n{} ({}), {}, seed {}:",
                missed.id, missed.mode, missed.cell, missed.seed
            )?;
            missed.messages.iter().try_for_each(|messages| writeln!(f, "- {messages}"))?;
        }
        writeln!(f, "\n{} of {} targets met", self.met, self.targets)
    }
}

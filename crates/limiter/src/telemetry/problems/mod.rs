//! The conditions that an operator should know about.
//!
//! A node has one list of them, [`LimiterControl::diagnose`](crate::LimiterControl::diagnose). The status, `/readyz`,
//! the console, the gauge `tidegate_problem` and the log all show that list. Anyone can read it, so a message may name
//! policies, limits and settings, but quotes no other value from a file or a request.

use bincode::{Decode, Encode};
use serde::Serialize;

pub use board::ProblemBoard;
pub use kinds::{ProblemKind, Severity};

mod board;
mod kinds;

/// A problem that a node has detected in itself or the cluster. The most severe ones sort first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Encode, Decode)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeProblem {
    /// How much it matters. All but a `warning` make the node unhealthy.
    pub severity: Severity,
    /// The category, which has an entry in the runbook.
    pub kind: ProblemKind,
    /// A description, which may end with the remedy.
    pub text: String,
    /// The operator's next step.
    pub remedy: String,
}

impl NodeProblem {
    /// `text` ends with a colon and the remedy, unless the kind has a standard one.
    #[doc(hidden)]
    pub fn new(kind: ProblemKind, text: impl Into<String>) -> Self {
        let text = text.into();
        let own = || Some(text.rsplit_once(": ")?.1);
        let remedy = kind.remedy().or_else(own).unwrap_or("check the node's log").to_owned();
        Self { severity: kind.severity(), kind, text, remedy }
    }

    /// Whether it leaves the node healthy.
    pub fn is_warning(&self) -> bool {
        self.severity == Severity::Warning
    }

    /// The description without the remedy.
    pub(crate) fn symptom(&self) -> &str {
        let rest = self.text.strip_suffix(&self.remedy);
        rest.and_then(|rest| rest.strip_suffix(": ")).unwrap_or(&self.text)
    }
}

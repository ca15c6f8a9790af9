//! The guarantees that a run has checked.

use super::say;

#[derive(Debug, Default)]
pub(crate) struct Verdict {
    checks: Vec<(bool, String)>,
}

impl Verdict {
    pub(crate) fn record(&mut self, held: bool, guarantee: impl Into<String>) {
        self.checks.push((held, guarantee.into()));
    }

    /// Prints every guarantee with its result, and returns whether all of them held.
    pub(crate) fn report(&self) -> bool {
        say::line("\nVerified:\n");
        for (held, guarantee) in &self.checks {
            say::line(&format!("  {}  {guarantee}", if *held { "ok    " } else { "FAILED" }));
        }

        let failed = self.checks.iter().filter(|(held, _)| !held).count();
        if failed == 0 {
            say::line("\nAll guarantees held.");
        } else {
            say::line(&format!("\n{failed} of {} guarantees did not hold.", self.checks.len()));
        }
        failed == 0
    }
}

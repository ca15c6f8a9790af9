//! The table that compares each mode with one central limiter.

use super::{load::Sample, policies::Mode, say};

/// A limiter's decisions, summed over callers or windows.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) requests: u64,
    pub(crate) allowed: u64,
    /// Requests allowed beyond the quota.
    pub(crate) over: u64,
    /// Requests denied although the window ended with quota left for them.
    pub(crate) wrongly_denied: u64,
}

impl Totals {
    /// Sums up groups of checks. Each group belongs to one caller and one window, and so shares one quota.
    pub(crate) fn of<'a>(
        groups: impl IntoIterator<Item = &'a Vec<Sample<'a>>>,
        quota: u64,
    ) -> Self {
        let mut totals = Self::default();
        for group in groups {
            totals.add(group.len() as u64, count_allowed(group), quota);
        }
        totals
    }

    fn add(&mut self, requests: u64, allowed: u64, quota: u64) {
        self.requests += requests;
        self.allowed += allowed;
        self.over += allowed.saturating_sub(quota);
        self.wrongly_denied += requests.min(quota).saturating_sub(allowed);
    }

    /// The decisions of one exact, central limiter on the same requests.
    pub(crate) fn central(&self) -> Self {
        let allowed = self.allowed - self.over + self.wrongly_denied;
        Self { requests: self.requests, allowed, ..Self::default() }
    }
}

pub(crate) fn count_allowed(samples: &[Sample<'_>]) -> u64 {
    samples.iter().filter(|sample| sample.decision.allowed).count() as u64
}

/// Prints the totals of each mode, given in the order of [`Mode::ALL`].
pub(crate) fn print(totals: &[Totals; 3]) {
    say::line(&format!(
        "\n   {:28}  requests  allowed  denied    over the limit  wrongly denied",
        ""
    ));
    print_row("one central limiter", &totals[0].central());
    for (mode, totals) in Mode::ALL.into_iter().zip(totals) {
        print_row(mode.description(), totals);
    }
    say::line("   Percentages are relative to what the central limiter allows.");
}

fn print_row(name: &str, totals: &Totals) {
    let Totals { requests, allowed, .. } = totals;
    let with_share = |count: u64| {
        let percent = count as f64 * 100.0 / totals.central().allowed as f64;
        format!("{count} ({percent:.1}%)")
    };
    say::line(&format!(
        "   {name:28}  {requests:>8}  {allowed:>7}  {:>6}  {:>16}  {:>14}",
        requests - allowed,
        with_share(totals.over),
        with_share(totals.wrongly_denied),
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_different_callers_do_not_cancel_out() {
        let mut totals = Totals::default();
        totals.add(30, 13, 10);
        totals.add(30, 8, 10);
        totals.add(4, 3, 10);

        assert_eq!(totals, Totals { requests: 64, allowed: 24, over: 3, wrongly_denied: 3 });
        totals.add(30, 30, 10);
        assert_eq!(totals.central().allowed, 34);
    }
}

//! The result of a replay, as text or JSON.

use std::fmt;

use serde::Serialize;

use crate::table::{percent, table};

/// Whom the policies would deny. A limit in shadow mode counts as denying.
#[derive(Debug, Default, Serialize)]
pub struct ReplaySummary {
    /// The time of the first request, in RFC 3339.
    pub first: String,
    /// The time of the last one.
    pub last: String,
    /// All requests, including those that match no policy.
    pub requests: u64,
    /// The requests that at least one policy denies.
    pub denied: u64,
    /// The policies that matched a request, in file order.
    pub policies: Vec<PolicyDenials>,
    /// The most denied callers, in descending order.
    pub callers: Vec<CallerDenials>,
    /// The policies that matched no request.
    pub never_matched: Vec<String>,
    /// The policies that were left out, because a log lacks their key or billing date.
    pub untested: Vec<String>,
    /// Skipped lines, and limits that the log cannot test.
    pub warnings: Vec<String>,
}

/// The denials of one policy.
#[derive(Debug, Default, Serialize)]
pub struct PolicyDenials {
    /// Its name.
    pub policy: String,
    /// The requests that it matched.
    pub requests: u64,
    /// Those that it denies.
    pub denied: u64,
    /// The callers that it counted.
    pub callers: usize,
    /// Those with a denial.
    pub denied_callers: usize,
}

/// The denials of one caller under one policy.
#[derive(Debug, Serialize)]
pub struct CallerDenials {
    /// Its key, such as `ip=203.0.113.7`.
    pub caller: String,
    /// The policy's name.
    pub policy: String,
    /// Its requests that the policy matched.
    pub requests: u64,
    /// Those that the policy denies.
    pub denied: u64,
    /// The time of the first denial, in RFC 3339.
    pub first_denied: String,
}

impl fmt::Display for ReplaySummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last, requests, denied, .. } = self;
        let share = percent(100.0 * *denied as f64 / *requests as f64);
        writeln!(
            f,
            "{denied} of {requests} requests would be denied ({share}), from {first} to {last}."
        )?;

        if !self.policies.is_empty() {
            writeln!(f)?;
            let rows = self.policies.iter().map(|row| {
                let counts =
                    [row.requests, row.denied, row.callers as u64, row.denied_callers as u64];
                [row.policy.clone()].into_iter().chain(counts.map(|it| it.to_string())).collect()
            });
            table(f, &["policy", "requests", "denied", "callers", "denied callers"], rows)?;
        }
        if !self.callers.is_empty() {
            writeln!(f)?;
            let rows = self.callers.iter().map(|row| {
                let CallerDenials { caller, policy, requests, denied, first_denied } = row;
                vec![
                    caller.clone(),
                    policy.clone(),
                    requests.to_string(),
                    denied.to_string(),
                    first_denied.clone(),
                ]
            });
            table(
                f,
                &["most denied callers", "policy", "requests", "denied", "first denied"],
                rows,
            )?;
        }
        if !self.never_matched.is_empty() {
            writeln!(f, "\nPolicies that never matched: {}", self.never_matched.join(", "))?;
        }
        if !self.untested.is_empty() {
            writeln!(
                f,
                "\nNot tested, because a log has only `ip`, `method` and `route`: {}",
                self.untested.join(", ")
            )?;
        }
        Ok(())
    }
}

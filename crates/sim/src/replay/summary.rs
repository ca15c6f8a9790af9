//! The result of a replay, as text or JSON.

use std::{collections::BTreeMap, fmt};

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
    /// Those of them whose key is not in the customer directory.
    pub unknown_keys: u64,
    /// The policies that matched a request, in file order.
    pub policies: Vec<PolicyDenials>,
    /// The demand on each of their limits, by tier.
    pub usage: Vec<LimitUsage>,
    /// The most denied callers, in descending order.
    pub callers: Vec<CallerDenials>,
    /// The policies that matched no request.
    pub never_matched: Vec<String>,
    /// The policies that were left out, because the log cannot test them.
    pub untested: Vec<String>,
    /// The attributes that the log lacks for each of those. Without any, it has no limit that counts requests.
    pub missing: BTreeMap<String, Vec<String>>,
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

/// The peak demand of one tier's callers on one limit. A caller's peak is the most that it asked for in any window.
#[derive(Debug, Serialize)]
pub struct LimitUsage {
    /// The policy's name.
    pub policy: String,
    /// The limit's name.
    pub limit: String,
    /// `None` for callers without one of the policy's tiers.
    pub tier: Option<String>,
    /// The tier's quota, or `None` if it is unlimited.
    pub quota: Option<u64>,
    /// Whether these callers have other quotas than their tier's, from overrides or the directory.
    pub has_own_quota: bool,
    /// The number of callers.
    pub callers: usize,
    /// The median of their peaks.
    pub median: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The highest peak.
    pub max: u64,
    /// The callers that this limit denies at least once, each under its own quota.
    pub denied_callers: usize,
    /// The callers that it admits beyond their quota, to be billed for overage.
    pub overage_callers: usize,
    /// Whether the log is shorter than the window, so that the figures are lower bounds.
    pub is_partial: bool,
}

/// The denials of one caller under one policy.
#[derive(Debug, Serialize)]
pub struct CallerDenials {
    /// Its key, such as `ip=203.0.113.7`. A credential is replaced by the start of its SHA-256.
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
        self.write_totals(f)?;
        if !self.policies.is_empty() {
            writeln!(f)?;
            let rows = self.policies.iter().map(|row| {
                let counts =
                    [row.requests, row.denied, row.callers as u64, row.denied_callers as u64];
                [row.policy.clone()].into_iter().chain(counts.map(|it| it.to_string())).collect()
            });
            table(f, &["policy", "requests", "denied", "callers", "denied callers"], rows)?;
        }
        self.write_usage(f)?;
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
        self.write_untested(f)
    }
}

impl ReplaySummary {
    fn write_totals(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last, requests, denied, unknown_keys, .. } = self;
        if self.policies.is_empty() && self.never_matched.is_empty() {
            return writeln!(
                f,
                "No policy can be tested on these {requests} requests, from {first} to {last}."
            );
        }
        let share = percent(100.0 * *denied as f64 / *requests as f64);
        let by = if self.untested.is_empty() { "" } else { " by the tested policies" };
        writeln!(
            f,
            "{denied} of {requests} requests would be denied{by} ({share}), from {first} to {last}."
        )?;
        if *unknown_keys > 0 {
            writeln!(
                f,
                "{unknown_keys} of those have a key that is not in the customer directory."
            )?;
        }
        Ok(())
    }

    fn write_usage(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.usage.is_empty() {
            return Ok(());
        }
        writeln!(f, "\nEach caller's usage in its busiest window, including denied requests:\n")?;
        let rows = self.usage.iter().map(|row| {
            let names = [
                format!("{}/{}{}", row.policy, row.limit, if row.is_partial { " *" } else { "" }),
                row.tier.clone().unwrap_or_else(|| "-".into()),
                match row.quota {
                    _ if row.has_own_quota => "their own".into(),
                    Some(quota) => quota.to_string(),
                    None => "unlimited".into(),
                },
            ];
            let counts =
                [row.callers as u64, row.median, row.p99, row.max].map(|it| it.to_string());
            let denied = match row.overage_callers {
                0 => row.denied_callers.to_string(),
                count => format!("{} ({count} in overage)", row.denied_callers),
            };
            names.into_iter().chain(counts).chain([denied]).collect()
        });
        table(
            f,
            &["limit", "tier", "quota", "callers", "median", "p99", "max", "denied callers"],
            rows,
        )?;
        if self.usage.iter().any(|row| row.is_partial) {
            writeln!(
                f,
                "\n* The log is shorter than this window, so a whole window may have more usage and denials."
            )?;
        }
        Ok(())
    }

    fn write_untested(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.untested.is_empty() {
            writeln!(f, "\nNot tested:")?;
        }
        for policy in &self.untested {
            match &self.missing[policy][..] {
                [] => writeln!(
                    f,
                    "- {policy}: a log has neither durations, costs nor request limits"
                )?,
                names => writeln!(f, "- {policy}: the log has no `{}`", names.join("`, `"))?,
            }
        }
        if let Some(name) = self.missing.values().flatten().next() {
            writeln!(
                f,
                "If the log has it, name its column with --format or `--field {name}=COLUMN`. If a customer directory\n\
                 has it, add --customers. If your requests have none, add `--without {name}`."
            )?;
        }
        Ok(())
    }
}

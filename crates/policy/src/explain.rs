//! Explains what the policies mean for one request, for operators.

use alloc::{borrow::Cow, vec::Vec};
use core::fmt;

use super::{
    Attributes, Condition, FoldedRoute, Limit, MatchBudget, Policy, PolicySet, RuntimeOverride,
    Until,
};

/// How one policy applies to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyExplanation<'a> {
    /// The policy.
    pub policy: &'a Policy,
    /// The conditions that the request does not satisfy. Empty if the policy applies.
    pub failed: Vec<&'a Condition>,
    /// The attributes that name the caller; empty if the request has none of them, or if the policy counts all requests
    /// together.
    pub identity: Vec<(&'a str, Cow<'a, str>)>,
    /// The tier in force, if any.
    pub tier: Option<&'a str>,
    /// The factor by which a cost rule multiplies the request's cost, or 1.
    pub cost: u32,
    /// The limits, in file order.
    pub limits: Vec<ExplainedLimit<'a>>,
}

/// A limit and its effective quota for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExplainedLimit<'a> {
    /// The limit as configured.
    pub limit: &'a Limit,
    /// The limit as it applies; `None` if the request is unlimited.
    pub applied: Option<Cow<'a, Limit>>,
    /// Where the quota comes from.
    pub source: QuotaSource<'a>,
}

/// Where a quota comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotaSource<'a> {
    /// The limit itself.
    Limit,
    /// A tier, by its name.
    Tier(&'a str),
    /// An override, by its 1-based position in the policy.
    Override(usize),
    /// The client's row in a table.
    Row,
    /// A `quota.LIMIT` column of the customer directory.
    Directory,
    /// A run-time override.
    Runtime(&'a RuntimeOverride),
}

impl fmt::Display for QuotaSource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Limit => f.write_str("default"),
            Self::Tier(name) => write!(f, "tier \"{name}\""),
            Self::Override(number) => write!(f, "file override {number}"),
            Self::Row => f.write_str("database row"),
            Self::Directory => f.write_str("customer directory"),
            Self::Runtime(entry) => {
                write!(f, "run-time override on {}", entry.selector.attribute)?;
                if entry.until != Until::NEVER {
                    write!(f, " until {}", entry.until)?;
                }
                Ok(())
            }
        }
    }
}

impl PolicySet {
    /// Explains each policy, in file order. Of two versions in a canary, it explains the caller's.
    pub fn explain<'a>(&'a self, attributes: &Attributes<'a>) -> Vec<PolicyExplanation<'a>> {
        let own = self.policies.iter().filter(|policy| policy.is_for_caller(attributes));
        own.map(|policy| policy.explain(attributes)).collect()
    }
}

impl Policy {
    fn explain<'a>(&'a self, attributes: &Attributes<'a>) -> PolicyExplanation<'a> {
        let mut budget = MatchBudget::unlimited();
        let route = FoldedRoute::of(attributes);
        let failed = self.matches.iter().filter(|one| !one.covers(attributes, &route, &mut budget));
        let failed = failed.collect();
        let sources = self.quota_sources(attributes, &mut budget);
        let limits = self.limits.iter().enumerate().map(|(index, limit)| {
            let (applied, source) = sources.resolve(index);
            ExplainedLimit { limit, applied: applied.map(|applied| self.applied(applied)), source }
        });
        PolicyExplanation {
            policy: self,
            failed,
            identity: self.identity(attributes),
            tier: sources.tier.map(|tier| &*tier.name),
            cost: self.cost_factor(attributes, &mut budget),
            limits: limits.collect(),
        }
    }
}

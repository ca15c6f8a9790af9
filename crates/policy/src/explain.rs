//! Explains what the policies mean for one request, for operators.

use alloc::vec::Vec;

use super::{Adjustment, Attributes, Condition, Limit, Policy, PolicySet};

/// How one policy applies to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyExplanation<'a> {
    /// The policy.
    pub policy: &'a Policy,
    /// The conditions that the request does not satisfy. Empty if the policy applies.
    pub failed: Vec<&'a Condition>,
    /// The attributes that name the caller; empty if the request has none of them, or if the policy counts all requests
    /// together.
    pub identity: Vec<(&'a str, &'a str)>,
    /// The limits, in file order.
    pub limits: Vec<ExplainedLimit<'a>>,
}

/// A limit and its effective quota for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExplainedLimit<'a> {
    /// The limit as configured.
    pub limit: &'a Limit,
    /// The limit as it applies; `None` if the request is unlimited.
    pub applied: Option<&'a Limit>,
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
        let failed = self.matches.iter().filter(|condition| !condition.applies_to(attributes));
        let special = self.overrides.find(attributes);
        let sources = [
            special.map(|(at, found)| (&found.quotas, QuotaSource::Override(at + 1))),
            self.row_quotas(attributes).map(|row| (row, QuotaSource::Row)),
            self.tier(attributes).map(|tier| (&tier.quotas, QuotaSource::Tier(&tier.name))),
        ];
        let limits = self.limits.iter().enumerate().map(|(index, limit)| {
            let mut sources = sources.into_iter().flatten();
            let first = sources.find_map(|(quotas, source)| Some((quotas.of(index)?, source)));
            let (applied, source) = match first {
                None => (Some(limit), QuotaSource::Limit),
                Some((Adjustment::Unlimited, source)) => (None, source),
                Some((Adjustment::Quota(adjusted), source)) => {
                    (Some(self.limit(adjusted as usize)), source)
                }
            };
            ExplainedLimit { limit, applied, source }
        });
        PolicyExplanation {
            policy: self,
            failed: failed.collect(),
            identity: self.identity(attributes),
            limits: limits.collect(),
        }
    }
}

//! The reasons that a check cannot be planned.

use alloc::boxed::Box;

use super::request::{MAX_CALL_LIMITS, MAX_LIMITS, MAX_UNLIMITED_COST};
use crate::{
    ids::LimitId,
    policy::{Attributes, Limit, Policy, RequestLimitError},
    store::MAX_UNITS,
};

/// A check that cannot be planned; nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// More limits apply than one check may have.
    #[error(
        "{found} limits apply to this request, but one check may have at most {MAX_LIMITS}: make `match` in the policies narrower"
    )]
    TooManyLimits {
        /// How many apply.
        found: usize,
    },
    /// More limits apply to all subjects together than one check may have.
    #[error(
        "more than {MAX_CALL_LIMITS} limits apply to the descriptors of this call: send fewer descriptors"
    )]
    TooManyInCall,
    /// Matching the attribute values exhausted the [`CheckBudget`](crate::policy::CheckBudget) for enforced policies.
    #[error(
        "the values are too long for the number of patterns to match: send shorter values, or give the patterns in `match` distinct prefixes"
    )]
    TooLongToMatch,
    /// A limit with `anchor` applies, but the request has no valid date for it.
    #[error(
        "limit \"{limit}\" needs the caller's billing date: send the attribute `{attribute}` as a string with a \
         valid date such as 2026-03-17, an RFC 3339 timestamp with an offset, or Unix seconds (not milliseconds)"
    )]
    MissingDate {
        /// The limit's ID.
        id: LimitId,
        /// The limit's name.
        limit: Box<str>,
        /// The attribute that must have the date.
        attribute: Box<str>,
    },
    /// A policy with a billed limit applies, but the request has none of its keys.
    #[error(
        "policy \"{policy}\" is billed, so it needs to know the caller: send a non-empty `{attribute}`, or exempt \
         requests without it by adding {attribute} = \"**\" to the policy's `match`"
    )]
    MissingKey {
        /// The ID of a billed limit.
        id: LimitId,
        /// The policy's name.
        policy: Box<str>,
        /// An attribute of its first key that is missing or empty.
        attribute: Box<str>,
    },
    /// A per-request limit is invalid.
    #[error(transparent)]
    RequestLimit(Box<RequestLimitError>),
    /// `costs` names an unknown unit, a settlement omits a required one, or a reservation matches a cost rule.
    #[error("{0}")]
    WrongCosts(Box<str>),
    /// The limits that apply have more units than one request may have.
    #[error(
        "limits with more than {MAX_UNITS} units apply to this request: make `match` in the policies narrower"
    )]
    TooManyUnits,
    /// The cost would use up too much of a counter that no quota caps.
    #[error(
        "the cost is too large to meter under limit \"{limit}\": send at most {MAX_UNLIMITED_COST} for a caller that is unlimited or may have overage"
    )]
    CostTooLarge {
        /// The limit's name.
        limit: Box<str>,
    },
    /// A report without costs matched a concurrency limit.
    #[error(
        "the concurrency limit \"{limit}\" applies, and cannot count past usage: move it to a policy whose `match` excludes reports"
    )]
    ReportOnConcurrencyLimit {
        /// The limit's name.
        limit: Box<str>,
    },
}

impl PlanError {
    /// The error for a request without a date for `limit`, which must have `anchor`.
    pub fn missing_date(limit: &Limit) -> Self {
        let attribute = limit.anchor.clone().unwrap_or_default();
        Self::MissingDate { id: limit.id, limit: limit.name.clone(), attribute }
    }

    /// The error for a request that has none of the keys of `policy`, whose limit `id` is billed.
    pub fn missing_key(policy: &Policy, id: LimitId, attributes: &Attributes<'_>) -> Self {
        let attribute = policy.missing_key_attribute(attributes).unwrap_or_default().into();
        Self::MissingKey { id, policy: policy.name.clone(), attribute }
    }
}

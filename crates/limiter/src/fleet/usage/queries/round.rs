//! Shared by all queries that ask each region about a limit.

use std::time::Duration;

use tidegate_core::{
    ids::LimitId,
    policy::{Limit, Policy, PolicySet},
};

use crate::peers::RegionError;

/// Timeout for one round of region queries. Listing top callers takes two rounds.
pub(crate) const ROUND_TIMEOUT: Duration = Duration::from_millis(950);

/// Looks up a limit and its policy by limit ID.
pub(crate) fn find_limit(policies: &PolicySet, id: u64) -> Result<(&Policy, &Limit), RegionError> {
    let found = policies.limit(LimitId(id));
    found.ok_or(RegionError::UnknownLimit)
}

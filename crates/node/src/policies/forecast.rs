//! Evaluates new policies against a node's recent checks, for `tidegate policy plan --live`.
//!
//! Each recorded check includes the caller's global usage at the time, which is compared with the new quotas.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidegate_core::{
    check::Reason,
    ids::{Caller, Secret},
    policy::{Attributes, Limit, Policy, PolicySet},
};
use tidegate_limiter::internal::{RecentCheck, RecordedRequest};
use utoipa::ToSchema;

use super::clients::abridged;

/// The maximum length of each caller list.
const MAX_CALLERS: usize = 1_000;

/// How new policies would decide a node's recent checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = PlanResponse)]
pub struct LiveForecast {
    /// How many callers have a recent check.
    pub callers: usize,
    /// Up to 1,000 callers that were allowed and would be denied.
    pub newly_denied: Vec<CallerForecast>,
    /// Up to 1,000 callers that were denied and would be allowed.
    pub newly_admitted: Vec<CallerForecast>,
    /// Limits that cannot be evaluated, as `policy/limit`: new limits, and buckets whose rate was lowered.
    pub unknown_limits: Vec<String>,
}

/// A caller that the new policies would treat differently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = PlannedCaller)]
pub struct CallerForecast {
    /// The attributes that identify the caller. API keys are truncated.
    pub caller: String,
    /// The denying limit, as `policy/limit`.
    pub limit: String,
    /// The caller's peak demand.
    pub needed: u64,
    /// The new limit's capacity, if it would deny the caller.
    #[schema(required)]
    pub capacity: Option<u64>,
}

/// Compares decisions made under `old` with those `new` would make. `checks` must be ordered newest first.
pub(crate) fn of(
    checks: &[RecentCheck],
    old: &PolicySet,
    new: &PolicySet,
    secret: &Secret,
) -> LiveForecast {
    let mut denied = BTreeMap::new();
    let mut admitted = BTreeMap::new();
    let mut unknown_limits = BTreeSet::new();
    let mut callers = BTreeSet::new();
    let mut requests = BTreeSet::new();
    for check in checks {
        let Some(request) = &check.peak else { continue };
        let attributes = request.attributes();
        callers.insert(check.caller.0);
        let is_newest = requests.insert(attributes.clone());
        // A region's share can deny what the quota alone would admit, so judge both sets by their quotas.
        let lacked_capacity = judge(request, &attributes, [old, old], secret).denial.is_some();
        let verdict = judge(request, &attributes, [old, new], secret);
        let is_certain = verdict.unknown_limits.is_empty();
        // Older checks may be from before a limit was added.
        if is_newest {
            unknown_limits.extend(verdict.unknown_limits);
        }
        let was_denied = !check.allowed
            && matches!(check.reason, Some(Reason::Limit | Reason::Banned | Reason::Blocked));
        match verdict.denial {
            Some((caller, denial)) if check.allowed && !lacked_capacity => {
                keep_worst(&mut denied, caller, denial);
            }
            None if was_denied && lacked_capacity && is_certain => {
                let Some((policy, limit)) = old.limit(check.limit) else { continue };
                let needed = request.needed(check.limit, check.caller).unwrap_or(check.cost);
                keep_worst(
                    &mut admitted,
                    check.caller,
                    entry(policy, &limit.name, &attributes, needed, None),
                );
            }
            _ => {}
        }
    }
    let listed = |all: BTreeMap<_, CallerForecast>| {
        let mut all: Vec<_> = all.into_values().collect();
        all.sort_by_key(|caller| std::cmp::Reverse(caller.needed));
        all.truncate(MAX_CALLERS);
        all
    };
    LiveForecast {
        callers: callers.len(),
        newly_denied: listed(denied),
        newly_admitted: listed(admitted),
        unknown_limits: unknown_limits.into_iter().collect(),
    }
}

/// The predicted outcome for one request.
#[derive(Default)]
struct RequestVerdict {
    /// The first limit that would be exceeded.
    denial: Option<(Caller, CallerForecast)>,
    /// Limits that recent checks say nothing about, as `policy/limit`.
    unknown_limits: Vec<String>,
}

fn judge(
    request: &RecordedRequest,
    attributes: &Attributes<'_>,
    [old, new]: [&PolicySet; 2],
    secret: &Secret,
) -> RequestVerdict {
    let mut verdict = RequestVerdict::default();
    for policy in new.matching(attributes).filter(|policy| !policy.shadow) {
        let caller = policy.caller(secret, attributes);
        for limit in policy.limits_for(attributes).map(|index| policy.limit(index)) {
            let known = request.needed(limit.id, caller);
            let needed = known.unwrap_or(1);
            if needed > limit.capacity() {
                let denial =
                    || entry(policy, &limit.name, attributes, needed, Some(limit.capacity()));
                verdict.denial.get_or_insert_with(|| (caller, denial()));
            } else if known.is_none() || drains_slower(limit, policy, attributes, old) {
                verdict.unknown_limits.push(format!("{}/{}", policy.name, limit.name));
            }
        }
    }
    verdict
}

/// Whether a bucket's rate was lowered, in which case its recorded levels are underestimates.
fn drains_slower(
    limit: &Limit,
    policy: &Policy,
    attributes: &Attributes<'_>,
    old: &PolicySet,
) -> bool {
    let Some(before) = old.by_id(&policy.id).filter(|_| limit.bucket().is_some()) else {
        return false;
    };
    let mut limits = before.limits_for(attributes).map(|index| before.limit(index));
    limits.any(|before| before.id == limit.id && before.quota > limit.quota)
}

fn entry(
    policy: &Policy,
    limit: &str,
    attributes: &Attributes<'_>,
    needed: u64,
    capacity: Option<u64>,
) -> CallerForecast {
    let shown = |(name, value): (&str, &str)| match name {
        "api_key" => format!("{name}={}", abridged(value)),
        _ => format!("{name}={value}"),
    };
    let identity: Vec<_> = policy.identity(attributes).into_iter().map(shown).collect();
    CallerForecast {
        caller: identity.join(" "),
        limit: format!("{}/{limit}", policy.name),
        needed,
        capacity,
    }
}

fn keep_worst(
    all: &mut BTreeMap<([u64; 2], String), CallerForecast>,
    caller: Caller,
    found: CallerForecast,
) {
    let needed = found.needed;
    let known = all.entry((caller.0, found.limit.clone())).or_insert(found);
    known.needed = known.needed.max(needed);
}

//! Decides which policies and limits a log can test.

use std::{collections::BTreeSet, sync::Arc};

use tidegate_core::{
    policy::{Algorithm, CUSTOMER, DirectoryOutline, Limit, Policy, PolicySet},
    time::Micros,
};
use tidegate_customers::Customers;

use super::log::RequestLog;

/// Bunching within a second hardly matters to a limit that takes this long to regain its capacity.
const COARSE: Micros = Micros::from_secs(10);

/// The attributes that a replay knows.
pub(super) struct Coverage<'a> {
    log: &'a RequestLog<'a>,
    directory: Option<Arc<DirectoryOutline>>,
    /// Whether the log has what finds the directory's rows.
    has_keys: bool,
    without: &'a [String],
}

impl<'a> Coverage<'a> {
    pub(super) fn new(
        log: &'a RequestLog<'a>,
        customers: &Customers,
        without: &'a [String],
    ) -> Self {
        let directory = customers.0.as_ref().and_then(|directory| directory.outline());
        let has_keys = customers.by().is_some_and(|by| log.count(by) + log.count(CUSTOMER) > 0);
        Self { log, directory, has_keys, without }
    }

    /// Returns the policies that can be tested, and the name of each other one with what it lacks.
    pub(super) fn split(&self, policies: &PolicySet) -> (PolicySet, Vec<(String, Vec<String>)>) {
        let (mut tested, mut untested) = (Vec::new(), Vec::new());
        for policy in &policies.policies {
            let missing = self.missing(policy);
            if missing.is_empty() && policy.limits.iter().any(is_countable) {
                tested.push(Arc::clone(policy));
            } else {
                untested.push((policy.name.to_string(), missing));
            }
        }
        (PolicySet::new(tested), untested)
    }

    /// The unknown attributes on which a policy's decisions depend.
    fn missing(&self, policy: &Policy) -> Vec<String> {
        // Later keys matter only if some request lacks this one.
        let is_complete = |names: &Vec<Box<str>>| {
            names.iter().all(|name| {
                self.log.count(name) == self.log.requests().len() || is_required(policy, name)
            })
        };
        let keys = policy
            .key
            .iter()
            .position(is_complete)
            .map_or(&policy.key[..], |at| &policy.key[..=at]);

        let mut needed: BTreeSet<&str> = keys.iter().flatten().map(|name| &**name).collect();
        needed.extend(policy.limits.iter().filter_map(|limit| limit.anchor.as_deref()));
        needed.retain(|name| !policy.has_path_parameter(name));
        needed.extend(policy.conditions().map(|condition| &*condition.attribute));
        needed.extend((!policy.tiers.is_empty()).then_some("tier"));

        // The directory has those attributes, so the log only lacks the key that finds them.
        let source =
            |name| self.directory.as_deref().filter(|it| it.adds(name)).map_or(name, |it| &*it.by);
        let missing: BTreeSet<_> =
            needed.into_iter().filter(|name| !self.knows(name)).map(source).collect();
        missing.into_iter().filter(|name| !self.knows(name)).map(String::from).collect()
    }

    fn knows(&self, name: &str) -> bool {
        self.log.count(name) > 0
            || self.has_keys
                && self.directory.as_ref().is_some_and(|directory| directory.adds(name))
            || self.without.iter().any(|own| own == name)
    }

    /// Says what the log cannot show about the policies that it tests.
    pub(super) fn warnings(&self, tested: &PolicySet) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.directory.is_some() && !self.has_keys {
            warnings.push("--customers has no effect, because the log has no keys: name their column with --format or --field".into());
        }
        let has_status = self.log.requests().iter().any(|request| request.status.is_some());
        for policy in &tested.policies {
            for limit in &policy.limits {
                let name = format!("limit \"{}/{}\"", policy.name, limit.name);
                if !is_countable(limit) {
                    warnings.push(format!(
                        "{name} is not tested: a log has neither durations nor costs"
                    ));
                } else if !has_status && !limit.free_statuses.is_empty() {
                    warnings.push(format!(
                        "{name} charges every request, because the log has no `status`"
                    ));
                }
            }
        }
        warnings
    }
}

/// Whether every request that a policy applies to has this attribute.
fn is_required(policy: &Policy, name: &str) -> bool {
    policy.has_path_parameter(name)
        || policy.matches.iter().any(|it| !it.negated && *it.attribute == *name)
}

/// Whether a limit counts what a log has: requests.
pub(super) fn is_countable(limit: &Limit) -> bool {
    limit.algorithm != Algorithm::Concurrency && limit.unit.is_none()
}

/// Whether a limit's decisions depend on when within their second the requests come.
pub(super) fn needs_finer_clock(limit: &Limit) -> bool {
    let window = limit.window.nominal_length();
    if limit.algorithm == Algorithm::FixedWindow {
        return is_countable(limit) && !window.0.is_multiple_of(Micros::from_secs(1).0);
    }
    let regained_in =
        u128::from(window.0) * u128::from(limit.capacity()) / u128::from(limit.quota.max(1));
    is_countable(limit) && regained_in < u128::from(COARSE.0)
}

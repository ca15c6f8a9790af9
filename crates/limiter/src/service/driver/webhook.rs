//! Rate-limits webhook deliveries separately from user requests.

use std::sync::Arc;

use tidegate_core::{
    check::{Decision, MatchedLimit},
    policy::Policy,
};

use super::Limiter;

/// A delivery's only attribute, whose value is the sender name.
const ATTRIBUTE: &str = "webhook";

impl Limiter {
    /// Checks and charges one delivery. Only policies that match on the `webhook` attribute apply, since a catch-all
    /// policy would lump deliveries in with anonymous users.
    #[doc(hidden)]
    pub async fn check_delivery(&self, sender: &str) -> Decision {
        let policies = self.policies();
        let secret = self.hash_key();
        let attributes = [(ATTRIBUTE, sender)];
        let is_for_webhooks = |policy: &&Arc<Policy>| {
            policy.matches.iter().any(|one| &*one.attribute == ATTRIBUTE && !one.negated)
        };
        let mut limits = Vec::new();
        for policy in policies.matching(&attributes).filter(is_for_webhooks) {
            let caller = policy.caller(&secret, &attributes);
            for index in policy.limits_for(&attributes) {
                let mut alone = policy.namesake(vec![policy.limit(index).clone()]);
                (alone.shadow, alone.on_store_failure) =
                    (policy.shadow, policy.on_store_failure_for(&attributes));
                limits.push(MatchedLimit { policy: Arc::new(alone.into()), caller, cost: 1 });
            }
        }
        if limits.is_empty() {
            return Decision::unlimited();
        }
        self.check_matched(&limits, self.0.deadline, None).await.decision
    }
}

//! The audit log: one line per administrative change and export, under the log target `tidegate::audit`.
//!
//! Callers appear under the same IDs as in exports. Attributes and tokens are never logged.

use tidegate_core::{
    check::Decision,
    ids::{Caller, Secret},
};
use tracing::info;

use crate::{callers::CallerId, service::ResetTarget};

/// The log target of audit lines.
pub const AUDIT_TARGET: &str = "tidegate::audit";

/// The sender of a request, as audit lines name it.
#[derive(Debug, Clone)]
pub struct Requester {
    /// How the request was authorized.
    pub role: &'static str,
    /// The fingerprint of its token.
    pub token: Option<String>,
    /// Its IP address, or its name if it is a node.
    pub peer: Option<String>,
}

impl Requester {
    /// Logs an action that the node has accepted.
    pub fn record(&self, event: &AuditEvent<'_>) {
        self.log(event, "ok");
    }

    /// Runs a change, and logs its events however it ends.
    ///
    /// A write can reach the store after it has timed out or its client has disconnected. If only successes were
    /// logged, a client could hide a change by hanging up.
    pub async fn track<T, E>(
        &self,
        events: &[AuditEvent<'_>],
        change: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let pending = PendingChange { requester: self, events, outcome: "interrupted" };
        let result = change.await;
        pending.finish(if result.is_ok() { "ok" } else { "error" });
        result
    }

    fn log(&self, event: &AuditEvent<'_>, outcome: &str) {
        info!(
            target: AUDIT_TARGET,
            action = event.action,
            outcome,
            role = self.role,
            token = self.token.as_deref(),
            peer = self.peer.as_ref().map(tracing::field::display),
            policy = event.policy,
            limit = event.limit,
            caller = event.caller.map(CallerId).map(tracing::field::display),
            amount = event.amount,
            detail = event.detail,
            "audit"
        );
    }
}

/// Logs its events when it is dropped.
struct PendingChange<'a> {
    requester: &'a Requester,
    events: &'a [AuditEvent<'a>],
    outcome: &'static str,
}

impl PendingChange<'_> {
    fn finish(mut self, outcome: &'static str) {
        self.outcome = outcome;
    }
}

impl Drop for PendingChange<'_> {
    fn drop(&mut self) {
        for event in self.events {
            self.requester.log(event, self.outcome);
        }
    }
}

/// An audited action. Fields that do not apply are omitted from its line.
#[derive(Debug, Clone, Copy)]
pub struct AuditEvent<'a> {
    /// Its name, such as `reset`.
    pub action: &'static str,
    /// The name of the policy.
    pub policy: Option<&'a str>,
    /// The name of the limit.
    pub limit: Option<&'a str>,
    /// The caller, as in exports.
    pub caller: Option<Caller>,
    /// The units that were requested, or the usage before a reset.
    pub amount: Option<u64>,
    /// Further parameters. Must not contain attributes or secrets.
    pub detail: Option<&'a str>,
}

impl<'a> AuditEvent<'a> {
    /// An event with only its action.
    pub const fn new(action: &'static str) -> Self {
        Self { action, policy: None, limit: None, caller: None, amount: None, detail: None }
    }

    /// A reset. `usage` was read just before it, and is `None` if the store was unavailable.
    pub fn reset(target: ResetTarget<'a>, secret: &Secret, usage: Option<&Decision>) -> Self {
        let mut verdicts =
            usage.into_iter().flat_map(|usage| usage.limits.iter().chain(&usage.hidden));
        let caller = target.policy.caller(secret, target.attributes);
        let verdict = verdicts
            .find(|verdict| verdict.limit().id == target.limit.id && verdict.caller == caller);
        Self {
            policy: Some(&target.policy.name),
            limit: Some(&target.limit.name),
            caller: Some(caller),
            amount: verdict.map(|verdict| verdict.used),
            ..Self::new("reset")
        }
    }
}

//! The audit log: one line per administrative change and export, under the log target `tidegate::audit`.
//!
//! Callers appear under the same IDs as in exports. Attributes and tokens are never logged.

use std::net::IpAddr;

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use tidegate_core::{
    check::Decision,
    ids::{Caller, Secret},
};
use tidegate_limiter::{ResetTarget, internal::CallerId};
use tidegate_system::secret::BearerToken;
use tracing::info;

/// The log target of audit lines.
pub(crate) const TARGET: &str = "tidegate::audit";

/// How a request was authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// It carried the admin token.
    Admin,
    /// It carried the read-only token.
    Reader,
    /// It carried the service token.
    Service,
    /// It came from the node's own machine, and no admin token is configured.
    Local,
    /// No token is configured at all.
    Anonymous,
}

impl Role {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Reader => "reader",
            Self::Service => "service",
            Self::Local => "local",
            Self::Anonymous => "anonymous",
        }
    }
}

/// The sender of an authorized request.
#[derive(Debug, Clone)]
pub(crate) struct Actor {
    role: Role,
    fingerprint: Option<String>,
    peer: Option<IpAddr>,
}

impl Actor {
    /// Pass the `Authorization` header only if its token has been verified.
    pub(crate) fn new(role: Role, authorization: Option<&[u8]>, peer: Option<IpAddr>) -> Self {
        let fingerprint = authorization.and_then(BearerToken::in_header).map(fingerprint);
        Self { role, fingerprint, peer }
    }

    /// Whether the sender may only look things up.
    pub(crate) fn is_read_only(&self) -> bool {
        self.role == Role::Reader
    }

    /// Whether the sender has the admin token.
    pub(crate) fn is_admin(&self) -> bool {
        self.role == Role::Admin
    }

    /// Whether the sender has shown no credential.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.role == Role::Anonymous
    }

    /// Logs an action that the node has accepted.
    pub(crate) fn record(&self, event: &AuditEvent<'_>) {
        self.log(event, "ok");
    }

    /// Runs a change, and logs its events however it ends.
    ///
    /// A write can reach the store after it has timed out or its client has disconnected. If only successes were
    /// logged, a client could hide a change by hanging up.
    pub(crate) async fn track<T, E>(
        &self,
        events: &[AuditEvent<'_>],
        change: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let pending = PendingChange { actor: self, events, outcome: "interrupted" };
        let result = change.await;
        pending.finish(if result.is_ok() { "ok" } else { "error" });
        result
    }

    fn log(&self, event: &AuditEvent<'_>, outcome: &str) {
        info!(
            target: TARGET,
            action = event.action,
            outcome,
            role = self.role.as_str(),
            token = self.fingerprint.as_deref(),
            peer = self.peer.map(tracing::field::display),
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
    actor: &'a Actor,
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
            self.actor.log(event, self.outcome);
        }
    }
}

/// An audited action. Fields that do not apply are omitted from its line.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AuditEvent<'a> {
    pub(crate) action: &'static str,
    pub(crate) policy: Option<&'a str>,
    pub(crate) limit: Option<&'a str>,
    pub(crate) caller: Option<Caller>,
    /// The units that were requested, or the usage before a reset.
    pub(crate) amount: Option<u64>,
    /// Further parameters. Must not contain attributes or secrets.
    pub(crate) detail: Option<&'a str>,
}

impl<'a> AuditEvent<'a> {
    pub(crate) const fn new(action: &'static str) -> Self {
        Self { action, policy: None, limit: None, caller: None, amount: None, detail: None }
    }

    /// A reset. `usage` was read just before it, and is `None` if the store was unavailable.
    pub(crate) fn reset(
        target: ResetTarget<'a>,
        secret: &Secret,
        usage: Option<&Decision>,
    ) -> Self {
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

/// The first eight hex digits of a token's SHA-256, which operators can reproduce with `sha256sum`.
fn fingerprint(token: &[u8]) -> String {
    HEXLOWER.encode(&digest(&SHA256, token).as_ref()[..4])
}

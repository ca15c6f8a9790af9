//! The sender of a request to one of the node's listeners, for the audit log.

use std::{net::IpAddr, ops::Deref};

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use tidegate_limiter::internal::Requester;
use tidegate_system::secret::BearerToken;

pub(crate) use tidegate_limiter::internal::{AUDIT_TARGET as TARGET, AuditEvent};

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
    requester: Requester,
}

impl Actor {
    /// Pass the `Authorization` header only if its token has been verified.
    pub(crate) fn new(role: Role, authorization: Option<&[u8]>, peer: Option<IpAddr>) -> Self {
        let token = authorization.and_then(BearerToken::in_header).map(fingerprint);
        let peer = peer.map(|address| address.to_string());
        Self { role, requester: Requester { role: role.as_str(), token, peer } }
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
}

impl Deref for Actor {
    type Target = Requester;

    fn deref(&self) -> &Requester {
        &self.requester
    }
}

/// The first eight hex digits of a token's SHA-256, which operators can reproduce with `sha256sum`.
fn fingerprint(token: &[u8]) -> String {
    HEXLOWER.encode(&digest(&SHA256, token).as_ref()[..4])
}

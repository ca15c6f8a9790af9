//! Faults that only requests reveal.

use std::fmt;

use super::ProblemKind;

/// A misconfiguration that is inferred from traffic. Anyone who can send a request can cause one, so they are only
/// warnings, and their texts quote nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficFault {
    /// A client's address was ignored, because its gateway is not trusted.
    UntrustedGateway,
    /// A request named a tier that its policy does not define.
    UnknownTier,
    /// A check was rejected as malformed.
    InvalidCheck,
    /// A request lacked the check token.
    WrongToken,
    /// A call had several `quota_mode` limits of a model, which envoyproxy/ratelimit may enforce separately.
    GroupedQuotas,
}

impl TrafficFault {
    /// All variants, in the order of their discriminants.
    pub const ALL: [Self; 5] = [
        Self::UntrustedGateway,
        Self::UnknownTier,
        Self::InvalidCheck,
        Self::WrongToken,
        Self::GroupedQuotas,
    ];

    /// The problem that it points to.
    pub const fn kind(self) -> ProblemKind {
        match self {
            Self::UntrustedGateway => ProblemKind::UntrustedGateway,
            Self::UnknownTier => ProblemKind::UnknownTier,
            Self::InvalidCheck => ProblemKind::InvalidChecks,
            Self::WrongToken => ProblemKind::WrongToken,
            Self::GroupedQuotas => ProblemKind::IneffectivePolicy,
        }
    }
}

impl fmt::Display for TrafficFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UntrustedGateway => {
                "a gateway is not trusted, so all its visitors count as one address: add it to \
                 `identity.trusted_proxies` (the node's log has its address)"
            }
            Self::UnknownTier => {
                "requests name a tier that their policy does not define, and get its default quotas: correct the \
                 application or the policy (the node's log has the tier)"
            }
            Self::InvalidCheck => {
                "many checks are rejected as invalid, so their requests fail: see the responses with status 400, \
                 or the node's log for those of gateways"
            }
            Self::GroupedQuotas => {
                "calls have several `quota_mode` limits for a backend or model, and pass until all are exhausted: \
                 remove `quota_mode` from each limit that must deny by itself"
            }
            Self::WrongToken => {
                "checks are rejected for lack of the check token, so their requests fail: give every client and \
                 gateway the token in `listen.check_token_file`"
            }
        })
    }
}

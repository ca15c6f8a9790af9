//! Parsing and diagnostics for gateway requests.

use std::{borrow::Cow, mem, net::IpAddr, sync::Arc};

use axum::http::header::AUTHORIZATION;
use tidegate_client::internal::{FORWARDED, FORWARDED_FOR, address_in_header};
use tidegate_core::{
    check::Decision,
    policy::{Algorithm, IpNetwork},
};
use tidegate_limiter::telemetry::{
    HeaderMeaning, Metrics, ProblemBoard, ProblemKind, TokenResult, TrafficFault,
};
use tidegate_listener::{UNIX_PEER, problem::HttpProblem};
use tidegate_system::{clock::SystemClock, log_throttle::LogThrottle};
use tracing::warn;

use super::{header_reader::HeaderReader, path, readings};
use crate::{
    config::IdentityConfig,
    jwt::{TokenError, TokenVerifier},
};

/// Settings and diagnostics for `/v1/authorize`.
///
/// Gateways discard the response to a malformed request, so the reason has to be logged. Clients can trigger these
/// messages at will, so each kind is throttled.
pub struct Gateway {
    pub(crate) settings: IdentityConfig,
    tokens: Option<Arc<TokenVerifier>>,
    pub(crate) metrics: Arc<Metrics>,
    clock: SystemClock,
    rejected: LogThrottle,
    untrusted: LogThrottle,
    deny_status: LogThrottle,
    invalid_token: LogThrottle,
    unsupported: LogThrottle,
}

impl Gateway {
    /// Creates a gateway handler. `tokens` verifies client JWTs if `settings.jwt` is set.
    pub fn new(
        settings: IdentityConfig,
        tokens: Option<Arc<TokenVerifier>>,
        metrics: Arc<Metrics>,
        clock: SystemClock,
    ) -> Self {
        Self {
            settings,
            tokens,
            metrics,
            clock,
            rejected: LogThrottle::default(),
            untrusted: LogThrottle::default(),
            deny_status: LogThrottle::default(),
            unsupported: LogThrottle::default(),
            invalid_token: LogThrottle::default(),
        }
    }

    /// Whether keys may arrive with a scheme.
    pub(crate) fn reads_authorization(&self) -> bool {
        self.settings.key_headers().any(|header| AUTHORIZATION == header)
    }

    /// Returns the route for a path or full URL.
    pub(crate) fn route_of<'a>(&self, uri: &'a str) -> Cow<'a, str> {
        path::route_of(uri, &self.settings)
    }

    /// Returns other routes that an upstream service might interpret this path or URL as.
    pub(crate) fn other_routes(&self, uri: &str) -> Vec<String> {
        readings::other_routes(uri, &self.settings)
    }

    /// Rejects a request with invalid headers.
    pub(super) fn check_headers(&self, headers: &mut HeaderReader<'_>) -> Result<(), HttpProblem> {
        if let Some(meaning) = headers.ambiguous {
            self.metrics.ambiguous_request(meaning);
        }
        if let Some(error) = headers.errors.first()
            && let Some(times) = self.rejected.take_count(self.clock.now())
        {
            warn!(times, "rejected a gateway request: {error}");
        }
        mem::take(&mut headers.errors).or_else_ok(())
    }

    /// Counts and logs a chain of addresses that a gateway sends without being trusted.
    pub(super) fn report_if_untrusted(&self, peer: IpAddr, headers: &HeaderReader<'_>) {
        let is_named = self.settings.ip_header.as_ref().is_some_and(|it| headers.is_present(it));
        if !is_named
            && !self.settings.trusts(peer)
            && let Some(header) =
                [FORWARDED_FOR, FORWARDED].into_iter().find(|it| headers.is_present(it))
        {
            self.report_untrusted(peer, header);
        }
    }

    /// The address of the client, as far as trusted proxies report it.
    pub(super) fn client_address(&self, peer: IpAddr, headers: &mut HeaderReader<'_>) -> IpAddr {
        let Some(header) = self.address_header(peer, headers) else { return peer };
        let lines = headers.list.values(header);
        let address = address_in_header(header, lines, |proxy| self.settings.trusts(proxy));
        // nginx writes this for a visitor on a Unix socket, who has no address.
        let is_local = || header == FORWARDED_FOR && headers.list.values(header).eq([b"unix:"]);
        if address.is_none() && !is_local() {
            let message = if header == FORWARDED_FOR {
                "needs an IP address from each trusted proxy"
            } else if header.eq_ignore_ascii_case(FORWARDED) {
                "needs one `for` with an IP address, and no backslash, from each trusted proxy"
            } else {
                "must be one IP address, since `identity.headers.ip` names this header"
            };
            headers.add_ambiguous(header, HeaderMeaning::Identity, message);
        }
        address.unwrap_or(peer)
    }

    /// The header with the client's address, if the request has one that `peer` may send.
    fn address_header(&self, peer: IpAddr, headers: &mut HeaderReader<'_>) -> Option<&str> {
        let is_trusted = self.settings.trusts(peer);
        if let Some(named) = self.settings.ip_header.as_deref().filter(|it| headers.is_present(it))
        {
            // Without a list of proxies, the header is trusted like all others in `identity.headers`.
            if is_trusted || self.settings.trusted_proxies.is_empty() {
                return Some(named);
            }
            self.report_untrusted(peer, named);
        }
        if is_trusted && headers.is_present(FORWARDED_FOR) {
            return Some(FORWARDED_FOR);
        }

        // Ignoring `Forwarded` would pool all visitors. Falling back to it would hide that each of them can still choose
        // an address with `X-Forwarded-For`, which such a proxy passes through.
        if is_trusted && headers.is_present(FORWARDED) {
            let message = "came from a trusted proxy without X-Forwarded-For: if the proxy writes it, set \
                           `identity.headers.ip = \"Forwarded\"`, or else make the proxy send X-Forwarded-For";
            headers.add_ambiguous(FORWARDED, HeaderMeaning::Identity, message);
        }
        None
    }

    /// Counts and logs that a header with an address is ignored.
    fn report_untrusted(&self, peer: IpAddr, header: &str) {
        self.metrics.count_traffic_fault(TrafficFault::UntrustedGateway);
        if let Some(times) = self.untrusted.take_count(self.clock.now()) {
            let network = match peer {
                UNIX_PEER => "unix:".to_owned(),
                _ => IpNetwork::from(peer).to_string(),
            };
            warn!(
                %peer, times,
                "ignored {header} from an untrusted proxy: all clients behind this peer count as one \
                 address. If it is your gateway, add \"{network}\" to identity.trusted_proxies"
            );
        }
    }

    /// Returns the attributes from a verified client token, or none if it is missing or invalid.
    pub(super) fn token_attributes(&self, token: Option<&str>) -> Vec<(&str, String)> {
        let Some(verifier) = &self.tokens else { return Vec::new() };
        let (result, attributes) = match token.map(|token| verifier.verify(token)) {
            None => (TokenResult::Missing, Vec::new()),
            Some(Ok(attributes)) => (TokenResult::Valid, attributes),
            Some(Err(TokenError::Expired)) => (TokenResult::Expired, Vec::new()),
            Some(Err(error)) => {
                if let Some(times) = self.invalid_token.take_count(self.clock.now()) {
                    warn!(times, "ignoring an invalid client token: {error}");
                }
                (TokenResult::Invalid, Vec::new())
            }
        };
        self.metrics.count_token(result);
        attributes
    }

    /// Counts and reports limits that a gateway cannot enforce by simply allowing or denying.
    pub(crate) fn report_unsupported(&self, decision: &Decision) {
        for verdict in &decision.limits {
            let limit = verdict.limit();
            let problem = if limit.shapes() {
                "a gateway cannot delay requests, so this shaper lets its whole burst through at once"
            } else if limit.algorithm == Algorithm::Concurrency {
                "a gateway cannot release slots, so its requests take none of this concurrency limit"
            } else {
                continue;
            };

            self.metrics.unsupported_by_gateway();
            if self.unsupported.take_count(self.clock.now()).is_some() {
                self.report_ineffective(format!(
                    "policy \"{}\", limit \"{}\": {problem}: enforce it in middleware, with a `match` that excludes \
                     the gateway's checks",
                    verdict.policy.name, limit.name
                ));
            }
        }
    }

    /// Reports that `deny_status` in a query has no effect.
    pub(super) fn report_deny_status(&self) {
        if self.deny_status.take_count(self.clock.now()).is_some() {
            let text = "ignored `deny_status` in the query of /v1/authorize, since a client may have written it: set \
                        identity.deny_status instead";
            self.report_ineffective(text.to_owned());
        }
    }

    fn report_ineffective(&self, text: String) {
        self.metrics.problems.raise(ProblemKind::IneffectivePolicy, text, ProblemBoard::RECURRING);
    }
}

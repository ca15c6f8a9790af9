//! Token authentication for the client-facing listeners.

use std::net::IpAddr;

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderValue, StatusCode, header::AUTHORIZATION},
};
use tidegate_listener::{
    bearer::authenticate, front::RemoteIp, problem::HttpProblem, request::HeaderList,
};
use tidegate_system::secret::BearerToken;

use super::Api;
use crate::audit::{Actor, Role};

impl<L> Api<L> {
    /// Rejects a request without the service token.
    pub(super) fn authenticate(&self, headers: &HeaderList<'_>) -> Result<(), HttpProblem> {
        self.require_service_token(headers.values("authorization").next())
    }

    /// Authorizes a refund without a reservation. A token is required if a service or admin token is configured.
    pub(crate) fn authorize_refund(
        &self,
        headers: &HeaderMap,
        peer: Option<IpAddr>,
    ) -> Result<Actor, HttpProblem> {
        if self.token.is_none() && self.admin_token.is_none() {
            return Ok(Actor::new(Role::Anonymous, None, peer));
        }
        self.require_any_token(headers, peer)
    }

    /// Identifies the holder of the service token or the admin token, and rejects anybody else.
    pub(super) fn require_any_token(
        &self,
        headers: &HeaderMap,
        peer: Option<IpAddr>,
    ) -> Result<Actor, HttpProblem> {
        let header = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
        if let Some(admin_token) = &self.admin_token
            && header.and_then(BearerToken::in_header).is_some_and(|given| admin_token.is(given))
        {
            return Ok(Actor::new(Role::Admin, header, peer));
        }

        self.require_service_token(header)?;
        Ok(Actor::new(Role::Service, header, peer))
    }

    fn require_service_token(&self, header: Option<&[u8]>) -> Result<(), HttpProblem> {
        let Some(token) = &self.token else {
            let detail = "this request needs the service token: set listen.token_file in the node's configuration, \
                          and give that token to the client";
            return Err(HttpProblem::new(StatusCode::FORBIDDEN, detail));
        };
        authenticate(header, token, "listen.token_file")
    }
}

/// The client's address. The listener attaches it only for the paths that need it.
pub(super) fn peer_of(request: &Request) -> Option<IpAddr> {
    request.extensions().get().map(|RemoteIp(peer)| *peer)
}

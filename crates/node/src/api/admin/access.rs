//! Who may change something on a node: whoever has the operators' token. Without a token, only clients on the node's own
//! machine.

use std::net::IpAddr;

use axum::http::{StatusCode, header::AUTHORIZATION, request::Parts};

use crate::{
    api::listener::{bearer::authenticate, front::RemoteIp, problem::HttpProblem},
    config::BearerToken,
};

/// Refuses a request that changes something and does not come from an operator.
pub(super) fn check(
    request: &Parts,
    token: Option<&BearerToken>,
    own_address: IpAddr,
) -> Result<(), HttpProblem> {
    if request.method.is_safe() {
        return Ok(());
    }
    let Some(token) = token else {
        let peer = request.extensions.get::<RemoteIp>();
        // A client that connects to the machine's own address has that address itself.
        if peer.is_some_and(|RemoteIp(peer)| peer.is_loopback() || *peer == own_address) {
            return Ok(());
        }
        let detail = "only a client on the node's own machine may change something or look up a caller here: run \
                      this there, or set `listen.admin_token_file`";
        return Err(HttpProblem::new(StatusCode::FORBIDDEN, detail));
    };
    let header = request.headers.get(AUTHORIZATION).map(|value| value.as_bytes());
    authenticate(header, token, "listen.admin_token_file")
}

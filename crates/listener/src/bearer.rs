//! Bearer token authentication (RFC 6750).

use axum::http::StatusCode;
use tidegate_system::secret::BearerToken;

use super::problem::HttpProblem;

/// Rejects a request unless its `Authorization` header carries `token`. `setting` names the token file in errors.
pub fn authenticate(
    header: Option<&[u8]>,
    token: &BearerToken,
    setting: &str,
) -> Result<(), HttpProblem> {
    let detail = match header.and_then(BearerToken::in_header) {
        Some(given) if token.is(given) => return Ok(()),
        Some(_) => format!("this is not the token in `{setting}`"),
        None => format!(
            "this request needs the header `Authorization: Bearer …` with the token in `{setting}`"
        ),
    };
    Err(HttpProblem::new(StatusCode::UNAUTHORIZED, detail))
}

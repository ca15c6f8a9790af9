//! Extracts JSON request bodies.

use axum::extract::{FromRequest, Request};
use serde::de::DeserializeOwned;
use tidegate_listener::{body, problem::HttpProblem};

use crate::api::http::parse_body;

/// A JSON body of at most `MAX` bytes. Unlike [`axum::Json`], it counts against the listener's body budget.
pub(super) struct JsonBody<T, const MAX: usize = { body::MAX_BODY_BYTES }>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned, const MAX: usize> FromRequest<S> for JsonBody<T, MAX> {
    type Rejection = HttpProblem;

    async fn from_request(request: Request, _: &S) -> Result<Self, HttpProblem> {
        let bytes = body::read(request.into_body(), MAX).await?;
        parse_body(&bytes).map(Self)
    }
}

//! `GET /openapi.json`: the endpoints for clients and for operators, described in OpenAPI 3.1.
//!
//! The document is written by hand. `tests/openapi/check` holds it to the answers of real nodes.

use std::sync::LazyLock;

use axum::{http::header::CONTENT_TYPE, response::IntoResponse};

static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    include_str!("../../../schemas/openapi.json").replace("$VERSION", env!("CARGO_PKG_VERSION"))
});

/// Answers with the document.
pub(in crate::api) async fn get() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json")], DOCUMENT.as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tidegate_core::{check::LIMITS_MAX, policy::Algorithm};
    use tidegate_limiter::bounds::{CHECKS_MAX, COST_MAX, RESERVE_MILLIS};

    use super::*;

    #[test]
    fn the_document_has_the_constants_of_the_code() {
        let document: Value = serde_json::from_str(&DOCUMENT).unwrap();
        assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
        for (path, constant) in [
            ("Algorithm/enum", json!(Algorithm::NAMES)),
            ("Batch/properties/checks/maxItems", json!(CHECKS_MAX)),
            ("Check/properties/cost/maximum", json!(COST_MAX)),
            ("Check/properties/limits/maxItems", json!(LIMITS_MAX)),
            ("Reserve/properties/ttl_ms/maximum", json!(RESERVE_MILLIS.end())),
        ] {
            assert_eq!(
                document["components"]["schemas"].pointer(&format!("/{path}")),
                Some(&constant)
            );
        }
    }
}

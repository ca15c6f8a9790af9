//! `/docs/`: Swagger UI, embedded in the binary so that it works offline.

use std::sync::Arc;

use axum::{
    extract::Path,
    http::StatusCode,
    response::{IntoResponse, Redirect, Response},
};
use tidegate_listener::problem::HttpProblem;
use utoipa_swagger_ui::Config;

/// Unlike the console, Swagger UI has `data:` icons and does not support Trusted Types.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Swagger UI's own page has no viewport, so a phone would draw it 980 pixels wide.
const HEAD: &str = r#"<head><meta name="viewport" content="width=device-width, initial-scale=1">"#;

const REFERENCE_URL: &str =
    concat!(env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/reference");

pub(super) async fn file(name: Option<Path<String>>) -> Result<Response, HttpProblem> {
    let name = name.as_ref().map_or("index.html", |name| name.as_str());

    // Descriptions have relative links to other pages of the reference.
    if let Some(page) = name.strip_suffix(".md")
        && page.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
    {
        return Ok(Redirect::temporary(&format!("{REFERENCE_URL}/{name}")).into_response());
    }

    // "Try it out" is disabled, because `listen.http` rejects requests from web pages.
    let config =
        Config::from("../openapi.json").use_base_layout().supported_submit_methods::<_, String>([]);
    let file = utoipa_swagger_ui::serve(name, Arc::new(config))
        .map_err(|error| HttpProblem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?
        .ok_or_else(|| HttpProblem::new(StatusCode::NOT_FOUND, "no such file: open /docs/"))?;
    let headers = super::headers(&file.content_type, CONTENT_SECURITY_POLICY);
    if name == "index.html" {
        let page = String::from_utf8_lossy(&file.bytes).replacen("<head>", HEAD, 1);
        return Ok((headers, page).into_response());
    }
    Ok((headers, file.bytes).into_response())
}

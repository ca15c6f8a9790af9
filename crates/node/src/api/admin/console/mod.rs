//! The console: a web page for operators, and the endpoints that only it reads.
//!
//! The files in `page/` are served as they are. They need no build step, and load nothing from another host.

use std::sync::Arc;

use axum::{
    Router,
    http::{HeaderName, header},
    response::Redirect,
    routing::{get, post},
};

use super::Admin;

mod active_policies;
mod caller;
pub(super) mod override_search;
mod status;
mod swagger;

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, the media type and the text of each file.
const FILES: [(&str, &str, &str); 20] = [
    ("/", HTML, include_str!("page/index.html")),
    ("/console/console.css", "text/css; charset=utf-8", include_str!("page/console.css")),
    ("/console/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("/console/main.js", SCRIPT, include_str!("page/main.js")),
    ("/console/api.js", SCRIPT, include_str!("page/api.js")),
    ("/console/dom.js", SCRIPT, include_str!("page/dom.js")),
    ("/console/overview.js", SCRIPT, include_str!("page/overview.js")),
    ("/console/top.js", SCRIPT, include_str!("page/top.js")),
    ("/console/traffic.js", SCRIPT, include_str!("page/traffic.js")),
    ("/console/usage.js", SCRIPT, include_str!("page/usage.js")),
    ("/console/days.js", SCRIPT, include_str!("page/days.js")),
    ("/console/history.js", SCRIPT, include_str!("page/history.js")),
    ("/console/overrides.js", SCRIPT, include_str!("page/overrides.js")),
    ("/console/policies.js", SCRIPT, include_str!("page/policies.js")),
    ("/console/release.js", SCRIPT, include_str!("page/release.js")),
    ("/console/webhooks.js", SCRIPT, include_str!("page/webhooks.js")),
    ("/console/map.js", SCRIPT, include_str!("page/map.js")),
    ("/console/caller.js", SCRIPT, include_str!("page/caller.js")),
    ("/console/subject.js", SCRIPT, include_str!("page/subject.js")),
    ("/console/credit.js", SCRIPT, include_str!("page/credit.js")),
];

/// Allows only same-origin resources, and forbids HTML injection and framing.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

/// Routes for the console page and its endpoints.
pub(super) fn routes() -> Router<Arc<dyn Admin>> {
    let endpoints = Router::new()
        .route("/v1/status", get(status::status))
        .route("/v1/policies/in-force", get(active_policies::in_force))
        .route("/v1/caller", post(caller::look_up))
        .route("/docs", get(async || Redirect::temporary("docs/")))
        .route("/docs/", get(swagger::file))
        .route("/docs/{name}", get(swagger::file));
    FILES.into_iter().fold(endpoints, |router, (path, media_type, text)| {
        router.route(path, get(async move || (headers(media_type, CONTENT_SECURITY_POLICY), text)))
    })
}

const fn headers<'a>(media_type: &'a str, policy: &'a str) -> [(HeaderName, &'a str); 5] {
    [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // After an upgrade, a browser must not mix the files of two versions.
        (header::CACHE_CONTROL, "no-cache"),
    ]
}

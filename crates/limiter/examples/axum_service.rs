//! An axum service with an embedded limiter. See `docs/reference/running-a-node.md`.
//!
//! Takes a listen address, a limiter configuration file and a policy file as arguments.

use std::{env, error::Error, process::ExitCode};

use axum::{
    Router,
    extract::{Request, State},
    http::{StatusCode, header::RETRY_AFTER},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse as _, Response},
    routing::get,
};
use tidegate_limiter::{CheckRequest, Limiter, LimiterConfig, RateLimiter as _, Reason};
use tokio::{
    net::TcpListener,
    signal::{
        ctrl_c,
        unix::{SignalKind, signal},
    },
};

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().init();
    let arguments: Vec<_> = env::args().skip(1).collect();
    let result = match &arguments[..] {
        [address, config, policies] => Box::pin(serve(address, config, policies)).await,
        _ => Err("usage: axum_service ADDRESS LIMITER.toml POLICIES.toml".into()),
    };
    result
        .inspect_err(|error| eprintln!("{error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn serve(address: &str, config: &str, policies: &str) -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind(address).await?;
    let config = LimiterConfig::load(config)?;
    let policies = config.read_policies(policies)?;
    let (limiter, mut tasks) = Limiter::builder().config(config).policies(policies).start().await?;

    let ended = tokio::select! {
        served = axum::serve(listener, router(&limiter)).with_graceful_shutdown(interrupted()) => served.map_err(Into::into),
        failure = tasks.failure() => Err(failure.into()),
    };
    tasks.stop().await?;
    ended
}

async fn interrupted() {
    let mut terminate = signal(SignalKind::terminate()).expect("the system delivers signals");
    tokio::select! {
        _ = ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}

pub(crate) fn router(limiter: &Limiter) -> Router {
    // Policies see the route and not the path, which a client can spell in many ways.
    let limited = |route| from_fn_with_state((limiter.clone(), route), limit);
    Router::new().route("/", get(async || "hello\n").layer(limited("/")))
}

async fn limit(
    State((limiter, route)): State<(Limiter, &'static str)>,
    request: Request,
    next: Next,
) -> Response {
    let api_key = request.headers().get("x-api-key").and_then(|key| key.to_str().ok());
    let attributes = [("api_key", api_key.unwrap_or_default()), ("route", route)];
    let Ok(decision) = limiter.check(CheckRequest::new(&attributes, 1)).await else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    if decision.allowed {
        return next.run(request).await;
    }
    let status = match decision.reason {
        Some(Reason::StoreUnavailable | Reason::StoreRecovering | Reason::Overload) => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        _ => StatusCode::TOO_MANY_REQUESTS,
    };
    let wait = decision.binding.and_then(|binding| decision.limits[binding].retry_after);
    (status, wait.map(|wait| [(RETRY_AFTER, wait.as_secs_ceil())]), ()).into_response()
}

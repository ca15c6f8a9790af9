//! A no-op axum handler, the baseline for `scripts/bench`.
//!
//! Responds to `GET /` with three headers, which isolates the cost of HTTP.

use std::{error::Error, net::SocketAddr};

use axum::{Router, routing::get, serve::ListenerExt as _};
use clap::Parser;
use tokio::net::TcpListener;

/// Returns the same response to every request.
#[derive(Debug, Parser)]
struct Arguments {
    /// The address to listen on.
    #[arg(long)]
    listen: SocketAddr,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let headers = [("x-limit", "100"), ("x-remaining", "99"), ("x-reset", "3600")];
    let router = Router::new().route("/", get(async move || headers));
    let listener = TcpListener::bind(Arguments::parse().listen).await?;
    let listener = listener.tap_io(|stream| stream.set_nodelay(true).expect("a fresh connection"));
    axum::serve(listener, router).await?;
    Ok(())
}

//! An axum service with a limit for each API key.
//!
//! ```sh
//! export TIDEGATE_URL=http://127.0.0.1:8080
//! cargo run -p tidegate-client --features axum --example axum
//! curl -i localhost:3000/orders -H 'X-API-Key: acme'
//! ```
//!
//! `TIDEGATE_URL` lists the nodes, separated by commas. `PORT` is the port to listen on.

use std::{env, error::Error, time::Duration};

use axum::{
    Extension, Router,
    routing::{get, post},
};
use tidegate_client::{ActualCost, Client, HeaderKeyExtractor, RateLimitLayer};
use tokio::{net::TcpListener, signal};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let port: u16 = env::var("PORT").map_or(Ok(3000), |port| port.parse())?;

    let client = Client::builder().build()?;
    let per_request = RateLimitLayer::new(client.clone()).key(HeaderKeyExtractor::API_KEY);
    // A search costs up to 100, and its handler reports how much.
    let per_row = per_request.clone().cost(|_| 100).reserve(Duration::from_secs(30));
    let search = async || (Extension(ActualCost(7)), "7 rows\n");

    let router = Router::new()
        .route("/orders", get(async || "no orders\n").layer(per_request))
        .route("/search", post(search).layer(per_row));
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    axum::serve(listener, router)
        .with_graceful_shutdown(async { _ = signal::ctrl_c().await })
        .await?;
    client.close().await;
    Ok(())
}

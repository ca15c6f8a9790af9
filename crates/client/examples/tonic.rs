//! A gRPC server with a per-IP limit. Denied calls fail with `RESOURCE_EXHAUSTED`.
//!
//! ```sh
//! cargo run -p tidegate-client --features tonic --example tonic
//! ```

use std::error::Error;

use tidegate_client::{Client, PeerIpKeyExtractor, RateLimitLayer};
use tonic::transport::Server;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::new("http://127.0.0.1:8080")?;
    // Replace this with your service. Policies see the route `/grpc.health.v1.Health/Check`.
    let (_, service) = tonic_health::server::health_reporter();
    Server::builder()
        .layer(RateLimitLayer::new(client).key(PeerIpKeyExtractor))
        .add_service(service)
        .serve("127.0.0.1:50051".parse()?)
        .await?;
    Ok(())
}

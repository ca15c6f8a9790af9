//! A tonic service that allows every call, the baseline for `scripts/bench scale grpc`.
//!
//! It decodes the request and encodes a one-field response, with no router or middleware.

use std::{convert::Infallible, error::Error, future::ready, net::SocketAddr};

use clap::Parser;
use hyper::{body::Incoming, server::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tidegate_envoy::rate_limit::{Code, RateLimitRequest, RateLimitResponse};
use tokio::net::TcpListener;
use tonic::{Request, Response, Status, server::Grpc};
use tonic_prost::ProstCodec;

/// Returns the same response to every call.
#[derive(Debug, Parser)]
struct Arguments {
    /// The address to listen on.
    #[arg(long)]
    listen: SocketAddr,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind(Arguments::parse().listen).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let service = hyper::service::service_fn(call);
        tokio::spawn(
            http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service),
        );
    }
}

async fn call(
    request: hyper::Request<Incoming>,
) -> Result<hyper::Response<tonic::body::Body>, Infallible> {
    let admit = tower::service_fn(|_: Request<RateLimitRequest>| {
        let response = RateLimitResponse { overall_code: Code::Ok.into(), ..Default::default() };
        ready(Ok::<_, Status>(Response::new(response)))
    });
    Ok(Grpc::new(ProstCodec::default()).unary(admit, request).await)
}

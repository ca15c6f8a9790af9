//! A closed loop of Envoy's `ShouldRateLimit` calls on one connection, for `scripts/bench`.

#![allow(clippy::disallowed_methods, reason = "what is measured here is real time")]

use std::{
    error::Error,
    io::{Write as _, stdout},
    net::SocketAddr,
    time::{Duration, Instant},
};

use clap::Parser;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request,
    body::Bytes,
    client::conn::http2::{self, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use tidegate_envoy::rate_limit::{Descriptor, Entry, RateLimitRequest};
use tokio::{net::TcpStream, task::JoinSet};

type Failure = Box<dyn Error + Send + Sync>;

const URL: &str = "http://node/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

/// Sends calls as fast as responses arrive, and prints their number.
#[derive(Debug, Parser)]
struct Arguments {
    address: SocketAddr,
    /// The number of calls in flight.
    concurrency: u32,
    callers: u32,
    seconds: u64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let Arguments { address, concurrency, callers, seconds } = Arguments::parse();
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(connection);

    let end = Instant::now() + Duration::from_secs(seconds);
    let mut tasks = JoinSet::new();
    for _ in 0..concurrency {
        tasks.spawn(call_until(sender.clone(), callers, end));
    }
    let calls = tasks.join_all().await.into_iter().sum::<Result<u64, Failure>>()?;
    Ok(writeln!(stdout(), "{calls}")?)
}

async fn call_until(
    mut sender: SendRequest<Full<Bytes>>,
    callers: u32,
    end: Instant,
) -> Result<u64, Failure> {
    let mut calls = 0;
    while Instant::now() < end {
        let value = format!("key-{:06}", rand::random_range(0..callers));
        let entries = vec![Entry { key: "api_key".into(), value: value.into() }];
        let descriptors = vec![Descriptor { entries, ..Descriptor::default() }];
        let message =
            RateLimitRequest { domain: "bench".into(), descriptors, ..Default::default() };

        // A message follows a byte that says whether it is compressed, and its length.
        let mut body = vec![0];
        body.extend(u32::try_from(message.encoded_len())?.to_be_bytes());
        message.encode(&mut body)?;
        let request = Request::post(URL)
            .header("content-type", "application/grpc")
            .header("grpc-timeout", "10S");
        let response = sender.send_request(request.body(body.into())?).await?;

        let body = response.into_body().collect().await?;
        if body.trailers().and_then(|all| all.get("grpc-status")).is_none_or(|code| code != "0") {
            return Err("the node has rejected a call".into());
        }
        calls += 1;
    }
    Ok(calls)
}

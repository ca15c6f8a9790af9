//! Serves a fixed number of requests over one connection, then exits. `scripts/internal/instructions` uses it to count
//! instructions per request, from socket read to socket write.
//!
//! The server and the client each have one thread and run in lockstep, so runs are reproducible.

use std::{
    error::Error,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    thread,
};

use axum::{Router, routing::get};
use clap::{Parser, ValueEnum};
use rand::{SeedableRng as _, rngs::StdRng};
use tidegate_core::{
    engine::{Engine, EngineSettings},
    ids::{Boot, Incarnation, NodeId, Secret},
    policy::PolicySet,
    time::Micros,
};
use tidegate_limiter::{Limiter, internal::LimiterSettings, telemetry::Metrics};
use tidegate_listener::Connections;
use tidegate_node::{
    api::http::{self, Api, Gateway},
    config::IdentityConfig,
};
use tidegate_store::{MemoryStore, Store};
use tidegate_system::{
    clock::{self, SystemClock},
    lock::Mutexes,
};
use tokio::{net::TcpListener, runtime, sync::oneshot};

type Failed = Box<dyn Error + Send + Sync>;

const CHECK: &str = "POST /v1/check HTTP/1.1\r\nHost: 127.0.0.1:8080\r\nContent-Type: application/json\r\n\
                     Content-Length: 70\r\n\r\n\
                     {\"attributes\":{\"api_key\":\"key-000000\",\"route\":\"/api/orders\"},\"cost\":1}";
const AUTHORIZE: &str = "GET /v1/authorize/api/orders HTTP/1.1\r\nHost: 127.0.0.1:8080\r\n\
                         X-API-Key: key-000000\r\n\r\n";
/// As nginx sends it.
const HEAD: &str = "HEAD /v1/authorize HTTP/1.1\r\nHost: tidegate\r\nX-Original-URI: /api/orders\r\n\
                    X-Original-Method: GET\r\nX-Forwarded-For: 198.51.100.7\r\n\
                    X-API-Key: key-000000\r\n\r\n";
const QUERY: &str = "GET /check?api_key=key-000000&route=/api/orders HTTP/1.1\r\n\
                     Host: 127.0.0.1:8080\r\n\r\n";
const BARE: &str = "GET / HTTP/1.1\r\nHost: 127.0.0.1:8080\r\n\r\n";

/// Serves requests for an external profiler to measure.
#[derive(Debug, Parser)]
struct Arguments {
    /// The server and endpoint to measure.
    subject: Subject,
    /// Number of requests to send.
    requests: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Subject {
    /// A node, `POST /v1/check`.
    Check,
    /// A node, `/v1/authorize`.
    Authorize,
    /// A node, `HEAD /v1/authorize`.
    Head,
    /// A node, `GET /check`, parsed by hyper.
    Query,
    /// A handler on axum that returns three headers.
    Bare,
}

fn main() -> Result<(), Failed> {
    let Arguments { subject, requests } = Arguments::parse();
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let (done, is_done) = oneshot::channel::<()>();
        let client = thread::spawn(move || {
            let result = send(address, subject, requests);
            drop(done);
            result
        });
        let stop = async {
            let _ = is_done.await;
        };
        match subject {
            Subject::Bare => {
                let headers = [("x-limit", "100"), ("x-remaining", "99"), ("x-reset", "3600")];
                let router = Router::new().route("/", get(async move || headers));
                axum::serve(listener, router).with_graceful_shutdown(stop).await?;
            }
            Subject::Check | Subject::Authorize | Subject::Head | Subject::Query => {
                http::serve(listener.into(), api()?, Connections::new(1), stop).await?;
            }
        }
        client.join().map_err(|_| "the client has failed")?
    })
}

/// Sends the requests sequentially, assuming that each response arrives in one read.
fn send(address: SocketAddr, subject: Subject, requests: usize) -> Result<(), Failed> {
    let request = match subject {
        Subject::Check => CHECK,
        Subject::Authorize => AUTHORIZE,
        Subject::Head => HEAD,
        Subject::Query => QUERY,
        Subject::Bare => BARE,
    };
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    let mut response = [0; 4096];
    for _ in 0..requests {
        stream.write_all(request.as_bytes())?;
        let length = stream.read(&mut response)?;
        if !response[..length].starts_with(b"HTTP/1.1 200") {
            return Err(String::from_utf8_lossy(&response[..length]).into());
        }
    }
    Ok(())
}

/// Builds just the HTTP API of a node, backed by the memory store.
fn api() -> Result<Api<Limiter>, Failed> {
    let policies = PolicySet::parse(include_str!("../../one-limit.toml"))
        .map_err(|errors| format!("{errors:?}"))?;
    let clock = SystemClock::start();
    let id = NodeId::new("eu", "eu-0")?;
    let region = id.region.clone();
    let random = Box::new(StdRng::seed_from_u64(1));
    let engine = Engine::<Mutexes>::new(
        // A standalone node with the memory store has no cache.
        EngineSettings { max_cached: 0, ..EngineSettings::new(Incarnation { id, boot: Boot(1) }) },
        clock.now(),
        clock.cluster_guess(),
        random,
    )?;
    let metrics = Arc::new(Metrics::new());
    let limiter = Limiter::new(
        Arc::new(engine),
        Arc::new(Store::Memory(MemoryStore::new(1_000, clock))),
        Arc::new(policies),
        LimiterSettings {
            secret: Secret([7; 16]),
            idempotency_ttl: Micros::from_secs(3_600),
            deadline: std::time::Duration::from_millis(100),
        },
        Arc::clone(&metrics),
        clock,
    );
    limiter.start();
    Ok(Api {
        limiter: Arc::new(limiter),
        region,
        gateway: Gateway::new(IdentityConfig::default(), None, metrics, clock),
        customers: Default::default(),
        unix_now: Arc::new(clock::unix_time),
        is_ready: None,
        tracer: None,
        token: None,
        admin_token: None,
        check_token: None,
    })
}

//! Load generator tests against an in-process server.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
};

use axum::{Router, extract::State, http::StatusCode, routing::post};
use tokio::{net::TcpListener, task::LocalSet};

use super::*;
use crate::{bench::arguments::RequestRate, cli::arguments::TlsFiles};

/// A test server's request count and behavior.
#[derive(Default)]
struct BenchTestServer {
    asked: AtomicU64,
    /// Denies every `deny_every`th request.
    deny_every: u64,
    /// The number of the request at which it stalls, and for how long.
    stall: Option<(u64, Duration)>,
}

#[expect(clippy::disallowed_methods, reason = "a server that stands still is what is tested")]
async fn respond(State(server): State<Arc<BenchTestServer>>, _body: String) -> StatusCode {
    let number = server.asked.fetch_add(1, Ordering::Relaxed);
    if let Some((at, stall)) = server.stall
        && number == at
    {
        // Blocks the server's only thread, stalling all requests.
        std::thread::sleep(stall);
    }
    match server.deny_every {
        0 => StatusCode::OK,
        every if number % every == every - 1 => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::OK,
    }
}

/// Serves on a thread of its own, for as long as the test process lives.
fn serve(server: Arc<BenchTestServer>) -> Target {
    let (sender, receiver) = std::sync::mpsc::channel::<SocketAddr>();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            sender.send(listener.local_addr().expect("bound")).expect("the test waits");
            let routes = Router::new().route("/v1/check", post(respond)).with_state(server);
            axum::serve(listener, routes).await.expect("serves");
        });
    });
    let address = receiver.recv().expect("the server binds");
    Target::parse(&format!("http://{address}"), &TlsFiles::default()).expect("a plain URL")
}

fn run(
    targets: Vec<Target>,
    rate: RequestRate,
    millis: u64,
    connections: u32,
) -> anyhow::Result<Report> {
    let requests = Arc::new(Requests::new(&[], &[("api_key".into(), 10)], &[]).expect("sound"));
    let schedule = Schedule::new(rate, Duration::from_millis(millis));
    let load = Load { targets, requests, schedule, connections };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    LocalSet::new().block_on(&runtime.expect("a runtime"), load.run())
}

#[test]
fn open_loop_sends_on_schedule_and_counts_responses() {
    let server = Arc::new(BenchTestServer { deny_every: 4, ..BenchTestServer::default() });
    let target = serve(Arc::clone(&server));
    let report = run(vec![target], RequestRate::PerSecond(400.0), 500, 4096).expect("reachable");
    assert_eq!((report.offered, report.sent), (200, 200));
    assert_eq!((report.allowed, report.denied, report.errors), (150, 50, 0));
    assert_eq!(server.asked.load(Ordering::Relaxed), 200);
}

#[test]
fn round_robins_across_targets() {
    let servers = [Arc::new(BenchTestServer::default()), Arc::new(BenchTestServer::default())];
    let targets = servers.iter().map(|server| serve(Arc::clone(server))).collect();
    let report = run(targets, RequestRate::PerSecond(200.0), 500, 4096).expect("reachable");
    assert_eq!(report.sent, 100);
    assert_eq!(servers.map(|server| server.asked.load(Ordering::Relaxed)), [50, 50]);
}

#[test]
fn latency_avoids_coordinated_omission() {
    let stall = Duration::from_millis(300);
    let server =
        Arc::new(BenchTestServer { stall: Some((100, stall)), ..BenchTestServer::default() });
    let report =
        run(vec![serve(server)], RequestRate::PerSecond(500.0), 800, 4096).expect("reachable");
    assert_eq!((report.offered, report.errors), (400, 0));
    // About 150 of the 400 requests were due during the stall, so over a quarter waited at least 50 ms.
    let json = serde_json::to_value(&report).expect("is JSON");
    let at = |name: &str| json["latency_us"][name].as_u64().expect("a number");
    assert!(at("p90") > 50_000, "{json}");
    assert!(at("max") > 250_000, "{json}");
}

#[test]
fn unsent_requests_count_as_offered() {
    let stall = Duration::from_millis(400);
    let server =
        Arc::new(BenchTestServer { stall: Some((10, stall)), ..BenchTestServer::default() });
    // The only connection stalls until after the run ends.
    let report =
        run(vec![serve(server)], RequestRate::PerSecond(100.0), 300, 1).expect("reachable");
    assert_eq!(report.offered, 30);
    assert_eq!(report.sent, 11);
    assert_eq!(report.completed(), 11);
}

#[test]
fn a_closed_loop_offers_what_it_sends() {
    let server = Arc::new(BenchTestServer::default());
    let report =
        run(vec![serve(Arc::clone(&server))], RequestRate::Max, 200, 3).expect("reachable");
    assert!(report.generator_busy > 0.0, "{report:?}");
    assert!(report.sent > 10, "{report:?}");
    assert_eq!(report.offered, report.sent);
    assert_eq!(report.completed(), report.sent);
    assert_eq!(server.asked.load(Ordering::Relaxed), report.sent);
}

#[test]
fn error_names_unreachable_target() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    drop(listener);
    let target =
        Target::parse(&format!("http://{address}"), &TlsFiles::default()).expect("a plain URL");
    let error = run(vec![target], RequestRate::Max, 100, 1).expect_err("nobody listens");
    assert!(error.to_string().contains(&address.to_string()), "{error}");
}

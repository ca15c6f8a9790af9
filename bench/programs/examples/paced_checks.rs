//! The open-loop load generator of `scripts/bench latency`. It busy-polls, so it needs a dedicated core.
//!
//! Requests follow a Poisson schedule that is fixed in advance. Latency runs from the scheduled time, so waiting for a
//! free connection counts (no coordinated omission). `tidegate bench` needs too much CPU to saturate a node.

#![allow(clippy::disallowed_methods, reason = "what is measured here is real time")]

use std::{
    collections::VecDeque,
    error::Error,
    io::{ErrorKind, Read as _, Write as _, stdout},
    iter,
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use clap::{Parser, Subcommand};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const CONNECTIONS: usize = 128;
const CALLERS: u32 = 100_000;
/// How long an overloaded server gets to work off its backlog.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// Sends requests at a given rate and prints their latency as JSON.
#[derive(Debug, Parser)]
struct Arguments {
    address: SocketAddr,
    /// Mean requests per second.
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    seconds: f64,
    #[command(subcommand)]
    target: Target,
}

#[derive(Debug, Subcommand)]
enum Target {
    /// The `bare` example.
    Bare,
    /// A node's `POST /v1/check`.
    Node,
    /// A loaded Redis script that takes one key and returns 1.
    Script { sha: String },
}

impl Target {
    fn request(&self, caller: u32) -> String {
        match self {
            Self::Bare => "GET / HTTP/1.1\r\nHost: node\r\n\r\n".into(),
            Self::Node => {
                let body = format!(r#"{{"attributes":{{"api_key":"key-{caller:06}"}}}}"#);
                let length = body.len();
                format!(
                    "POST /v1/check HTTP/1.1\r\nHost: node\r\nContent-Length: {length}\r\n\r\n{body}"
                )
            }
            Self::Script { sha } => format!(
                "*4\r\n$7\r\nEVALSHA\r\n$40\r\n{sha}\r\n$1\r\n1\r\n$10\r\nkey-{caller:06}\r\n"
            ),
        }
    }

    /// Whether the request was allowed without falling back to a degraded decision.
    fn succeeded(&self, response: &str) -> Result<bool> {
        // These servers write each response in one piece. A fragment ends the run with an error.
        match self {
            Self::Bare if response.starts_with("HTTP/1.1 200") => Ok(true),
            Self::Script { .. } if response == ":1\r\n" => Ok(true),
            Self::Node if response.starts_with("HTTP/1.1 ") => Ok(response
                .contains(r#"{"allowed":true"#)
                && response.contains(r#""degraded":false"#)),
            _ => Err(format!("unexpected response: {response:?}").into()),
        }
    }
}

struct Report {
    latencies: Vec<Duration>,
    /// Requests that were denied, degraded or still unanswered at the end.
    failed: usize,
}

fn main() -> Result<()> {
    let Arguments { address, rate, seconds, target } = Arguments::parse();
    let duration = Duration::try_from_secs_f64(seconds)?;
    let connections = (0..CONNECTIONS).map(|_| connect(address, &target)).collect::<Result<_>>()?;

    let Report { mut latencies, failed } =
        run(&target, connections, poisson_schedule(rate, duration), duration + DRAIN_TIMEOUT)?;

    latencies.sort_unstable();
    let requests = latencies.len();
    let [p50, p99] = [50, 99].map(|rank| latencies[requests * rank / 100].as_secs_f64() * 1e3);
    Ok(writeln!(
        stdout(),
        r#"{{"requests":{requests},"failed":{failed},"p50_ms":{p50},"p99_ms":{p99}}}"#
    )?)
}

/// Connects and completes one request, which keeps connection setup out of the measurement.
fn connect(address: SocketAddr, target: &Target) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;

    stream.write_all(target.request(0).as_bytes())?;
    if stream.read(&mut [0; 4_096])? == 0 {
        return Err("the server closed the connection".into());
    }

    stream.set_nonblocking(true)?;
    Ok(stream)
}

/// Send times relative to the start of the run. Never empty.
fn poisson_schedule(rate: u32, duration: Duration) -> VecDeque<Duration> {
    let gap =
        || Duration::from_secs_f64((1.0 - rand::random::<f64>()).ln().abs() / f64::from(rate));
    iter::successors(Some(Duration::ZERO), |&previous| Some(previous + gap()))
        .take_while(|&due| due <= duration)
        .collect()
}

fn run(
    target: &Target,
    mut idle: Vec<TcpStream>,
    mut schedule: VecDeque<Duration>,
    deadline: Duration,
) -> Result<Report> {
    let requests = schedule.len();
    let mut report = Report { latencies: Vec::with_capacity(requests), failed: 0 };
    let mut in_flight = VecDeque::new();
    let mut buffer = [0; 4_096];
    let start = Instant::now();

    while report.latencies.len() < requests && start.elapsed() < deadline {
        if let Some(&due) = schedule.front()
            && due <= start.elapsed()
            && let Some(mut stream) = idle.pop()
        {
            schedule.pop_front();
            stream.write_all(target.request(rand::random_range(0..CALLERS)).as_bytes())?;
            in_flight.push_back((stream, due));
        }

        let Some((mut stream, due)) = in_flight.pop_front() else { continue };
        match stream.read(&mut buffer) {
            Ok(length) => {
                report.latencies.push(start.elapsed().saturating_sub(due));
                report.failed +=
                    usize::from(!target.succeeded(str::from_utf8(&buffer[..length])?)?);
                idle.push(stream);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                in_flight.push_back((stream, due));
            }
            Err(error) => return Err(error.into()),
        }
    }

    // Dropping unanswered requests would flatter a slow server, so they count with their wait so far.
    for due in in_flight.into_iter().map(|(_, due)| due).chain(schedule) {
        report.latencies.push(deadline.saturating_sub(due));
        report.failed += 1;
    }
    Ok(report)
}

//! An open loop of checks that never sleeps, for `scripts/scale latency`. It needs a core of its own.
//!
//! `tidegate bench` takes more processor time for a check than a node does, so on one core it cannot load a node by
//! half. Arguments: `node` or `bare` (the example of that name), its address, checks per second, and seconds. Prints
//! p50 and p99 in milliseconds, counted from when each check was due.

#![allow(clippy::disallowed_methods, reason = "what is measured here is real time")]

use std::{
    collections::VecDeque,
    env,
    error::Error,
    io::{ErrorKind, Read as _, Write as _, stdout},
    net::TcpStream,
    time::{Duration, Instant},
};

const CONNECTIONS: usize = 64;
const CALLERS: u64 = 100_000;
const BARE_REQUEST: &str = "GET / HTTP/1.1\r\nHost: node\r\n\r\n";

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<_> = env::args().collect();
    let [_, server, address, rate, seconds] = &arguments[..] else {
        return Err("expected SERVER ADDRESS RATE SECONDS".into());
    };
    let (rate, seconds): (u64, u64) = (rate.parse()?, seconds.parse()?);
    let mut idle = Vec::new();
    for _ in 0..CONNECTIONS {
        let stream = TcpStream::connect(address)?;
        stream.set_nonblocking(true)?;
        idle.push(stream);
    }
    let (mut waiting, mut latencies, mut answer) = (VecDeque::new(), Vec::new(), [0; 4_096]);
    let (began, mut sent) = (Instant::now(), 0);
    while (latencies.len() as u64) < rate * seconds {
        let (now, due) = (began.elapsed(), Duration::from_nanos(sent * 1_000_000_000 / rate));
        if now.as_secs() > 5 * seconds {
            return Err("the node does not keep up".into());
        }
        if due <= now
            && let Some(mut stream) = idle.pop()
        {
            let request =
                if server == "bare" { BARE_REQUEST.into() } else { check(sent % CALLERS) };
            stream.write_all(request.as_bytes())?;
            waiting.push_back((stream, due));
            sent += 1;
        }
        let Some((mut stream, due)) = waiting.pop_front() else { continue };
        match stream.read(&mut answer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => waiting.push_back((stream, due)),
            // A node writes each answer in one piece.
            Ok(length) if answer[..length].starts_with(b"HTTP/1.1 200") => {
                latencies.push(began.elapsed() - due);
                idle.push(stream);
            }
            other => return Err(format!("a check was not admitted: {other:?}").into()),
        }
    }
    latencies.sort_unstable();
    let [p50, p99] =
        [50, 99].map(|percent| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e3);
    Ok(writeln!(stdout(), "{p50} {p99}")?)
}

fn check(caller: u64) -> String {
    let body = format!(r#"{{"attributes":{{"api_key":"key-{caller:06}","route":"/api/orders"}}}}"#);
    format!("POST /v1/check HTTP/1.1\r\nHost: node\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

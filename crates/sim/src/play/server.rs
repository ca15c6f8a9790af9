//! A synchronous HTTP server for one local user. It serves only what is compiled in.

use std::{
    io::{self, BufReader, Cursor},
    net::TcpListener,
    thread,
};

use serde_json::json;
use tiny_http::{Header, Method, Request, Server};

use super::{compare, setup::Setup};
use crate::{page::play_html, parallel::catch_panic};

/// Bounds concurrent runs.
const WORKERS: usize = 8;
/// Keeps a downloaded scenario below the size that `run` accepts.
const MAX_BODY_BYTES: usize = 512 << 10;

type Response = tiny_http::Response<Cursor<Vec<u8>>>;

/// Serves the page until the process ends. `policies` is the text that its editor starts with.
pub fn serve(listener: TcpListener, policies: &str) -> io::Result<()> {
    let server = Server::from_listener(listener, None).map_err(io::Error::other)?;
    let page = play_html(policies);
    let work = || {
        for mut request in server.incoming_requests() {
            let response = respond(&mut request, &page);
            // Browsers abandon connections routinely, and the page reports its own failed requests.
            drop(request.respond(response));
        }
    };
    thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(work);
        }
    });
    Ok(())
}

fn respond(request: &mut Request, page: &str) -> Response {
    let header = |name| {
        let found = request.headers().iter().find(|header| header.field.equiv(name));
        found.map(|header| header.value.as_str())
    };
    if !is_local(header("host").unwrap_or_default(), header("origin")) {
        return error(403, "open the address that `tidegate-sim play` printed");
    }

    match (request.method(), request.url()) {
        (Method::Get, "/") => response(200, "text/html", page.into()),
        (Method::Post, "/run") if request.body_length().is_some_and(|it| it <= MAX_BODY_BYTES) => {
            match serde_json::from_reader(BufReader::new(request.as_reader())) {
                Ok(setup) => simulate(&setup),
                Err(invalid) => error(400, &invalid.to_string()),
            }
        }
        (Method::Post, "/run") => {
            error(413, &format!("send a Content-Length of at most {MAX_BODY_BYTES} bytes"))
        }
        _ => error(404, "the simulator is at /"),
    }
}

fn response(status: u16, content_type: &str, body: String) -> Response {
    let headers = [
        ("Content-Type", content_type),
        ("Cache-Control", "no-store"),
        ("X-Content-Type-Options", "nosniff"),
        ("X-Frame-Options", "DENY"),
    ];
    let headers =
        headers.map(|(name, value)| Header::from_bytes(name, value).expect("it is ASCII"));
    let length = body.len();
    Response::new(status.into(), headers.into(), Cursor::new(body.into()), Some(length), None)
}

fn error(status: u16, message: &str) -> Response {
    response(status, "application/json", json!({ "error": message }).to_string())
}

/// Rejects DNS rebinding and cross-site requests. Any port is accepted, so that port forwarding works.
fn is_local(host: &str, origin: Option<&str>) -> bool {
    let name = host.split_once(':').map_or(host, |(name, _)| name);
    matches!(name, "127.0.0.1" | "localhost")
        && origin.is_none_or(|origin| origin.strip_prefix("http://") == Some(host))
}

fn simulate(setup: &Setup) -> Response {
    match catch_panic(|| compare(setup)) {
        Ok(Ok(result)) => response(200, "application/json", result.to_string()),
        Ok(Err(invalid)) => error(400, &invalid.to_string()),
        Err(panic) => error(500, &format!("a run {panic}; please report this bug")),
    }
}

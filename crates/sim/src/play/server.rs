//! A synchronous HTTP server for one local user. It serves only what is compiled in.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    thread,
    time::Duration,
};

use serde_json::json;

use super::{compare, setup::Setup};
use crate::{console::print_error, page::play_html, parallel::catch_panic};

/// Bounds concurrent runs. Browsers hold up to six connections open, some of them idle.
const WORKERS: usize = 8;
const MAX_HEAD_BYTES: u64 = 64 << 10;
const MAX_HEADERS: usize = 64;
/// Keeps a downloaded scenario below the size that `run` accepts.
const MAX_BODY_BYTES: usize = 512 << 10;
const IO_TIMEOUT: Duration = Duration::from_secs(5);

struct Response {
    status: &'static str,
    content_type: &'static str,
    body: String,
}

impl Response {
    fn error(status: &'static str, message: &str) -> Self {
        Self {
            status,
            content_type: "application/json",
            body: json!({ "error": message }).to_string(),
        }
    }
}

/// Serves the page until the process ends. `policies` is the text that its editor starts with.
pub fn serve(listener: &TcpListener, policies: &str) {
    let page = play_html(policies);
    let work = || {
        for connection in listener.incoming() {
            match connection {
                // Browsers abandon connections routinely, and the page reports its own failed requests.
                Ok(stream) => drop(handle(&stream, &page)),
                Err(error) => {
                    print_error(&format!("tidegate-sim: cannot accept a connection: {error}\n"));
                }
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(work);
        }
    });
}

fn handle(mut stream: &TcpStream, page: &str) -> io::Result<()> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;

    let Response { status, content_type, body } = respond(&mut BufReader::new(stream), page)?;
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\nConnection: close\r\n\
         Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\nX-Frame-Options: DENY\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes())
}

fn respond(reader: &mut impl BufRead, page: &str) -> io::Result<Response> {
    let mut head = Vec::new();
    let mut limited = reader.by_ref().take(MAX_HEAD_BYTES);
    while limited.read_until(b'\n', &mut head)? > "\r\n".len() {}

    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    if !request.parse(&head).is_ok_and(|status| status.is_complete()) {
        return Ok(Response::error("400 Bad Request", "malformed or oversized request headers"));
    }
    let header = |name: &str| {
        let found = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        found.map(|header| str::from_utf8(header.value).unwrap_or_default())
    };
    if !is_local(header("host").unwrap_or_default(), header("origin")) {
        return Ok(Response::error(
            "403 Forbidden",
            "open the address that `tidegate-sim play` printed",
        ));
    }

    Ok(match (request.method, request.path) {
        (Some("GET"), Some("/")) => {
            Response { status: "200 OK", content_type: "text/html", body: page.into() }
        }
        (Some("POST"), Some("/run")) => {
            let length = header("content-length").and_then(|text| text.parse::<usize>().ok());
            let Some(length) = length.filter(|length| *length <= MAX_BODY_BYTES) else {
                let message = format!("send a Content-Length of at most {MAX_BODY_BYTES} bytes");
                return Ok(Response::error("413 Content Too Large", &message));
            };
            let mut body = vec![0; length];
            reader.read_exact(&mut body)?;
            simulate(&body)
        }
        _ => Response::error("404 Not Found", "the simulator is at /"),
    })
}

/// Rejects DNS rebinding and cross-site requests. Any port is accepted, so that port forwarding works.
fn is_local(host: &str, origin: Option<&str>) -> bool {
    let name = host.split_once(':').map_or(host, |(name, _)| name);
    matches!(name, "127.0.0.1" | "localhost")
        && origin.is_none_or(|origin| origin.strip_prefix("http://") == Some(host))
}

fn simulate(body: &[u8]) -> Response {
    let setup: Setup = match serde_json::from_slice(body) {
        Ok(setup) => setup,
        Err(error) => return Response::error("400 Bad Request", &error.to_string()),
    };
    match catch_panic(|| compare(&setup)) {
        Ok(Ok(result)) => Response {
            status: "200 OK",
            content_type: "application/json",
            body: result.to_string(),
        },
        Ok(Err(error)) => Response::error("400 Bad Request", &error.to_string()),
        Err(panic) => Response::error(
            "500 Internal Server Error",
            &format!("a run {panic}; please report this bug"),
        ),
    }
}

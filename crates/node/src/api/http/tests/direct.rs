//! Compares the fast path with hyper.

use std::{collections::BTreeSet, future::pending, net::SocketAddr};

use axum::Router;
use tidegate_listener::{Connections, connections};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::{
    serving::{CHECK, QUERY, read_one_response, start, start_with, start_within},
    *,
};
use crate::api::http::DirectChecks;

/// Sends a request on a new connection, and returns the response lines without the date.
async fn response_lines(node: SocketAddr, request: &str) -> BTreeSet<String> {
    let mut client = TcpStream::connect(node).await.unwrap();
    client.write_all(request.as_bytes()).await.unwrap();
    let response = if request.starts_with("HEAD ") {
        let mut head = [0; 4_096];
        let length = client.read(&mut head).await.unwrap();
        str::from_utf8(&head[..length]).unwrap().to_owned()
    } else {
        read_one_response(&mut client).await
    };
    response.split("\r\n").filter(|line| !line.starts_with("date: ")).map(str::to_owned).collect()
}

#[tokio::test]
async fn fast_path_matches_hyper() {
    let limiter = FakeLimiter::new(|attributes, _| {
        Ok(match attribute(attributes, "api_key") {
            Some("refused") => denied(),
            Some("free") => unmatched(),
            _ => admitted(),
        })
    });
    let server = start_with(limiter, Connections::new(100)).await;
    let check = |fields: &str, body: &str| {
        let length = body.len();
        format!("POST /v1/check HTTP/1.1\r\n{fields}Content-Length: {length}\r\n\r\n{body}")
    };
    for request in [
        check("", r#"{"attributes":{"api_key":"k"}}"#),
        check("", r#"{"attributes":{"api_key":"refused"}}"#),
        check("", r#"{"attributes":{"api_key":"free"},"cost":7}"#),
        check("", r#"{"attributes":{"api_key":"k"},"cost":0}"#),
        check("", ""),
        check("Idempotency-Key: once\r\n", r#"{"attributes":{}}"#),
        check("Idempotency-Key: another's\r\n", r#"{"attributes":{}}"#),
        check("Idempotency-Key: a\r\nidempotency-key: b\r\n", r#"{"attributes":{}}"#),
        "GET /v1/authorize HTTP/1.1\r\n\r\n".to_owned(),
        "GET /v1/authorize/x?deny_status=418 HTTP/1.1\r\nX-API-Key: refused\r\n\r\n".to_owned(),
        "PUT /v1/authorize/%2e%2e/x HTTP/1.1\r\nX-API-Key: k\r\nX-User-ID: u\r\n\r\n".to_owned(),
        "GET /v1/authorize HTTP/1.1\r\nX-API-Key: a\r\nX-API-Key: b\r\n\r\n".to_owned(),
        "GET /v1/authorized HTTP/1.1\r\n\r\n".to_owned(),
        "HEAD /v1/authorize HTTP/1.1\r\nX-Original-URI: /x\r\n\r\n".to_owned(),
        "HEAD /v1/authorize/x HTTP/1.1\r\nX-API-Key: refused\r\n\r\n".to_owned(),
        "GET /v1/authorize/a|b/\u{fc}?c=[1]|{} HTTP/1.1\r\n\r\n".to_owned(),
    ] {
        let request = request.replacen("\r\n", "\r\nX-Request-ID: 7\r\n", 1);
        let direct = response_lines(server.address, &request).await;
        let asked = std::mem::take(&mut *server.limiter.asked.lock());
        let options = std::mem::take(&mut *server.limiter.options.lock());
        // Only hyper reads requests with such a header.
        let by_hyper = request.replacen("\r\n", "\r\nExpect: nothing\r\n", 1);
        assert_eq!(direct, response_lines(server.address, &by_hyper).await, "{request}");
        assert_eq!(asked, std::mem::take(&mut *server.limiter.asked.lock()), "{request}");
        assert_eq!(options, std::mem::take(&mut *server.limiter.options.lock()), "{request}");
    }
}

#[tokio::test]
async fn checks_use_fast_path() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = listener.local_addr().unwrap();
    let limiter = Arc::new(FakeLimiter::deciding(admitted()));
    let direct = DirectChecks(Arc::new(api(limiter)));
    // Anything that reaches hyper gets a 404.
    let front = HttpService::new(Router::new());
    let connections = Connections::new(100);
    tokio::spawn(connections::serve(listener.into(), front, direct, connections, pending()));
    let long = format!("GET /v1/authorize/x HTTP/1.1\r\nCookie: {}\r\n\r\n", "c".repeat(8_000));
    for (request, status) in [
        (CHECK, "200 OK"),
        ("HEAD /v1/authorize HTTP/1.1\r\nX-Original-URI: /x\r\n\r\n", "200 OK"),
        ("DELETE /v1/authorize/a|b?c=[1] HTTP/1.1\r\nContent-Length: 0\r\n\r\n", "200 OK"),
        (&long, "200 OK"),
        (QUERY, "404 Not Found"),
    ] {
        let response = response_lines(node, request).await;
        assert!(response.contains(&format!("HTTP/1.1 {status}")), "{request}: {response:?}");
    }
}

#[tokio::test]
async fn handles_fragmented_and_pipelined_requests() {
    let server = start().await;
    let (head, body) = CHECK.split_at(CHECK.len() - 17);
    for pieces in
        [&[CHECK, CHECK, QUERY, CHECK][..], &[CHECK, head, body, CHECK], &["P", &CHECK[1..]]]
    {
        let mut client = TcpStream::connect(server.address).await.unwrap();
        let mut sent = String::new();
        for piece in pieces {
            client.write_all(piece.as_bytes()).await.unwrap();
            sent += piece;
            if sent.ends_with("\r\n\r\n") && !sent.ends_with(head) || sent.ends_with(body) {
                let response = read_one_response(&mut client).await;
                assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
            } else {
                // Lets the node read this piece alone.
                tokio::task::yield_now().await;
            }
        }
    }
    let mut client = TcpStream::connect(server.address).await.unwrap();
    client.write_all(CHECK.repeat(2).as_bytes()).await.unwrap();
    let mut responses = String::new();
    while responses.matches("HTTP/1.1 200 OK\r\n").count() < 2 {
        client.readable().await.unwrap();
        let mut some = [0; 4_096];
        let length = client.try_read(&mut some).unwrap_or(0);
        responses += str::from_utf8(&some[..length]).unwrap();
    }
}

#[tokio::test]
async fn draining_closes_connection_after_next_response() {
    let connections = Connections::new(100);
    let server = start_within(connections.clone()).await;
    let mut client = TcpStream::connect(server.address).await.unwrap();
    client.write_all(CHECK.as_bytes()).await.unwrap();
    assert!(!read_one_response(&mut client).await.contains("connection: close"));
    connections.drain();
    client.write_all(CHECK.as_bytes()).await.unwrap();
    assert!(read_one_response(&mut client).await.contains("\r\nconnection: close\r\n"));
    client.readable().await.unwrap();
    assert_eq!(client.try_read(&mut [0]).unwrap(), 0, "the connection has ended");
}

//! Opportunistic batching.

use axum::{Router, extract::Request};
use tokio::{net::TcpListener, task::JoinSet};

use super::*;
use crate::{Admission, Outcome};

/// Sends one concurrent check per key to a node that responds to each line with `line`. Returns the decisions and the
/// batch sizes.
async fn check_together(keys: Vec<String>, line: String) -> (Vec<Admission>, Vec<usize>) {
    let sizes = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&sizes);
    let response = async move |request: Request| {
        let is_alone = request.uri() == "/v1/check";
        let body = axum::body::to_bytes(request.into_body(), 16 << 10).await.unwrap();
        let checks = body.split(|byte| *byte == b'\n').count();
        lock(&log).push(checks);
        if is_alone { behaviour("admitted")["body"].to_string() } else { line.repeat(checks) }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = patient(&format!("http://{}", listener.local_addr().unwrap())).build().unwrap();
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(response)).await });
    let mut checks = JoinSet::new();
    for key in keys {
        let client = client.clone();
        checks.spawn(async move { client.check(&[("api_key", &*key)]).await });
    }
    let admissions = checks.join_all().await;
    let mut sizes = lock(&sizes).clone();
    sizes.sort_unstable();
    (admissions, sizes)
}

fn keys(count: usize, bytes: usize) -> Vec<String> {
    vec!["k".repeat(bytes); count]
}

fn line_of(case: &str) -> String {
    format!("200\tx-ratelimit-remaining: 99\t{}\n", behaviour(case)["body"])
}

#[tokio::test]
async fn batches_respect_size_limits() {
    let splits =
        [(keys(1, 1), vec![1]), (keys(40, 1), vec![8, 16, 16]), (keys(5, 6_000), vec![1, 2, 2])];
    for (keys, expected) in splits {
        let (admissions, sizes) = check_together(keys, line_of("admitted")).await;
        assert_eq!(sizes, expected);
        assert!(
            admissions.iter().all(|one| one.response().unwrap().decision.remaining == Some(99))
        );
    }
}

#[tokio::test]
async fn batched_check_keeps_its_delay() {
    let (admissions, _) = check_together(keys(2, 1), line_of("a shaper delays the request")).await;
    assert_eq!(admissions[1].delay(), Some(Duration::from_millis(120)));
}

#[tokio::test]
async fn too_early_check_is_resent_alone() {
    let (admissions, sizes) = check_together(keys(2, 1), "425\t{}\n".into()).await;
    assert_eq!(sizes, [1, 1, 2]);
    assert!(admissions.iter().all(|one| one.outcome() == Outcome::Admitted));
}

#[tokio::test]
async fn malformed_lines_yield_unavailable() {
    for line in
        [String::new(), "<html>\n".into(), "200\t{}\n".into(), line_of("admitted").repeat(2)]
    {
        let (admissions, _) = check_together(keys(2, 1), line).await;
        assert!(admissions.iter().all(|one| one.outcome() == Outcome::Unavailable));
    }
}

//! `POST /v1/check/lines`.

use super::*;

const PATH: &str = "/v1/check/lines";

#[tokio::test]
async fn each_line_matches_standalone_response() {
    let decide = |attributes: &Attributes<'_>, _| match attribute(attributes, "api_key") {
        Some("good") => Ok(admitted()),
        Some("bad") => Ok(denied()),
        _ => Ok(unmatched()),
    };
    let (_, front) = FakeLimiter::new(decide).into_service();
    let checks = [
        r#"{"attributes":{"api_key":"good"},"cost":2}"#,
        r#"{"attributes":{"a\tb\n":7}}"#,
        r#"{"attributes":{"api_key":"bad"}}"#,
        r#"{"attributes":{}}"#,
    ];
    let reply = post(&front, PATH, checks.join("\n")).await;

    let lines: Vec<Vec<_>> = reply.body.lines().map(|line| line.split('\t').collect()).collect();
    let statuses: Vec<_> = lines.iter().map(|fields| fields[0]).collect();
    assert_eq!(statuses, ["200", "400", "429", "200"]);
    assert!(lines[2].iter().any(|field| field.starts_with("retry-after: ")));
    for (fields, check) in lines.iter().zip(checks) {
        let alone = post(&front, "/v1/check", check).await;
        let [_, headers @ .., body] = &fields[..] else { panic!("{fields:?}") };
        assert_eq!(serde_json::from_str::<Value>(body).unwrap(), alone.json());
        for (name, value) in headers.iter().map(|header| header.split_once(": ").unwrap()) {
            assert_eq!(alone.header(name), Some(value));
        }
    }
}

#[tokio::test]
async fn more_than_64_lines_charge_nothing() {
    let (limiter, front) = FakeLimiter::deciding(unmatched()).into_service();
    for (lines, status) in [(0, 400), (65, 400), (64, 200)] {
        assert_eq!(post(&front, PATH, "{\"attributes\":{}}\n".repeat(lines)).await.status, status);
    }
    assert_eq!(limiter.asked.lock().len(), 64);
}

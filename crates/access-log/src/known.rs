//! The formats that gateways write by default, or under Tidegate's recipes.

use std::sync::LazyLock;

use jiff::{civil::DateTime, tz::Offset};
use serde_json::{Map, Value};

use crate::{LogError, LogLine, pattern::LinePattern, prefix, time::unix_micros};

/// The `common` format of nginx and Apache. Kong's and Traefik's begin with it.
const COMMON_START: &str =
    r#"$remote_addr $remote_ident $remote_user [$time_local] "$request" $status $body_bytes_sent"#;
static COMMON: LazyLock<LinePattern> = LazyLock::new(|| pattern(&[COMMON_START]));
static COMBINED: LazyLock<LinePattern> =
    LazyLock::new(|| pattern(&[COMMON_START, r#" "$http_referer" "$http_user_agent""#]));

/// The default format of Envoy.
pub(crate) static ENVOY: LazyLock<LinePattern> = LazyLock::new(|| {
    pattern(&[
        r#"[%START_TIME%] "%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%" %RESPONSE_CODE% "#,
        r#"%RESPONSE_FLAGS% %BYTES_RECEIVED% %BYTES_SENT% %DURATION% %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% "#,
        r#""%REQ(X-FORWARDED-FOR)%" "%REQ(USER-AGENT)%" "%REQ(X-REQUEST-ID)%" "%REQ(:AUTHORITY)%" "%UPSTREAM_HOST%""#,
    ])
});

/// The columns of AWS's Application Load Balancer, up to the time at which the request arrived.
static LOAD_BALANCER: LazyLock<LinePattern> = LazyLock::new(|| {
    pattern(&[
        "$type $response_time $elb $client_ip $target $request_processing_time $target_processing_time ",
        "$response_processing_time $elb_status_code $target_status_code $received_bytes $sent_bytes ",
        r#""$request" "$user_agent" $ssl_cipher $ssl_protocol $target_group_arn "$trace_id" "$domain_name" "#,
        r#""$chosen_cert_arn" $matched_rule_priority $request_creation_time "#,
    ])
});
/// Its first columns, which are all that older lines have in common.
static LOAD_BALANCER_START: LazyLock<LinePattern> = LazyLock::new(|| {
    pattern(&[
        "$type $time $elb $client_ip $target $request_processing_time $target_processing_time ",
        r#"$response_processing_time $elb_status_code $target_status_code $received_bytes $sent_bytes "$request""#,
    ])
});

fn pattern(parts: &[&str]) -> LinePattern {
    LinePattern::parse(&parts.concat()).expect("the format is built in")
}

/// Reads a line in any of the formats.
pub(crate) fn any(line: &str) -> Result<LogLine<'_>, LogError> {
    // A client's user agent can imitate another format, but only later in the line. So each of these looks at the start.
    let read = json(line)
        .or_else(|| load_balancer(line))
        .or_else(|| common_before_quotes(line))
        .or_else(|| envoy(line))
        .or_else(|| recipe(line))
        .or_else(|| haproxy(line))
        // Apache quotes an empty user name.
        .or_else(|| common(line));
    read.ok_or(LogError::UnknownFormat)
}

/// An object, after any prefix without quotes.
pub(crate) fn json(line: &str) -> Option<LogLine<'_>> {
    let (prefix, object) = line.split_at(line.find(['{', '"'])?);
    let is_object = object.starts_with('{') && object.ends_with('}');
    let mut object: Map<String, Value> = serde_json::from_str(is_object.then_some(object)?).ok()?;

    // Caddy logs a failed request a second time, as an error.
    let logger = object.get("logger").and_then(Value::as_str).or_else(|| prefix.split('\t').nth(2));
    if logger.is_some_and(|name| name.starts_with("http.") && !name.starts_with("http.log.access"))
    {
        return None;
    }

    // Caddy's console format has the time before the object, in UTC.
    let time = prefix.split_once('\t').map(|(head, _)| last_words(head, 2));
    if let Some(time) = time.and_then(|it| DateTime::strptime("%Y/%m/%d %H:%M:%S%.f", it).ok()) {
        object.insert("ts".into(), Offset::UTC.to_timestamp(time).ok()?.to_string().into());
    }
    Some(LogLine::of_object(object))
}

/// The common or the combined format.
pub(crate) fn common(line: &str) -> Option<LogLine<'_>> {
    split_common(prefix::strip(line)?)
}

/// Like [`common`], if the address and the time come before any quote.
fn common_before_quotes(line: &str) -> Option<LogLine<'_>> {
    let (head, _) = line.split_once('"')?;
    split_common(&line[head.len() - prefix::strip(head)?.len()..])
}

fn split_common(line: &str) -> Option<LogLine<'_>> {
    COMBINED.split(line).or_else(|_| COMMON.split(line)).ok()
}

fn load_balancer(line: &str) -> Option<LogLine<'_>> {
    let (kind, _) = line.split_once(' ')?;
    matches!(kind, "http" | "https" | "h2" | "grpcs" | "ws" | "wss").then_some(())?;
    LOAD_BALANCER.split(line).or_else(|_| LOAD_BALANCER_START.split(line)).ok()
}

fn envoy(line: &str) -> Option<LogLine<'_>> {
    let (head, _) = line.split_once('"')?;
    ENVOY.split(&line[head.strip_suffix("Z] ")?.rfind('[')?..]).ok()
}

/// `TIME ADDRESS "METHOD PATH" STATUS`, with which the recipes for nginx, Envoy and HAProxy begin.
fn recipe(line: &str) -> Option<LogLine<'_>> {
    let (head, rest) = line.split_once(" \"")?;
    let (request, tail) = rest.split_once("\" ")?;
    let (head, address) = head.rsplit_once(' ')?;

    // HAProxy's time has a space before its offset.
    let words = if head.rsplit(' ').next()?.starts_with(['+', '-']) { 2 } else { 1 };
    let time = Some(last_words(head, words)).filter(|time| time.contains(':'))?;
    unix_micros(time).ok()?;

    let status = tail.split(' ').next()?;
    let names = ["time", "remote_addr", "request", "status"];
    Some(LogLine::of_columns(names.into_iter().zip([time, address, request, status]).collect()))
}

/// `option httplog`: `ADDRESS:PORT [TIME] FRONTEND BACKEND TIMERS STATUS … "REQUEST"`.
fn haproxy(line: &str) -> Option<LogLine<'_>> {
    let (head, request) = line.split_once(" \"")?;
    // Captured headers come last, in braces.
    let (head, details) = head.split(" {").next()?.rsplit_once("] ")?;
    let (head, time) = head.rsplit_once(" [")?;
    let (address, _port) = head.rsplit(' ').next()?.rsplit_once(':')?;
    let status = details.split(' ').nth(3)?;

    let names = ["time", "remote_addr", "request", "status"];
    let values = [time, address, request.split('"').next()?, status];
    Some(LogLine::of_columns(names.into_iter().zip(values).collect()))
}

fn last_words(text: &str, count: usize) -> &str {
    text.rmatch_indices(' ').nth(count - 1).map_or(text, |(at, _)| &text[at + 1..])
}

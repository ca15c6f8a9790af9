//! Responses to batched checks: one line per check, with tab-separated status, headers and body.

use std::{
    mem,
    sync::{LazyLock, OnceLock},
};

use bytes::Bytes;
use hyper::{HeaderMap, StatusCode, header::HeaderValue};
use memchr::{memchr_iter, memmem::Finder, memrchr};

use crate::response::{FromHttp, RATE_LIMIT_HEADERS, Response};

static DELAY: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("delay_ms"));
static SLOT: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(r#""reservation""#));

/// The lines of one response.
pub(crate) struct ResponseLines(pub(crate) Vec<ResponseLine>);

/// The response to one check. Few services read the body of an admitted check, so it is parsed on demand.
#[derive(Debug)]
pub(crate) struct ResponseLine {
    pub(crate) status: StatusCode,
    /// Whether the check is admitted, with no delay to wait for and no slot to release.
    pub(crate) passes_at_once: bool,
    headers: Bytes,
    body: Bytes,
    parsed: OnceLock<Option<Box<Response>>>,
}

impl FromHttp for ResponseLines {
    fn read(response: &hyper::Response<Bytes>) -> Option<Self> {
        let all = (response.status() == StatusCode::OK).then(|| response.body())?;
        let read_line = |line: &[u8]| {
            let (head, body) = line.split_at(memrchr(b'\t', line)? + 1);
            let (status, headers) = head.split_at_checked(3)?;
            let status = StatusCode::from_bytes(status).ok()?;
            let is_admitted = status == StatusCode::OK && body.starts_with(br#"{"allowed":true"#);
            Some(ResponseLine {
                status,
                passes_at_once: is_admitted
                    && DELAY.find(body).is_none()
                    && SLOT.find(body).is_none(),
                headers: all.slice_ref(headers),
                body: all.slice_ref(body),
                parsed: OnceLock::new(),
            })
        };
        ended_by(b'\n', all).map(read_line).collect::<Option<_>>().map(Self)
    }
}

impl ResponseLine {
    /// Adds its rate-limit headers to `headers`.
    pub(crate) fn write_headers(&self, headers: &mut HeaderMap) {
        headers.reserve(RATE_LIMIT_HEADERS.len());
        for field in ended_by(b'\t', &self.headers) {
            for name in &RATE_LIMIT_HEADERS {
                if let Some([b':', b' ', value @ ..]) = field.strip_prefix(name.as_str().as_bytes())
                    && let Ok(value) = HeaderValue::from_maybe_shared(self.headers.slice_ref(value))
                {
                    headers.insert(name, value);
                    break;
                }
            }
        }
    }

    /// Converts this line into the equivalent standalone response.
    pub(crate) fn to_response(&self) -> hyper::Response<Bytes> {
        let mut response = hyper::Response::new(self.body.clone());
        *response.status_mut() = self.status;
        self.write_headers(response.headers_mut());
        response
    }

    pub(crate) fn response(&self) -> Option<&Response> {
        self.parsed.get_or_init(|| Response::read(&self.to_response()).map(Box::new)).as_deref()
    }
}

/// Splits `text` into the parts terminated by `end`.
fn ended_by(end: u8, text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut start = 0;
    memchr_iter(end, text).map(move |at| &text[mem::replace(&mut start, at + 1)..at])
}

//! Path normalization, so that a caller cannot evade a policy by spelling a path differently.

use std::borrow::Cow;

use percent_encoding::{percent_decode_str, percent_encode_byte};

/// Merges slashes, strips a trailing one, and encodes the same characters as a node does for gateways.
///
/// `None` for a path with a dot segment. A router reads `/a/../b` as a path below `/a`, and a proxy as `/b`.
pub(super) fn normalized(path: &str) -> Option<Cow<'_, str>> {
    let needs_no_change = path.bytes().all(|byte| byte == b'/' || is_plain(byte));
    if needs_no_change && !path.contains("//") && !path.contains("/.") {
        let stripped = path.strip_suffix('/').filter(|rest| !rest.is_empty());
        return Some(stripped.unwrap_or(path).into());
    }
    let mut route = String::with_capacity(path.len());
    for segment in path.split('/').filter(|segment| !segment.is_empty()) {
        route.push('/');
        for byte in percent_decode_str(segment) {
            if is_plain(byte) {
                route.push(byte.into());
            } else {
                route.push_str(percent_encode_byte(byte));
            }
        }
        if route.ends_with("/.") || route.ends_with("/..") {
            return None;
        }
    }
    if route.is_empty() {
        route.push('/');
    }
    Some(route.into())
}

/// Whether a segment may contain this byte unencoded (`pchar` in RFC 3986).
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@".contains(&byte)
}

#[cfg(test)]
mod tests {
    #[test]
    fn normalizes_paths() {
        for (path, route) in [
            ("/a/b/", Some("/a/b")),
            ("/", Some("/")),
            ("//", Some("/")),
            ("//%61//.b/", Some("/a/.b")),
            ("/caf%c3%a9/\u{e9}%2f%2541", Some("/caf%C3%A9/%C3%A9%2F%2541")),
            ("/a/%2e%2E/b", None),
            ("/a/./b", None),
        ] {
            assert_eq!(super::normalized(path).as_deref(), route);
        }
    }
}

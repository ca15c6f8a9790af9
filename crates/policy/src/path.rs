//! Path normalization, so that a client cannot pick a policy by how it spells a path.

use alloc::{borrow::Cow, string::String, vec::Vec};

/// Removes the `;` parameters of segments that a servlet container then resolves, as in `/a/..;x/b` and `/;x/b`.
/// Policies ignore all other parameters by themselves.
pub fn with_detours_exposed(path: &str) -> String {
    let last = path.matches('/').count();
    let segments = path.split('/').enumerate().map(|(at, segment)| match segment.split_once(';') {
        Some(("", _)) if at < last => "",
        Some((name, _)) if matches!(&*canonical_encoding(name), "." | "..") => name,
        _ => segment,
    });
    segments.collect::<Vec<_>>().join("/")
}

/// The path of a URI, without scheme, host and query.
pub fn path_of(uri: &str) -> &str {
    let end = uri.bytes().position(|byte| matches!(byte, b'?' | b'#'));
    let path = &uri[..end.unwrap_or(uri.len())];
    // Fast path: searching for a scheme would cost 340 more instructions.
    if path.starts_with('/') {
        return path;
    }
    match path.split_once("://") {
        Some((scheme, rest)) if !scheme.contains('/') => {
            rest.find('/').map_or("/", |start| &rest[start..])
        }
        _ => path,
    }
}

/// Normalises a path (RFC 3986, 6.2.2), and merges slashes. `%2F` stays, since it is not a `/`.
///
/// The order matters: `%2e%2e` is a dot segment only once it is decoded, and `/a//../b` is `/b` for servers that merge
/// slashes.
pub fn normalized(path: &str) -> Cow<'_, str> {
    if is_plainly_normal(path) {
        return Cow::Borrowed(path);
    }
    let path = canonical_encoding(path);
    let mut normal = String::with_capacity(path.len() + 1);
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => normal.truncate(normal.rfind('/').unwrap_or(0)),
            _ => normal.extend(["/", segment]),
        }
    }
    let is_folder = matches!(path.rsplit('/').next(), Some("" | "." | ".."));
    if normal.is_empty() || is_folder {
        normal.push('/');
    }
    Cow::Owned(normal)
}

/// A cheap check for paths that are already normalized, as nearly all are.
fn is_plainly_normal(path: &str) -> bool {
    let bytes = path.as_bytes();
    path.starts_with('/')
        && bytes.windows(2).all(|pair| is_plain(pair[1]) && !matches!(pair, [b'/', b'/' | b'.']))
}

/// Like [`normalized`], but `.` and `..` stay segments, as they do for a router.
pub fn unresolved(path: &str) -> Cow<'_, str> {
    let path = canonical_encoding(path);
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    let mut route: String = segments.flat_map(|segment| ["/", segment]).collect();
    if route.is_empty() || path.ends_with('/') {
        route.push('/');
    }
    Cow::Owned(route)
}

/// Like [`normalized`], but an empty segment counts while `..` is resolved, as in the URL Standard of the WHATWG.
pub fn resolved_before_merging(path: &str) -> Cow<'_, str> {
    let path = canonical_encoding(path);
    let mut kept = Vec::new();
    for segment in path.split('/') {
        match segment {
            "." => {}
            ".." => _ = kept.pop(),
            _ => kept.push(segment),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    Cow::Owned(unresolved(&kept.join("/")).into_owned())
}

/// Canonicalizes percent-encoding: characters allowed in a path are decoded, except for `%2F`, and all others are
/// encoded. RFC 3986 distinguishes `%3A` from `:`, but services do not.
fn canonical_encoding(path: &str) -> String {
    let mut text = String::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let [first, others @ ..] = rest {
        let encoded = match rest {
            [b'%', high, low, ..] => hex_value(*high).zip(hex_value(*low)),
            _ => None,
        };
        let (byte, is_plain) = match encoded {
            Some((high, low)) => {
                rest = &rest[3..];
                let byte = high << 4 | low;
                (byte, is_plain(byte) && byte != b'/')
            }
            None => {
                rest = others;
                (*first, is_plain(*first))
            }
        };
        if is_plain {
            text.push(byte.into());
        } else {
            // `write!` takes several times as long, and a client chooses how often this runs.
            let digit = |value: u8| char::from(b"0123456789ABCDEF"[usize::from(value)]);
            text.extend(['%', digit(byte >> 4), digit(byte & 0xf)]);
        }
    }
    text
}

fn hex_value(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).map(|value| value as u8)
}

/// Whether `byte` may appear unencoded in a path. A bare `%` may not.
fn is_plain(byte: u8) -> bool {
    // The range from `&` to `;` has the digits and `'()*+,-./:`.
    matches!(byte, b'a'..=b'z' | b'&'..=b';' | b'@'..=b'Z' | b'!' | b'$' | b'=' | b'_' | b'~')
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn normalizes_equivalent_paths() {
        for (written, route) in [
            ("/login", "/login"),
            ("//login", "/login"),
            ("/./login", "/login"),
            ("/x/../login", "/login"),
            ("/%2e%2e/login", "/login"),
            ("/x/%2E./login", "/login"),
            ("/x//../login", "/login"),
            ("/../../login", "/login"),
            ("/%6Cogin", "/login"),
            ("login", "/login"),
            ("", "/"),
            ("/..", "/"),
            ("/a/b/..", "/a/"),
            ("/a/b/.", "/a/b/"),
            ("/a/.../.b", "/a/.../.b"),
            ("/a%2Fb%2fc", "/a%2Fb%2Fc"),
            ("/%2561", "/%2561"),
            ("/%7e%", "/~%25"),
            ("/%%36%31", "/%2561"),
            ("/%4", "/%254"),
            ("/é b", "/%C3%A9%20b"),
            ("/a;b=1/@c", "/a;b=1/@c"),
            ("/orders%3Abatch/%40me", "/orders:batch/@me"),
        ] {
            assert_eq!(normalized(written), route, "{written}");
        }
    }

    #[test]
    fn extracts_path_from_uri() {
        assert_eq!(path_of("/orders?x=1#y"), "/orders");
        assert_eq!(path_of("https://shop.example/orders?x=1"), "/orders");
        assert_eq!(path_of("http://shop.example"), "/");
        assert_eq!(path_of("/go/http://shop.example/"), "/go/http://shop.example/");
        assert_eq!(path_of("/orders?to=http://x/y"), "/orders");
    }

    proptest! {
        #[test]
        fn normalization_is_idempotent_and_removes_dot_segments(
            path in prop_oneof![
                r"(/|//|\.|\.\.|%|%2[eEfF5]|%61|[a-c2eéE; ]){0,12}",
                any::<String>(),
            ],
        ) {
            let normal = normalized(&path);
            prop_assert_eq!(&normalized(&normal), &normal);
            prop_assert!(normal.starts_with('/'));
            let closed = format!("{normal}/");
            for detour in ["/./", "/../"] {
                prop_assert!(!closed.contains(detour), "{}", normal);
            }
            prop_assert!(!normal.contains("//"), "{}", normal);
        }
    }
}

//! The address of the client behind proxies.

use std::net::IpAddr;

use tidegate_core::policy::parse_address;
use tidegate_listener::request::HeaderList;

/// The chain of client and proxy addresses, in one or more header lines. Each proxy appends its peer.
pub(super) const FORWARDED_FOR: &str = "x-forwarded-for";
/// The chain of proxies in the format of RFC 7239: `for=192.0.2.1;proto=https, for="[2001:db8::1]:443"`.
pub(super) const FORWARDED: &str = "Forwarded";

/// Returns the client's address by walking `X-Forwarded-For` from the right while the hops are trusted. Entries further
/// left may be forged.
pub(super) fn client_address(
    peer: IpAddr,
    headers: &HeaderList<'_>,
    is_trusted: impl Fn(IpAddr) -> bool,
) -> IpAddr {
    let mut client = peer;
    let lines = headers.values(FORWARDED_FOR).rev();
    let hops = lines.flat_map(|line| line.rsplit(|b| *b == b','));
    for hop in hops {
        let Some(address) = is_trusted(client).then(|| address_in(hop)).flatten() else { break };
        client = address;
    }
    client
}

/// Returns the rightmost address in `Forwarded` that is not a trusted proxy, or `None` if a trusted hop gave none.
pub(crate) fn address_in_forwarded(
    headers: &HeaderList<'_>,
    is_trusted: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
    let hops = headers.values(FORWARDED).rev().flat_map(|line| rsplit_unquoted(line, b','));
    let mut client = None;
    for hop in hops.filter(|hop| !hop.trim_ascii().is_empty()) {
        client = Some(for_parameter(hop)?);
        if !client.is_some_and(&is_trusted) {
            break;
        }
    }
    client
}

/// The address in the only `for` of one element of `Forwarded`.
fn for_parameter(hop: &[u8]) -> Option<IpAddr> {
    // A proxy may quote the client's `Host`. An escaped quote in it would pass for the end of that value.
    if hop.contains(&b'\\') {
        return None;
    }
    let mut values = rsplit_unquoted(hop, b';').filter_map(|pair| {
        let (name, value) = str::from_utf8(pair).ok()?.split_once('=')?;
        name.trim().eq_ignore_ascii_case("for").then_some(value)
    });
    let only = values.next().filter(|_| values.next().is_none())?;
    parse_address(only.trim().trim_matches('"'))
}

/// Splits outside quotes. It starts from the right, so a quote that the client left open hides nothing after it.
fn rsplit_unquoted(text: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    text.rsplit(move |byte| {
        is_quoted ^= *byte == b'"';
        *byte == separator && !is_quoted
    })
}

/// Formats an address. IPv4 takes 370 instructions here, compared with 1,470 through `Display`.
pub(super) fn format_address(address: IpAddr) -> String {
    let IpAddr::V4(address) = address else { return address.to_string() };
    let [a, b, c, d] = address.octets();
    let mut text = String::with_capacity("255.255.255.255".len());
    text.push_str(itoa::Buffer::new().format(a));
    for part in [b, c, d] {
        text.push('.');
        text.push_str(itoa::Buffer::new().format(part));
    }
    text
}

fn address_in(hop: &[u8]) -> Option<IpAddr> {
    parse_address(std::str::from_utf8(hop).ok()?)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderMap;

    use super::*;

    fn client(peer: &str, forwarded: &[&str]) -> String {
        let mut headers = HeaderMap::new();
        for line in forwarded {
            headers.append("X-Forwarded-For", line.parse().unwrap());
        }
        let trusted = |ip: IpAddr| ip.is_loopback() || ip.to_string().starts_with("10.");
        client_address(peer.parse().unwrap(), &(&headers).into(), trusted).to_string()
    }

    fn in_forwarded(lines: &[&str]) -> Option<String> {
        let headers = lines.iter().map(|line| ("forwarded", line.as_bytes())).collect();
        address_in_forwarded(&headers, |ip| ip.to_string().starts_with("10."))
            .map(|ip| ip.to_string())
    }

    #[test]
    fn reads_forwarded_from_the_right() {
        for (lines, client) in [
            (&["for=192.0.2.1;proto=https"][..], Some("192.0.2.1")),
            (&[r#"by=10.0.0.1; For="[2001:db8::1]:443""#], Some("2001:db8::1")),
            (&["for=6.6.6.6, for=192.0.2.1,", "for=10.0.0.9"], Some("192.0.2.1")),
            (&["for=10.0.0.8, for=10.0.0.9"], Some("10.0.0.8")),
            (&[r#"for=192.0.2.1;host="a,for=6.6.6.6;b""#], Some("192.0.2.1")),
            (&[r#"for=192.0.2.1;host="\",for=6.6.6.6;b=\"""#], None),
            (&["for=192.0.2.1;for=6.6.6.6"], None),
            (&["for=6.6.6.6, for=unknown"], None),
            (&["for=6.6.6.6, proto=https"], None),
            (&["for=6.6.6.6, for=_hidden, for=10.0.0.9"], None),
        ] {
            assert_eq!(in_forwarded(lines).as_deref(), client, "{lines:?}");
        }
    }

    #[test]
    fn nothing_before_the_proxys_element_changes_the_address() {
        const PARTS: [&str; 6] = ["for=6.6.6.6", "host=", "\"", "\\", ",", ";"];
        for number in 0..6_usize.pow(5) {
            let forged: String = (0..5).map(|at| PARTS[number / 6_usize.pow(at) % 6]).collect();
            let line = format!(r#"{forged}, for="192.0.2.1:80";host="a""#);
            assert_eq!(in_forwarded(&[&line]).as_deref(), Some("192.0.2.1"), "{line}");
        }
    }

    #[test]
    fn formats_addresses() {
        for text in ["0.0.0.0", "198.51.100.7", "255.255.255.255", "2001:db8::1"] {
            assert_eq!(format_address(text.parse().unwrap()), text);
        }
    }

    #[test]
    fn client_is_rightmost_untrusted_address() {
        assert_eq!(client("192.0.2.1", &["198.51.100.7"]), "192.0.2.1", "an untrusted peer");
        assert_eq!(client("127.0.0.1", &[]), "127.0.0.1");
        assert_eq!(client("127.0.0.1", &["198.51.100.7"]), "198.51.100.7");
        assert_eq!(client("127.0.0.1", &["6.6.6.6, 198.51.100.7, 10.0.0.9"]), "198.51.100.7");
        assert_eq!(client("127.0.0.1", &["6.6.6.6", "198.51.100.7,10.0.0.9"]), "198.51.100.7");
        assert_eq!(client("127.0.0.1", &["10.0.0.8, 10.0.0.9"]), "10.0.0.8", "proxies all the way");
        assert_eq!(client("127.0.0.1", &["6.6.6.6, nonsense, 10.0.0.9"]), "10.0.0.9");
        assert_eq!(client("::1", &["[2001:db8::1]:443"]), "2001:db8::1");
        assert_eq!(client("::1", &["[2001:db8::1]"]), "2001:db8::1");
        assert_eq!(client("::1", &["::ffff:198.51.100.7"]), "198.51.100.7");
        assert_eq!(client("::1", &["198.51.100.7:1234"]), "198.51.100.7");
    }
}

//! Finds where a line in the common format begins, after what a log collector or a virtual host has put before it.

use std::net::IpAddr;

/// Returns the line from its client's address on, or `None` if it has no address and time.
pub(crate) fn strip(line: &str) -> Option<&str> {
    // Compose ends a colored prefix with this. Servers escape it in what clients send.
    let line = line.rsplit_once("\x1b[0m").map_or(line, |(_, rest)| rest);
    let is_time = |at: &usize| {
        matches!(line.as_bytes()[*at..], [_, _, b'0'..=b'3', _, b'/', _, _, _, b'/', ..])
    };
    let time = line.match_indices(" [").map(|(at, _)| at).find(is_time)?;
    let words: Vec<_> = line[..time].split(' ').collect();

    // A client chooses its user name, which may have spaces, so the first address before an ident of `-` counts.
    let is_client = |three: &[&str]| three[1] == "-" && three[0].parse::<IpAddr>().is_ok();
    let client = words.windows(3).position(is_client).or(words.len().checked_sub(3))?;

    // In some custom formats, the virtual host follows the address. It would make all clients look like one.
    let is_address = |word: &&str| word.parse::<IpAddr>().is_ok();
    if !is_address(&words[client]) && words[..client].last().is_some_and(is_address) {
        return None;
    }

    // Apache logs host names instead of addresses when `HostnameLookups` is on.
    let is_host = words[client].contains(|c: char| c.is_ascii_alphanumeric())
        && words[client].chars().all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c));
    is_host.then(|| &line[words[..client].iter().map(|word| word.len() + 1).sum()..])
}

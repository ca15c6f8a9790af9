//! Reads the requests of an access log, with the attributes that a gateway would send.

use std::{collections::BTreeSet, io::BufRead, rc::Rc};

use tidegate_access_log::{LogLine, LogLines, unix_micros};
use tidegate_core::policy::{
    Policy, parse_address,
    path::{normalized, path_of},
};

use super::ReplayError;

/// The maximum number of requests. They are held in memory, to be sorted.
pub(super) const MAX_REQUESTS: usize = 10_000_000;

pub(super) struct LoggedRequest {
    /// Microseconds since the Unix epoch.
    pub(super) at: u64,
    ip: Rc<str>,
    method: Rc<str>,
    route: Rc<str>,
}

impl LoggedRequest {
    pub(super) fn attributes(&self) -> [(&str, &str); 3] {
        [("ip", &self.ip), ("method", &self.method), ("route", &self.route)]
    }
}

/// Whether a log has the attributes for a policy's key and windows.
pub(super) fn can_test(policy: &Policy) -> bool {
    let is_logged =
        |name: &str| matches!(name, "ip" | "method" | "route") || policy.has_path_parameter(name);
    let has_key = policy.key.is_empty()
        || policy.key.iter().any(|names| names.iter().all(|name| is_logged(name)));
    has_key && policy.limits.iter().all(|limit| limit.anchor.is_none())
}

/// Returns the requests in time order, and a warning if any lines were skipped.
pub(super) fn read(
    text: impl BufRead,
) -> Result<(Vec<LoggedRequest>, Option<String>), ReplayError> {
    let mut lines = LogLines::new(text, "nginx".parse()?);
    let mut texts = BTreeSet::new();
    let mut requests = Vec::new();
    while let Some(request) = lines.next_with(|line| parse(line, &mut texts))? {
        if requests.len() == MAX_REQUESTS {
            return Err(ReplayError::TooManyRequests);
        }
        requests.push(request);
    }

    // Servers log a request when it ends, so lines are often out of order.
    requests.sort_by_key(|request| request.at);
    Ok((requests, lines.warning()?))
}

/// `texts` has one copy of each value so far.
fn parse(line: &LogLine<'_>, texts: &mut BTreeSet<Rc<str>>) -> Result<LoggedRequest, ReplayError> {
    let at = unix_micros(&line.column("time_local")?)?;
    let request = line.column("request")?;
    let mut words = request.split(' ');
    // A gateway rejects anything else, such as a TLS handshake on a plain port, without a check.
    let method = words
        .next()
        .filter(|word| word.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'-'));
    let (method, uri) = method.zip(words.next()).ok_or(ReplayError::NotARequest)?;
    let address = line.column("remote_addr")?;
    let ip = parse_address(&address).map_or_else(|| address.to_string(), |ip| ip.to_string());

    let mut shared = |text: &str| {
        texts.get(text).cloned().unwrap_or_else(|| {
            let text = Rc::from(text);
            texts.insert(Rc::clone(&text));
            text
        })
    };
    let route = shared(&normalized(path_of(uri)));
    Ok(LoggedRequest { at, ip: shared(&ip), method: shared(&method.to_ascii_uppercase()), route })
}

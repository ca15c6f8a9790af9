//! Parses typed values from environment variables, collecting all errors.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _},
    path::{self, PathBuf},
    str::FromStr,
    time::Duration,
};

use crate::config::parse_flag;

/// The process environment. Accessors record invalid values as errors and treat them as unset.
pub(super) struct Environment {
    values: BTreeMap<String, String>,
    /// The variables that are set and empty.
    empty: BTreeMap<String, String>,
    /// The address that `0.0.0.0` stands for.
    any_address: IpAddr,
    pub(super) errors: Vec<String>,
    /// One line for each value that is ignored or changed.
    pub(super) warnings: Vec<String>,
}

impl Environment {
    pub(super) fn new(all: BTreeMap<String, String>, any_address: IpAddr) -> Self {
        let (empty, values) = all.into_iter().partition(|(_, value)| value.is_empty());
        Self { values, empty, any_address, errors: Vec::new(), warnings: Vec::new() }
    }

    pub(super) fn is_empty(&self, name: &str) -> bool {
        self.empty.contains_key(name)
    }

    /// Downgrades errors recorded by `read` to warnings, for invalid values that envoyproxy/ratelimit tolerates.
    pub(super) fn tolerate<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.errors.len();
        let value = read(self);
        let found = self.errors.split_off(before);
        self.warnings.extend(found.iter().map(|error| format!("{error}; it is ignored")));
        value
    }

    /// All variables that are set and not empty.
    pub(super) const fn values(&self) -> &BTreeMap<String, String> {
        &self.values
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        self.values.get(name).cloned()
    }

    pub(super) fn text_or(&self, name: &str, default: &str) -> String {
        self.text(name).unwrap_or_else(|| default.into())
    }

    /// Records an error.
    pub(super) fn reject<T>(&mut self, name: &str, message: impl fmt::Display) -> Option<T> {
        self.errors.push(format!("{name}: {message}"));
        None
    }

    /// Parses a variable. Not for secrets, because the error includes the value.
    pub(super) fn parsed<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Option<T> {
        let text = self.text(name)?;
        parse(&text)
            .or_else(|| self.reject(name, format_args!("expected {expected}, found {text:?}")))
    }

    pub(super) fn flag(&mut self, name: &str) -> Option<bool> {
        self.parsed(name, "true or false", parse_flag)
    }

    pub(super) fn is_on(&mut self, name: &str) -> bool {
        self.flag(name).unwrap_or(false)
    }

    /// Matches one of `words`, ignoring case.
    pub(super) fn word(&mut self, name: &str, words: &[&'static str]) -> Option<&'static str> {
        let find = |text: &str| words.iter().copied().find(|word| word.eq_ignore_ascii_case(text));
        self.parsed(name, &words.join(" or "), find)
    }

    /// Parses a number and clamps it to `0.0..=1.0`.
    pub(super) fn ratio(&mut self, name: &str) -> Option<f64> {
        let parse = |text: &str| f64::from_str(text).ok().filter(|ratio| !ratio.is_nan());
        let found = self.parsed(name, "a number from 0 to 1", parse)?;
        let ratio = found.clamp(0.0, 1.0);
        if !(0.0..=1.0).contains(&found) {
            self.warnings.push(format!("{name}: expected 0 to 1, so {found} counts as {ratio}"));
        }
        Some(ratio)
    }

    pub(super) fn duration(&mut self, name: &str) -> Option<Duration> {
        self.parsed(name, "a duration such as 50ms or 1h30m", parse_duration)
    }

    /// Returns an absolute path, so that it is not resolved against the configuration file's directory.
    pub(super) fn path(&mut self, name: &str) -> Option<PathBuf> {
        self.parsed(name, "a path", |text| path::absolute(text).ok())
    }

    /// Reads a certificate path and a key path, which must be set together.
    pub(super) fn key_pair(&mut self, cert: &str, key: &str) -> Option<(PathBuf, PathBuf)> {
        match (self.path(cert), self.path(key)) {
            (Some(_), None) => self.reject(key, format_args!("is missing: {cert} needs it")),
            (None, Some(_)) => self.reject(cert, format_args!("is missing: {key} needs it")),
            (cert, key) => cert.zip(key),
        }
    }

    /// An address to listen on, from one variable for the host and one for the port.
    pub(super) fn address(&mut self, host: &str, port: &str, default_port: u16) -> SocketAddr {
        let any = self.any_address;
        let ip = self.parsed(host, "an IP address or a known name", |text| parse_ip(text, any));
        let port = self.parsed(port, "a port", parse_port);
        SocketAddr::new(ip.unwrap_or(any), port.unwrap_or(default_port))
    }

    /// Parses a listen address such as `:9090` from one variable. Returns `None` if it is invalid.
    pub(super) fn joined_address(&mut self, name: &str, default_port: u16) -> Option<SocketAddr> {
        let any = self.any_address;
        if self.text(name).is_none() {
            return Some(SocketAddr::new(any, default_port));
        }
        self.parsed(name, "an address such as :9090 or 127.0.0.1:9090", |text| {
            let (host, port) = text.rsplit_once(':')?;
            Some(SocketAddr::new(parse_ip(host, any)?, port.parse().ok()?))
        })
    }
}

fn parse_ip(text: &str, any: IpAddr) -> Option<IpAddr> {
    match text {
        "" | "0.0.0.0" => Some(any),
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        _ => {
            let found = (text.trim_matches(['[', ']']), 0_u16).to_socket_addrs().ok()?;
            // Go prefers IPv4 too.
            found.map(|address| address.ip()).min_by_key(IpAddr::is_ipv6)
        }
    }
}

/// Reads a port as Go reads an integer, such as `8080`, `8_080` or `0x1f90`.
fn parse_port(text: &str) -> Option<u16> {
    let text = text.trim_start_matches('+').replace('_', "").to_ascii_lowercase();
    let (digits, radix) = match text.split_at_checked(2) {
        Some(("0x", digits)) => (digits, 16),
        Some(("0o", digits)) => (digits, 8),
        Some(("0b", digits)) => (digits, 2),
        _ => (text.as_str(), if text.starts_with('0') { 8 } else { 10 }),
    };
    u16::from_str_radix(digits, radix).ok()
}

/// Parses a Go duration such as `1h30m` or `0.5s`. Negative durations become zero.
fn parse_duration(text: &str) -> Option<Duration> {
    let is_negative = text.starts_with('-');
    let text = text.strip_prefix(['+', '-']).unwrap_or(text);
    let is_digit = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = if text == "0" { "" } else { text };
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c| !is_digit(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_digit).unwrap_or(tail.len()));
        let unit = match unit {
            "h" => 3_600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ns" => 1e-9,
            _ => return None,
        };
        seconds += f64::from_str(number).ok()? * unit;
        rest = tail;
    }
    Duration::try_from_secs_f64(if is_negative { 0.0 } else { seconds }).ok()
}

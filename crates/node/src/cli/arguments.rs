//! The arguments that several commands share. Each command has its own beside its code.

use std::{fmt, path::PathBuf};

use anyhow::anyhow;
use clap::Args;
use tidegate_core::time::Micros;
use tidegate_node::config::without_credentials;

/// An unvalidated store URL whose `Debug` output omits credentials.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct RawUrl(pub(crate) String);

/// Accepts any text. The node's configuration validates the URL.
impl From<String> for RawUrl {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for RawUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&without_credentials(&self.0))
    }
}

/// Certificates (PEM) for a node whose URL begins with `https://`.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct TlsFiles {
    /// CA certificate used to verify an HTTPS node. Default: the system trust store.
    #[arg(long, value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate, if the node requires mutual TLS.
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key for the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<PathBuf>,
}

/// Credentials for the admin listener.
#[derive(Debug, Args)]
pub(crate) struct AdminAccess {
    /// File containing the admin token, if the node sets `listen.admin_token_file`. Commands that change nothing also
    /// accept the read-only token.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsFiles,
}

/// The node through which a command reaches all regions.
#[derive(Debug, Args)]
pub(crate) struct AnyNode {
    /// Admin URL (`listen.admin`) of any node. Remote nodes require a token.
    #[arg(long, default_value = "http://127.0.0.1:9090", env = "TIDEGATE_ADMIN_URL")]
    pub(crate) url: String,
    #[command(flatten)]
    pub(crate) access: AdminAccess,
}

/// The limit whose callers a command lists, and the node that it queries.
#[derive(Debug, Args)]
pub(crate) struct ListedLimit {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// A policy with `labels`. Optional if there is only one.
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// A limit in that policy. Optional if there is only one.
    #[arg(long, value_name = "NAME")]
    pub(crate) limit: Option<String>,
}

/// Parses `name=value`. The value may contain `=`.
pub(crate) fn attribute(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.into(), value.into())),
        _ => Err(anyhow!("expected name=value, such as api_key=k")),
    }
}

/// Parses a duration of at most a day, as in a policy file.
pub(crate) fn duration(text: &str) -> anyhow::Result<std::time::Duration> {
    match text.parse().map(Micros::as_millis) {
        Ok(millis @ 1..=86_400_000) => Ok(std::time::Duration::from_millis(millis)),
        _ => Err(anyhow!("expected an integer with a unit (ms, s, m, h, d), from 1ms to 24h")),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::{CommandFactory, Parser as _};

    use super::*;
    use crate::{Arguments, Command};

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn an_attribute_has_a_name_and_a_value() {
        assert_eq!(attribute("route=/a?b=c").unwrap(), ("route".into(), "/a?b=c".into()));
        assert_eq!(attribute("user=").unwrap(), ("user".into(), String::new()));
        assert!(attribute("=x").is_err());
        assert!(attribute("x").is_err());
    }

    #[test]
    fn a_duration_has_a_unit_and_bounds() {
        assert_eq!(duration("500ms").unwrap(), Duration::from_millis(500));
        assert_eq!(duration("2m").unwrap(), Duration::from_secs(120));
        for bad in ["", "10", "s", "0s", "1.5s", "25h", "99999999999999999h", "5 s", "1é"] {
            assert!(duration(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn regions_are_separated_by_commas_and_redis_urls_may_repeat() {
        let text = "tidegate dev --regions eu,us --policies p.toml --store redis --redis-url a b";
        let parsed = Arguments::try_parse_from(text.split(' ')).expect("fits the tree");
        let Command::Dev(dev) = parsed.command else { panic!("not dev: {parsed:?}") };
        assert_eq!(dev.regions, ["eu", "us"]);
        assert_eq!(dev.redis_url, ["a", "b"].map(|url| RawUrl(url.into())));
        assert_eq!(dev.base_port, 18000);
    }

    #[test]
    fn debug_output_redacts_password() {
        let words = "--regions eu --policies p --store redis --redis-url redis://me:word@host/0";
        let words = ["tidegate", "dev"].into_iter().chain(words.split(' '));
        let arguments = Arguments::try_parse_from(words).expect("right");
        let shown = format!("{arguments:?}");
        assert!(shown.contains("redis://host/0") && !shown.contains("word"), "{shown}");
    }
}

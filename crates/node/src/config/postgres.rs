//! Connection settings for a PostgreSQL table.

use std::{fmt, path::PathBuf};

use tidegate_system::client_tls::ClientTls;
use tokio_postgres::config::{Host, SslMode};

use super::policies::SourceUrlError;

/// A table with the tiers and quotas of clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostgresAddress {
    /// How to connect.
    pub server: tokio_postgres::Config,
    /// The table name, optionally schema-qualified. Safe to use unquoted in SQL.
    pub table: String,
    /// The file or directory containing the policies that the rows refer to.
    pub base: PathBuf,
    /// The certificates, if `server` requires TLS.
    pub tls: ClientTls,
}

impl PostgresAddress {
    /// Parses a libpq URL with an extra `table` parameter. Errors never include the URL.
    pub(super) fn parse(url: &str, base: PathBuf, tls: ClientTls) -> Result<Self, SourceUrlError> {
        let (server, query) = url.split_once('?').unwrap_or((url, ""));
        let mut table = "rate_limits";
        let mut others = Vec::new();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            match parameter.strip_prefix("table=") {
                Some(name) => table = name,
                // The server's certificate is verified in any case.
                None if parameter == "sslmode=verify-full" => others.push("sslmode=require"),
                None => others.push(parameter),
            }
        }
        let is_plain = |name: &str| {
            name.starts_with(|first: char| first.is_ascii_lowercase())
                && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
        };
        if !table.splitn(2, '.').all(is_plain) {
            return Err(SourceUrlError::InvalidTable);
        }
        let mut server: tokio_postgres::Config =
            format!("{server}?{}", others.join("&")).parse().map_err(SourceUrlError::Postgres)?;
        if server
            .get_hosts()
            .iter()
            .any(|host| matches!(host, Host::Tcp(name) if name.contains('@')))
        {
            return Err(SourceUrlError::UnescapedPassword);
        }
        if server.get_hosts().is_empty() {
            return Err(SourceUrlError::Malformed);
        }
        if others.contains(&"sslmode=prefer") {
            return Err(SourceUrlError::OptionalTls);
        }
        if server.get_ssl_mode() != SslMode::Require {
            server.ssl_mode(SslMode::Disable);
        }
        Ok(Self { server, table: table.into(), base, tls })
    }

    pub(super) fn has_tls(&self) -> bool {
        self.server.get_ssl_mode() == SslMode::Require
    }
}

impl fmt::Display for PostgresAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts = self.server.get_hosts().iter().map(|host| match host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(dir) => dir.display().to_string(),
        });
        let PostgresAddress { server, table, base, .. } = self;
        let hosts = hosts.collect::<Vec<_>>().join(",");
        let database = server.get_dbname().unwrap_or_default();
        let port = server.get_ports().first().unwrap_or(&5_432);
        write!(f, "{} and postgres://{hosts}:{port}/{database}?table={table}", base.display())
    }
}

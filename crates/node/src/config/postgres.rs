//! Connection settings for PostgreSQL.

use std::{fmt, path::PathBuf};

use tidegate_system::client_tls::ClientTls;
use tokio_postgres::config::{Host, SslMode};

use super::policies::SourceUrlError;

/// A database. `Display` omits credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostgresServer {
    /// How to connect.
    pub settings: tokio_postgres::Config,
    /// The certificates, if the settings require TLS.
    pub tls: ClientTls,
}

/// A table with the tiers and quotas of clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostgresAddress {
    /// Its database.
    pub server: PostgresServer,
    /// The table name, optionally schema-qualified. Safe to use unquoted in SQL.
    pub table: String,
    /// The file or directory containing the policies that the rows refer to.
    pub base: PathBuf,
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
        let server = PostgresServer::parse(&format!("{server}?{}", others.join("&")), tls)?;
        Ok(Self { server, table: table.into(), base })
    }
}

impl PostgresServer {
    /// Parses a libpq URL. Errors never include it.
    pub(super) fn parse(url: &str, tls: ClientTls) -> Result<Self, SourceUrlError> {
        // The server's certificate is verified in any case.
        let url = url.replace("sslmode=verify-full", "sslmode=require");
        let mut server: tokio_postgres::Config = url.parse().map_err(SourceUrlError::Postgres)?;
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
        if url.contains("sslmode=prefer") {
            return Err(SourceUrlError::OptionalTls);
        }
        if server.get_ssl_mode() != SslMode::Require {
            server.ssl_mode(SslMode::Disable);
        }
        Ok(Self { settings: server, tls })
    }

    pub(super) fn has_tls(&self) -> bool {
        self.settings.get_ssl_mode() == SslMode::Require
    }
}

impl fmt::Display for PostgresServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts = self.settings.get_hosts().iter().map(|host| match host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(dir) => dir.display().to_string(),
        });
        let hosts = hosts.collect::<Vec<_>>().join(",");
        let database = self.settings.get_dbname().unwrap_or_default();
        let port = self.settings.get_ports().first().unwrap_or(&5_432);
        write!(f, "postgres://{hosts}:{port}/{database}")
    }
}

impl fmt::Display for PostgresAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, table, base } = self;
        write!(f, "{} and {server}?table={table}", base.display())
    }
}

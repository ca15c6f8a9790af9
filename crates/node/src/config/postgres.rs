//! Connection settings for PostgreSQL.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use percent_encoding::percent_decode_str;
use tidegate_system::client_tls::{ClientTls, ExpectedName};
use tokio_postgres::config::{Host, SslMode};

use super::policies::SourceUrlError;

/// A database. `Display` omits credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostgresServer {
    /// How to connect.
    pub settings: tokio_postgres::Config,
    /// The certificates, if the settings require TLS.
    pub tls: ClientTls,
    /// The name that the server's certificate must have.
    pub expected_name: ExpectedName,
    /// The file with the password, if the URL has none.
    pub password_file: Option<PathBuf>,
}

/// The settings beside a database's URL.
pub(super) struct PostgresOptions<'a> {
    pub(super) tls: ClientTls,
    pub(super) tls_name: Option<String>,
    pub(super) password_file: Option<PathBuf>,
    /// The directory that paths in the URL are relative to.
    pub(super) directory: &'a Path,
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
    pub(super) fn parse(
        url: &str,
        base: PathBuf,
        options: PostgresOptions<'_>,
    ) -> Result<Self, SourceUrlError> {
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
        let server = PostgresServer::parse(&format!("{server}?{}", others.join("&")), options)?;
        Ok(Self { server, table: table.into(), base })
    }
}

impl PostgresServer {
    /// Parses a libpq URL. Errors never include it.
    pub(super) fn parse(url: &str, options: PostgresOptions<'_>) -> Result<Self, SourceUrlError> {
        let PostgresOptions { mut tls, tls_name, password_file, directory } = options;
        let mut expected_name = tls_name.map_or(ExpectedName::Host, ExpectedName::Named);

        // The driver leaves certificates to its caller, and knows none of their parameters.
        let (address, query) = url.split_once('?').unwrap_or((url, ""));
        let mut parameters = Vec::new();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            match parameter.split_once('=') {
                Some(("sslmode", "verify-full")) => parameters.push("sslmode=require"),
                Some(("sslmode", "verify-ca")) => {
                    parameters.push("sslmode=require");
                    if expected_name == ExpectedName::Host {
                        expected_name = ExpectedName::Any;
                    }
                }
                Some(("sslrootcert", _)) if tls.ca.is_some() => {
                    return Err(SourceUrlError::Repeats("sslrootcert", "ca"));
                }
                Some(("sslrootcert", "system")) => {}
                Some(("sslrootcert", path)) => {
                    tls.ca = Some(directory.join(&*percent_decode_str(path).decode_utf8_lossy()));
                }
                _ => parameters.push(parameter),
            }
        }
        // A public CA signs a certificate for anyone who has a domain.
        if expected_name == ExpectedName::Any && tls.ca.is_none() {
            return Err(SourceUrlError::MissingCa);
        }

        let url = format!("{address}?{}", parameters.join("&"));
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
        let has_certificates =
            tls.ca.is_some() || tls.client.is_some() || expected_name != ExpectedName::Host;
        if has_certificates && server.get_ssl_mode() != SslMode::Require {
            return Err(SourceUrlError::MissingTls);
        }
        if password_file.is_some() && server.get_password().is_some() {
            return Err(SourceUrlError::Repeats("a password", "password_file"));
        }
        Ok(Self { settings: server, tls, expected_name, password_file })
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

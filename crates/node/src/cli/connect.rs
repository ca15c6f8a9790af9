//! How commands connect to a node, over TLS if its URL begins with `https://`.

use std::{fmt::Display, io, path::Path, time::Duration};

use hyper::Uri;
use tidegate_client::{Certificates, Client, internal::Connector};

use super::{arguments::TlsFiles, commands::Check, exit::CliError};

/// The check timeout, long enough for a distant node.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum size of a certificate, key, token or backup of overrides that a command reads.
const MAX_FILE_BYTES: u64 = 32 << 20;

/// Reads the certificate files and passes their contents to `build`.
fn with_certificates<T, E: Display>(
    files: &TlsFiles,
    build: impl FnOnce(Certificates<'_>) -> Result<T, E>,
) -> Result<T, CliError> {
    let [ca, cert, key] =
        [&files.ca, &files.cert, &files.key].map(|file| file.as_deref().map(read).transpose());
    let ca = ca?;
    let cert = cert?;
    let key = key?;
    let [ca, cert, key] = [&ca, &cert, &key].map(|text| text.as_deref().map(str::as_bytes));
    build(Certificates { ca, client: cert.zip(key) }).map_err(CliError::usage)
}

/// Reads a file that a command was given.
pub(super) fn read(path: &Path) -> Result<String, CliError> {
    tidegate_text::read(path, MAX_FILE_BYTES).map_err(|error| unreadable(path, &error))
}

pub(super) fn unreadable(path: &Path, error: &io::Error) -> CliError {
    CliError::usage(format_args!("cannot read {}: {error}", path.display()))
}

/// Reads the first token in a file. During a rotation, that is the one that every node already accepts.
pub(crate) fn read_token(path: &Path) -> Result<String, CliError> {
    let content = read(path)?;
    let token = content.trim_ascii().lines().next().unwrap_or_default().trim_ascii();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(CliError::usage(format_args!("{} is not a token", path.display())));
    }
    Ok(token.into())
}

/// Builds a connector for the scheme of `url`.
pub(crate) fn connector(url: &Uri, files: &TlsFiles) -> Result<Connector, CliError> {
    with_certificates(files, |certificates| Connector::new(url, &certificates))
}

/// A client of the node at `url`.
pub(super) fn client(args: &Check) -> Result<Client, CliError> {
    let nodes = args.url.split(',').fold(Client::builder(), |client, url| client.node(url.trim()));
    let mut client = nodes.timeout(TIMEOUT).connect_timeout(TIMEOUT);
    if let Some(file) = &args.token_file {
        client = client.check_token(&read_token(file)?);
    }
    with_certificates(&args.tls, |certificates| client.certificates(certificates).build())
}

//! How commands connect to a node, over TLS if its URL begins with `https://`.

use std::{fmt::Display, fs, path::Path, time::Duration};

use hyper::Uri;
use tidegate_client::{Certificates, Client, internal::Connector};

use super::{arguments::TlsFiles, exit::CliError};

/// The check timeout, long enough for a distant node.
const TIMEOUT: Duration = Duration::from_secs(1);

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
    let client = cert.as_deref().zip(key.as_deref());
    build(Certificates { ca: ca.as_deref(), client }).map_err(CliError::usage)
}

/// Reads a file that a command was given.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    fs::read(path)
        .map_err(|error| CliError::usage(format_args!("cannot read {}: {error}", path.display())))
}

/// Builds a connector for the scheme of `url`.
pub(crate) fn connector(url: &Uri, files: &TlsFiles) -> Result<Connector, CliError> {
    with_certificates(files, |certificates| Connector::new(url, &certificates))
}

/// A client of the node at `url`.
pub(super) fn client(url: &str, files: &TlsFiles) -> Result<Client, CliError> {
    let client = || Client::builder().node(url).timeout(TIMEOUT).connect_timeout(TIMEOUT);
    with_certificates(files, |certificates| client().certificates(certificates).build())
}

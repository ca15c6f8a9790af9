//! How commands connect to a node, over TLS if its URL begins with `https://`.

use std::{fs, path::Path, time::Duration};

use hyper::Uri;
use tidegate_client::{Certificates, Client, Connector};

use super::{arguments::TlsFiles, exit::CliError};

/// How long a command waits for a check. Its node may be far away.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The contents of the files that a command was given.
struct TlsTexts {
    ca: Option<Vec<u8>>,
    client: Option<(Vec<u8>, Vec<u8>)>,
}

impl TlsTexts {
    fn read(files: &TlsFiles) -> Result<Self, CliError> {
        let ca = files.ca.as_deref().map(read).transpose()?;
        let client = match (&files.cert, &files.key) {
            (Some(cert), Some(key)) => Some((read(cert)?, read(key)?)),
            _ => None,
        };
        Ok(Self { ca, client })
    }

    fn certificates(&self) -> Certificates<'_> {
        let client = self.client.as_ref().map(|(cert, key)| (&**cert, &**key));
        Certificates { ca: self.ca.as_deref(), client }
    }
}

/// Reads a file that a command was given.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    fs::read(path)
        .map_err(|error| CliError::usage(format_args!("cannot read {}: {error}", path.display())))
}

/// Connects to nodes at URLs like this one.
pub(crate) fn connector(url: &Uri, files: &TlsFiles) -> Result<Connector, CliError> {
    let texts = TlsTexts::read(files)?;
    Connector::new(url, &texts.certificates()).map_err(CliError::usage)
}

/// A client of the node at `url`.
pub(super) fn client(url: &str, files: &TlsFiles) -> Result<Client, CliError> {
    let texts = TlsTexts::read(files)?;
    let client = Client::builder().node(url).timeout(TIMEOUT).certificates(texts.certificates());
    client.build().map_err(CliError::usage)
}

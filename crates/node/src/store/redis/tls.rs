//! TLS to Redis. Certificates are read once.

use std::{path::Path, sync::Arc};

use tokio_rustls::TlsConnector;

use crate::client_tls::{ClientTls, tls_config};

/// The TLS settings of connections to the server.
#[derive(Clone)]
pub struct RedisTlsConnector(pub(super) TlsConnector);

impl RedisTlsConnector {
    /// Reads the certificate authorities of the server (`None`: the system's), and the node's certificate with its key,
    /// if the server requires one.
    ///
    /// # Errors
    ///
    /// A sentence on the setting and the file that is wrong.
    pub fn read(ca: Option<&Path>, client: Option<(&Path, &Path)>) -> Result<Self, String> {
        let config = tls_config(&ClientTls {
            ca: ca.map(Path::to_owned),
            client: client.map(|(cert, key)| (cert.to_owned(), key.to_owned())),
            server_name: None,
            variables: ["store.ca", "store.cert", "store.key"],
        })?;
        Ok(Self(TlsConnector::from(Arc::new(config))))
    }
}

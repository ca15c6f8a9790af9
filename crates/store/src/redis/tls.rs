//! TLS to Redis. Certificates are read once.

use std::{io, path::Path, sync::Arc};

use rustls::{ClientConfig, RootCertStore, pki_types::ServerName};
use tidegate_system::{
    certs,
    client_tls::{ClientTls, ServerVerifier, tls_config_with},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

/// The TLS settings of connections to the server.
#[derive(Clone)]
pub struct RedisTlsConnector {
    config: Arc<ClientConfig>,
    verifier: Arc<ServerVerifier>,
    /// The name that certificates must have; `None`: the server's host.
    name: Option<ServerName<'static>>,
}

impl RedisTlsConnector {
    /// Reads the certificate authorities of the server (`None`: the system's), and the node's certificate with its key,
    /// if the server requires one.
    ///
    /// # Errors
    ///
    /// A sentence on the setting and the file that is wrong.
    pub fn read(ca: Option<&Path>, client: Option<(&Path, &Path)>) -> Result<Self, String> {
        let files = ClientTls {
            ca: ca.map(Path::to_owned),
            client: client.map(|(cert, key)| (cert.to_owned(), key.to_owned())),
            server_name: None,
            variables: ["store.ca", "store.cert", "store.key"],
        };
        let verifier = Arc::new(ServerVerifier::read(&files)?);
        let config = Arc::new(tls_config_with(&files, Arc::clone(&verifier))?);
        Ok(Self { config, verifier, name: None })
    }

    /// Sets the name that the certificates of all servers must have; `None`: each server's host.
    #[must_use]
    pub fn with_name(self, name: Option<ServerName<'static>>) -> Self {
        Self { name, ..self }
    }

    /// Lets a server that is known by its IP address have a certificate for one of these hosts of the URL.
    ///
    /// Clusters and sentinels announce addresses. The operator already trusts the owner of such a certificate with
    /// the password.
    pub(super) fn with_hosts_of_url(mut self, hosts: &[(String, u16)]) -> Self {
        if self.name.is_none() {
            let names = hosts.iter().filter_map(|(host, _)| host.clone().try_into().ok());
            let names = names.filter(|name| matches!(name, ServerName::DnsName(_)));
            let verifier = Arc::new(self.verifier.with_names_for_addresses(names.collect()));
            Arc::make_mut(&mut self.config).dangerous().set_certificate_verifier(verifier);
        }
        self
    }

    pub(super) async fn handshake(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).map_err(io::Error::other)?,
        };
        TlsConnector::from(Arc::clone(&self.config)).connect(name, stream).await
    }
}

/// Whether the other end answers a TLS handshake. No authority is trusted, so the handshake never completes.
pub(super) async fn speaks_tls(host: &str, stream: TcpStream) -> bool {
    let config = ClientConfig::builder_with_provider(certs::crypto_provider());
    let (Ok(config), Ok(name)) =
        (config.with_safe_default_protocol_versions(), ServerName::try_from(host.to_owned()))
    else {
        return false;
    };
    let config = config.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let handshake = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    handshake.is_err_and(|error| {
        matches!(
            error.get_ref().and_then(|error| error.downcast_ref()),
            Some(rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_))
        )
    })
}

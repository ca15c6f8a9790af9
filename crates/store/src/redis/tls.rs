//! TLS to Redis. Each new connection reads the certificate files again, so they rotate without a restart.

use std::{io, path::Path, sync::Arc};

use parking_lot::Mutex;
use rustls::{ClientConfig, RootCertStore, pki_types::ServerName};
use tidegate_system::{
    certs,
    client_tls::{ClientTls, ClientTlsError, ServerVerifier, tls_config_with},
    reload_state::ReloadState,
};
use tokio::{net::TcpStream, task};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// TLS settings for Redis connections.
#[derive(Clone)]
pub struct RedisTlsConnector {
    files: Arc<CertificateFiles>,
    /// Further names that a certificate may have if its server is known by an IP address.
    names_for_addresses: Arc<[ServerName<'static>]>,
    /// The name that certificates must have; `None`: the server's host.
    name: Option<ServerName<'static>>,
}

/// The files named by `store.ca`, `store.cert` and `store.key`.
struct CertificateFiles {
    paths: ClientTls,
    last_valid: Mutex<Certificates>,
    state: ReloadState,
}

#[derive(Clone)]
struct Certificates {
    config: ClientConfig,
    verifier: Arc<ServerVerifier>,
}

impl CertificateFiles {
    /// Reads the files, which may block. Falls back to the last valid ones, such as in the middle of a rotation.
    fn current(&self) -> Certificates {
        let mut last_valid = self.last_valid.lock();
        match self.read(&last_valid) {
            Ok(certificates) => {
                *last_valid = certificates;
                self.state.accept();
            }
            // Reconnects can be frequent, so each error is logged once.
            Err(error) if self.state.has_rejected(&error.to_string()) => {}
            Err(error) => self.state.record(&Err(error)),
        }
        last_valid.clone()
    }

    fn read(&self, previous: &Certificates) -> Result<Certificates, ClientTlsError> {
        let verifier = match self.paths.ca {
            Some(_) => Arc::new(ServerVerifier::read(&self.paths)?),
            // Parsing the system's CAs is too slow for every connection.
            None => Arc::clone(&previous.verifier),
        };
        let config = tls_config_with(&self.paths, Arc::clone(&verifier))?;
        Ok(Certificates { config, verifier })
    }
}

impl RedisTlsConnector {
    /// Reads the certificate authorities of the server (`None`: the system's), and the node's certificate with its key,
    /// if the server requires one.
    ///
    /// # Errors
    ///
    /// A file is unreadable or invalid.
    pub fn read(ca: Option<&Path>, client: Option<(&Path, &Path)>) -> Result<Self, ClientTlsError> {
        let paths = ClientTls {
            ca: ca.map(Path::to_owned),
            client: client.map(|(cert, key)| (cert.to_owned(), key.to_owned())),
            server_name: None,
            variables: ["store.ca", "store.cert", "store.key"],
        };
        let verifier = Arc::new(ServerVerifier::read(&paths)?);
        let config = tls_config_with(&paths, Arc::clone(&verifier))?;

        let files = Arc::new(CertificateFiles {
            paths,
            last_valid: Mutex::new(Certificates { config, verifier }),
            state: ReloadState::new("certificates for Redis"),
        });
        Ok(Self { files, names_for_addresses: Arc::default(), name: None })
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
            self.names_for_addresses = names.collect();
        }
        self
    }

    /// Whether the files were invalid at the last connection.
    pub(super) fn has_rejected_files(&self) -> bool {
        !self.files.state.is_ok()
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

        let files = Arc::clone(&self.files);
        let Certificates { mut config, verifier } =
            task::spawn_blocking(move || files.current()).await?;
        let verifier = verifier.with_names_for_addresses(self.names_for_addresses.to_vec());
        config.dangerous().set_certificate_verifier(Arc::new(verifier));

        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }
}

/// Whether the peer responds to a TLS handshake. No CA is trusted, so the handshake never completes.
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

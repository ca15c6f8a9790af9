//! TLS for the connections that a node opens over TCP: to Redis, PostgreSQL and gRPC servers.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
};

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{PrivateKeyDer, ServerName, pem::PemObject as _},
};

use crate::certs;

/// Files (PEM) for TLS with a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientTls {
    /// The server's authorities; `None`: the system's.
    pub ca: Option<PathBuf>,
    /// The client's certificate and its key.
    pub client: Option<(PathBuf, PathBuf)>,
    /// The name that the server's certificate must have; `None`: its host.
    pub server_name: Option<ServerName<'static>>,
    /// The settings or variables that name the authorities, the certificate and the key.
    pub variables: [&'static str; 3],
}

/// Reads the authorities, the certificate and the key.
///
/// # Errors
///
/// A sentence that names the setting and its file.
pub(crate) fn tls_config(tls: &ClientTls) -> Result<ClientConfig, String> {
    let [ca_name, cert_name, key_name] = tls.variables;
    let wrong = |name: &str, path: &Path, why: &dyn fmt::Display| {
        format!("{name}: `{}` cannot be used: {why}", path.display())
    };
    let read = |name, path: &Path| fs::read(path).map_err(|error| wrong(name, path, &error));
    let certificates = |name, path: &Path| {
        certs::certificates(&read(name, path)?).map_err(|error| wrong(name, path, &error))
    };
    let mut roots = RootCertStore::empty();
    if let Some(path) = &tls.ca {
        for authority in certificates(ca_name, path)? {
            roots.add(authority).map_err(|error| wrong(ca_name, path, &error))?;
        }
    } else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    let config = ClientConfig::builder_with_provider(certs::crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots);
    Ok(match &tls.client {
        None => config.with_no_client_auth(),
        Some((cert, key)) => {
            let secret = PrivateKeyDer::from_pem_slice(&read(key_name, key)?);
            let secret = secret.map_err(|error| wrong(key_name, key, &error))?;
            let config = config.with_client_auth_cert(certificates(cert_name, cert)?, secret);
            config.map_err(|error| wrong(key_name, key, &error))?
        }
    })
}

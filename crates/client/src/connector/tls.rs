//! TLS support using rustls.

use std::{fmt, io, sync::Arc};

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use tokio_rustls::TlsConnector;

use super::{ByteStream, Certificates};
use crate::error::CertificateError;

#[derive(Clone)]
pub(super) struct ClientTls(TlsConnector);

impl ClientTls {
    pub(super) fn new(
        certificates: &Certificates<'_>,
        http2: bool,
    ) -> Result<Self, CertificateError> {
        let mut config = client_config(certificates)?;
        config.alpn_protocols = vec![if http2 { "h2" } else { "http/1.1" }.into()];
        Ok(Self(Arc::new(config).into()))
    }

    pub(super) async fn handshake(
        &self,
        host: String,
        stream: Box<dyn ByteStream>,
    ) -> io::Result<Box<dyn ByteStream>> {
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        Ok(Box::new(self.0.connect(name, stream).await?))
    }
}

fn client_config(certificates: &Certificates<'_>) -> Result<ClientConfig, CertificateError> {
    let wrong =
        |what, reason: &dyn fmt::Display| CertificateError { what, reason: reason.to_string() };
    let mut roots = RootCertStore::empty();
    match certificates.ca {
        None => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        Some(pem) => {
            const WHAT: &str = "the certificate authority";
            for authority in parse_certificates(WHAT, pem)? {
                roots.add(authority).map_err(|error| wrong(WHAT, &error))?;
            }
        }
    }
    #[expect(
        deprecated,
        reason = "rustls deprecates `ring` for its lack of post-quantum key exchange"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| wrong("TLS", &error))?
        .with_root_certificates(roots);
    Ok(match certificates.client {
        None => config.with_no_client_auth(),
        Some((certificate, key)) => {
            const WHAT: &str = "the client's certificate";
            let chain = parse_certificates(WHAT, certificate)?;
            let key = PrivateKeyDer::from_pem_slice(key);
            let key = key.map_err(|error| wrong("the client's key", &error))?;
            config.with_client_auth_cert(chain, key).map_err(|error| wrong(WHAT, &error))?
        }
    })
}

/// Parses one or more PEM certificates.
fn parse_certificates(
    what: &'static str,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let reason = match found {
        Ok(found) if found.is_empty() => "there is no `BEGIN CERTIFICATE` in it".into(),
        Ok(found) => return Ok(found),
        Err(error) => error.to_string(),
    };
    Err(CertificateError { what, reason })
}

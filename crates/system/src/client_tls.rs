//! TLS for the connections that a node opens over TCP: to Redis, PostgreSQL and gRPC servers.

use std::{
    error::Error,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::ParsedCertificate,
};

use crate::certs;

/// TLS client settings. All files are PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientTls {
    /// Trusted CAs or a pinned server certificate. `None` uses the system trust store.
    pub ca: Option<PathBuf>,
    /// The client's certificate and its key.
    pub client: Option<(PathBuf, PathBuf)>,
    /// The expected name in the server's certificate. Defaults to the host.
    pub server_name: Option<ServerName<'static>>,
    /// The names of the CA, certificate and key settings, for error messages.
    pub variables: [&'static str; 3],
}

/// The name that a server's certificate must have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ExpectedName {
    /// The host that the client has dialed.
    #[default]
    Host,
    /// This one, which need not be a host name.
    Named(String),
    /// Any, because the CA signs only this server's certificates.
    Any,
}

/// A TLS client could not be configured.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ClientTlsError {
    #[error("{setting}: `{path}` cannot be used: {error}")]
    File { setting: &'static str, path: PathBuf, error: Box<dyn Error + Send + Sync> },
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
}

/// Builds a client configuration from the CA, certificate and key files.
///
/// # Errors
///
/// Fails if a file is unreadable or invalid.
pub fn tls_config(tls: &ClientTls) -> Result<ClientConfig, ClientTlsError> {
    tls_config_with(tls, Arc::new(ServerVerifier::read(tls)?))
}

/// Reads the client's certificate and its key, for connections that `verifier` checks.
pub fn tls_config_with(
    tls: &ClientTls,
    verifier: Arc<ServerVerifier>,
) -> Result<ClientConfig, ClientTlsError> {
    let [_, cert_name, key_name] = tls.variables;
    let config = ClientConfig::builder_with_provider(certs::crypto_provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    Ok(match &tls.client {
        None => config.with_no_client_auth(),
        Some((cert, key)) => {
            let secret = PrivateKeyDer::from_pem_slice(&read(key_name, key)?);
            let secret = secret.map_err(|error| unusable(key_name, key, error))?;
            let config = config.with_client_auth_cert(certificates(cert_name, cert)?, secret);
            config.map_err(|error| unusable(key_name, key, error))?
        }
    })
}

fn unusable(
    setting: &'static str,
    path: &Path,
    error: impl Error + Send + Sync + 'static,
) -> ClientTlsError {
    ClientTlsError::File { setting, path: path.into(), error: error.into() }
}

fn read(setting: &'static str, path: &Path) -> Result<Vec<u8>, ClientTlsError> {
    certs::read_pem(path).map(Vec::from).map_err(|error| unusable(setting, path, error))
}

fn certificates(
    setting: &'static str,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, ClientTlsError> {
    certs::certificates(&read(setting, path)?).map_err(|error| unusable(setting, path, error))
}

/// Accepts a server certificate that is either signed by a trusted CA or pinned in the CA file. In both cases, it must
/// be within its validity period and match the server name.
///
/// Some managed services put that name only in the common name (CN). As in RFC 6125, the CN is used if there are no
/// subject alternative names, but never with the system trust store.
#[derive(Debug, Clone)]
pub struct ServerVerifier {
    roots: RootCertStore,
    pinned: Vec<CertificateDer<'static>>,
    /// Additional names to accept when connecting by IP address.
    names_for_addresses: Vec<ServerName<'static>>,
    expected: ExpectedName,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    /// Loads the trusted CAs.
    pub fn read(tls: &ClientTls) -> Result<Self, ClientTlsError> {
        let [setting, ..] = tls.variables;
        let mut roots = RootCertStore::empty();
        let mut pinned = Vec::new();
        if let Some(path) = &tls.ca {
            pinned = certificates(setting, path)?;
            for ca in &pinned {
                roots.add(ca.clone()).map_err(|error| unusable(setting, path, error))?;
            }
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let algorithms = certs::crypto_provider().signature_verification_algorithms;
        Ok(Self {
            roots,
            pinned,
            names_for_addresses: Vec::new(),
            expected: ExpectedName::Host,
            algorithms,
        })
    }

    /// Sets the name that certificates must have.
    #[must_use]
    pub fn expecting(self, expected: ExpectedName) -> Self {
        Self { expected, ..self }
    }

    /// Returns a verifier that also accepts `names` when connecting by IP address.
    pub fn with_names_for_addresses(&self, names: Vec<ServerName<'static>>) -> Self {
        Self { names_for_addresses: names, ..self.clone() }
    }

    /// Whether the CN of a certificate with a verified chain can be trusted. Chain verification applies name constraints
    /// only to subject alternative names, so the CN would let a constrained CA vouch for any server.
    fn trusts_common_name(&self, intermediates: &[CertificateDer<'_>]) -> bool {
        let has_configured_ca = !self.pinned.is_empty();
        has_configured_ca
            && self.pinned.iter().all(|ca| is_unconstrained(ca))
            && intermediates.iter().all(|ca| is_unconstrained(ca))
    }
}

fn is_unconstrained(ca: &[u8]) -> bool {
    x509_parser::parse_x509_certificate(ca)
        .is_ok_and(|(_, ca)| matches!(ca.name_constraints(), Ok(None)))
}

/// Checks the dates of a pinned certificate.
fn check_pinned(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|_| CertificateError::BadEncoding)?;
    let validity = certificate.validity();
    let now = now.as_secs().cast_signed();
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

/// Returns a certificate's CN, unless it has subject alternative names.
fn fallback_name(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let has_no_names = matches!(certificate.subject_alternative_name(), Ok(None));
    let name = certificate.subject().iter_common_name().next().filter(|_| has_no_names);
    name?.as_str().ok().map(Into::into)
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let common_name = if self.pinned.iter().any(|pinned| **pinned == **certificate) {
            check_pinned(certificate, now)?;
            fallback_name(certificate)
        } else {
            let roots = &self.roots;
            let all = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)?;
            fallback_name(certificate).filter(|_| self.trusts_common_name(intermediates))
        };
        let verify_name = |name: &ServerName<'_>| match &common_name {
            Some(common) if common.eq_ignore_ascii_case(&name.to_str()) => Ok(()),
            _ => verify_server_name(&parsed, name),
        };
        let has_other_name = matches!(server, ServerName::IpAddress(_))
            && self.names_for_addresses.iter().any(|name| verify_name(name).is_ok());
        match &self.expected {
            ExpectedName::Host if !has_other_name => verify_name(server)?,
            ExpectedName::Named(name) if common_name.as_ref() != Some(name) => {
                verify_name(
                    &name.as_str().try_into().map_err(|_| CertificateError::NotValidForName)?,
                )?;
            }
            ExpectedName::Host | ExpectedName::Named(_) | ExpectedName::Any => {}
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use std::time::Duration;

    use rcgen::{
        BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DnType, GeneralSubtree,
        IsCa, KeyPair, NameConstraints,
    };

    use super::*;

    /// Creates a certificate valid from 2020 to 2030 with the CN `common`. It is marked as a CA, as openssl would do.
    fn self_signed(names: &[&str]) -> Certificate {
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, "common");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2030, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    fn ca(name_constraints: Option<NameConstraints>) -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.name_constraints = name_constraints;
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    fn trusting(ca: &CertifiedIssuer<'_, KeyPair>) -> ServerVerifier {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, ca.pem()).unwrap();
        let ca = Some(file.path().into());
        let tls = ClientTls { ca, client: None, server_name: None, variables: [""; 3] };
        ServerVerifier::read(&tls).unwrap()
    }

    /// Whether `verifier` accepts a certificate with these names from the server 10.0.0.1.
    fn accepts(
        verifier: &ServerVerifier,
        issuer: &CertifiedIssuer<'_, KeyPair>,
        common_name: &str,
        alternative_names: &[String],
    ) -> bool {
        let mut params = CertificateParams::new(alternative_names).unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        let certificate = params.signed_by(&KeyPair::generate().unwrap(), issuer).unwrap();

        let server = "10.0.0.1".try_into().unwrap();
        let now = UnixTime::since_unix_epoch(crate::clock::unix_time());
        verifier.verify_server_cert(certificate.der(), &[], &server, &[], now).is_ok()
    }

    #[test]
    fn the_common_name_counts_only_under_a_configured_unconstrained_ca() {
        let issuer = ca(None);
        let configured = trusting(&issuer);
        assert!(accepts(&configured, &issuer, "10.0.0.1", &[]));
        assert!(!accepts(&configured, &issuer, "10.0.0.2", &[]));
        assert!(!accepts(&configured, &issuer, "10.0.0.1", &["other".into()]));
        assert!(!accepts(&configured, &ca(None), "10.0.0.1", &[]));

        let system = ServerVerifier { pinned: Vec::new(), ..configured };
        assert!(accepts(&system, &issuer, "other", &["10.0.0.1".into()]));
        assert!(!accepts(&system, &issuer, "10.0.0.1", &[]));

        let constrained = ca(Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("example.com".into())],
            excluded_subtrees: Vec::new(),
        }));
        assert!(!accepts(&trusting(&constrained), &constrained, "10.0.0.1", &[]));
    }

    #[test]
    fn checks_validity_and_name_of_pinned_certificate() {
        let named = self_signed(&["a"]);
        let plain = self_signed(&[]);
        let other = self_signed(&["a"]);
        let home = tempfile::tempdir().unwrap();
        let ca = home.path().join("ca.pem");
        fs::write(&ca, named.pem() + &plain.pem()).unwrap();
        let tls = ClientTls { ca: Some(ca), client: None, server_name: None, variables: [""; 3] };
        let verifier = ServerVerifier::read(&tls).unwrap();
        let verifier = verifier.with_names_for_addresses(vec!["a".try_into().unwrap()]);
        for (at, (certificate, server, year, is_accepted)) in [
            (&named, "a", 2025, true),
            (&named, "10.0.0.1", 2025, true),
            (&plain, "common", 2025, true),
            (&named, "a", 2019, false),
            (&named, "a", 2031, false),
            (&named, "b", 2025, false),
            (&named, "common", 2025, false),
            (&plain, "10.0.0.1", 2025, false),
            (&other, "a", 2025, false),
            (&other, "10.0.0.1", 2025, false),
        ]
        .into_iter()
        .enumerate()
        {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
            let server = server.try_into().unwrap();
            let verified = verifier.verify_server_cert(certificate.der(), &[], &server, &[], now);
            assert_eq!(verified.is_ok(), is_accepted, "{at}: {verified:?}");
        }
    }
}

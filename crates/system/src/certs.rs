//! Certificates of the cluster: making them, and reading a node's identity from one.
//!
//! A cluster has one certificate authority. Each node's certificate has two names: a DNS name that is the same on all
//! nodes, so that TLS has a server name to check, and the URI `tidegate://region/node`, the node's identity.

use std::{
    fs, io,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::{
    crypto::CryptoProvider,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use tidegate_core::ids::NodeId;
use time::{Duration as SignedDuration, OffsetDateTime};
use x509_parser::{extensions::GeneralName, prelude::FromDer, time::ASN1Time};

/// The DNS name that every node's certificate carries.
pub const SERVER_NAME: &str = "node.tidegate.internal";

/// The file of the authority's certificate.
pub const CA_CERT_FILE: &str = "ca.pem";
/// The file of the authority's private key.
pub const CA_KEY_FILE: &str = "ca.key";
/// The file of a node's certificate.
pub const NODE_CERT_FILE: &str = "node.pem";
/// The file of a node's private key.
pub const NODE_KEY_FILE: &str = "node.key";

/// How the URI of an identity begins.
const SCHEME: &str = "tidegate://";
/// How long an authority is valid, unless the operator says otherwise.
const CA_LIFETIME: Duration = Duration::from_secs(3_650 * DAY);
/// How long a node's certificate is valid, unless the operator says otherwise.
pub const NODE_LIFETIME: Duration = Duration::from_secs(365 * DAY);
/// How long an operator may make certificates valid.
const LIFETIMES: RangeInclusive<Duration> =
    Duration::from_secs(60)..=Duration::from_secs(36_500 * DAY);
/// A day in seconds.
const DAY: u64 = 86_400;
/// How far validity reaches back, for nodes whose clock is behind.
const LEEWAY_DAYS: i64 = 1;

/// The validity period of a certificate, in time since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// Its first second.
    pub not_before: Duration,
    /// Its last second.
    pub not_after: Duration,
}

/// Why certificates could not be made.
#[derive(Debug, thiserror::Error)]
pub enum CertsError {
    /// The directory has an authority already; overwriting it would cut off all its nodes.
    #[error(
        "{0} exists already: a new authority would cut off every node of the old one; name another directory with `--out`, or move the old files away"
    )]
    Exists(PathBuf),
    /// A file or directory could not be read or written.
    #[error("cannot {doing} {path}: {error}")]
    File {
        /// The operation that failed.
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
    /// The authority's files are not a certificate and its key.
    #[error(
        "{path} is not usable as an authority ({error}): make one with `tidegate certs ca --out {dir}`"
    )]
    Authority {
        /// The file.
        path: PathBuf,
        /// Its directory.
        dir: String,
        /// What is wrong with it.
        error: String,
    },
    /// The authority signs nothing that is valid any more.
    #[error(
        "the authority in {0} has expired: make another one with `tidegate certs ca`, and add it to `cluster.ca` on all nodes"
    )]
    Expired(PathBuf),
    /// A lifetime that no certificate may have.
    #[error("a certificate is valid for 1m to 36500d: write --valid 90d")]
    Lifetime,
    /// The certificate could not be made.
    #[error("cannot make the certificate: {0}")]
    Make(#[from] rcgen::Error),
}

/// Why a certificate has no valid identity of a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// Not a certificate.
    #[error("the certificate cannot be parsed: {0}")]
    Malformed(String),
    /// No URI of a node.
    #[error(
        "the certificate has no name `{SCHEME}region/node`: make node certificates with `tidegate certs node`"
    )]
    Missing,
    /// More than one URI of a node.
    #[error(
        "the certificate has more than one name `{SCHEME}region/node`: a certificate is for one node only"
    )]
    Several,
    /// A URI with our scheme that is not `tidegate://region/node`.
    #[error("the certificate's name `{uri}` is not `{SCHEME}region/node`: {why}")]
    BadUri {
        /// The name.
        uri: String,
        /// What is wrong with it.
        why: String,
    },
}

/// A certificate authority: signs the certificates of nodes.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    cert_pem: String,
}

/// A node's certificate and private key, as PEM.
pub struct NodeCert {
    /// The certificate.
    pub cert_pem: String,
    /// The private key; keep it readable to the node alone.
    pub key_pem: String,
}

impl Authority {
    /// Creates a new authority, valid for ten years.
    pub fn generate() -> Result<Self, CertsError> {
        Self::generate_for(CA_LIFETIME)
    }

    fn generate_for(lifetime: Duration) -> Result<Self, CertsError> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "Tidegate cluster authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        set_validity(&mut params, signed(lifetime));
        let cert_pem = params.self_signed(&key)?.pem();
        Ok(Self { issuer: Issuer::new(params, key), cert_pem })
    }

    /// Reads `ca.pem` and `ca.key` from `dir`.
    pub fn read(dir: &Path) -> Result<Self, CertsError> {
        let (cert_path, key_path) = (dir.join(CA_CERT_FILE), dir.join(CA_KEY_FILE));
        let unusable = |path: &Path, error: rcgen::Error| CertsError::Authority {
            path: path.into(),
            dir: dir.display().to_string(),
            error: error.to_string(),
        };
        let key = KeyPair::from_pem(&read_text(&key_path)?).map_err(|e| unusable(&key_path, e))?;
        let cert_pem = read_text(&cert_path)?;
        let issuer =
            Issuer::from_ca_cert_pem(&cert_pem, key).map_err(|e| unusable(&cert_path, e))?;
        Ok(Self { issuer, cert_pem })
    }

    /// The authority's certificate, which every node must have.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Signs a certificate for the node `id`, valid for a year.
    pub fn sign(&self, id: &NodeId) -> Result<NodeCert, CertsError> {
        self.sign_for(id, signed(NODE_LIFETIME))
    }

    /// How long this authority is still valid.
    fn time_left(&self) -> Result<Duration, IdentityError> {
        let der = CertificateDer::from_pem_slice(self.cert_pem.as_bytes())
            .map_err(|error| IdentityError::Malformed(error.to_string()))?;
        Ok(validity(&der)?.not_after.saturating_sub(crate::clock::unix_time()))
    }

    /// Signs a certificate for the node `id`, valid for `lifetime`.
    pub fn sign_for(&self, id: &NodeId, lifetime: SignedDuration) -> Result<NodeCert, CertsError> {
        let key = KeyPair::generate()?;
        let cert = self.sign_key(id, &key, lifetime)?;
        Ok(NodeCert { cert_pem: cert.pem(), key_pem: key.serialize_pem() })
    }

    fn sign_key(
        &self,
        id: &NodeId,
        key: &KeyPair,
        lifetime: SignedDuration,
    ) -> Result<Certificate, CertsError> {
        let mut params = CertificateParams::new([SERVER_NAME.to_owned()])?;
        params.distinguished_name.push(DnType::CommonName, id.to_string());
        params.subject_alt_names.push(SanType::URI(identity_uri(id).try_into()?));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, lifetime);
        Ok(params.signed_by(key, &self.issuer)?)
    }
}

/// `tidegate certs ca`: writes a new authority to `ca.pem` and `ca.key` in `dir`. It is valid for ten years, or for
/// `valid`.
///
/// Refuses to overwrite either file.
pub fn make_ca(dir: &Path, valid: Option<Duration>) -> Result<(), CertsError> {
    let lifetime = lifetime(valid, CA_LIFETIME)?;
    let (cert_path, key_path) = (dir.join(CA_CERT_FILE), dir.join(CA_KEY_FILE));
    for path in [&cert_path, &key_path] {
        if path.exists() {
            return Err(CertsError::Exists(path.clone()));
        }
    }
    let authority = Authority::generate_for(lifetime)?;
    create_dir(dir)?;
    write_secret(&key_path, &authority.issuer.key().serialize_pem())?;
    write(&cert_path, authority.cert_pem())
}

/// `tidegate certs node`: writes `node.pem` and `node.key` for `id` to `out`, signed by the
/// authority in `ca_dir`. The certificate is valid for a year, or for `valid`, but never longer than its authority.
/// Returns how long it is valid.
///
/// Replaces an older certificate, since that is how one is renewed. Each file is replaced in one step, the key first. A
/// node that reads them meanwhile sees at worst a pair that does not fit, and reads again.
pub fn make_node(
    ca_dir: &Path,
    id: &NodeId,
    out: &Path,
    valid: Option<Duration>,
) -> Result<Duration, CertsError> {
    let lifetime = lifetime(valid, NODE_LIFETIME)?;
    let authority = Authority::read(ca_dir)?;
    let left = authority.time_left().map_err(|error| CertsError::Authority {
        path: ca_dir.join(CA_CERT_FILE),
        dir: ca_dir.display().to_string(),
        error: error.to_string(),
    })?;
    if left.is_zero() {
        return Err(CertsError::Expired(ca_dir.join(CA_CERT_FILE)));
    }
    let lifetime = lifetime.min(left);
    let made = authority.sign_for(id, signed(lifetime))?;
    create_dir(out)?;
    write_secret(&out.join(NODE_KEY_FILE), &made.key_pem)?;
    write(&out.join(NODE_CERT_FILE), &made.cert_pem)?;
    Ok(lifetime)
}

/// The requested lifetime, if a certificate may have it.
fn lifetime(requested: Option<Duration>, default: Duration) -> Result<Duration, CertsError> {
    let lifetime = requested.unwrap_or(default);
    if LIFETIMES.contains(&lifetime) { Ok(lifetime) } else { Err(CertsError::Lifetime) }
}

/// The cryptography of all TLS and QUIC connections.
#[expect(deprecated, reason = "rustls deprecates `ring` for its lack of post-quantum key exchange")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn signed(lifetime: Duration) -> SignedDuration {
    SignedDuration::try_from(lifetime).expect("it is at most a hundred years")
}

/// Reads a node's identity from a certificate (DER). Does not verify who signed it.
pub fn identity(der: &[u8]) -> Result<NodeId, IdentityError> {
    let malformed = |e: &dyn std::fmt::Display| IdentityError::Malformed(e.to_string());
    let (_, cert) =
        x509_parser::certificate::X509Certificate::from_der(der).map_err(|e| malformed(&e))?;
    let names = cert.subject_alternative_name().map_err(|e| malformed(&e))?;
    let mut uris =
        names.iter().flat_map(|san| &san.value.general_names).filter_map(|name| match name {
            GeneralName::URI(uri) if uri.starts_with(SCHEME) => Some(*uri),
            _ => None,
        });
    match (uris.next(), uris.next()) {
        (None, _) => Err(IdentityError::Missing),
        (Some(_), Some(_)) => Err(IdentityError::Several),
        (Some(uri), None) => parse_uri(uri),
    }
}

/// Reads the validity period of a certificate (DER).
pub fn validity(der: &[u8]) -> Result<Validity, IdentityError> {
    let (_, cert) = x509_parser::certificate::X509Certificate::from_der(der)
        .map_err(|e| IdentityError::Malformed(e.to_string()))?;
    let since_1970 =
        |time: ASN1Time| Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or_default());
    let validity = cert.validity();
    Ok(Validity {
        not_before: since_1970(validity.not_before),
        not_after: since_1970(validity.not_after),
    })
}

/// The certificates in a PEM text; at least one.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(certificates) if certificates.is_empty() => {
            Err("there is no `BEGIN CERTIFICATE` in it".into())
        }
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(error.to_string()),
    }
}

fn identity_uri(id: &NodeId) -> String {
    format!("{SCHEME}{id}")
}

fn parse_uri(uri: &str) -> Result<NodeId, IdentityError> {
    let bad = |why: String| IdentityError::BadUri { uri: uri.into(), why };
    let names = uri.strip_prefix(SCHEME).unwrap_or_default();
    let (region, node) =
        names.split_once('/').ok_or_else(|| bad("there is no `/` after the region".into()))?;
    NodeId::new(region, node).map_err(|e| bad(e.to_string()))
}

fn set_validity(params: &mut CertificateParams, lifetime: SignedDuration) {
    let now = OffsetDateTime::from(crate::clock::wall());
    params.not_before = now - SignedDuration::days(LEEWAY_DAYS);
    params.not_after = now + lifetime;
}

fn read_text(path: &Path) -> Result<String, CertsError> {
    fs::read_to_string(path).map_err(file_error("read", path))
}

fn create_dir(path: &Path) -> Result<(), CertsError> {
    fs::create_dir_all(path).map_err(file_error("create the directory", path))
}

fn write(path: &Path, text: &str) -> Result<(), CertsError> {
    // As far as the umask lets.
    replace(path, text, 0o666)
}

/// Writes a file that only its owner can ever read.
fn write_secret(path: &Path, text: &str) -> Result<(), CertsError> {
    replace(path, text, 0o600)
}

/// Replaces a file atomically: a reader sees the old or the new one, whole.
fn replace(path: &Path, text: &str, mode: u32) -> Result<(), CertsError> {
    use std::{io::Write, os::unix::fs::PermissionsExt};

    let directory = match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => directory,
        _ => Path::new("."),
    };
    let written = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(mode))
        .tempfile_in(directory)
        .and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.as_file().sync_all()?;
            Ok(file)
        });
    let persisted = written.and_then(|file| file.persist(path).map_err(|error| error.error));
    persisted.map(drop).map_err(file_error("write", path))
}

fn file_error(doing: &'static str, path: &Path) -> impl Fn(io::Error) -> CertsError {
    move |error| CertsError::File { doing, path: path.into(), error }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn der(pem: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    }

    fn with_uris(uris: &[&str]) -> Vec<u8> {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.subject_alt_names =
            uris.iter().map(|u| SanType::URI((*u).try_into().unwrap())).collect();
        params.self_signed(&key).unwrap().der().to_vec()
    }

    #[test]
    fn files_are_made_and_name_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, out) = (dir.path().join("ca"), dir.path().join("eu-0"));
        let id = NodeId::new("eu", "eu-0").unwrap();
        make_ca(&ca, None).unwrap();
        make_node(&ca, &id, &out, None).unwrap();
        make_node(&ca, &id, &out, None).unwrap(); // renewal

        let pem = fs::read_to_string(out.join(NODE_CERT_FILE)).unwrap();
        assert_eq!(identity(&der(&pem)), Ok(id));
        for key in [ca.join(CA_KEY_FILE), out.join(NODE_KEY_FILE)] {
            assert_eq!(fs::metadata(key).unwrap().permissions().mode() & 0o777, 0o600);
        }
    }

    #[test]
    fn an_authority_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        make_ca(dir.path(), None).unwrap();
        let before = fs::read(dir.path().join(CA_KEY_FILE)).unwrap();
        let error = make_ca(dir.path(), None).unwrap_err();
        assert!(error.to_string().contains("exists already"), "{error}");
        assert_eq!(fs::read(dir.path().join(CA_KEY_FILE)).unwrap(), before);
    }

    #[test]
    fn a_certificate_lives_as_long_as_wanted_and_no_longer_than_its_authority() {
        let days = |days| Duration::from_secs(days * DAY);
        let dir = tempfile::tempdir().unwrap();
        let id = NodeId::new("eu", "eu-0").unwrap();
        make_ca(dir.path(), Some(days(90))).unwrap();
        let made = |valid| {
            let lifetime = make_node(dir.path(), &id, dir.path(), valid).unwrap();
            let pem = fs::read_to_string(dir.path().join(NODE_CERT_FILE)).unwrap();
            let Validity { not_before, not_after } = validity(&der(&pem)).unwrap();
            // A certificate has whole seconds.
            let whole = (not_after - not_before).as_secs();
            assert!(whole.abs_diff(lifetime.as_secs() + DAY) <= 1, "{whole}, {lifetime:?}");
            lifetime
        };
        assert_eq!(made(Some(days(30))), days(30));
        for longer in [None, Some(days(91))] {
            let lifetime = made(longer);
            assert!(lifetime <= days(90) && lifetime > days(89), "{lifetime:?}");
        }
        for bad in [Duration::from_secs(59), days(36_501)] {
            let error = make_node(dir.path(), &id, dir.path(), Some(bad)).unwrap_err();
            assert!(error.to_string().contains("1m to 36500d"), "{error}");
        }
    }

    #[test]
    fn a_missing_or_broken_authority_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let id = NodeId::new("eu", "eu-0").unwrap();
        let error = make_node(dir.path(), &id, dir.path(), None).unwrap_err().to_string();
        assert!(error.contains("cannot read") && error.contains(CA_KEY_FILE), "{error}");

        fs::write(dir.path().join(CA_KEY_FILE), "nonsense").unwrap();
        let error = make_node(dir.path(), &id, dir.path(), None).unwrap_err().to_string();
        assert!(error.contains("not usable") && error.contains("tidegate certs ca"), "{error}");
    }

    #[test]
    fn a_certificate_names_exactly_one_node() {
        assert_eq!(identity(&with_uris(&["https://example.org/"])), Err(IdentityError::Missing));
        let two = with_uris(&["tidegate://eu/a", "tidegate://eu/b"]);
        assert_eq!(identity(&two), Err(IdentityError::Several));
        for bad in ["tidegate://eu", "tidegate://eu/a/b", "tidegate:///a", "tidegate://e u/a"] {
            let error = identity(&with_uris(&[bad])).unwrap_err();
            assert!(matches!(error, IdentityError::BadUri { .. }), "{bad}: {error}");
        }
        assert!(matches!(identity(b"not DER"), Err(IdentityError::Malformed(_))));
    }
}

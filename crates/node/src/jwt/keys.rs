//! Loads verification keys from a JWKS (RFC 7517), PEM or shared secret file.
//!
//! Each key is restricted to its own algorithm family, so a public key can never be used as an HMAC secret.

use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind,
    jwk::{AlgorithmParameters, Jwk, PublicKeyUse},
};
use serde::Deserialize;
use serde_json::Value;
use x509_parser::{
    error::PEMError, oid_registry::OID_SIG_ED25519, pem::Pem, prelude::FromDer as _,
    public_key::PublicKey, x509::SubjectPublicKeyInfo,
};

use super::token::SignedToken;
use crate::{config::JwtConfig, jwt_algorithm::algorithm_named};

/// The maximum number of keys per file. Keys without a `kid` are tried in turn.
const MAX_KEYS: usize = 32;
/// The minimum RSA modulus size, in bytes (2048 bits).
const MIN_MODULUS_BYTES: usize = 256;
/// The shortest secret, in bytes.
const MIN_SECRET_BYTES: usize = 32;

/// Why the content of a key file is unusable. It never quotes a secret.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum KeyError {
    #[error("this file is empty, expected a secret")]
    EmptySecret,
    #[error(
        "this is neither JWKS nor PEM. If it is a shared secret, set identity.jwt.algorithms = [\"HS256\"]"
    )]
    UnknownFormat,
    #[error(
        "no key in this file can verify tokens. It needs one for RSA, for ECDSA with P-256 or P-384, or for Ed25519, \
         and `identity.jwt.algorithms` must allow it"
    )]
    NoUsableKey,
    #[error("this file has {0} keys, at most {MAX_KEYS} are allowed")]
    TooManyKeys(usize),
    #[error("this is not JWKS, which is {{\"keys\": […]}}, at line {0}, column {1}")]
    InvalidJwks(usize, usize),
    #[error("a value of key {0} is not base64url")]
    InvalidBase64(usize),
    #[error("this is not PEM: {0}")]
    InvalidPem(PEMError),
    #[error(
        "this file has a {0}, expected a PUBLIC KEY or a CERTIFICATE. `openssl pkey -pubout` makes a public key from \
         a private one"
    )]
    UnexpectedPemLabel(String),
    #[error("this file has a key that is corrupt or is not RSA, ECDSA or Ed25519")]
    UnsupportedKey,
    #[error("this file has an RSA key of {0} bits, at least 2048 are needed")]
    WeakRsaKey(usize),
    #[error(
        "this file has a secret of {0} bytes, at least {MIN_SECRET_BYTES} are needed: write one with \
         `openssl rand -hex 32`"
    )]
    WeakSecret(usize),
}

/// A key and the algorithms that it may be used with.
pub(super) struct VerificationKey {
    /// The key ID (`kid`). A key without one is tried for every token.
    id: Option<String>,
    pub(super) key: DecodingKey,
    algorithms: Vec<Algorithm>,
}

impl VerificationKey {
    /// Whether a token may be signed by this key.
    pub(super) fn is_for(&self, token: &SignedToken<'_>) -> bool {
        let is_named = self.id.is_none() || self.id == token.key_id;
        is_named && self.algorithms.contains(&token.algorithm)
    }
}

/// A key in the file.
struct FileKey {
    id: Option<String>,
    /// The algorithm that the file restricts this key to, if any.
    algorithm: Option<Algorithm>,
    key: DecodingKey,
}

impl FileKey {
    fn nameless(key: DecodingKey) -> Self {
        Self { id: None, algorithm: None, key }
    }
}

/// Parses a key file.
pub(super) fn parse(
    content: &[u8],
    settings: &JwtConfig,
) -> Result<Vec<VerificationKey>, KeyError> {
    let content = content.trim_ascii();
    let is_pem = content.windows(10).any(|window| window == b"-----BEGIN");
    let has_secret = settings.algorithms.iter().any(|it| it.family() == AlgorithmFamily::Hmac);
    let found = if content.starts_with(b"{") {
        jwks_keys(content)?
    } else if is_pem {
        pem_keys(content)?
    } else if has_secret {
        // Secrets require opting in, so that a corrupt public key file is never treated as one.
        let secret = DecodingKey::from_secret(content).map_err(|_| KeyError::EmptySecret)?;
        vec![FileKey::nameless(secret)]
    } else {
        return Err(KeyError::UnknownFormat);
    };

    let mut keys = Vec::new();
    for found in found {
        let mut algorithms = algorithms_of(&found.key).to_vec();
        algorithms.retain(|algorithm| {
            let is_allowed =
                settings.algorithms.is_empty() || settings.algorithms.contains(algorithm);
            is_allowed && found.algorithm.is_none_or(|only| only == *algorithm)
        });
        if !algorithms.is_empty() {
            check_strength(&found.key)?;
            keys.push(VerificationKey { id: found.id, key: found.key, algorithms });
        }
    }
    if keys.is_empty() {
        return Err(KeyError::NoUsableKey);
    }
    if keys.len() > MAX_KEYS {
        return Err(KeyError::TooManyKeys(keys.len()));
    }
    // Issuers with one key need not name it in their tokens.
    if let [only] = &mut keys[..] {
        only.id = None;
    }
    Ok(keys)
}

/// A JWKS file. Its keys are read one by one, since those of unknown types are to be ignored.
#[derive(Deserialize)]
struct JwksFile {
    keys: Vec<Value>,
}

fn jwks_keys(content: &[u8]) -> Result<Vec<FileKey>, KeyError> {
    let file: JwksFile = serde_json::from_slice(content).map_err(|error| {
        // Discard the library's message, which could quote a secret.
        KeyError::InvalidJwks(error.line(), error.column())
    })?;
    let mut keys = Vec::new();
    for (index, value) in file.keys.into_iter().enumerate() {
        let algorithm = value["alg"].as_str().map(|name| algorithm_named(name).ok_or(()));
        let Ok(algorithm) = algorithm.transpose() else { continue };
        let Ok(jwk) = serde_json::from_value::<Jwk>(value) else { continue };
        let is_unknown = matches!(jwk.algorithm, AlgorithmParameters::Other(_));
        if is_unknown || jwk.common.public_key_use == Some(PublicKeyUse::Encryption) {
            continue;
        }
        let key = DecodingKey::from_jwk(&jwk).map_err(|_| KeyError::InvalidBase64(index + 1))?;
        let key = match key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => rsa_key(n, e),
            DecodingKeyKind::SecretOrDer(_) => key,
        };
        keys.push(FileKey { id: jwk.common.key_id, algorithm, key });
    }
    Ok(keys)
}

fn pem_keys(content: &[u8]) -> Result<Vec<FileKey>, KeyError> {
    let mut keys = Vec::new();
    for block in Pem::iter_from_buffer(content) {
        let block = block.map_err(KeyError::InvalidPem)?;
        let key = match &*block.label {
            "PUBLIC KEY" => SubjectPublicKeyInfo::from_der(&block.contents)
                .ok()
                .and_then(|(_, key)| public_key(&key)),
            "CERTIFICATE" => {
                block.parse_x509().ok().and_then(|certificate| public_key(certificate.public_key()))
            }
            label => return Err(KeyError::UnexpectedPemLabel(label.into())),
        };
        keys.push(FileKey::nameless(key.ok_or(KeyError::UnsupportedKey)?));
    }
    Ok(keys)
}

fn public_key(key: &SubjectPublicKeyInfo<'_>) -> Option<DecodingKey> {
    match key.parsed().ok()? {
        PublicKey::RSA(key) => Some(rsa_key(key.modulus, key.exponent)),
        PublicKey::EC(point) => Some(DecodingKey::from_ec_der(point.data())),
        _ if key.algorithm.algorithm == OID_SIG_ED25519 => {
            Some(DecodingKey::from_ed_der(&key.subject_public_key.data))
        }
        _ => None,
    }
}

/// An RSA key. `ring` accepts its numbers only without leading zeros.
fn rsa_key(modulus: &[u8], exponent: &[u8]) -> DecodingKey {
    let [modulus, exponent] = [modulus, exponent].map(|number| {
        let zeros = number.iter().take_while(|byte| **byte == 0).count();
        &number[zeros..]
    });
    DecodingKey::from_rsa_raw_components(modulus, exponent)
}

/// The algorithms that a key can be used for. None for curves that are not supported.
fn algorithms_of(key: &DecodingKey) -> &'static [Algorithm] {
    let key_bytes = match key.kind() {
        DecodingKeyKind::SecretOrDer(bytes) => bytes.len(),
        DecodingKeyKind::RsaModulusExponent { n, .. } => n.len(),
    };
    match (key.family(), key_bytes) {
        (AlgorithmFamily::Hmac, _) => &[Algorithm::HS256, Algorithm::HS384, Algorithm::HS512],
        (AlgorithmFamily::Rsa, _) => &[
            Algorithm::RS256,
            Algorithm::RS384,
            Algorithm::RS512,
            Algorithm::PS256,
            Algorithm::PS384,
            Algorithm::PS512,
        ],
        // One byte, and two coordinates of 256 or 384 bits.
        (AlgorithmFamily::Ec, 65) => &[Algorithm::ES256],
        (AlgorithmFamily::Ec, 97) => &[Algorithm::ES384],
        (AlgorithmFamily::Ed, 32) => &[Algorithm::EdDSA],
        _ => &[],
    }
}

/// Rejects weak keys.
fn check_strength(key: &DecodingKey) -> Result<(), KeyError> {
    match key.kind() {
        DecodingKeyKind::RsaModulusExponent { n, .. } if n.len() < MIN_MODULUS_BYTES => {
            Err(KeyError::WeakRsaKey(8 * n.len()))
        }
        DecodingKeyKind::SecretOrDer(secret)
            if key.family() == AlgorithmFamily::Hmac && secret.len() < MIN_SECRET_BYTES =>
        {
            Err(KeyError::WeakSecret(secret.len()))
        }
        _ => Ok(()),
    }
}

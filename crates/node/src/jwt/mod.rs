//! Verifies JSON Web Tokens (RFC 7519) and maps their claims to attributes.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwap;
use serde_json::Value;
use tidegate_system::clock;

use crate::config::JwtConfig;

use cache::{CachedToken, TokenCache};
use keys::VerificationKey;
use token::SignedToken;

pub use keys::KeyError;
pub(crate) use spelling::{is_noncanonical, token_in};

mod cache;
mod keys;
mod signatures;
mod spelling;
#[cfg(test)]
pub(crate) mod test_tokens;
#[cfg(test)]
mod tests;
mod token;

/// The maximum key file size.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Why a key file cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// It cannot be read.
    #[error("{0} cannot be read: {1}")]
    Read(PathBuf, io::Error),
    /// Its content is unusable.
    #[error("{0}: {1}")]
    Invalid(PathBuf, KeyError),
}

/// Why a token was rejected. Safe to log, since no variant contains token data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token has expired.
    #[error("it has expired")]
    Expired,
    /// The token's `nbf` is in the future.
    #[error("it is not valid yet (`nbf`): compare the clocks of its issuer and this machine")]
    NotYetValid,
    /// It cannot be parsed, or has no signature.
    #[error("it is not a signed JSON Web Token, or its `alg` is not supported")]
    Malformed,
    /// No key matches the token.
    #[error("`identity.jwt.keys` has no key for its `kid` and `alg`")]
    UnknownKey,
    /// The signature is invalid.
    #[error("its signature is invalid")]
    WrongSignature,
    /// A claim that is checked is missing or malformed.
    #[error("its `exp`, `nbf`, `iss` or `aud` is missing, or has the wrong type")]
    MissingClaim,
    /// The issuer does not match.
    #[error("its `iss` is not `identity.jwt.issuer`")]
    WrongIssuer,
    /// The audience does not match.
    #[error("its `aud` is not `identity.jwt.audience`")]
    WrongAudience,
}

/// Verifies tokens against a reloadable key file.
pub struct TokenVerifier {
    settings: JwtConfig,
    active: ArcSwap<KeySet>,
}

/// The keys from one version of the file.
struct KeySet {
    /// The raw file contents, used to detect changes.
    content: Vec<u8>,
    keys: Vec<VerificationKey>,
    /// Tokens verified by these keys. A reload starts with an empty cache, so removing a key revokes its tokens.
    cache: TokenCache,
}

impl TokenVerifier {
    /// Loads the key file.
    pub fn new(settings: JwtConfig) -> Result<Self, KeyFileError> {
        signatures::install();
        let keys = read(&settings.keys)?;
        let active = ArcSwap::from_pointee(KeySet::parse(keys, &settings)?);
        Ok(Self { settings, active })
    }

    /// Returns the path of the key file.
    pub fn key_file(&self) -> &Path {
        &self.settings.keys
    }

    /// Reloads the keys and returns whether they changed. On error, the current keys stay in use.
    pub fn reload(&self) -> Result<bool, KeyFileError> {
        let content = read(&self.settings.keys)?;
        if content == self.active.load().content {
            return Ok(false);
        }
        self.active.store(Arc::new(KeySet::parse(content, &self.settings)?));
        Ok(true)
    }

    /// Verifies a token and returns its attributes as name-value pairs.
    pub fn verify(&self, token: &str) -> Result<Vec<(&str, String)>, TokenError> {
        let now = clock::unix_time().as_secs();
        let key_set = self.active.load();
        let fingerprint = key_set.cache.fingerprint(token);
        let values = match key_set.cache.get(fingerprint, now) {
            Some(values) => values,
            None => {
                let claims = key_set.signed_claims(token)?;
                let valid_until = token::validate(&claims, &self.settings, now)?;
                let texts = self.settings.claims.iter().map(|it| text_of(&claims, &it.claim));
                let values: Arc<[_]> = texts.collect();
                key_set
                    .cache
                    .insert(fingerprint, CachedToken { valid_until, values: values.clone() });
                values
            }
        };
        let mut attributes = Vec::with_capacity(values.len());
        for (claim, value) in self.settings.claims.iter().zip(values.iter()) {
            attributes.extend(value.clone().map(|value| (&*claim.attribute, value)));
        }
        Ok(attributes)
    }
}

impl KeySet {
    fn parse(content: Vec<u8>, settings: &JwtConfig) -> Result<Self, KeyFileError> {
        let keys = keys::parse(&content, settings)
            .map_err(|error| KeyFileError::Invalid(settings.keys.clone(), error))?;
        Ok(Self { content, keys, cache: TokenCache::new(rand::random()) })
    }

    /// Verifies the signature, and returns the claims.
    fn signed_claims(&self, token: &str) -> Result<Value, TokenError> {
        let token = SignedToken::parse(token).ok_or(TokenError::Malformed)?;
        let mut result = Err(TokenError::UnknownKey);
        for key in self.keys.iter().filter(|key| key.is_for(&token)) {
            result = token.claims_signed_by(&key.key);
            // Keys without a `kid` are tried one after the other.
            if result != Err(TokenError::WrongSignature) {
                break;
            }
        }
        result
    }
}

fn read(path: &Path) -> Result<Vec<u8>, KeyFileError> {
    let content = match tidegate_text::read(path, MAX_FILE_BYTES) {
        // A shared secret may be any bytes.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => fs::read(path),
        text => text.map(Vec::from),
    };
    content.map_err(|error| KeyFileError::Read(path.into(), error))
}

/// The value of a claim as text; `None` if it is missing, empty, or neither text, number nor boolean.
fn text_of(claims: &Value, name: &str) -> Option<String> {
    match claim(claims, name)? {
        Value::String(text) => Some(text.clone()).filter(|text| !text.is_empty()),
        value @ (Value::Number(_) | Value::Bool(_)) => Some(value.to_string()),
        _ => None,
    }
}

/// A claim by its name. `a.b` is the claim `a.b`, such as `https://login.example/tenant`, or else the member `b` of `a`.
fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    claims.get(name).or_else(|| {
        let (first, rest) = name.split_once('.')?;
        claim(claims.get(first)?, rest)
    })
}

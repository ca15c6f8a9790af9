//! Parses a token and validates its registered claims. `jsonwebtoken::decode` cannot, since it rejects `alg: Ed25519`.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, DecodingKey, crypto};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use super::TokenError;
use crate::{config::JwtConfig, jwt_algorithm::algorithm_named};

/// The tolerated clock skew between the issuer and this node.
const LEEWAY_SECONDS: u64 = 60;

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions that a reader must understand (RFC 7515, 4.1.11). None are supported.
    crit: Option<Value>,
}

/// A token whose signature is not verified yet.
pub(super) struct SignedToken<'a> {
    pub(super) algorithm: Algorithm,
    pub(super) key_id: Option<String>,
    /// The encoded header and claims, which the signature covers.
    message: &'a str,
    claims: &'a str,
    signature: &'a str,
}

impl<'a> SignedToken<'a> {
    pub(super) fn parse(token: &'a str) -> Option<Self> {
        let (message, signature) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let header = decode::<Header>(header).filter(|header| header.crit.is_none())?;
        let algorithm = algorithm_named(&header.alg)?;
        Some(Self { algorithm, key_id: header.kid, message, claims, signature })
    }

    /// Returns the claims if `key` has signed them.
    pub(super) fn claims_signed_by(&self, key: &DecodingKey) -> Result<Value, TokenError> {
        match crypto::verify(self.signature, self.message.as_bytes(), key, self.algorithm) {
            Ok(true) => decode(self.claims).ok_or(TokenError::Malformed),
            Ok(false) => Err(TokenError::WrongSignature),
            Err(_) => Err(TokenError::Malformed),
        }
    }
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// Checks the validity period, issuer and audience. Returns the last Unix time at which the token is valid.
pub(super) fn validate(claims: &Value, settings: &JwtConfig, now: u64) -> Result<u64, TokenError> {
    let time = |value: &Value| {
        value.as_f64().map(|seconds| seconds.round() as u64).ok_or(TokenError::MissingClaim)
    };
    let valid_until = time(&claims["exp"])?.saturating_add(LEEWAY_SECONDS);
    if valid_until < now {
        return Err(TokenError::Expired);
    }
    if claims.get("nbf").map(time).transpose()?.is_some_and(|from| from > now + LEEWAY_SECONDS) {
        return Err(TokenError::NotYetValid);
    }

    for (name, expected, error) in [
        ("iss", &settings.issuer, TokenError::WrongIssuer),
        ("aud", &settings.audience, TokenError::WrongAudience),
    ] {
        let Some(expected) = expected else { continue };
        match &claims[name] {
            Value::String(only) if only == expected => {}
            Value::Array(all) if all.iter().any(|one| one == expected) => {}
            Value::String(_) | Value::Array(_) => return Err(error),
            _ => return Err(TokenError::MissingClaim),
        }
    }
    Ok(valid_until)
}

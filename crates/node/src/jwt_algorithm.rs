//! The names of JWT algorithms.

use jsonwebtoken::Algorithm;

/// Looks up an algorithm by its name in a token, a JWK or a setting.
pub(crate) fn algorithm_named(name: &str) -> Option<Algorithm> {
    // RFC 9864 names EdDSA by its curve, and no other curve is supported here.
    if name == "Ed25519" { Some(Algorithm::EdDSA) } else { name.parse().ok() }
}

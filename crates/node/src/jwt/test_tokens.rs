//! Builds test keys and tokens directly with `ring`.

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};
use ring::{
    hmac,
    rand::SystemRandom,
    rsa::PublicKeyComponents,
    signature::{self, EcdsaKeyPair, Ed25519KeyPair, RsaKeyPair},
};
use serde_json::{Value, json};

/// A shared secret.
pub(crate) const SECRET: &str = "a secret of 32 bytes or a few more";

/// A checked-in test key, since RSA key generation is slow.
const RSA_KEY: &[u8] = include_bytes!("test_rsa_key.der");

/// A token with these claims, signed by [`SECRET`].
pub(crate) fn hs256(claims: &str) -> String {
    token(&json!({"alg": "HS256"}), claims, |message| hmac_of(SECRET.as_bytes(), message))
}

/// A token with this header and these claims.
pub(super) fn token(header: &Value, claims: &str, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let message = format!("{}.{}", base64url(header.to_string()), base64url(claims));
    let signature = sign(message.as_bytes());
    format!("{message}.{}", base64url(signature))
}

pub(super) fn hmac_of(secret: &[u8], message: &[u8]) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    hmac::sign(&key, message).as_ref().to_vec()
}

/// An issuer's key for one algorithm.
pub(super) struct TestKey {
    pub(super) algorithm: &'static str,
    pair: KeyPair,
}

impl TestKey {
    pub(super) fn new(algorithm: &'static str) -> Self {
        let pair = match algorithm {
            "ES256" => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
            "ES384" => KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384),
            "EdDSA" | "Ed25519" => KeyPair::generate_for(&PKCS_ED25519),
            _ => KeyPair::try_from(RSA_KEY),
        };
        Self { algorithm, pair: pair.unwrap() }
    }

    /// A token with these claims, whose header names the key `id`.
    pub(super) fn token(&self, id: &str, claims: &str) -> String {
        let header = json!({"alg": self.algorithm, "kid": id});
        token(&header, claims, |message| self.sign(message))
    }

    pub(super) fn public_pem(&self) -> String {
        self.pair.public_key_pem()
    }

    /// The public key as in a JWKS file.
    pub(super) fn public_jwk(&self, id: &str) -> Value {
        let public = self.pair.public_key_raw();
        let on_curve = |curve: &str| {
            let (x, y) = public[1..].split_at(public.len() / 2);
            json!({"kty": "EC", "kid": id, "crv": curve, "x": base64url(x), "y": base64url(y)})
        };
        match self.algorithm {
            "ES256" => on_curve("P-256"),
            "ES384" => on_curve("P-384"),
            "EdDSA" | "Ed25519" => {
                json!({"kty": "OKP", "kid": id, "crv": "Ed25519", "x": base64url(public)})
            }
            _ => {
                let key = RsaKeyPair::from_pkcs8(RSA_KEY).unwrap();
                let PublicKeyComponents::<Vec<u8>> { n, e } = key.public().into();
                json!({"kty": "RSA", "kid": id, "use": "sig", "n": base64url(n), "e": base64url(e)})
            }
        }
    }

    fn sign(&self, message: &[u8]) -> Vec<u8> {
        let key = self.pair.serialized_der();
        let random = SystemRandom::new();
        let by_curve = |algorithm| {
            let pair = EcdsaKeyPair::from_pkcs8(algorithm, key, &random).unwrap();
            pair.sign(&random, message).unwrap().as_ref().to_vec()
        };
        let padding: &dyn signature::RsaEncoding = match self.algorithm {
            "ES256" => return by_curve(&signature::ECDSA_P256_SHA256_FIXED_SIGNING),
            "ES384" => return by_curve(&signature::ECDSA_P384_SHA384_FIXED_SIGNING),
            "EdDSA" | "Ed25519" => {
                let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key).unwrap();
                return pair.sign(message).as_ref().to_vec();
            }
            "RS256" => &signature::RSA_PKCS1_SHA256,
            "RS384" => &signature::RSA_PKCS1_SHA384,
            "RS512" => &signature::RSA_PKCS1_SHA512,
            "PS256" => &signature::RSA_PSS_SHA256,
            "PS384" => &signature::RSA_PSS_SHA384,
            "PS512" => &signature::RSA_PSS_SHA512,
            other => panic!("{other} has no key pair"),
        };
        let pair = RsaKeyPair::from_pkcs8(key).unwrap();
        let mut signature = vec![0; pair.public().modulus_len()];
        pair.sign(padding, &random, message, &mut signature).unwrap();
        signature
    }
}

/// Base64 for URLs, without padding (RFC 4648, section 5).
pub(super) fn base64url(bytes: impl AsRef<[u8]>) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut text = String::new();
    for chunk in bytes.as_ref().chunks(3) {
        let mut three = [0; 3];
        three[..chunk.len()].copy_from_slice(chunk);
        let bits = u32::from_be_bytes([0, three[0], three[1], three[2]]);
        for digit in 0..=chunk.len() {
            text.push(DIGITS[(bits >> (18 - 6 * digit) & 63) as usize].into());
        }
    }
    text
}

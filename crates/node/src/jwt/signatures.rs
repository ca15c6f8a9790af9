//! Verifies signatures with `ring`, which TLS also uses, to avoid a second crypto library.

use jsonwebtoken::{
    Algorithm, DecodingKey, DecodingKeyKind, EncodingKey,
    crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils},
    errors::{Error, ErrorKind},
    signature::{self, Verifier},
};
use ring::{
    hmac,
    signature::{
        self as schemes, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
    },
};

static RING: CryptoProvider = CryptoProvider {
    signer_factory: signing_unsupported,
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

/// Makes `jsonwebtoken` use `ring` in this process.
pub(super) fn install() {
    // Fails only if a provider is already installed.
    let _ = RING.install_default();
}

fn signing_unsupported(_: &Algorithm, _: &EncodingKey) -> Result<Box<dyn JwtSigner>, Error> {
    Err(ErrorKind::Provider("a node signs no tokens".into()).into())
}

fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>, Error> {
    // A public key must never be accepted as an HMAC secret.
    if key.family() != algorithm.family() {
        return Err(ErrorKind::InvalidAlgorithm.into());
    }
    Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() }))
}

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let verified = match self.key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let parameters = match self.algorithm {
                    Algorithm::RS256 => &schemes::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &schemes::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &schemes::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &schemes::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &schemes::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &schemes::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(signature::Error::new()),
                };
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            DecodingKeyKind::SecretOrDer(key) => {
                let by_hmac = |hash| hmac::verify(&hmac::Key::new(hash, key), message, signature);
                let by_curve = |curve: &'static dyn VerificationAlgorithm| {
                    UnparsedPublicKey::new(curve, key).verify(message, signature)
                };
                match self.algorithm {
                    Algorithm::HS256 => by_hmac(hmac::HMAC_SHA256),
                    Algorithm::HS384 => by_hmac(hmac::HMAC_SHA384),
                    Algorithm::HS512 => by_hmac(hmac::HMAC_SHA512),
                    Algorithm::ES256 => by_curve(&schemes::ECDSA_P256_SHA256_FIXED),
                    Algorithm::ES384 => by_curve(&schemes::ECDSA_P384_SHA384_FIXED),
                    Algorithm::EdDSA => by_curve(&schemes::ED25519),
                    _ => return Err(signature::Error::new()),
                }
            }
        };
        verified.map_err(|_| signature::Error::new())
    }
}

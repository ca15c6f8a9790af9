//! Verifies a delivery's signature and re-signs it for the receiver.

use std::{io, path::Path};

use axum::http::{HeaderMap, HeaderValue};
use base64::{
    Engine as _, alphabet,
    engine::general_purpose::{GeneralPurpose, NO_PAD, STANDARD as BASE64},
};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde::Deserialize;
use sha2::Sha256;

use crate::{SignatureScheme, WebhookSetupError};

/// The tolerance for signature timestamps, in seconds.
const MAX_CLOCK_DIFFERENCE: u64 = 300;
/// The maximum number of secrets per sender.
const MAX_SECRETS: usize = 8;
/// The maximum size of a secrets file.
const MAX_FILE_BYTES: u64 = 16 << 10;
/// The maximum delivery ID length, in bytes.
const MAX_ID_BYTES: usize = 255;
/// The headers of Standard Webhooks with the id, the time and the signatures.
const STANDARD_HEADERS: [&str; 3] = ["webhook-id", "webhook-timestamp", "webhook-signature"];
/// The names that Svix and its customers use for `STANDARD_HEADERS`.
const SVIX_HEADERS: [&str; 3] = ["svix-id", "svix-timestamp", "svix-signature"];
/// Decodes unpadded secrets, ignoring trailing bits as the senders' libraries do.
const SECRET_BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, NO_PAD.with_decode_allow_trailing_bits(true));

/// A file of signing secrets is unusable. The message never includes a secret.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SecretsError {
    #[error("cannot be read: {0}")]
    Read(io::Error),
    #[error("has a line that is not whsec_ and base64")]
    Encoding,
    #[error("must have 1 to {MAX_SECRETS} secrets, one per line")]
    Count,
    #[error("has a comment, but every line must be a secret")]
    Comment,
}

/// A delivery failed verification.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SignatureError {
    #[error("the header {0} is missing")]
    MissingHeader(&'static str),
    #[error("the signature timestamp is not a number")]
    InvalidTime,
    #[error("the signature matches none of the sender's secrets")]
    Mismatch,
    #[error("the signature timestamp is more than five minutes from this node's clock")]
    Expired,
    #[error("the body is not a JSON object with an `id`")]
    MissingId,
    #[error("the ID must be 1 to {MAX_ID_BYTES} printable ASCII characters")]
    InvalidId,
    #[error("the header {0} must not contain a dot")]
    DotInId(&'static str),
}

/// A sender's secrets. A signature from any of them is accepted.
pub(super) struct SenderKeys {
    scheme: SignatureScheme,
    keys: Vec<Hmac<Sha256>>,
}

/// The unverified signature data from a delivery's headers.
struct SignatureClaim {
    /// Unix time in seconds. GitHub signatures have no timestamp.
    time: Option<u64>,
    /// The text that is signed before the body.
    prefix: String,
    signatures: Vec<Vec<u8>>,
}

impl SenderKeys {
    /// Reads one secret per line from `path`. Errors never include a secret.
    pub(super) fn read(
        scheme: SignatureScheme,
        path: &Path,
        setting: &'static str,
    ) -> Result<Self, WebhookSetupError> {
        tidegate_text::read(path, MAX_FILE_BYTES)
            .map_err(SecretsError::Read)
            .and_then(|text| Self::parse(scheme, &text))
            .map_err(|error| WebhookSetupError::Secrets { path: path.into(), setting, error })
    }

    fn parse(scheme: SignatureScheme, text: &str) -> Result<Self, SecretsError> {
        let key = |secret: &str| {
            let bytes = match scheme {
                SignatureScheme::Standard => SECRET_BASE64
                    .decode(secret.trim_start_matches("whsec_").trim_end_matches('='))
                    .ok(),
                SignatureScheme::GitHub | SignatureScheme::Stripe => Some(secret.into()),
            };
            let bytes = bytes.filter(|bytes| !bytes.is_empty()).ok_or(SecretsError::Encoding)?;
            Ok(Hmac::new_from_slice(&bytes).expect("HMAC takes a key of any length"))
        };
        let secrets = text.lines().map(str::trim).filter(|line| !line.is_empty());
        // Otherwise anyone who guesses a comment could sign with it. A lone line is the secret, whatever it begins with.
        if secrets.clone().count() > 1 && secrets.clone().any(|line| line.starts_with('#')) {
            return Err(SecretsError::Comment);
        }
        let keys = secrets.map(key).collect::<Result<Vec<_>, SecretsError>>()?;
        if !(1..=MAX_SECRETS).contains(&keys.len()) {
            return Err(SecretsError::Count);
        }
        Ok(Self { scheme, keys })
    }

    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }

    /// Verifies a delivery and returns its ID. `now` is the Unix time in seconds.
    pub(super) fn verify(
        &self,
        headers: &HeaderMap,
        body: &[u8],
        now: u64,
    ) -> Result<String, SignatureError> {
        let SignatureClaim { time, prefix, signatures } = self.claim(headers)?;
        // `verify_slice` compares in constant time.
        let is_valid = |mac: Hmac<Sha256>| {
            signatures.iter().any(|given| mac.clone().verify_slice(given).is_ok())
        };
        if !self.macs(&prefix, body).any(is_valid) {
            return Err(SignatureError::Mismatch);
        }
        if time.is_some_and(|time| time.abs_diff(now) > MAX_CLOCK_DIFFERENCE) {
            return Err(SignatureError::Expired);
        }
        let id = match self.scheme {
            SignatureScheme::Standard => header(headers, standard_names(headers)[0])?.to_owned(),
            SignatureScheme::GitHub => header(headers, "x-github-delivery")?.to_owned(),
            SignatureScheme::Stripe => stripe_id(body).ok_or(SignatureError::MissingId)?,
        };
        if !(1..=MAX_ID_BYTES).contains(&id.len())
            || !id.bytes().all(|byte| byte.is_ascii_graphic())
        {
            return Err(SignatureError::InvalidId);
        }
        Ok(id)
    }

    fn claim(&self, headers: &HeaderMap) -> Result<SignatureClaim, SignatureError> {
        let seconds = |text: &str| text.parse().map_err(|_| SignatureError::InvalidTime);
        Ok(match self.scheme {
            SignatureScheme::Standard => {
                let [id_name, time_name, signature_name] = standard_names(headers);
                let id = header(headers, id_name)?;
                let time = header(headers, time_name)?;
                // The signed text is `id.time.body`. With dots in the id, a part of an old body could pass as the time.
                if id.contains('.') {
                    return Err(SignatureError::DotInId(id_name));
                }
                let entries = header(headers, signature_name)?.split(' ');
                let signatures =
                    entries.filter_map(|entry| BASE64.decode(entry.strip_prefix("v1,")?).ok());
                SignatureClaim {
                    time: Some(seconds(time)?),
                    prefix: format!("{id}.{time}."),
                    signatures: signatures.collect(),
                }
            }
            SignatureScheme::GitHub => {
                let signature = header(headers, "x-hub-signature-256")?
                    .strip_prefix("sha256=")
                    .and_then(from_hex);
                SignatureClaim {
                    time: None,
                    prefix: String::new(),
                    signatures: signature.into_iter().collect(),
                }
            }
            SignatureScheme::Stripe => {
                let entries = header(headers, "stripe-signature")?.split(',').map(str::trim);
                let time =
                    entries.clone().find_map(|entry| entry.strip_prefix("t=")).unwrap_or_default();
                let signatures = entries.filter_map(|entry| from_hex(entry.strip_prefix("v1=")?));
                SignatureClaim {
                    time: Some(seconds(time)?),
                    prefix: format!("{time}."),
                    signatures: signatures.collect(),
                }
            }
        })
    }

    fn macs(&self, prefix: &str, body: &[u8]) -> impl Iterator<Item = Hmac<Sha256>> {
        self.keys.iter().map(move |key| key.clone().chain_update(prefix).chain_update(body))
    }

    /// Re-signs a delivery with every secret at time `now`, since the original signature would expire after five
    /// minutes in the queue. GitHub signatures have no timestamp and are left unchanged.
    pub(super) fn sign(&self, headers: &mut HeaderMap, id: &str, body: &[u8], now: u64) {
        let signatures = |prefix: String, write: fn(&[u8]) -> String| {
            self.macs(&prefix, body)
                .map(|mac| write(&mac.finalize().into_bytes()))
                .collect::<Vec<_>>()
        };
        let value = |text: &str| HeaderValue::from_str(text).expect("it is ASCII");
        match self.scheme {
            SignatureScheme::GitHub => {}
            SignatureScheme::Standard => {
                let entries =
                    signatures(format!("{id}.{now}."), |mac| format!("v1,{}", BASE64.encode(mac)));
                // If the stored ID is corrupt, send an empty one, which the receiver will reject.
                let id = HeaderValue::from_str(id).unwrap_or(HeaderValue::from_static(""));
                // The receiver may read either set, so neither may keep a value that was not verified.
                for [id_name, time_name, signature_name] in [STANDARD_HEADERS, SVIX_HEADERS] {
                    headers.insert(id_name, id.clone());
                    headers.insert(time_name, now.into());
                    headers.insert(signature_name, value(&entries.join(" ")));
                }
            }
            SignatureScheme::Stripe => {
                let entries =
                    signatures(format!("{now}."), |mac| format!("v1={}", HEXLOWER.encode(mac)));
                headers
                    .insert("stripe-signature", value(&format!("t={now},{}", entries.join(","))));
            }
        }
    }
}

/// The names under which a delivery has the headers of Standard Webhooks.
fn standard_names(headers: &HeaderMap) -> [&'static str; 3] {
    let has_all = |names: [&str; 3]| names.iter().all(|name| headers.contains_key(*name));
    if has_all(SVIX_HEADERS) && !has_all(STANDARD_HEADERS) {
        SVIX_HEADERS
    } else {
        STANDARD_HEADERS
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &'static str) -> Result<&'a str, SignatureError> {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.ok_or(SignatureError::MissingHeader(name))
}

fn stripe_id(body: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct StripeEvent {
        id: String,
    }
    serde_json::from_slice(body).ok().map(|StripeEvent { id }| id)
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: u64 = 1_614_265_330;

    struct Example {
        scheme: SignatureScheme,
        secret: &'static str,
        headers: &'static [(&'static str, &'static str)],
        body: &'static str,
        id: &'static str,
    }

    /// The Standard Webhooks and GitHub test vectors, and an example signed with Stripe's library.
    const EXAMPLES: [Example; 3] = [
        Example {
            scheme: SignatureScheme::Standard,
            secret: "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw",
            headers: &[
                ("webhook-id", "msg_p5jXN8AQM9LWM0D4loKWxJek"),
                ("webhook-timestamp", "1614265330"),
                ("webhook-signature", "v1a,other v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="),
            ],
            body: r#"{"test": 2432232314}"#,
            id: "msg_p5jXN8AQM9LWM0D4loKWxJek",
        },
        Example {
            scheme: SignatureScheme::GitHub,
            secret: "It's a Secret to Everybody",
            headers: &[
                ("x-github-delivery", "72d3162e"),
                (
                    "x-hub-signature-256",
                    "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17",
                ),
            ],
            body: "Hello, World!",
            id: "72d3162e",
        },
        Example {
            scheme: SignatureScheme::Stripe,
            secret: "whsec_test",
            headers: &[(
                "stripe-signature",
                "t=1614265330,v0=00,v1=dda3a55922d6b5ee6dc63508ae417655989b5944a6288e0d777461e16d018165",
            )],
            body: r#"{"id": "evt_1"}"#,
            id: "evt_1",
        },
    ];

    #[test]
    fn a_comment_is_never_a_key() {
        let parse =
            |text| SenderKeys::parse(SignatureScheme::GitHub, text).map(|keys| keys.count());
        assert!(matches!(parse("# current\nthe-secret\n"), Err(SecretsError::Comment)));
        assert!(matches!(parse("#the-only-secret\n"), Ok(1)));
    }

    #[test]
    fn verifies_body_secret_and_timestamp() {
        for Example { scheme, secret, headers, body, id } in EXAMPLES {
            let parse = |text: &str| SenderKeys::parse(scheme, text).unwrap();
            let own = parse(secret);
            let other = parse("b3RoZXI=");
            let both = parse(&format!("b3RoZXI=\n\n{secret}\r\n"));
            let pairs =
                headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            let (mut headers, body): (HeaderMap, _) = (pairs.collect(), body.as_bytes());
            assert_eq!(both.verify(&headers, body, TIME + 300).as_deref(), Ok(id));
            assert!(other.verify(&headers, body, TIME).is_err());
            assert!(own.verify(&headers, &[body, b" "].concat(), TIME).is_err());
            assert!(
                own.verify(&HeaderMap::new(), body, TIME)
                    .unwrap_err()
                    .to_string()
                    .contains("is missing")
            );
            for now in [TIME - 301, TIME + 301] {
                assert_eq!(
                    own.verify(&headers, body, now).is_ok(),
                    scheme == SignatureScheme::GitHub
                );
            }
            both.sign(&mut headers, id, body, TIME + 9_000);
            assert_eq!(own.verify(&headers, body, TIME + 9_000).as_deref(), Ok(id));
        }
    }

    fn standard_headers(names: [&'static str; 3], values: [&str; 3]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in names.into_iter().zip(values) {
            headers.insert(name, value.parse().unwrap());
        }
        headers
    }

    #[test]
    fn verifies_and_re_signs_svix_headers() {
        let Example { scheme, secret, headers, body, id } = EXAMPLES[0];
        let keys = SenderKeys::parse(scheme, secret).unwrap();
        let body = body.as_bytes();
        let mut headers = standard_headers(SVIX_HEADERS, [id, headers[1].1, headers[2].1]);
        headers.insert("webhook-id", HeaderValue::from_static("unsigned"));
        assert_eq!(keys.verify(&headers, body, TIME).as_deref(), Ok(id));

        keys.sign(&mut headers, id, body, TIME + 9_000);
        assert_eq!(headers["webhook-id"], id);
        headers.remove("webhook-signature");
        assert_eq!(keys.verify(&headers, body, TIME + 9_000).as_deref(), Ok(id));
    }

    #[test]
    fn rejects_id_with_dots() {
        let keys = SenderKeys::parse(SignatureScheme::Standard, "b3RoZXI=").unwrap();
        let mut original = HeaderMap::new();
        keys.sign(&mut original, "m1", b"start.9000.rest", 5);
        let signature = original["webhook-signature"].to_str().unwrap();
        for names in [STANDARD_HEADERS, SVIX_HEADERS] {
            let shifted = standard_headers(names, ["m1.5.start", "9000", signature]);
            assert!(
                keys.verify(&shifted, b"rest", 9_000).unwrap_err().to_string().contains("a dot")
            );
        }
    }

    #[test]
    fn corrupt_stored_id_does_not_panic() {
        let keys = SenderKeys::parse(SignatureScheme::Standard, "b3RoZXI=").unwrap();
        let mut headers = HeaderMap::new();
        keys.sign(&mut headers, "evt_\0", b"{}", TIME);
        assert!(keys.verify(&headers, b"{}", TIME).is_err());
    }

    #[test]
    fn padding_and_unused_bits_do_not_change_a_secret() {
        let parse = |text: &str| SenderKeys::parse(SignatureScheme::Standard, text).unwrap();
        let mut headers = HeaderMap::new();
        parse("whsec_b3RoZXI=").sign(&mut headers, "m1", b"{}", TIME);
        for text in ["whsec_b3RoZXI", "b3RoZXI", "whsec_b3RoZXI==", "whsec_b3RoZXJ"] {
            assert_eq!(parse(text).verify(&headers, b"{}", TIME).as_deref(), Ok("m1"), "{text}");
        }
    }

    #[test]
    fn rejects_empty_secret() {
        for text in ["", "\n", "whsec_", "whsec_!"] {
            assert!(SenderKeys::parse(SignatureScheme::Standard, text).is_err(), "{text}");
        }
    }
}

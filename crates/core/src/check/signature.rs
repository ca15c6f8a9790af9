//! Signs the tokens that clients hold: a value in bincode and its 128-bit SipHash-2-4, as hex digits.

use alloc::{string::String, vec::Vec};
use core::hash::Hasher;

use bincode::{Encode, config::standard, encode_to_vec};
use data_encoding::HEXLOWER;
use siphasher::sip128::{Hasher128, SipHasher24};

use super::MAX_TOKEN_CHARS;
use crate::ids::Secret;

pub(super) const MAC_BYTES: usize = 16;

pub(super) fn sign(secret: &Secret, value: impl Encode) -> String {
    let mut bytes =
        encode_to_vec(value, standard()).expect("numbers and strings are always encoded");
    bytes.extend(mac(secret, &bytes));
    HEXLOWER.encode(&bytes)
}

/// Returns the encoded value, if the token was signed with this secret.
pub(super) fn verify(secret: &Secret, token: &str) -> Option<Vec<u8>> {
    if token.len() > MAX_TOKEN_CHARS {
        return None;
    }
    let bytes = HEXLOWER.decode(token.as_bytes()).ok()?;
    let (message, shown) = bytes.split_last_chunk::<MAC_BYTES>()?;
    (*shown == mac(secret, message)).then(|| message.to_vec())
}

pub(super) fn mac(secret: &Secret, bytes: &[u8]) -> [u8; MAC_BYTES] {
    let mut hasher = SipHasher24::new_with_key(&secret.0);
    // Domain separation: no caller fingerprint uses this prefix.
    hasher.write_u64(u64::MAX);
    hasher.write(bytes);
    hasher.finish128().as_bytes()
}

//! The handshake: how a node introduces itself to a peer.

use alloc::{
    string::{String, ToString},
    vec::Vec,
};
use core::net::SocketAddr;

use bincode::{Decode, Encode};

use super::codec;
use crate::{
    ids::{Boot, CallerHasher, Incarnation, NameError, NodeId, Secret},
    live_stores::StoreReport,
};

/// A node's identity and address, sent when it connects to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The address at which peers can reach the sender.
    pub advertise: SocketAddr,
    /// The stores that the sender uses or has heard of.
    pub stores: StoreReport,
    /// Prove knowledge of the hash key and of the cluster secret without revealing them.
    hash_key_proof: [u8; 8],
    secret_proof: [u8; 8],
}

/// A hello that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// The bytes are not a valid hello.
    #[error("the hello's bytes are malformed")]
    Malformed,
    /// The region or node name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The advertised address is not a socket address.
    #[error("`{0}` is not an address with a port")]
    Address(String),
}

#[derive(Encode, Decode)]
struct Body {
    region: String,
    node: String,
    boot: u64,
    advertise: String,
    hash_key_proof: [u8; 8],
    secret_proof: [u8; 8],
    stores: StoreReport,
}

/// Computes the proof of a secret, salted with the incarnation to prevent precomputation.
fn proof_of(secret: &Secret, incarnation: &Incarnation) -> [u8; 8] {
    let hasher = CallerHasher::new(secret).part("secret proof").part(&incarnation.id.to_string());
    hasher.part(&incarnation.boot.0.to_string()).finish().0[0].to_le_bytes()
}

impl Hello {
    /// Creates a hello that proves knowledge of `hash_key` and `secret`, and reports no stores.
    pub fn new(
        incarnation: Incarnation,
        advertise: SocketAddr,
        hash_key: &Secret,
        secret: &Secret,
    ) -> Self {
        Self {
            hash_key_proof: proof_of(hash_key, &incarnation),
            secret_proof: proof_of(secret, &incarnation),
            stores: StoreReport::default(),
            incarnation,
            advertise,
        }
    }

    /// Whether the sender hashes callers with this key.
    pub fn proves_hash_key(&self, hash_key: &Secret) -> bool {
        self.hash_key_proof == proof_of(hash_key, &self.incarnation)
    }

    /// Whether the sender uses this secret.
    pub fn proves_secret(&self, secret: &Secret) -> bool {
        self.secret_proof == proof_of(secret, &self.incarnation)
    }

    /// Encodes the hello. Without its stores, the result is at most 256 bytes, since names are at most 63.
    pub fn encode(&self) -> Vec<u8> {
        let body = Body {
            region: self.incarnation.id.region.to_string(),
            node: self.incarnation.id.node.to_string(),
            boot: self.incarnation.boot.0,
            advertise: self.advertise.to_string(),
            hash_key_proof: self.hash_key_proof,
            secret_proof: self.secret_proof,
            stores: self.stores.clone(),
        };
        let mut bytes = Vec::new();
        codec::encode(&body, &mut bytes);
        bytes
    }

    /// Decodes a hello, rejecting trailing bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, HelloError> {
        let body: Body = codec::decode_all(bytes).map_err(|_| HelloError::Malformed)?;
        let id = NodeId::new(&body.region, &body.node)?;
        let advertise = body.advertise.parse().map_err(|_| HelloError::Address(body.advertise))?;
        Ok(Self {
            incarnation: Incarnation { id, boot: Boot(body.boot) },
            advertise,
            stores: body.stores,
            hash_key_proof: body.hash_key_proof,
            secret_proof: body.secret_proof,
        })
    }
}

/// A connected node repeats this part of its hello.
impl StoreReport {
    /// Appends the report to `bytes`.
    pub fn encode_to(&self, bytes: &mut Vec<u8>) {
        codec::encode(self, bytes);
    }

    /// Decodes a report, rejecting trailing bytes.
    pub fn decode_from(bytes: &[u8]) -> Option<Self> {
        codec::decode_all(bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::vec;

    const SECRET: Secret = Secret([1; 16]);
    const HASH_KEY: Secret = Secret([3; 16]);

    fn hello() -> Hello {
        let id = NodeId::new(&"r".repeat(63), &"n".repeat(63)).expect("names");
        let advertise = "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535".parse().expect("one");
        Hello::new(Incarnation { id, boot: Boot(u64::MAX) }, advertise, &HASH_KEY, &SECRET)
    }

    #[test]
    fn proof_is_bound_to_secret_and_incarnation() {
        assert!(hello().proves_secret(&SECRET) && !hello().proves_secret(&HASH_KEY));
        assert!(hello().proves_hash_key(&HASH_KEY) && !hello().proves_hash_key(&SECRET));
        let mut other_run = hello();
        let mut other_node = hello();
        other_run.incarnation.boot = Boot(1);
        other_node.incarnation.id = NodeId::new("eu", "eu-0").expect("names");
        assert!(!other_run.proves_secret(&SECRET) && !other_node.proves_secret(&SECRET));
    }

    #[test]
    fn hello_round_trips_within_256_bytes() {
        let bytes = hello().encode();
        assert_eq!(Hello::decode(&bytes), Ok(hello()));
        assert!(bytes.len() <= 256, "{}", bytes.len());
    }

    /// Changing these bytes requires a new protocol version. The proof also pins the caller hash.
    #[test]
    fn hello_encoding_is_stable() {
        let incarnation =
            Incarnation { id: NodeId::new("eu", "eu-0").expect("names"), boot: Boot(7) };
        let hello =
            Hello::new(incarnation, "10.0.0.1:7946".parse().expect("one"), &SECRET, &SECRET);
        let proof = b"\x9a\x48\x75\x05\x9f\x2b\x0b\x60";
        assert_eq!(
            hello.encode(),
            [&b"\x02eu\x04eu-0\x07\x0d10.0.0.1:7946"[..], proof, proof, b"\0\0\0\0"].concat()
        );
    }

    #[test]
    fn rejects_trailing_bytes() {
        let mut bytes = hello().encode();
        bytes.push(0);
        assert_eq!(Hello::decode(&bytes), Err(HelloError::Malformed));
    }

    #[test]
    fn rejects_invalid_names_and_addresses() {
        let mut bytes = vec![];
        let body = |region: &str, advertise: &str| Body {
            region: region.into(),
            node: "n".into(),
            boot: 1,
            advertise: advertise.into(),
            hash_key_proof: [0; 8],
            secret_proof: [0; 8],
            stores: StoreReport::default(),
        };
        codec::encode(&body("r/2", "127.0.0.1:1"), &mut bytes);
        assert!(matches!(Hello::decode(&bytes), Err(HelloError::Name(_))));
        bytes.clear();
        codec::encode(&body("r", "127.0.0.1"), &mut bytes);
        assert!(matches!(Hello::decode(&bytes), Err(HelloError::Address(_))));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = Hello::decode(&bytes);
        }
    }
}

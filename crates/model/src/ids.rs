//! Names and identities: regions, nodes, sessions, callers, limits.

use alloc::{format, string::String, sync::Arc};
use core::{fmt, hash::Hasher};

use bincode::{Decode, Encode};
use siphasher::sip128::{Hasher128, SipHasher24};

use crate::time::StoreTime;

/// The longest region or node name, in bytes.
pub const MAX_NAME_BYTES: usize = 63;

/// A name that is not fit for a region or a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a name: use 1 to 63 letters, digits, `-`, `_` or `.`, beginning with a letter or digit"
)]
pub struct NameError(pub String);

/// Checks that `text` may name a region or a node.
fn checked_name(text: &str) -> Result<Arc<str>, NameError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let good = text.len() <= MAX_NAME_BYTES
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(plain);
    if good { Ok(text.into()) } else { Err(NameError(text.into())) }
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Takes `text` as a name, if it is fit for one.
            pub fn new(text: &str) -> Result<Self, NameError> {
                checked_name(text).map(Self)
            }

            /// The name as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

name_type! {
    /// A region, which decides on its own.
    RegionName
}
name_type! {
    /// One `tidegate` process; its name is unique within its region.
    NodeName
}

/// A node's identity, as in its certificate: region and node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId {
    /// The region it belongs to.
    pub region: RegionName,
    /// Its own name.
    pub node: NodeName,
}

impl NodeId {
    /// Takes two texts as region and node names.
    pub fn new(region: &str, node: &str) -> Result<Self, NameError> {
        Ok(Self { region: RegionName::new(region)?, node: NodeName::new(node)? })
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.region, self.node)
    }
}

/// Numbers the runs of one node: larger at every start (Unix milliseconds, or one more than the last).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Boot(pub u64);

/// One run of one node. It numbers its own frames.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation {
    /// The node.
    pub id: NodeId,
    /// Which run.
    pub boot: Boot,
}

impl Incarnation {
    /// A 53-bit hash of the node's name and run.
    pub fn fingerprint(&self) -> u64 {
        let node = u64::from(LimitId::of(&["node", self.id.node.as_str()]).0) >> 11;
        let run = CallerHasher::new(&Secret([0; 16])).numbers(&[self.boot.0]).finish();
        node << 32 | run.0[0] >> 32
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.id, self.boot.0)
    }
}

/// The number of a configuration of regions and weights; 0 is the first of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
pub struct ConfigEpoch(pub u64);

impl ConfigEpoch {
    /// The next one.
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The one before; of the first, itself.
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// One unbroken history of one store: larger whenever a store may have lost data.
///
/// A store gives it a number from its clock (microseconds since 1970); see [`next_at`](Self::next_at).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct StoreEpoch(pub u64);

impl StoreEpoch {
    /// The least difference between the numbers of two epochs, whatever the clock shows. It is small, so that a server
    /// which knows of no epoch still begins a later one than any before.
    pub const APART: u64 = 1;

    /// The number of the epoch that comes after this one and begins when the store's clock shows `now`.
    pub fn next_at(self, now: StoreTime) -> Self {
        Self(now.0.max(self.0 + Self::APART))
    }
}

impl fmt::Display for StoreEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Keys every fingerprint; the same on all nodes that exchange counts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Secret(pub [u8; 16]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The counted identity: a 128-bit keyed fingerprint of the policy's name and the values of its key.
///
/// Chooses the engine's shard and, in Redis, the hash tag. Two 64-bit halves, so that tables need
/// no 16-byte alignment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Caller(pub [u64; 2]);

impl Caller {
    /// Its 16 bytes on the wire: both halves, little-endian.
    pub fn to_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.0[0].to_le_bytes());
        bytes[8..].copy_from_slice(&self.0[1].to_le_bytes());
        bytes
    }

    /// The caller whose [`to_bytes`](Self::to_bytes) these are.
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let (low, high) = bytes.split_at(8);
        let half = |b: &[u8]| b.iter().rev().fold(0_u64, |acc, byte| (acc << 8) | u64::from(*byte));
        Self([half(low), half(high)])
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.0[1], self.0[0])
    }
}

/// Builds a [`Caller`] from parts; parts cannot run into each other, since each is preceded by its length.
#[derive(Clone)]
pub struct CallerHasher(SipHasher24);

impl CallerHasher {
    /// Starts a fingerprint under `secret`.
    pub fn new(secret: &Secret) -> Self {
        Self(SipHasher24::new_with_key(&secret.0))
    }

    /// Adds one part.
    pub fn part(mut self, text: &str) -> Self {
        self.add(text);
        self
    }

    /// Adds one part in place.
    pub fn add(&mut self, text: &str) {
        self.add_bytes(text.as_bytes());
    }

    /// Adds one part in place that need not be UTF-8.
    pub fn add_bytes(&mut self, bytes: &[u8]) {
        self.0.write_u64(bytes.len() as u64);
        self.0.write(bytes);
    }

    /// Adds numbers.
    pub fn numbers(mut self, numbers: &[u64]) -> Self {
        numbers.iter().for_each(|number| self.0.write_u64(*number));
        self
    }

    /// The fingerprint of all parts.
    pub fn finish(self) -> Caller {
        let hash = self.0.finish128();
        Caller([hash.h1, hash.h2])
    }

    /// Adds a number as one part.
    #[must_use]
    pub fn number(self, n: u64) -> Self {
        self.part(&alloc::format!("{n}"))
    }

    /// Adds the length of a list.
    #[must_use]
    pub fn count(self, n: usize) -> Self {
        self.number(n as u64)
    }
}

/// The ID of a request: a keyed fingerprint of the caller and the idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct RequestId(pub [u64; 2]);

/// Derives the IDs of requests that are carried out once.
pub struct RequestIdHasher;

impl RequestIdHasher {
    /// The ID for a caller's idempotency key.
    pub fn for_key(secret: &Secret, name: &str, caller: Caller) -> RequestId {
        let hasher = CallerHasher::new(secret).part("request").part(name);
        RequestId(hasher.numbers(&caller.0).finish().0)
    }

    /// The ID for the settlement of a reservation. It is unique, since the ID of its holds was drawn at random.
    pub fn for_settlement(id: u64, ends: u64, caller: Caller) -> RequestId {
        let hasher = CallerHasher::new(&Secret([0; 16])).part("settle");
        RequestId(hasher.numbers(&[id, ends]).numbers(&caller.0).finish().0)
    }
}

/// The ID of a hold, 1 to [`MAX_COUNT`](crate::amount::MAX_COUNT), drawn at random by the node that makes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HoldId(pub u64);

/// A limit's name and shape (policy, limit, algorithm, window, scope, whether it is `strict`) as a 32-bit
/// number.
///
/// Not secret and equal on every node: another shape is another number, another quota is not.
/// Two limits of one policy file with the same number are a load error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct LimitId(pub u32);

impl LimitId {
    /// Shared by all limits that only requests define. It is large, so that a scan of Redis reaches them last.
    pub const AD_HOC: Self = Self(0xffff_ff00);
    /// Shared by the bans of those limits.
    pub const AD_HOC_BAN: Self = Self(Self::AD_HOC.0 + 1);

    /// Whether this is [`AD_HOC`](Self::AD_HOC) or [`AD_HOC_BAN`](Self::AD_HOC_BAN).
    pub const fn is_ad_hoc(self) -> bool {
        matches!(self, Self::AD_HOC | Self::AD_HOC_BAN)
    }

    /// How much of a table this limit may fill. Half is reserved for configured limits.
    pub const fn share_of(self, capacity: usize) -> usize {
        if self.is_ad_hoc() { capacity.div_ceil(2) } else { capacity }
    }

    /// The number of the limit that these parts describe.
    pub fn of(parts: &[&str]) -> Self {
        let zero = Secret([0; 16]);
        let hash = parts.iter().fold(CallerHasher::new(&zero), |h, part| h.part(part)).finish();
        Self((hash.0[0] >> 32) as u32)
    }

    /// The number under which the unlimited callers of this limit are counted. Of that number, it is the limit's own.
    #[must_use]
    pub const fn unlimited(self) -> Self {
        Self(!self.0)
    }
}

/// A region's name as a 32-bit number, equal on every node, for records. Two configured regions
/// with the same number are a configuration error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RegionNumber(pub u32);

impl RegionNumber {
    /// In a store and its nodes: their own region. Frames have its real number instead.
    pub const LOCAL: Self = Self(0);
    /// Of entries that no region has counted: credits, and the marks of bans. They are refunded in full, so they add to no
    /// total, and travel like any other entry.
    pub const NONE: Self = Self(u32::MAX);

    /// The number of a region.
    pub fn of(name: &RegionName) -> Self {
        Self(LimitId::of(&["region", name.as_str()]).0.clamp(1, u32::MAX - 1))
    }

    /// What the region is called where its name is unknown.
    pub fn placeholder_name(self) -> String {
        format!("region-{:08x}", self.0)
    }
}

/// What is counted: a caller under one limit of one shape.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Key {
    /// The caller that is counted.
    pub caller: Caller,
    /// Under which limit.
    pub limit: LimitId,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked() {
        assert!(RegionName::new("eu-west.1").is_ok());
        for bad in ["", "-eu", "e u", "eu/1", &"x".repeat(64)] {
            assert!(RegionName::new(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_caller_survives_its_bytes() {
        let caller = CallerHasher::new(&Secret([7; 16])).part("a").part("b").finish();
        assert_eq!(Caller::from_bytes(caller.to_bytes()), caller);
    }

    #[test]
    fn parts_do_not_run_into_each_other() {
        let secret = Secret([7; 16]);
        let ab_c = CallerHasher::new(&secret).part("ab").part("c").finish();
        let a_bc = CallerHasher::new(&secret).part("a").part("bc").finish();
        assert_ne!(ab_c, a_bc);
    }

    #[test]
    fn another_secret_is_another_caller() {
        let one = CallerHasher::new(&Secret([1; 16])).part("a").finish();
        let two = CallerHasher::new(&Secret([2; 16])).part("a").finish();
        assert_ne!(one, two);
    }

    #[test]
    fn a_secret_does_not_show_itself() {
        assert_eq!(format!("{:?}", Secret([9; 16])), "Secret(..)");
    }
}

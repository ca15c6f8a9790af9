//! The claim that ties a store to one region and one hash key.
//!
//! Records do not name the local region. A node that read another region's records would replicate them as its own,
//! doubling all usage permanently. Under another hash key, it would not find any caller, and reset every quota.

use std::fmt;

use tidegate_core::ids::{CallerHasher, RegionName, Secret};
use tidegate_system::sanitize::sanitize;

/// Replaces the fingerprint for a node without `cluster.secret_file`: a lone memory store, or the drop-in for
/// envoyproxy/ratelimit.
const STANDALONE: &str = "standalone";

/// Precedes the number of shards, over which callers are spread.
const SHARDS: &str = " shards=";

/// Why a node rejects a Redis namespace or a snapshot from before 0.5.
pub(crate) const WRITTEN_BY_0_4: &str =
    "it was written by Tidegate 0.4 or earlier; move its usage by export and import";

/// A region and a one-way fingerprint of the hash key, separated by a space. In Redis, the number of shards follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreClaim(String);

impl StoreClaim {
    /// Creates a node's claim. `hash_key` is `None` for a node without a cluster.
    pub fn new(region: &RegionName, hash_key: Option<Secret>) -> Self {
        let Some(hash_key) = hash_key else { return Self(format!("{region} {STANDALONE}")) };
        Self::with_fingerprint(region.as_str(), hash_key)
    }

    fn with_fingerprint(region: &str, hash_key: Secret) -> Self {
        let fingerprint = CallerHasher::new(&hash_key).part("store claim").finish();
        Self(format!("{region} {:016x}", fingerprint.0[0]))
    }

    /// The claim that a standalone store would have in a cluster with the same hash key.
    pub(crate) fn in_cluster(&self, hash_key: Secret) -> Option<Self> {
        Some(Self::with_fingerprint(self.region().filter(|_| self.is_standalone())?, hash_key))
    }

    /// Records how many shards the store has.
    #[must_use]
    pub fn with_shards(self, count: usize) -> Self {
        Self(format!("{}{SHARDS}{count}", self.split().0))
    }

    /// The region with the fingerprint, and the number of shards.
    fn split(&self) -> (&str, Option<&str>) {
        self.0.split_once(SHARDS).map_or((&self.0, None), |(owner, count)| (owner, Some(count)))
    }

    /// Wraps bytes from a store. A damaged claim matches no node.
    pub(crate) fn from_stored(bytes: &[u8]) -> Self {
        Self(sanitize(&String::from_utf8_lossy(bytes)))
    }

    /// The claim as it is stored.
    pub const fn as_str(&self) -> &str {
        self.0.as_str()
    }

    pub(crate) const fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    pub(crate) fn is_standalone(&self) -> bool {
        self.split().0.ends_with(STANDALONE)
    }

    fn region(&self) -> Option<&str> {
        self.0.split_once(' ').map(|(region, _)| region)
    }

    /// Explains why a node with this claim cannot use a store that has the claim `stored`, and which setting to check.
    /// Returns `None` if the two match.
    pub(crate) fn conflict_with(&self, stored: &Self) -> Option<String> {
        if self == stored {
            return None;
        }
        let Some((region, owner)) = self.region().zip(stored.region()) else {
            return Some("it has no valid claim, so its data may belong to another region".into());
        };

        match (self.split(), stored.split()) {
            ((_, Some(_)), (_, None)) => return Some(WRITTEN_BY_0_4.into()),
            ((own, Some(wanted)), (other, Some(found))) if own == other => {
                return Some(format!(
                    "its callers are spread over {found} shards, but this node's `store.url` has {wanted}; move \
                     their usage by export and import"
                ));
            }
            _ => {}
        }

        Some(match (self.is_standalone(), stored.is_standalone()) {
            (false, true) => format!(
                "it belongs to {stored}, whose callers were hashed with another secret; to keep their usage, run \
                 `tidegate export` before adding the secret and `tidegate import` afterwards"
            ),
            (true, false) => {
                format!("it belongs to {stored}, but this node has no `cluster.secret_file`")
            }
            _ if region != owner => {
                format!("it belongs to {stored}, but this node has `region = \"{region}\"`")
            }
            _ => "its callers were hashed with a different cluster secret or hash key; restore the previous \
                  `cluster.hash_key_file`, or `cluster.secret_file` if there was none, or every quota would start from zero"
                .into(),
        })
    }
}

impl fmt::Display for StoreClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.region() {
            Some(region) if self.is_standalone() => write!(f, "standalone region `{region}`"),
            Some(region) => write!(f, "region `{region}` of a cluster"),
            None => f.write_str("an unknown region"),
        }
    }
}

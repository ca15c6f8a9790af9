//! The names of keys in Redis, and the bytes of a call. No other module builds them.

use redis::Cmd;
use tidegate_core::{
    ids::{Caller, Key, LimitId, StoreEpoch},
    store::{CallerBucket, RequestId},
};

use crate::store::identity_of;

/// An odd number of which half the bits are set: 2^64 by the golden ratio.
const LIMIT_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// The parts of a call beside its records: `EVALSHA`, the hash, the number of keys, the marker, the idempotency record
/// and the script's argument.
const PARTS_BESIDE_RECORDS: usize = 6;
/// Room for one part of a call, in bytes, without the namespace.
const PART_BYTES: usize = 80;

/// Builds the names of this store's keys.
#[derive(Debug)]
pub(super) struct KeyNames {
    namespace: String,
    /// Whether records are on several servers: then those of a bucket are in one slot, with their marker.
    in_cluster: bool,
}

impl KeyNames {
    /// The names on a single server.
    pub(super) fn on_one(namespace: &str) -> Self {
        Self { namespace: namespace.into(), in_cluster: false }
    }

    /// The names in a Redis Cluster.
    pub(super) fn in_cluster(namespace: &str) -> Self {
        Self { namespace: namespace.into(), in_cluster: true }
    }

    /// The first part of every key.
    pub(super) fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Identifies a store: by the server's replication ID, which is random, and by the epoch, which differs between two
    /// databases of one server.
    pub(super) fn identity(&self, history: &str, epoch: StoreEpoch) -> String {
        identity_of(&[&self.namespace, history, &epoch.0.to_string()])
    }

    /// The key of the secret that hashes callers.
    pub(super) fn secret(&self) -> String {
        format!("{}:secret", self.namespace)
    }

    /// The key of a marker, which has the epoch of a bucket's records. On a single server all records are in bucket 0.
    /// In a cluster the bucket's number is the hash tag of marker and records, so that they are in one slot.
    pub(super) fn marker(&self, bucket: CallerBucket) -> String {
        [&self.namespace, ":{", itoa::Buffer::new().format(bucket.0), "}epoch"].concat()
    }

    /// The key of a record. In a cluster it is `namespace:{bucket}callerlimit`, caller and limit in hex. On a single
    /// server it is `namespace:` and 16 bytes: the caller's fingerprint mixed with the limit's number. Such a key of 25
    /// bytes takes half the memory of one in hex.
    pub(super) fn record(&self, bucket: CallerBucket, key: &Key) -> Vec<u8> {
        let Self { namespace, in_cluster } = self;
        let (caller, limit) = (key.caller, key.limit.0);
        if *in_cluster {
            return format!("{namespace}:{{{}}}{caller:?}{limit:08x}", bucket.0).into_bytes();
        }
        // The factor is odd, so a caller's keys differ between limits. Two callers' keys collide as rarely as their
        // fingerprints.
        let Caller([low, high]) = caller;
        let mixed = Caller([low ^ u64::from(limit).wrapping_mul(LIMIT_FACTOR), high]);
        let mut name = Vec::with_capacity(namespace.len() + 1 + 16);
        name.extend_from_slice(namespace.as_bytes());
        name.push(b':');
        name.extend_from_slice(&mixed.to_bytes());
        name
    }

    /// A pattern that the keys of a bucket's records match, or those of all buckets. Other keys may match too.
    pub(super) fn records(&self, bucket: Option<CallerBucket>) -> Vec<u8> {
        let special = |byte: &u8| matches!(byte, b'*' | b'?' | b'[' | b']' | b'\\');
        let escaped = self.namespace.bytes().flat_map(|byte| {
            let escape = special(&byte).then_some(b'\\');
            escape.into_iter().chain([byte])
        });
        let bucket = bucket.filter(|_| self.in_cluster);
        let tag = bucket.map_or(":*".into(), |bucket| format!(":{{{}}}*", bucket.0));
        escaped.chain(tag.into_bytes()).collect()
    }

    /// The caller whose record under a limit has this key; `None` if the key is no such record.
    pub(super) fn caller_of(&self, name: &[u8], limit: LimitId) -> Option<Caller> {
        let rest = name.strip_prefix(self.namespace.as_bytes())?.strip_prefix(b":")?;
        if !self.in_cluster {
            let Caller([mixed, high]) = Caller::from_bytes(rest.try_into().ok()?);
            return Some(Caller([mixed ^ u64::from(limit.0).wrapping_mul(LIMIT_FACTOR), high]));
        }
        let text = std::str::from_utf8(rest).ok()?.split_once('}')?.1;
        let half = |at: usize| u64::from_str_radix(text.get(at..at + 16)?, 16).ok();
        (text.len() == 40).then(|| Some(Caller([half(16)?, half(0)?])))?
    }

    /// The key of a request's idempotency record, beside the records of its caller.
    pub(super) fn request(&self, bucket: CallerBucket, key: &Key, id: &RequestId) -> String {
        let Self { namespace, in_cluster } = self;
        let (caller, [low, high]) = (key.caller, id.0);
        if *in_cluster {
            format!("{namespace}:{{{}}}{caller:?}once{high:016x}{low:016x}", bucket.0)
        } else {
            format!("{namespace}:{{{caller:?}}}once{high:016x}{low:016x}")
        }
    }

    /// A call of the script with its keys, of records and of the idempotency record, and with its argument.
    pub(super) fn call(
        &self,
        hash: &str,
        bucket: CallerBucket,
        keys: &[Key],
        remembered: Option<String>,
        argument: &[u8],
    ) -> Cmd {
        let parts = PARTS_BESIDE_RECORDS + keys.len();
        let bytes = parts * (self.namespace.len() + PART_BYTES) + argument.len();
        let mut call = Cmd::with_capacity(parts, bytes);
        let names = 1 + keys.len() + usize::from(remembered.is_some());
        call.arg("EVALSHA").arg(hash).arg(names).arg(self.marker(bucket));
        for key in keys {
            call.arg(self.record(bucket, key));
        }
        call.arg(remembered).arg(argument);
        call
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_a_cluster_marker_and_records_of_a_bucket_have_one_tag() {
        let key = Key { caller: Caller([1, 2]), limit: LimitId(3) };
        let (one, many) = (KeyNames::on_one("a"), KeyNames::in_cluster("a"));
        assert_eq!(one.marker(CallerBucket::ALL), "a:{0}epoch");
        let of = |limit| one.record(CallerBucket::ALL, &Key { limit: LimitId(limit), ..key });
        assert_eq!((of(0).len(), &of(0)[..3]), (18, &b"a:\x01"[..]));
        assert!(of(3) != of(0) && of(3) != of(4));
        assert_eq!(many.marker(CallerBucket(9)), "a:{9}epoch");
        for names in [&one, &many] {
            let record = names.record(CallerBucket(9), &key);
            assert_eq!(names.caller_of(&record, key.limit), Some(key.caller));
            assert_eq!(names.caller_of(names.marker(CallerBucket(9)).as_bytes(), key.limit), None);
        }
        let text = format!("a:{{9}}{:?}00000003", key.caller);
        assert_eq!(many.record(CallerBucket(9), &key), text.as_bytes());
        let id = RequestId([5, 6]);
        let request = "once00000000000000060000000000000005";
        let of_one = format!("a:{{{:?}}}{request}", key.caller);
        assert_eq!(one.request(CallerBucket::ALL, &key, &id), of_one);
        let of_many = format!("a:{{9}}{:?}{request}", key.caller);
        assert_eq!(many.request(CallerBucket(9), &key, &id), of_many);
    }
}

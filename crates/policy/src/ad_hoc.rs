//! Ad hoc limits: those that a request defines and no policy file has.
//!
//! Their keys describe them, so any node can replicate, recover or reset a record without having seen a request for it.
//! All of them share [`LimitId::AD_HOC`], which also bounds every table that is indexed by limit. The first half of the
//! [`Caller`] is a hash of the client and the limit. The second half is the limit's definition, masked with the first so
//! that both stay uniformly distributed:
//!
//! | bits | field |
//! |---|---|
//! | 0 | whether it is global |
//! | 1 to 3 | the algorithm's index in [`Algorithm::NAMES`] |
//! | 4 to 39 | a calendar unit's index, or 4 plus the window's length in milliseconds |
//! | 40 to 63 | the burst as a floating-point number, or 0 if it equals the quota |
//!
//! The quota is in the record, so it can change without resetting usage.

use alloc::{borrow::Cow, sync::Arc};

use super::{Algorithm, Consistency, Enforcement, Limit, Policy, PolicySet, Scope, ban::MIN_BAN};
use tidegate_model::{
    STORE_SHARDS,
    algorithm::Bucket,
    ids::{Caller, CallerHasher, Key, LimitId, Secret},
    time::{CalendarUnit, Micros, Window, Zone},
};

const WINDOW_SHIFT: u32 = 4;
const BURST_SHIFT: u32 = 40;
const MANTISSA_BITS: u32 = 18;
const CALENDAR_UNITS: u64 = CalendarUnit::ALL.len() as u64;
/// The bits of a caller that select its Redis shard. Keeping them lets one call check all of a client's limits.
const SHARD_MASK: u64 = (STORE_SHARDS as u64 - 1) << 32;

impl Limit {
    /// An ad hoc limit with a quota of 1.
    pub(super) fn ad_hoc(name: &str, window: Window, algorithm: Algorithm, scope: Scope) -> Self {
        Self {
            name: name.into(),
            quota: 1,
            unit: None,
            window,
            anchor: None,
            algorithm,
            scope,
            consistency: Consistency::Eventual,
            wait: Micros::ZERO,
            ban: None,
            explicit_id: None,
            notify: [].into(),
            billed: false,
            headers: true,
            keeps_days: false,
            free_statuses: [].into(),
            enforcement: Enforcement::Deny,
            id: LimitId::AD_HOC,
        }
    }

    /// Whether a record with this key can belong to this limit.
    pub fn matches_key(&self, key: Key) -> bool {
        self.id == key.limit && (self.id != LimitId::AD_HOC || self.encode() == definition(key))
    }

    fn encode(&self) -> u64 {
        const { assert!(Algorithm::NAMES.len() <= 8, "keys have three bits for the algorithm") };

        let window = match self.window.unit() {
            Some((unit, _)) => unit as u64,
            None => CALENDAR_UNITS + self.window.nominal_length().as_millis(),
        };
        let burst = if self.capacity() == self.quota { 0 } else { self.capacity() };

        u64::from(self.scope == Scope::Global)
            | (self.algorithm.kind() as u64) << 1
            | window << WINDOW_SHIFT
            | encode_burst(burst) << BURST_SHIFT
    }

    fn decode(bits: u64, quota: Option<u64>) -> Option<Self> {
        let scope = if bits & 1 == 1 { Scope::Global } else { Scope::Region };
        let window = match (bits % (1 << BURST_SHIFT)) >> WINDOW_SHIFT {
            unit @ ..CALENDAR_UNITS => {
                Window::calendar(CalendarUnit::ALL[unit as usize], Zone::named("UTC")?)
            }
            length => Window::new(Micros::from_millis(length - CALENDAR_UNITS))?,
        };

        let burst = decode_burst(bits >> BURST_SHIFT);
        let quota = quota.unwrap_or(burst).max(1);
        let bucket = Bucket::new(quota, window, if burst == 0 { quota } else { burst });
        let algorithm = Algorithm::named(Algorithm::NAMES.get((bits >> 1) as usize % 8)?, bucket)?;

        // The key may come from a faulty peer, and other peers reject frames with such a limit.
        let is_valid = window.length().is_some() || algorithm == Algorithm::FixedWindow;
        is_valid.then(|| Self { quota, ..Self::ad_hoc("", window, algorithm, scope) })
    }
}

const fn definition(key: Key) -> u64 {
    key.caller.0[0] ^ key.caller.0[1]
}

/// Rounds large bursts up, because a merge with too small a burst would lower the bucket's level.
const fn encode_burst(burst: u64) -> u64 {
    let exponent = (u64::BITS - burst.leading_zeros()).saturating_sub(MANTISSA_BITS - 1);
    (exponent as u64) << MANTISSA_BITS | burst.div_ceil(1 << exponent)
}

const fn decode_burst(bits: u64) -> u64 {
    (bits % (1 << MANTISSA_BITS)) << (bits >> MANTISSA_BITS)
}

impl Policy {
    /// The caller under which this policy stores a client's usage. Only an ad hoc limit changes it.
    #[inline]
    pub fn stored_caller(&self, client: Caller) -> Caller {
        let [limit @ Limit { id: LimitId::AD_HOC, .. }] = &self.limits[..] else { return client };

        let definition = limit.encode();
        // Bans recorded in shadow mode must not deny anyone once the policy is enforced.
        let has_shadow_ban = self.shadow && limit.ban.is_some();
        // `client` is already a keyed hash.
        let hasher = CallerHasher::new(&Secret([0; 16])).numbers(&client.0).part(&limit.name);
        let hash = hasher.numbers(&[definition, has_shadow_ban.into()]).finish().0[0];

        let hash = (hash & !SHARD_MASK) | (client.0[0] & SHARD_MASK);
        Caller([hash, hash ^ definition])
    }
}

impl PolicySet {
    /// The policies in which to look up a key's limit: these, or the one that an ad hoc key describes.
    /// `quota` is the record's, if known.
    pub fn for_key(&self, key: Key, quota: Option<u64>) -> Cow<'_, Self> {
        let quota = quota.filter(|_| key.limit != LimitId::AD_HOC_BAN);
        if key.limit.is_ad_hoc()
            && let Some(limit) = Limit::decode(definition(key), quota)
        {
            // Any request may have added a ban. Its record shows when it ends, so the length does not matter here.
            let limit = Limit { ban: Window::new(MIN_BAN), ..limit };
            let policy = Policy::new("", [limit].into()).with_bans();
            return Cow::Owned(Self::new([Arc::new(policy)].into()));
        }
        Cow::Borrowed(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LimitSpec, RequestLimit};

    #[test]
    fn a_key_describes_its_limit() {
        let policies = "[[policy]]\nname = 'p'\nkey = ['k']\nrequest_limits = true";
        let policies = PolicySet::parse(policies).unwrap();
        for (algorithm, window, burst, scope) in [
            ("fixed-window", "1ms", None, Scope::Global),
            ("fixed-window", "year", None, Scope::Global),
            ("sliding-window", "400d", None, Scope::Global),
            ("token-bucket", "1m", None, Scope::Global),
            ("leaky-bucket", "1s", Some(5_000_000), Scope::Global),
            ("sliding-log", "1h", None, Scope::Region),
        ] {
            let limit = RequestLimit {
                name: "l".into(),
                quota: 10,
                window: Some(window.into()),
                algorithm: Some(algorithm.into()),
                burst,
                ..RequestLimit::default()
            };
            let policy = policies.resolve_limits(&[], &[limit]).unwrap().remove(0);
            let key = Key { caller: policy.caller(&Secret([1; 16]), &[]), limit: LimitId::AD_HOC };

            let decoded = Limit::decode(definition(key), Some(10)).unwrap();
            assert_eq!(decoded.scope, scope);
            let spec = |limit| LimitSpec::of(limit, key.caller, true);
            assert_eq!(spec(&decoded), spec(policy.limit(0)));
        }
    }
}

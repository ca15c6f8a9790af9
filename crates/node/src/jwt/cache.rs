//! A bounded cache of verified tokens. Verification takes 20 to 150 µs, and a cache hit about 1 µs.

use std::sync::Arc;

use quick_cache::sync::Cache;
use siphasher::sip128::SipHasher24;

const MAX_TOKENS: usize = 8_192;
/// Tokens with larger attributes are not cached, which bounds memory use.
const MAX_VALUE_BYTES: usize = 1_024;

/// Recently used valid tokens. Invalid ones are never cached, so a flood of them cannot evict anything.
pub(super) struct TokenCache {
    /// Randomly keyed, so that clients cannot craft collisions.
    hasher: SipHasher24,
    tokens: Cache<u128, CachedToken>,
}

/// A verified token.
#[derive(Clone)]
pub(super) struct CachedToken {
    /// The last valid second, as a Unix timestamp.
    pub(super) valid_until: u64,
    /// The values of the attributes, in the order of the settings.
    pub(super) values: Arc<[Option<String>]>,
}

impl TokenCache {
    pub(super) fn new(key: [u8; 16]) -> Self {
        Self { hasher: SipHasher24::new_with_key(&key), tokens: Cache::new(MAX_TOKENS) }
    }

    /// A keyed hash of a token.
    pub(super) fn fingerprint(&self, token: &str) -> u128 {
        self.hasher.hash(token.as_bytes()).as_u128()
    }

    /// The attributes of a token that was verified and is still valid.
    pub(super) fn get(&self, fingerprint: u128, now: u64) -> Option<Arc<[Option<String>]>> {
        let token = self.tokens.get(&fingerprint)?;
        if now > token.valid_until {
            // Otherwise, replaying an expired token would protect it from eviction.
            self.tokens.remove(&fingerprint);
            return None;
        }
        Some(token.values)
    }

    pub(super) fn insert(&self, fingerprint: u128, token: CachedToken) {
        if token.values.iter().flatten().map(String::len).sum::<usize>() <= MAX_VALUE_BYTES {
            self.tokens.insert(fingerprint, token);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(value: &str) -> CachedToken {
        CachedToken { valid_until: 100, values: [Some(value.to_owned())].into() }
    }

    #[test]
    fn a_token_is_found_until_it_expires() {
        let cache = TokenCache::new([1; 16]);
        cache.insert(7, token("ann"));
        assert_eq!(cache.get(7, 100).as_deref(), Some(&[Some("ann".to_owned())][..]));
        assert_eq!((cache.get(7, 101), cache.get(8, 0)), (None, None));
        cache.insert(8, token(&"x".repeat(MAX_VALUE_BYTES + 1)));
        assert_eq!(cache.get(8, 0), None, "too long");
        assert_ne!(cache.fingerprint("a"), TokenCache::new([2; 16]).fingerprint("a"));
    }
}

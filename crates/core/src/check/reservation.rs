//! Reservations: temporary charges of a check, in a form that any node of the region can settle.

use alloc::{string::String, vec::Vec};
use core::{fmt::Write as _, hash::Hasher};

use bincode::{config::standard, decode_from_slice, encode_to_vec};
use siphasher::sip128::{Hasher128, SipHasher24};

use super::MAX_LIMITS;
use crate::{
    amount::{Amounts, MAX_COUNT, MAX_UNITS},
    ids::{Caller, HoldId, Key, LimitId, RegionNumber, RequestIdHasher, Secret},
    policy::RequestLimit,
    store::{Idempotency, Progress},
    time::{Anchor, Micros, StoreTime, WindowId},
};

/// The charge that a check made against one limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitCharge {
    /// The caller and the limit.
    pub key: Key,
    /// The window that was charged.
    pub window_id: WindowId,
    /// The caller's anchor, which a settlement needs to find the window for additional usage.
    pub anchor: Option<Anchor>,
    /// The number of units charged.
    pub cost: u64,
    /// The limit's quota for this caller, so that a refund goes to a token bucket of the same size.
    pub quota: u64,
    /// The slot of the limit's unit in the [`Amounts`] of the request.
    pub slot: usize,
}

/// A charge that is held until it is settled or expires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    /// The ID of its holds.
    pub id: HoldId,
    /// When the holds expire unless renewed, in store time.
    pub ends: StoreTime,
    /// Time to live. Tokens round it to milliseconds, or to seconds above 17 minutes. Zero in tokens from earlier
    /// versions.
    pub ttl: Micros,
    /// Whether the full amount stays charged on expiry.
    pub charge_on_expiry: bool,
    /// The region that made it, if its estimate is an ordinary charge without holds, as during a store outage.
    pub unheld_in: Option<RegionNumber>,
    /// Units that the client knows to have been written by partial settlements.
    pub settled: Amounts,
    /// The expiry set by the last partial settlement, or zero if there was none.
    pub renewed_until: StoreTime,
    /// The limits that came with its request.
    pub limits: Vec<RequestLimit>,
    /// The units of its limits, starting at slot 1.
    pub units: Vec<String>,
    /// The charge against each limit; never empty.
    pub charged: Vec<LimitCharge>,
}

/// The first byte of a token: the version of its layout.
const VERSION: u8 = 2;
/// The version of a token with a [`TokenPrefix`] after that byte.
const WITH_PREFIX: u8 = 4;
/// Precedes the version in the token of an unheld reservation, followed by its region. 0.3 rejects such a token.
const UNHELD: u8 = 5;
/// Maximum prefix size in bytes.
const MAX_PREFIX: usize = 384 + MAX_LIMITS * 250;
/// Width of an amount in bits. The terms are packed into the spare bits of the first limit's cost and quota, so that
/// earlier versions can still settle the token.
const AMOUNT_BITS: u32 = MAX_COUNT.count_ones();
/// Flags in the packed terms: whether the TTL is in seconds, and `charge_on_expiry`. The lower bits hold the TTL.
const IN_SECONDS: u64 = 1 << 20;
const CHARGES: u64 = 1 << 21;
/// Renewal TTL for tokens from earlier versions, which carry none.
const FALLBACK_TTL: Micros = Micros::from_secs(60);

/// `settled`, `renewed_until`, `limits` and `units` of a reservation. With units, the slot of each charge follows.
type TokenPrefix = ([u64; 1 + MAX_UNITS], u64, Vec<RequestLimit>, Vec<String>, Vec<usize>);

/// Sizes in bytes of the header, each limit, and the trailing MAC.
const HEADER_BYTES: usize = (1 + 4) + 1 + 8 + 8;
const LIMIT_BYTES: usize = 16 + 4 + 8 + 8 + 8;
const MAC_BYTES: usize = 16;
/// The longest token, in characters.
pub const MAX_TOKEN_CHARS: usize =
    2 * (HEADER_BYTES + MAX_PREFIX + MAX_LIMITS * LIMIT_BYTES + MAC_BYTES);

impl Reservation {
    /// Creates a reservation that starts at `made` and is refunded on expiry.
    pub fn new(id: HoldId, made: StoreTime, ttl: Micros, charged: Vec<LimitCharge>) -> Self {
        let ends = made + ttl;
        let renewed_until = StoreTime(0);
        Self {
            id,
            ends,
            ttl,
            charge_on_expiry: false,
            unheld_in: None,
            settled: Amounts::default(),
            renewed_until,
            limits: Vec::new(),
            units: Vec::new(),
            charged,
        }
    }

    /// Encodes the reservation as a hex token authenticated with `secret`.
    ///
    /// The layout is little-endian: version, optional prefix, ID and expiry, then the caller, limit ID, window, cost
    /// and quota of each limit. It ends with a 128-bit SipHash-2-4 of all preceding bytes.
    pub fn to_token(&self, secret: &Secret) -> String {
        let mut bytes =
            Vec::with_capacity(HEADER_BYTES + self.charged.len() * LIMIT_BYTES + MAC_BYTES);
        let slots = self.charged.iter().map(|charge| charge.slot);
        let slots = if self.units.is_empty() { Vec::new() } else { slots.collect() };
        let prefix: TokenPrefix =
            (self.settled.0, self.renewed_until.0, self.limits.clone(), self.units.clone(), slots);
        if let Some(region) = self.unheld_in {
            bytes.push(UNHELD);
            bytes.extend(region.0.to_le_bytes());
        }
        if prefix == TokenPrefix::default() {
            bytes.push(VERSION);
        } else {
            bytes.push(WITH_PREFIX);
            bytes.extend(
                encode_to_vec(prefix, standard()).expect("numbers and strings are always encoded"),
            );
        }
        let millis = self.ttl.as_millis_ceil();
        let ttl = if millis < IN_SECONDS { millis } else { IN_SECONDS | self.ttl.as_secs_ceil() };
        let mut terms = ttl | if self.charge_on_expiry { CHARGES } else { 0 };
        bytes.extend(self.id.0.to_le_bytes());
        bytes.extend(self.ends.0.to_le_bytes());
        for charged in &self.charged {
            bytes.extend(charged.key.caller.to_bytes());
            bytes.extend(charged.key.limit.0.to_le_bytes());
            bytes.extend(Anchor::pack(charged.anchor, charged.window_id.0).to_le_bytes());
            for amount in [charged.cost, charged.quota] {
                bytes.extend((amount | terms << AMOUNT_BITS).to_le_bytes());
                terms >>= u64::BITS - AMOUNT_BITS;
            }
        }
        bytes.extend(mac(secret, &bytes));
        bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut text, byte| {
            // Writing to a string does not fail.
            let _ = write!(text, "{byte:02x}");
            text
        })
    }

    /// Decodes a token, if it was made with this secret.
    pub fn from_token(token: &str, secret: &Secret) -> Option<Self> {
        if token.len() > MAX_TOKEN_CHARS || !token.is_ascii() || !token.len().is_multiple_of(2) {
            return None;
        }
        let digits = token.as_bytes().chunks(2);
        let byte = |pair: &[u8]| {
            // `from_str_radix` alone would accept a sign.
            let plain = pair.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
            let text = core::str::from_utf8(pair).ok().filter(|_| plain)?;
            u8::from_str_radix(text, 16).ok()
        };
        let bytes: Vec<u8> = digits.map(byte).collect::<Option<_>>()?;
        let (message, shown) = bytes.split_last_chunk::<MAC_BYTES>()?;
        if *shown != mac(secret, message) {
            return None;
        }
        let (unheld_in, message) = match message.strip_prefix(&[UNHELD]) {
            Some(mut rest) => (Some(RegionNumber(u32::from_le_bytes(take(&mut rest)?))), rest),
            None => (None, message),
        };
        let (&version, mut rest) = message.split_first()?;
        let (prefix, length): (TokenPrefix, _) = match version {
            VERSION => Default::default(),
            WITH_PREFIX => decode_from_slice(rest, standard()).ok()?,
            _ => return None,
        };
        let (settled, renewed_until, own_limits, units, slots) = prefix;
        rest = rest.get(length..)?;
        let id = HoldId(u64::from_le_bytes(take(&mut rest)?));
        let ends = StoreTime(u64::from_le_bytes(take(&mut rest)?));
        let mut charged = Vec::new();
        while !rest.is_empty() {
            let caller = Caller::from_bytes(take(&mut rest)?);
            let key = Key { caller, limit: LimitId(u32::from_le_bytes(take(&mut rest)?)) };
            let mut number = || take(&mut rest).map(u64::from_le_bytes);
            let (anchor, window_id) = Anchor::unpack(number()?);
            let window_id = WindowId(window_id);
            let cost = number()?;
            let quota = number()?;
            let slot = slots.get(charged.len()).copied().unwrap_or(0);
            charged.push(LimitCharge { key, window_id, anchor, cost, quota, slot });
        }
        let LimitCharge { cost, quota, .. } = charged.first_mut()?;
        let terms = *cost >> AMOUNT_BITS | *quota >> AMOUNT_BITS << (u64::BITS - AMOUNT_BITS);
        (*cost, *quota) = (*cost & MAX_COUNT, *quota & MAX_COUNT);
        let unit = if terms & IN_SECONDS == 0 { Micros::from_millis } else { Micros::from_secs };
        Some(Self {
            id,
            ends,
            ttl: unit(terms % IN_SECONDS),
            charge_on_expiry: terms & CHARGES != 0,
            unheld_in,
            settled: Amounts(settled),
            renewed_until: StoreTime(renewed_until),
            limits: own_limits,
            units,
            charged,
        })
    }

    /// The key under which the store keeps its progress for `ttl`.
    pub(crate) fn idempotency(&self, ttl: Micros) -> Idempotency {
        let caller = self.charged.first().map_or(Caller([0; 2]), |charged| charged.key.caller);
        Idempotency::new(RequestIdHasher::for_settlement(self.id.0, self.ends.0, caller), ttl)
    }

    /// When it was made, by the store's clock.
    pub(crate) fn made(&self) -> StoreTime {
        self.ends - self.ttl
    }

    /// Returns the TTL after a partial settlement.
    pub(crate) fn renews_for(&self) -> Micros {
        if self.ttl == Micros::ZERO { FALLBACK_TTL } else { self.ttl }
    }

    /// Returns the settlement progress known to the client.
    pub(crate) fn progress(&self) -> Progress {
        Progress {
            used: self.settled,
            kept: self.settled.min(self.reserved()),
            ..Progress::default()
        }
    }

    /// Returns the slot that a limit was charged in, even if the limit's unit has since changed.
    pub(crate) fn slot_of(&self, key: Key) -> usize {
        self.charged.iter().find(|charge| charge.key == key).map_or(0, |charge| charge.slot)
    }

    /// Returns the largest charge against any limit without a unit.
    pub fn cost(&self) -> u64 {
        self.reserved().get(0)
    }
}

/// Removes the first bytes of a slice, if it has enough.
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

fn mac(secret: &Secret, bytes: &[u8]) -> [u8; MAC_BYTES] {
    let mut hasher = SipHasher24::new_with_key(&secret.0);
    // Domain separation: no caller fingerprint uses this prefix.
    hasher.write_u64(u64::MAX);
    hasher.write(bytes);
    hasher.finish128().as_bytes()
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use proptest::prelude::*;

    use super::*;

    fn reservation() -> Reservation {
        let key = |n| Key { caller: Caller([n, 7]), limit: LimitId(n as u32) };
        let charged = |n| LimitCharge {
            key: key(n),
            window_id: WindowId(n + 5),
            anchor: Anchor::new(n as u8, 31),
            cost: 3,
            quota: 9,
            slot: 0,
        };
        Reservation::new(
            HoldId(77),
            StoreTime(1_700_000_000_000_000),
            Micros::from_millis(2_500),
            vec![charged(1), charged(2)],
        )
    }

    #[test]
    fn longest_token_round_trips() {
        let text = |bytes| Some("x".repeat(bytes));
        let mut limit = RequestLimit::new("x".repeat(64), MAX_COUNT);
        limit.policy = text(64);
        limit.window = text(32);
        limit.algorithm = text(14);
        limit.burst = Some(MAX_COUNT);
        limit.ban = text(32);
        limit.scope = text(6);
        let longest = Reservation {
            ttl: Micros::from_secs(86_400),
            charge_on_expiry: true,
            unheld_in: Some(RegionNumber(7)),
            settled: Amounts::from_fn(|_| MAX_COUNT),
            units: vec!["x".repeat(64); MAX_UNITS],
            renewed_until: StoreTime(MAX_COUNT),
            limits: vec![limit; MAX_LIMITS],
            charged: vec![
                LimitCharge {
                    cost: MAX_COUNT,
                    quota: MAX_COUNT,
                    slot: MAX_UNITS,
                    ..reservation().charged[0]
                };
                MAX_LIMITS
            ],
            ..reservation()
        };
        assert_eq!(
            Reservation::from_token(&longest.to_token(&Secret([1; 16])), &Secret([1; 16])),
            Some(longest)
        );
    }

    #[test]
    fn token_decodes_only_with_its_secret() {
        let token = reservation().to_token(&Secret([1; 16]));
        assert_eq!(Reservation::from_token(&token, &Secret([1; 16])), Some(reservation()));
        assert_eq!(Reservation::from_token(&token, &Secret([2; 16])), None);
    }

    #[test]
    fn rejects_a_tampered_token() {
        let secret = Secret([1; 16]);
        let token = reservation().to_token(&secret);
        for at in 0..token.len() {
            let mut other = token.clone().into_bytes();
            other[at] = if other[at] == b'0' { b'1' } else { b'0' };
            let other = String::from_utf8(other).expect("digits");
            assert_eq!(Reservation::from_token(&other, &secret), None, "{at}");
        }
    }

    proptest! {
        #[test]
        fn rejects_arbitrary_text(text in "\\PC{0,200}", digits in "[0-9a-f]{0,400}") {
            for text in [text, digits] {
                prop_assert_eq!(Reservation::from_token(&text, &Secret([1; 16])), None);
            }
        }
    }
}

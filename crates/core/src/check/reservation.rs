//! Reservations: temporary charges of a check, in a form that any node of the region can settle.

use alloc::{string::String, vec::Vec};

use bincode::{Decode, Encode, config::standard, decode_from_slice};

use super::{
    MAX_LIMITS,
    signature::{self, MAC_BYTES},
};
use crate::{
    amount::Amounts,
    ids::{Caller, HoldId, Key, RegionNumber, RequestIdHasher, Secret},
    policy::RequestLimit,
    store::{Idempotency, Progress},
    time::{Micros, StoreTime, WindowId},
};

/// The charge that a check made against one limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct LimitCharge {
    /// The caller and the limit.
    pub key: Key,
    /// The window that was charged.
    pub window_id: WindowId,
    /// The number of units charged.
    pub cost: u64,
    /// The limit's quota for this caller, so that a refund goes to a token bucket of the same size.
    pub quota: u64,
    /// The limit's [ceiling](crate::policy::Limit::ceiling), such as that bucket's burst.
    pub capacity: u64,
    /// The slot of the limit's unit in the [`Amounts`] of the request.
    pub slot: usize,
}

/// A charge that is held until it is settled or expires.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Reservation {
    /// The ID of its holds.
    pub id: HoldId,
    /// When the holds expire unless renewed, in store time.
    pub ends: StoreTime,
    /// Time to live. A partial settlement restarts it.
    pub ttl: Micros,
    /// Whether the full amount stays charged on expiry.
    pub charge_on_expiry: bool,
    /// The region that made it without the store, if any. Its estimate is then not billed: settlements report the actual
    /// usage, and release any holds that the store has made after all.
    pub degraded_in: Option<RegionNumber>,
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
    /// The region that made it, if it has a billed limit. That region also accepts late settlements.
    pub billed_in: Option<RegionNumber>,
    /// The estimates of billed limits whose holds the store has refused, if any.
    pub unheld: Option<Amounts>,
    /// Whether the settlement in progress puts each unbilled limit at most one window in debt. It is kept here so that it
    /// survives a handoff.
    pub caps_debt: bool,
}

/// How long after its expiry a reservation with a billed limit can still be settled.
const MAX_LATENESS: Micros = Micros::from_secs(3_600);
/// A reservation with a shorter TTL gets only [`MAX_LEASE_LATENESS`]. Clients settle leases so often that an hour of their
/// settlements would fill the store.
const LEASE_TTL_BELOW: Micros = Micros::from_secs(5);
const MAX_LEASE_LATENESS: Micros = Micros::from_secs(30);

/// The first byte of a token: the version of its layout.
const VERSION: u8 = 7;
/// The version that release 0.6 wrote if a limit was uncapped. Its layout is that of [`VERSION`].
const UNCAPPED_VERSION: u8 = 8;
/// Upper bounds on the encoded size of each limit, with its definition if it came with the request, and of the rest.
const MAX_LIMIT_BYTES: usize = 320;
const MAX_HEADER_BYTES: usize = 448;
/// The longest token, in characters.
pub const MAX_TOKEN_CHARS: usize =
    2 * (MAX_HEADER_BYTES + MAX_LIMITS * MAX_LIMIT_BYTES + MAC_BYTES);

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
            degraded_in: None,
            settled: Amounts::default(),
            renewed_until,
            limits: Vec::new(),
            units: Vec::new(),
            charged,
            billed_in: None,
            unheld: None,
            caps_debt: false,
        }
    }

    /// Encodes the reservation as a hex token authenticated with `secret`.
    pub fn to_token(&self, secret: &Secret) -> String {
        signature::sign(secret, (VERSION, self))
    }

    /// Decodes a token, if it was made with this secret.
    pub fn from_token(token: &str, secret: &Secret) -> Option<Self> {
        let message = signature::verify(secret, token)?;
        let [VERSION | UNCAPPED_VERSION, body @ ..] = &message[..] else { return None };
        // A token of 0.5 lacks the last three fields, which the extra zeros leave unset.
        let body = [body, &[0; 3]].concat();
        let (reservation, _): (Self, _) = decode_from_slice(&body, standard()).ok()?;
        (!reservation.charged.is_empty()).then_some(reservation)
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

    /// Returns the settlement progress known to the client.
    pub(crate) fn progress(&self) -> Progress {
        let held = if self.degraded_in.is_some() { Amounts::default() } else { self.reserved() };
        Progress { used: self.settled, kept: self.settled.min(held), ..Progress::default() }
    }

    /// How long after its expiry it can still be settled.
    pub(crate) fn max_lateness(&self) -> Micros {
        match self.billed_in {
            None => Micros::ZERO,
            Some(_) if self.ttl < LEASE_TTL_BELOW => MAX_LEASE_LATENESS,
            Some(_) => MAX_LATENESS,
        }
    }

    /// Whether a late settlement of `used` would charge anything, if the store had forgotten that it was settled.
    pub(crate) fn would_charge_late(&self, used: Amounts) -> bool {
        let exceeds_expired = |charge: &LimitCharge| {
            used.get(charge.slot) > if self.charge_on_expiry { charge.cost } else { 0 }
        };
        self.billed_in.is_some() && self.charged.iter().any(exceeds_expired)
    }

    /// Returns the slot that a limit was charged in, even if the limit's unit has since changed.
    pub(crate) fn slot_of(&self, key: Key) -> usize {
        self.charged.iter().find(|charge| charge.key == key).map_or(0, |charge| charge.slot)
    }

    /// Returns the largest estimate for any limit without a unit.
    pub fn cost(&self) -> u64 {
        self.estimate().get(0)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use proptest::prelude::*;

    use super::*;
    use crate::amount::MAX_COUNT;
    use crate::{amount::MAX_UNITS, ids::LimitId};

    fn reservation() -> Reservation {
        let key = |n| Key { caller: Caller([n, 7]), limit: LimitId(n) };
        let charged = |n| LimitCharge {
            key: key(n),
            window_id: WindowId(n + 5),
            cost: 3,
            quota: 9,
            capacity: 9,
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
            id: HoldId(MAX_COUNT),
            ttl: Micros::from_secs(86_400),
            charge_on_expiry: true,
            degraded_in: Some(RegionNumber(u32::MAX)),
            billed_in: Some(RegionNumber(u32::MAX)),
            unheld: Some(Amounts::from_fn(|_| MAX_COUNT)),
            caps_debt: true,
            settled: Amounts::from_fn(|_| MAX_COUNT),
            units: vec!["x".repeat(64); MAX_UNITS],
            renewed_until: StoreTime(MAX_COUNT),
            limits: vec![limit; MAX_LIMITS],
            charged: vec![
                LimitCharge {
                    key: Key { caller: Caller([u64::MAX; 2]), limit: LimitId(u64::MAX) },
                    window_id: WindowId(MAX_COUNT),
                    cost: MAX_COUNT,
                    quota: MAX_COUNT,
                    capacity: MAX_COUNT,
                    slot: MAX_UNITS,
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
    fn uncapped_tokens_decode_with_either_version() {
        let secret = Secret([1; 16]);
        let mut uncapped = reservation();
        uncapped.charged[1].capacity = MAX_COUNT;
        assert!(uncapped.to_token(&secret).starts_with("07"));

        for (version, expected) in [(7_u8, Some(&uncapped)), (8, Some(&uncapped)), (9, None)] {
            let token = signature::sign(&secret, (version, &uncapped));
            assert_eq!(Reservation::from_token(&token, &secret).as_ref(), expected, "{version}");
        }
    }

    #[test]
    fn token_without_the_last_fields_decodes() {
        let secret = Secret([1; 16]);
        let mut bytes = bincode::encode_to_vec((VERSION, reservation()), standard()).unwrap();
        bytes.truncate(bytes.len() - 3);
        bytes.extend(signature::mac(&secret, &bytes));
        let digits: Vec<_> = bytes.iter().map(|byte| alloc::format!("{byte:02x}")).collect();
        assert_eq!(Reservation::from_token(&digits.concat(), &secret), Some(reservation()));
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

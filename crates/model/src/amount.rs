//! Counted amounts and their upper bounds.

use bincode::{Decode, Encode};

/// The maximum count, 2^53 - 1: the largest safe integer in Redis Lua, which only has doubles.
pub const MAX_COUNT: u64 = (1 << 53) - 1;

/// The maximum number of holds per record. Every transaction that changes a record reads and writes all of them.
pub const MAX_HOLDS: usize = 1_000;

/// The maximum number of distinct named units, such as tokens, across a request's limits.
pub const MAX_UNITS: usize = 4;

/// A request's amounts by slot. Slot 0 holds its cost, and each named unit has one of the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub struct Amounts(pub [u64; 1 + MAX_UNITS]);

/// The amounts of a request without units.
impl From<u64> for Amounts {
    fn from(cost: u64) -> Self {
        Self::from_fn(|slot| if slot == 0 { cost } else { 0 })
    }
}

impl Amounts {
    /// Builds amounts by calling `amount` for each slot.
    pub fn from_fn(amount: impl FnMut(usize) -> u64) -> Self {
        Self(core::array::from_fn(amount))
    }

    /// The amount in a slot; 0 beyond the last one.
    pub fn get(self, slot: usize) -> u64 {
        self.0.get(slot).copied().unwrap_or(0)
    }

    /// The element-wise maximum.
    pub fn max(self, other: Self) -> Self {
        Self::from_fn(|slot| self.0[slot].max(other.0[slot]))
    }

    /// The element-wise minimum.
    pub fn min(self, other: Self) -> Self {
        Self::from_fn(|slot| self.0[slot].min(other.0[slot]))
    }

    /// The sum of all slots. Usage only grows, so this orders a request's updates.
    pub fn sum(self) -> u64 {
        self.0.into_iter().fold(0, u64::saturating_add)
    }
}

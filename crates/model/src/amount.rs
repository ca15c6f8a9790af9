//! Amounts that are counted, and the largest ones.

use bincode::{Decode, Encode};

/// The largest count: 2^53 - 1, the end of what Redis' Lua, which has only doubles, counts exactly.
pub const MAX_COUNT: u64 = (1 << 53) - 1;

/// Holds of one record: each step that changes the record reads and writes them all.
pub const MAX_HOLDS: usize = 1_000;

/// The most units, such as tokens, that the limits of one request may have.
pub const MAX_UNITS: usize = 4;

/// The amounts of one request, by slot. Slot 0 is its cost, and each of its units has one of the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub struct Amounts(pub [u64; 1 + MAX_UNITS]);

/// The amounts of a request without units.
impl From<u64> for Amounts {
    fn from(cost: u64) -> Self {
        Self::from_fn(|slot| if slot == 0 { cost } else { 0 })
    }
}

impl Amounts {
    /// Builds them from the amount of each slot.
    pub fn from_fn(amount: impl FnMut(usize) -> u64) -> Self {
        Self(core::array::from_fn(amount))
    }

    /// The amount in a slot; 0 beyond the last one.
    pub fn get(self, slot: usize) -> u64 {
        self.0.get(slot).copied().unwrap_or(0)
    }

    /// Slot by slot the larger amount.
    pub fn max(self, other: Self) -> Self {
        Self::from_fn(|slot| self.0[slot].max(other.0[slot]))
    }

    /// Slot by slot the smaller amount.
    pub fn min(self, other: Self) -> Self {
        Self::from_fn(|slot| self.0[slot].min(other.0[slot]))
    }

    /// The sum of all slots. Use only grows, so it orders the updates of one request.
    pub fn sum(self) -> u64 {
        self.0.into_iter().fold(0, u64::saturating_add)
    }
}

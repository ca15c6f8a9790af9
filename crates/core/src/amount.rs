//! Amounts that are counted, and the largest ones.

/// The largest count: 2^53 - 1, the end of what Redis' Lua, which has only doubles, counts exactly.
pub const COUNT_MAX: u64 = (1 << 53) - 1;

/// Holds of one record: each step that changes the record reads and writes them all.
pub const HOLDS_MAX: usize = 1_000;

/// A PN-counter for one key and window: both numbers only grow, and `refunded <= used`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Counts {
    /// Admitted.
    pub used: u64,
    /// Refunded.
    pub refunded: u64,
}

impl Counts {
    /// Used less refunded.
    pub const fn net(self) -> u64 {
        self.used.saturating_sub(self.refunded)
    }

    /// Charges as much of `cost` as can be counted exactly.
    pub(crate) fn charge(&mut self, cost: u64) {
        self.used = self.used.saturating_add(cost).min(COUNT_MAX);
    }

    /// The CRDT's merge: the maximum of each field.
    pub fn max(self, other: Self) -> Self {
        Self { used: self.used.max(other.used), refunded: self.refunded.max(other.refunded) }
    }

    /// Field by field the sum, at most [`COUNT_MAX`].
    pub fn plus(self, other: Self) -> Self {
        let sum = |a: u64, b: u64| a.saturating_add(b).min(COUNT_MAX);
        Self { used: sum(self.used, other.used), refunded: sum(self.refunded, other.refunded) }
    }
}

//! Tidegate's invariants, as cited in documentation, code and tests.
//!
//! Those that are cheap to verify are checked in production, where a violation is counted and handled like a store
//! failure. Debug builds and the simulator panic instead.

use core::fmt;

/// An invariant; see `docs/how-it-works/proofs.md` for the reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Invariant {
    /// INV-1: an admitted check is charged exactly once, to exactly one entry.
    Counted,
    /// INV-2: an entry's counters never decrease; a merge takes the maximum.
    Monotone,
    /// INV-3: refunded ≤ used, in every entry.
    Sound,
    /// INV-4: a command is either admitted in full or charges nothing.
    AllOrNothing,
    /// INV-5: counts outlive their window by no more than one window and the grace period.
    Forgotten,
    /// INV-8: a node acknowledges only what its store has merged.
    Acknowledged,
    /// INV-9: once a window is in use, cluster time never runs backwards on a node.
    Forward,
    /// INV-10: a node's cluster time is not behind any time that it has received from its region.
    Together,
    /// INV-11: the new epoch's record contains everything that was restored.
    Healed,
    /// INV-13: a region spends or transfers only units covered by its base share and incoming transfers.
    Covered,
    /// INV-15: a store admits no `strict` charge while it is recovering.
    Forfeited,
}

impl Invariant {
    /// All invariants.
    pub const ALL: [Self; 11] = [
        Self::Counted,
        Self::Monotone,
        Self::Sound,
        Self::AllOrNothing,
        Self::Forgotten,
        Self::Acknowledged,
        Self::Forward,
        Self::Together,
        Self::Healed,
        Self::Covered,
        Self::Forfeited,
    ];

    /// Returns the identifier used in documentation, such as `INV-1`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Counted => "INV-1",
            Self::Monotone => "INV-2",
            Self::Sound => "INV-3",
            Self::AllOrNothing => "INV-4",
            Self::Forgotten => "INV-5",
            Self::Acknowledged => "INV-8",
            Self::Forward => "INV-9",
            Self::Together => "INV-10",
            Self::Healed => "INV-11",
            Self::Covered => "INV-13",
            Self::Forfeited => "INV-15",
        }
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

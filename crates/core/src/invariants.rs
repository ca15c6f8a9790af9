//! The invariants that Tidegate keeps, by name. Documents, code and tests cite them.
//!
//! Where one is cheap to check it is checked in production: a broken one is counted and answered like a
//! failed store. Debug builds and the simulator panic instead.

use core::fmt;

/// An invariant; see `docs/how-it-works/proofs.md` for the reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Invariant {
    /// INV-1: the cost of an admitted check enters exactly one entry, exactly once.
    Counted,
    /// INV-2: no count of an entry ever falls; a merge takes the maximum.
    Monotone,
    /// INV-3: refunded ≤ used, in every entry.
    Sound,
    /// INV-4: a command is admitted whole, or charges nothing.
    AllOrNothing,
    /// INV-5: counts outlive their window by no more than one window and the grace period.
    Forgotten,
    /// INV-8: a node acknowledges only what its store has merged.
    Acknowledged,
    /// INV-9: once a window is in use, cluster time never runs backwards on a node.
    Forward,
    /// INV-10: a node's cluster time is not behind any time that it has received from its region.
    Together,
    /// INV-11: the record of the new epoch holds what a heal has written.
    Healed,
    /// INV-13: a region spends or gives only units that its base share and its incoming transfers cover.
    Covered,
    /// INV-15: a store admits no `strict` charge while it is recovering.
    Forfeited,
}

impl Invariant {
    /// All of them.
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

    /// Its name in documents: `INV-1`.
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

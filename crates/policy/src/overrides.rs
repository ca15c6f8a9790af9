//! Overrides: custom quotas for matching requests, such as those of one tenant.

use alloc::vec::Vec;

use super::{
    Attributes, MatchBudget, Until, condition::Condition, match_index::MatchIndex,
    quotas::Adjustments, until::PolicyTime,
};

/// An override: whom it applies to, and the quotas that it changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Override {
    /// All of them must apply.
    pub matches: Vec<Condition>,
    /// The quotas that it changes.
    pub quotas: Adjustments,
    /// When it ends.
    pub until: Until,
}

impl Override {
    fn applies_within(&self, attributes: &Attributes<'_>, budget: &mut MatchBudget) -> bool {
        self.matches.iter().all(|condition| condition.applies_within(attributes, budget))
    }
}

/// A policy's overrides, in file order. The first match wins.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Overrides {
    all: Vec<Override>,
    index: MatchIndex,
    /// The current time, used to expire overrides and rows.
    pub(super) time: PolicyTime,
}

impl Overrides {
    /// Builds the index of these overrides.
    pub(super) fn new(all: Vec<Override>) -> Self {
        let index = MatchIndex::new(all.iter().map(|one| &one.matches[..]));
        Self { all, index, time: PolicyTime::default() }
    }

    /// Returns the first matching override and its index.
    pub fn find(&self, attributes: &Attributes<'_>) -> Option<(usize, &Override)> {
        self.find_within(attributes, &mut MatchBudget::unlimited())
    }

    /// Like [`find`](Self::find), but it stops when the budget is spent.
    pub(super) fn find_within(
        &self,
        attributes: &Attributes<'_>,
        budget: &mut MatchBudget,
    ) -> Option<(usize, &Override)> {
        let mut first: Option<u32> = None;
        self.index.visit(attributes, |indices| {
            let earlier =
                indices.iter().take_while(|index| first.is_none_or(|first| **index < first));
            let found = earlier.copied().find(|index| {
                let one = &self.all[*index as usize];
                self.time.is_before(one.until) && one.applies_within(attributes, budget)
            });
            first = found.or(first);
        });
        first.map(|index| (index as usize, &self.all[index as usize]))
    }

    /// All of them, in file order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Override> {
        self.all.iter()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }
}

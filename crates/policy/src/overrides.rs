//! Overrides: custom quotas for matching requests, such as those of one tenant.

use alloc::{sync::Arc, vec::Vec};

use super::{
    Attributes, MatchBudget, Until, condition::Condition, folding::Reading,
    match_index::MatchIndex, quotas::Adjustments, until::PolicyTime,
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

/// A policy's overrides, in file order. Clones share them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Overrides {
    all: Arc<[Override]>,
    pub(super) index: Option<Arc<MatchIndex>>,
    /// The current time, used to expire overrides and rows.
    pub(super) time: PolicyTime,
    /// Whether any has a condition on `route`.
    pub(super) select_routes: bool,
    /// Whether any has a route pattern that folding changes.
    pub(super) have_folded_patterns: bool,
}

impl Overrides {
    /// Builds the index of these overrides.
    pub(super) fn new(all: Vec<Override>) -> Self {
        let index = MatchIndex::new(all.iter().map(|one| &one.matches[..]));
        let conditions = || all.iter().flat_map(|one| &one.matches);
        let select_routes = conditions().any(Condition::is_on_route);
        let have_folded_patterns = conditions().any(|one| one.patterns.folded().is_some());
        let index = (!all.is_empty()).then(|| index.into());
        Self {
            all: all.into(),
            index,
            time: PolicyTime::default(),
            select_routes,
            have_folded_patterns,
        }
    }

    /// Returns the first matching override and its index.
    pub fn find(&self, attributes: &Attributes<'_>) -> Option<(usize, &Override)> {
        self.matching(attributes, None, self.time.now(), &mut MatchBudget::unlimited()).next()
    }

    /// Returns the unexpired overrides that match, with their indices, in file order. Unreliable once the budget is spent.
    pub(super) fn matching<'a>(
        &'a self,
        attributes: &Attributes<'_>,
        reading: Option<Reading<'_>>,
        now: Until,
        budget: &mut MatchBudget,
    ) -> impl Iterator<Item = (usize, &'a Override)> + use<'a> {
        let mut found: Vec<usize> = Vec::new();
        let visit = |indices: &[u32]| {
            found.extend(indices.iter().map(|index| *index as usize).filter(|index| {
                let entry = &self.all[*index];
                now < entry.until
                    && entry.matches.iter().all(|one| one.applies_as(attributes, reading, budget))
            }));
        };
        let paths =
            reading.into_iter().flat_map(|it| it.with_parameters.into_iter().chain([it.path]));
        if let Some(index) = &self.index {
            index.visit(attributes, paths, visit);
        }
        found.sort_unstable();
        found.dedup();
        found.into_iter().map(move |index| (index, &self.all[index]))
    }

    /// Returns the override at a 0-based index.
    pub(super) fn get(&self, index: usize) -> Option<&Override> {
        self.all.get(index)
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

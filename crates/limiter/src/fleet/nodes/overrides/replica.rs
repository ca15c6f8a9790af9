//! A node's copy of the overrides, and the rules that it has compiled from them.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use parking_lot::Mutex;
use tidegate_core::{
    ids::Caller,
    policy::{MatchCount, RuntimeOverride, Until},
};
use tidegate_store::catalog::OVERRIDE_PAGES;

use crate::{
    callers::UtcTime,
    fleet::nodes::override_set::{Override, OverrideEffect, Page},
};

/// The first match wins: explicit quotas before tiers, and then the newest. The page and the ID break a tie.
type Precedence = Reverse<(bool, u64, usize, Caller)>;

/// A node's copy of the overrides.
pub(crate) struct Replica {
    pub(super) pages: Vec<Page>,
    pub(super) digests: Vec<u64>,
    /// The pages whose rules are outdated.
    changed: BTreeSet<usize>,
    /// The overrides in force.
    rules: BTreeMap<Precedence, Arc<RuntimeOverride>>,
    /// Where each page's overrides are in `rules`, by ID.
    places: Vec<BTreeMap<Caller, Precedence>>,
}

impl Replica {
    pub(crate) fn empty() -> Mutex<Self> {
        Mutex::new(Self {
            pages: vec![Page::default(); OVERRIDE_PAGES],
            digests: vec![0; OVERRIDE_PAGES],
            changed: BTreeSet::new(),
            rules: BTreeMap::new(),
            places: vec![BTreeMap::new(); OVERRIDE_PAGES],
        })
    }

    pub(super) fn page_of(&self, id: Caller) -> &Page {
        &self.pages[Page::index_of(id)]
    }

    pub(super) fn update(&mut self, index: usize, change: impl FnOnce(&mut Page)) {
        let Some(page) = self.pages.get_mut(index) else { return };
        change(page);
        let digest = page.digest();
        if mem::replace(&mut self.digests[index], digest) != digest {
            self.changed.insert(index);
        }
    }

    /// The matches of an override in force.
    pub(super) fn matches(&self, id: Caller) -> Option<&MatchCount> {
        Some(&self.rules.get(self.places[Page::index_of(id)].get(&id)?)?.matches)
    }

    /// Returns all unexpired rules in order of precedence, if a page has changed since the last call.
    pub(super) fn changed_rules(&mut self, now: UtcTime) -> Option<Vec<Arc<RuntimeOverride>>> {
        if self.changed.is_empty() {
            return None;
        }
        for index in mem::take(&mut self.changed) {
            self.compile(index, now);
        }

        let now = u32::try_from(now.0 / 1_000_000).map_or(Until::NEVER, Until);
        Some(self.rules.values().filter(|rule| now < rule.until).cloned().collect())
    }

    /// Replaces the rules of one page. Those that stay keep their matches.
    fn compile(&mut self, index: usize, now: UtcTime) {
        let places = mem::take(&mut self.places[index]).into_iter();
        let old: BTreeMap<_, _> =
            places.filter_map(|(id, place)| Some((id, self.rules.remove(&place)?))).collect();

        for (id, one) in self.pages[index].live(now) {
            let Some(mut rule) = one.to_rule() else { continue };
            if let Some(old) = old.get(&id) {
                rule.matches = Arc::clone(&old.matches);
            }
            let place = precedence(index, id, one);
            self.places[index].insert(id, place);
            self.rules.insert(place, Arc::new(rule));
        }
    }
}

const fn precedence(page: usize, id: Caller, one: &Override) -> Precedence {
    Reverse((!matches!(one.effect, OverrideEffect::Tier(_)), one.updated.0, page, id))
}

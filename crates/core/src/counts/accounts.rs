//! This node's copy of its region's rights accounts. For each key and window it has the newest state of the store's
//! record that any reply has shown, and the transfers from other regions.
//!
//! Every number only grows. Together, the copies of a region's nodes restore a store that has lost its data. So an
//! account is kept until its window is over.

use alloc::{boxed::Box, vec::Vec};

use crate::{
    amount::Counts,
    ids::{Caller, Key},
    index::Index,
    partition::key_hash,
    rights::RightsAccount,
    slab::Slab,
    time::{ClusterTime, Micros, Window, WindowId},
};

/// How long an account is kept after its window, for replies that are still due.
const KEPT: Micros = Micros::from_secs(60);

/// The known state of a key's record in one window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KnownAccount {
    pub(crate) key: Key,
    pub(crate) window_id: WindowId,
    /// When its use no longer counts.
    ends: ClusterTime,
    pub(crate) counts: Counts,
    /// Transfers, which few keys have.
    account: Option<Box<RightsAccount>>,
}

impl KnownAccount {
    /// The transferred rights, all 0 without any.
    pub(crate) fn account(&self) -> RightsAccount {
        self.account.as_deref().cloned().unwrap_or_default()
    }

    /// Units that the region holds, with its own part `base`.
    pub(crate) fn held(&self, base: u64) -> u64 {
        self.account.as_deref().map_or(base, |account| account.held(base))
    }

    /// Units that the region holds and has not used, with its own part `base`.
    pub(crate) fn left(&self, base: u64) -> u64 {
        self.held(base).saturating_sub(self.counts.net())
    }
}

/// A bounded table of rights accounts, by key and window.
#[derive(Debug)]
pub(crate) struct Accounts {
    slab: Slab<KnownAccount>,
    index: Index,
    accounts_max: usize,
    /// How many accounts have transfers.
    with_transfers: usize,
    /// Where the next sweep begins.
    hand: u32,
}

fn hash(key: &Key, window_id: WindowId) -> u32 {
    key_hash(key) ^ (window_id.0 as u32).wrapping_mul(0x9e37_79b8)
}

impl Accounts {
    /// An empty table.
    pub(crate) const fn new(accounts_max: usize) -> Self {
        Self { slab: Slab::new(), index: Index::new(), accounts_max, with_transfers: 0, hand: 0 }
    }

    pub(crate) const fn len(&self) -> usize {
        self.slab.len()
    }

    /// Bytes held.
    pub(crate) fn memory_bytes(&self) -> usize {
        let accounts = self.iter().filter_map(|known| known.account.as_deref());
        let beside: usize =
            accounts.map(|account| size_of_val(account) + account.memory_bytes()).sum();
        self.slab.memory_bytes() + self.index.memory_bytes() + beside
    }

    fn find(&self, key: &Key, window_id: WindowId) -> Option<u32> {
        self.index.find(hash(key, window_id), |at| {
            self.slab.get(at).is_some_and(|known| known.key == *key && known.window_id == window_id)
        })
    }

    /// The account of a key in a window.
    pub(crate) fn get(&self, key: &Key, window_id: WindowId) -> Option<&KnownAccount> {
        self.slab.get(self.find(key, window_id)?)
    }

    /// The counts of a key in a window, as the newest reply has shown them; zero without an account.
    pub(crate) fn counts(&self, key: &Key, window_id: WindowId) -> Counts {
        self.get(key, window_id).map(|known| known.counts).unwrap_or_default()
    }

    /// The transfers of a key in a window; `None` without any.
    pub(crate) fn transfers(&self, key: &Key, window_id: WindowId) -> Option<RightsAccount> {
        (self.with_transfers > 0).then(|| self.get(key, window_id)?.account.as_deref().cloned())?
    }

    /// All accounts.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &KnownAccount> {
        (0..self.slab.slots()).filter_map(|at| self.slab.get(at))
    }

    /// Whether there is room for the account of a key in a window.
    pub(crate) fn has_room(&self, key: &Key, window_id: WindowId) -> bool {
        self.slab.len() < self.accounts_max || self.find(key, window_id).is_some()
    }

    /// Merges the state from a store reply or from another region. Returns whether a transfer was new.
    pub(crate) fn merge(
        &mut self,
        key: Key,
        window: Window,
        window_id: WindowId,
        counts: Counts,
        account: &RightsAccount,
    ) -> bool {
        let at = self.find(&key, window_id).unwrap_or_else(|| {
            let ends = window.end(window_id);
            let known =
                KnownAccount { key, window_id, ends, counts: Counts::default(), account: None };
            let at = self.slab.insert(known);
            self.index.insert(hash(&key, window_id), at);
            at
        });
        let Some(known) = self.slab.get_mut(at) else { return false };
        known.counts = known.counts.max(counts);
        self.with_transfers += usize::from(!account.is_empty() && known.account.is_none());
        !account.is_empty() && known.account.get_or_insert_default().merge(account)
    }

    /// Keeps an account of rights that renew for one more term, into which its use is carried.
    pub(crate) fn keep_for_next_term(&mut self, key: &Key, term: Window, window_id: WindowId) {
        if let Some(known) = self.find(key, window_id).and_then(|at| self.slab.get_mut(at)) {
            known.ends = term.end(window_id.next());
        }
    }

    /// Appends the accounts of wanted callers to `out`, from slot `from` on. Stops when `out` has `full` entries or
    /// when `slots`, which is lowered by each slot read, is 0. Returns where to continue, or `None` at the end.
    pub(crate) fn collect(
        &self,
        from: u32,
        slots: &mut u32,
        wanted: impl Fn(Caller) -> bool,
        full: usize,
        out: &mut Vec<KnownAccount>,
    ) -> Option<u32> {
        let end = self.slab.slots();
        let mut at = from;
        while at < end && *slots > 0 && out.len() < full {
            *slots -= 1;
            out.extend(self.slab.get(at).filter(|known| wanted(known.key.caller)).cloned());
            at += 1;
        }
        (at < end).then_some(at)
    }

    /// Removes accounts of ended windows from the next part of the table.
    pub(crate) fn sweep(&mut self, now: ClusterTime) {
        let slots = self.slab.slots();
        for _ in 0..self.slab.sweep_length() {
            let at = self.hand % slots;
            self.hand = (at + 1) % slots;
            let is_over = self.slab.get(at).is_some_and(|known| known.ends + KEPT <= now);
            if is_over && let Some(known) = self.slab.remove(at) {
                self.with_transfers -= usize::from(known.account.is_some());
                self.index.remove(hash(&known.key, known.window_id), at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::{LimitId, RegionNumber},
        rights::RegionTotals,
    };

    #[test]
    fn an_account_grows_by_maximum_and_goes_with_its_window() {
        let window = Window::new(Micros::from_secs(60)).expect("a minute");
        let key = Key { caller: Caller([1, 2]), limit: LimitId(3) };
        let mut accounts = Accounts::new(1);
        let counts = |used, refunded| Counts { used, refunded };
        let given = RightsAccount {
            given: RegionTotals::from_iter([(RegionNumber(1), 5)]),
            ..RightsAccount::default()
        };
        assert!(accounts.merge(key, window, WindowId(7), counts(300, 0), &given));
        assert!(!accounts.merge(key, window, WindowId(7), counts(260, 40), &given));
        let known = accounts.get(&key, WindowId(7)).expect("it is known");
        assert_eq!((known.counts, known.account()), (counts(300, 40), given));
        assert!(accounts.has_room(&key, WindowId(7)) && !accounts.has_room(&key, WindowId(8)));

        let end = window.end(WindowId(7));
        (0..100).for_each(|_| accounts.sweep(end));
        assert!(accounts.get(&key, WindowId(7)).is_some(), "an answer may still come");
        (0..100).for_each(|_| accounts.sweep(end + KEPT));
        assert!(accounts.get(&key, WindowId(7)).is_none() && accounts.slab.len() == 0);
    }
}

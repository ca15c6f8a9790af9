//! A key's stored record, and its transitions on new windows, new epochs and ended holds.

use alloc::{boxed::Box, vec::Vec};
use core::mem;

use super::{
    Counts, Entries, Entry, EpochTag, Hold, HoldTerms, Holds, LAPSED_RETENTION, LimitKind,
    MAX_COUNT, OnExpiry, OpKind, Operation, OperationReply,
};
use crate::{
    algorithm::{Meter, MeterReading, MeterState, Rule},
    ids::{Key, LimitId, RegionNumber, StoreEpoch},
    time::{Micros, StoreTime, WindowId},
};

/// The time allowed for a refund to reach other regions before its window expires there.
const REPLICATION_MARGIN: Micros = Micros::from_millis(500);

/// A key's stored record: local counts for the current and previous window, plus replicated entries.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Record {
    /// The newest window with local counts; 0 if the record has only received merges.
    pub window_id: WindowId,
    /// Local counts in `window_id`.
    pub current: Counts,
    /// Local counts in the previous window.
    pub previous: Counts,
    /// The epoch that the local counts belong to.
    pub epoch: EpochTag,
    /// Units that nodes have reported as denied in `window_id`.
    pub denied: u64,
    /// Units reported as denied in the previous window.
    pub previous_denied: u64,
    /// When the [demand share](Operation::demand_cap_duration) stops applying in `window_id`; 0 until it denies a charge.
    pub shares_end: StoreTime,
    /// The entries of other regions and of earlier epochs of this one, and all transfers.
    pub entries: Entries,
    /// The caller's quota, if the limit is global; else 0.
    pub quota: u64,
    /// When the record may be dropped.
    pub expires: StoreTime,
    /// Additional state for algorithms that need more than counts.
    pub meter: Option<Box<Meter>>,
    /// Open holds, if any.
    pub holds: Option<Box<Holds>>,
}

/// A request for one [`RecordPage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PageRequest {
    /// 0 for the first page, then [`RecordPage::next`].
    pub cursor: u64,
    /// Restricts the scan to the records of one limit.
    pub limit: Option<LimitId>,
}

/// One page of a scan over the records of global limits, as used by anti-entropy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecordPage {
    /// The unexpired records. A record that exists for the whole scan is returned at least once.
    pub records: Vec<(Key, Record)>,
    /// The cursor of the next page; `None` after the last. The first page has the cursor 0.
    pub next: Option<u64>,
}

impl RecordPage {
    /// Approximate number of keys examined per page.
    pub const KEYS: u32 = 256;
}

impl Record {
    /// An empty record.
    pub const fn fresh(window_id: WindowId, expires: StoreTime, epoch: EpochTag) -> Self {
        let none = Counts { used: 0, refunded: 0 };
        Self {
            window_id,
            current: none,
            previous: none,
            epoch,
            denied: 0,
            previous_denied: 0,
            shares_end: StoreTime(0),
            entries: Entries::new(),
            quota: 0,
            expires,
            meter: None,
            holds: None,
        }
    }

    /// Returns the heap usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let meter = self.meter.as_ref();
        let holds = self.holds.as_ref();
        meter.map_or(0, |meter| size_of::<Meter>() + meter.memory_bytes())
            + holds.map_or(0, |holds| size_of::<Holds>() + holds.memory_bytes())
            + self.entries.memory_bytes()
    }

    /// Whether the record has no state worth storing.
    pub(super) fn is_empty(&self) -> bool {
        let has_level = |meter: &Meter| match meter.held {
            MeterState::Level(level) => level.units > 0,
            // A log never outlives the counts of its entries.
            MeterState::Log(_) => false,
        };
        self.current.used == 0
            && self.previous.used == 0
            && self.entries.is_empty()
            && self.holds.is_none()
            && !self.meter.as_deref().is_some_and(has_level)
    }

    /// Returns the local counts of the current and previous window as entries.
    pub fn local_entries(&self) -> [Entry; 2] {
        let local = |window_id, counts, denied| Entry {
            denied,
            ..Entry::new(RegionNumber::LOCAL, self.epoch, window_id, counts)
        };
        [
            local(self.window_id, self.current, self.denied),
            local(self.window_id.previous(), self.previous, self.previous_denied),
        ]
    }

    /// Moves local counts from an earlier epoch into ordinary entries. The store may have lost increments that other
    /// regions still have, so it must not keep counting from those values.
    pub(super) fn enter_epoch(&mut self, epoch: EpochTag) {
        if self.epoch == epoch {
            return;
        }
        self.local_entries().into_iter().for_each(|entry| self.entries.merge(entry));
        (self.current, self.previous, self.denied, self.previous_denied) = Default::default();
        self.epoch = epoch;
    }

    /// Returns the local counts in a window, or zero if the record lacks it.
    pub(super) fn counts_in(&self, window_id: WindowId) -> Counts {
        match self.window_id.0.checked_sub(window_id.0) {
            Some(0) => self.current,
            Some(1) => self.previous,
            _ => Counts::default(),
        }
    }

    /// Returns the net usage of all entries in a window.
    pub fn total(&self, window_id: WindowId) -> u64 {
        (self.counts_in(window_id).net() + self.entries.net(window_id)).min(MAX_COUNT)
    }

    /// Builds the count-based part of an operation's reply.
    pub fn reply(&self, window_id: WindowId, passes: bool) -> OperationReply {
        let is_newest = window_id == self.window_id;
        OperationReply {
            others: self.entries.net(window_id),
            epoch: self.epoch,
            previous: self.counts_in(window_id.previous()),
            denied: if is_newest { self.denied } else { 0 },
            entries: self.entries.clone(),
            ..OperationReply::new(passes, self.counts_in(window_id))
        }
    }

    /// Refunds up to `amount` of local usage, current epoch first, and returns the amount refunded. The record must
    /// have the window.
    pub(super) fn refund(&mut self, window_id: WindowId, amount: u64) -> u64 {
        let counts = self.counts_of(window_id);
        let present = amount.min(counts.net());
        counts.refunded += present;
        present + self.entries.refund_local(window_id, amount - present)
    }

    /// Advances to `window_id` if it is newer. Returns `false` if it is older than the previous window.
    pub(super) fn enter_window(&mut self, window_id: WindowId) -> bool {
        if window_id < self.window_id {
            return window_id.next() == self.window_id;
        }
        if window_id > self.window_id {
            let follows = window_id == self.window_id.next();
            let ended = mem::take(&mut self.current);
            self.previous = if follows { ended } else { Counts::default() };
            self.previous_denied = if follows { self.denied } else { 0 };
            (self.denied, self.shares_end) = (0, StoreTime(0));
            if let Some(holds) = &mut self.holds {
                holds.recovered_refunds = [0, if follows { holds.recovered_refunds[0] } else { 0 }];
            }
            self.entries.drop_before(window_id.previous());
            self.window_id = window_id;
        }
        true
    }

    pub(super) fn counts_of(&mut self, window_id: WindowId) -> &mut Counts {
        if window_id == self.window_id { &mut self.current } else { &mut self.previous }
    }

    /// Returns the meter's state at `now` under `rule`.
    pub(super) fn reading<'a>(&'a mut self, rule: &'a Rule, now: StoreTime) -> MeterReading<'a> {
        if self.meter.is_none() {
            self.meter = Meter::new(rule, now).map(Box::new);
        }
        let totals = [self.total(self.window_id), self.total(self.window_id.previous())];
        MeterReading::new(rule, now, self.meter.as_deref_mut(), totals)
    }

    /// Adjusts to a store clock that was set back. The result is written even if nothing is charged, or the meter would
    /// stall until the clock caught up.
    pub(super) fn follow_clock(&mut self, rule: Option<&Rule>, now: StoreTime) {
        if let Some(meter) = self.meter.as_mut().filter(|meter| meter.at > now)
            && let Some(rule) = rule
        {
            meter.move_to(rule, now);
        }
        if let Some(holds) = &mut self.holds {
            holds.follow_clock(now);
        }
    }

    /// Applies an operation's expiry, quota and denials, whether or not its command is admitted. The record has already
    /// entered the operation's window, unless the operation changes a hold.
    pub(super) fn update_metadata(&mut self, operation: &Operation) {
        self.expires = self.expires.max(operation.expires);
        if operation.quota > 0 {
            self.quota = operation.quota;
        }
        if operation.window_id == self.window_id {
            self.denied = self.denied.saturating_add(operation.denied).min(MAX_COUNT);
        }
    }

    /// Adds a hold on `amount`, charged in `window_id`. Returns `false` if the hold list is full.
    pub(super) fn hold(
        &mut self,
        terms: &HoldTerms,
        window_id: WindowId,
        amount: u64,
        now: StoreTime,
    ) -> bool {
        let HoldTerms { id, ttl, on_expiry } = *terms;
        let ends = now + ttl;
        let position = self.counts_in(window_id).used;
        let hold = Hold { ends, id, made: now, window_id, amount, on_expiry, position };
        let fits = self.holds.get_or_insert_default().add(hold);
        if fits {
            self.expires = self.expires.max(ends);
        }
        fits
    }

    pub(super) fn holds(&self) -> &[Hold] {
        self.holds.as_ref().map_or(&[], |holds| holds.all())
    }

    /// Returns the time until a charge's hold would fit.
    pub(super) fn hold_wait(&self, operation: &Operation, now: StoreTime) -> Micros {
        match (operation.op_kind, &self.holds) {
            (OpKind::Charge { cost, hold: Some(_) }, Some(holds)) => {
                holds.wait(now, cost, operation.max_held)
            }
            _ => Micros::ZERO,
        }
    }

    /// Returns the current usage, and the time until it reaches zero.
    pub(super) fn weigh(&mut self, limit_kind: &LimitKind, now: StoreTime) -> (u64, Micros) {
        match limit_kind {
            // The store does not know when the window ends.
            LimitKind::Count | LimitKind::Strict(_) => (self.total(self.window_id), Micros::ZERO),
            LimitKind::Concurrency => self.holds.as_ref().map_or((0, Micros::ZERO), |holds| {
                let last_ends = holds.last_ends().map_or(Micros::ZERO, |ends| ends.since(now));
                (holds.sum(), last_ends)
            }),
            LimitKind::Meter(rule) => {
                let reading = self.reading(rule, now);
                (reading.used().min(MAX_COUNT), reading.reset())
            }
        }
    }

    /// Ends expired holds. Returns whether there was any. Holds from before this epoch stay charged, since the
    /// store may have lost their settlement or confirmation.
    pub(super) fn expire_holds(
        &mut self,
        operation: &Operation,
        now: StoreTime,
        epoch: StoreEpoch,
    ) -> bool {
        let Some(holds) = self.holds.as_mut() else { return false };
        let over = holds.take_expired(now);
        let is_refunded = |hold: &Hold| {
            matches!(hold.on_expiry, OnExpiry::Refund | OnExpiry::Rollback)
                && hold.made.0 >= epoch.0
        };
        for hold in over.iter().filter(|hold| !is_refunded(hold)) {
            let is_slot = operation.limit_kind == LimitKind::Concurrency;
            if hold.held() > 0 && hold.on_expiry != OnExpiry::Rollback && !is_slot {
                holds.add(Hold {
                    ends: now + LAPSED_RETENTION,
                    on_expiry: OnExpiry::Lapsed,
                    ..*hold
                });
            }
        }
        self.drop_holds_if_empty();

        for hold in over.iter().filter(|hold| is_refunded(hold)) {
            self.refund_hold(operation, hold, hold.amount, now, epoch);
        }
        if !over.is_empty() {
            self.prune_recovered_refunds(epoch);
        }
        !over.is_empty()
    }

    /// Ends a hold, and refunds up to `unused` units. Returns whether the hold existed.
    pub(super) fn settle(
        &mut self,
        operation: &Operation,
        terms: &HoldTerms,
        unused: u64,
        now: StoreTime,
        epoch: StoreEpoch,
    ) -> bool {
        let Some(holds) = self.holds.as_mut() else { return false };
        let is_wanted = |hold: &Hold| match terms.on_expiry {
            OnExpiry::Rollback => hold.on_expiry == OnExpiry::Rollback,
            _ => operation.accepts_lapsed || !hold.has_lapsed(),
        };
        let Some(hold) = holds.take(terms.id, is_wanted) else { return false };
        self.refund_hold(operation, &hold, hold.amount.min(unused), now, epoch);
        self.drop_holds_if_empty();
        self.prune_recovered_refunds(epoch);
        true
    }

    /// Shrinks a hold to at most `unused`, and renews it under `terms`. Returns whether the hold existed.
    pub(super) fn extend(
        &mut self,
        operation: &Operation,
        terms: &HoldTerms,
        unused: u64,
        now: StoreTime,
    ) -> bool {
        let Some(holds) = self.holds.as_mut() else { return false };
        let is_wanted = |hold: &Hold| operation.accepts_lapsed || !hold.has_lapsed();
        let Some(hold) = holds.take(terms.id, is_wanted) else { return false };

        let ends = now + terms.ttl;
        let rolls_back = hold.on_expiry == OnExpiry::Rollback;
        let on_expiry = if rolls_back { hold.on_expiry } else { terms.on_expiry };
        self.expires = self.expires.max(ends);
        holds.add(Hold { ends, amount: hold.amount.min(unused), on_expiry, ..hold })
    }

    pub(super) fn drop_holds_if_empty(&mut self) {
        self.holds.take_if(|holds| holds.is_empty());
    }

    /// Remembers the local refunds that merging `entry` is about to restore, if a settlement could repeat them.
    pub(super) fn track_recovered_refunds(&mut self, entry: &Entry, epoch: StoreEpoch) {
        let Some(holds) = &self.holds else { return };
        if !entry.is_local() || entry.epoch == self.epoch {
            return;
        }

        let known = self.entries.find(entry).map_or(0, |known| known.counts.refunded);
        if entry.counts.refunded > known
            && holds.has_older_than(epoch, entry.window_id)
            && let Some(recovered) = self.recovered_refunds_mut(entry.window_id)
        {
            *recovered = recovered.saturating_add(entry.counts.refunded - known).min(MAX_COUNT);
        }
    }

    fn recovered_refunds_mut(&mut self, window_id: WindowId) -> Option<&mut u64> {
        let age = usize::try_from(self.window_id.0.checked_sub(window_id.0)?).ok()?;
        self.holds.as_mut()?.recovered_refunds.get_mut(age)
    }

    /// Uses up to `amount` of a window's recovered refunds, and returns what is left of `amount`.
    fn deduct_recovered_refunds(&mut self, window_id: WindowId, amount: u64) -> u64 {
        let Some(recovered) = self.recovered_refunds_mut(window_id) else { return amount };
        let repeated = amount.min(*recovered);
        *recovered -= repeated;
        amount - repeated
    }

    /// Drops recovered refunds that no hold can repeat, so that they do not reduce refunds after the next loss.
    fn prune_recovered_refunds(&mut self, epoch: StoreEpoch) {
        let Some(holds) = &mut self.holds else { return };
        for (age, window_id) in [self.window_id, self.window_id.previous()].into_iter().enumerate()
        {
            if holds.recovered_refunds[age] > 0 && !holds.has_older_than(epoch, window_id) {
                holds.recovered_refunds[age] = 0;
            }
        }
    }

    /// Refunds a part of a hold from its window's counts and from the meter.
    fn refund_hold(
        &mut self,
        operation: &Operation,
        hold: &Hold,
        amount: u64,
        now: StoreTime,
        epoch: StoreEpoch,
    ) {
        if amount > 0 && hold.made.0 >= epoch.0 && self.refund_if_late(operation, hold, amount, now)
        {
            return;
        }
        if hold.window_id > self.window_id || hold.window_id.next() < self.window_id {
            return;
        }
        // A rollback is a refund too: a sibling may have sent the charge to other regions already.
        let amount = if hold.made.0 >= epoch.0 {
            self.refund(hold.window_id, amount)
        } else {
            // A replica may have a hold that was settled. Its second refund must not free other usage.
            let amount = self.deduct_recovered_refunds(hold.window_id, amount);
            self.entries.refund_local(hold.window_id, amount)
        };
        if amount > 0
            && let Some(rule) = operation.limit_kind.rule()
        {
            self.reading(rule, now).refund_hold(amount, hold.made);
        }
    }

    /// Refunds a bucket's reservation if its window's counts expire too soon to carry the refund to other regions. The
    /// level outlasts those counts, so the refund goes into the current window instead. Returns whether it did.
    fn refund_if_late(
        &mut self,
        operation: &Operation,
        hold: &Hold,
        amount: u64,
        now: StoreTime,
    ) -> bool {
        let Some(rule @ Rule::Bucket(window, _)) = operation.limit_kind.rule() else {
            return false;
        };
        let window_at = |time: StoreTime| {
            let elapsed = time.since(window.starts).0 / window.length.0;
            WindowId(operation.window_id.0 + elapsed).max(self.window_id)
        };
        let arrival = now + REPLICATION_MARGIN.min(window.length);
        if hold.on_expiry == OnExpiry::Rollback || window_at(arrival) <= hold.window_id.next() {
            return false;
        }
        let window_id = window_at(now);

        let mut reading = self.reading(rule, now);
        let before = reading.used();
        reading.refund_hold(amount, hold.made);
        let freed = before - reading.used();
        self.entries.add_late_refund(window_id, freed);
        true
    }
}

//! The store's record of a key, and how it changes: with a new window, floors, and holds that end.

use alloc::boxed::Box;

use super::{Basis, COUNT_MAX, Counts, Hold, HoldTerms, Holds, OnExpiry, Operation, Work};
use crate::{
    algorithm::{Meter, MeterReading, RenewalMark, Rule},
    ids::StoreEpoch,
    rights::RightsAccount,
    time::{Micros, StoreTime, WindowId},
};

/// The store's record of a key: the counts of a window and of the one before it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Record {
    /// The newest window that was charged or raised to a floor.
    pub label: WindowId,
    /// Counts of `label`.
    pub current: Counts,
    /// Counts of the window before it.
    pub previous: Counts,
    /// May be dropped from then on.
    pub expires: StoreTime,
    /// Transfers of rights to it in `label`, if it is under rights.
    pub account: Option<Box<RightsAccount>>,
    /// Its meter, if the counts do not decide alone.
    pub meter: Option<Box<Meter>>,
    /// Its temporary charges, if there are any.
    pub holds: Option<Box<Holds>>,
}

impl Record {
    pub(super) const fn fresh(label: WindowId, expires: StoreTime) -> Self {
        let none = Counts { used: 0, refunded: 0 };
        Self {
            label,
            current: none,
            previous: none,
            expires,
            account: None,
            meter: None,
            holds: None,
        }
    }

    /// Heap bytes that it owns.
    pub(super) fn memory_bytes(&self) -> usize {
        let account = self.account.as_ref();
        let meter = self.meter.as_ref();
        let holds = self.holds.as_ref();
        account.map_or(0, |account| size_of::<RightsAccount>() + account.memory_bytes())
            + meter.map_or(0, |meter| size_of::<Meter>() + meter.memory_bytes())
            + holds.map_or(0, |holds| size_of::<Holds>() + holds.memory_bytes())
    }

    /// Makes `label` its current or previous window; `false` if it is older than both. An account ends with its window.
    pub(super) fn enter_window(&mut self, label: WindowId) -> bool {
        if label < self.label {
            return label.next() == self.label;
        }
        if label > self.label {
            let follows = label == self.label.next();
            self.previous = if follows { self.current } else { Counts::default() };
            self.current = Counts::default();
            if let Some(mark) = self.mark() {
                let account = self.account.take().filter(|_| follows).unwrap_or_default();
                self.current.used = account.carried(self.previous.net());
                // A mark before the term says that the use was carried over.
                self.set_mark(RenewalMark { in_debt: mark.in_debt, ..RenewalMark::default() });
            }
            self.account = self.mark().map(|_| Box::default());
            self.label = label;
        }
        true
    }

    pub(super) fn counts_of(&mut self, label: WindowId) -> &mut Counts {
        if label == self.label { &mut self.current } else { &mut self.previous }
    }

    /// The transfers in a window, if it is under rights.
    pub(super) fn account_of(&self, label: WindowId) -> Option<&RightsAccount> {
        self.account.as_deref().filter(|_| label == self.label)
    }

    /// Its state at `now` by a rule.
    pub(super) fn reading<'a>(&'a mut self, rule: &'a Rule, now: StoreTime) -> MeterReading<'a> {
        if self.meter.is_none() {
            self.meter = Meter::new(rule, now).map(Box::new);
        }
        let counts = [self.current, self.previous];
        MeterReading::new(rule, now, self.meter.as_deref_mut(), counts)
    }

    /// Follows the store's clock if it was set back. The step writes the result even if it charges nothing: otherwise
    /// the meter would stand still until the clock is where it was.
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

    /// Raises its counts to a command's floors. Its meter takes the added usage as of the last possible instant. Floors
    /// do not include holds that may roll back, so these are added.
    pub(super) fn apply_floor(&mut self, operation: &Operation, now: StoreTime) -> bool {
        let rule = operation.basis.rule();
        let window = rule.map(Rule::window);
        let is_newest = operation.label == self.label;
        let mut lifted = false;
        // In the window before, too, if that still counts.
        if let Some(window) = window.filter(|window| is_newest && window.before > 0) {
            let used = self.with_uncounted(window.before, operation.label.previous());
            let floor = Counts { used, refunded: 0 };
            let more = lift(&mut self.previous, floor);
            lifted |= self.note_lifted(rule, now, more, window.starts.min(now));
        }
        let floor = operation.floor;
        let used = match operation.basis {
            // This floor is from an earlier reply about this record, and includes all holds.
            Basis::Rights(_) => floor.used,
            // An old state of the record may have refunds that the floor, a net usage, has subtracted already.
            _ if operation.work == Work::Lift => {
                let refunded = self.counts_of(operation.label).refunded;
                self.with_uncounted(floor.used, operation.label).saturating_add(refunded)
            }
            _ => self.with_uncounted(floor.used, operation.label),
        };
        let more = lift(self.counts_of(operation.label), Counts { used, ..floor });
        let used_by = window.filter(|_| !is_newest).map_or(now, |window| window.ends().min(now));
        lifted | self.note_lifted(rule, now, more, used_by)
    }

    /// A floor plus the holds of its window that no floor includes.
    fn with_uncounted(&self, used: u64, label: WindowId) -> u64 {
        let held = self.holds.as_ref().map_or(0, |holds| holds.uncounted(label));
        if used == 0 { 0 } else { used.saturating_add(held).min(COUNT_MAX) }
    }

    /// Adds usage by which a floor has raised the counts to its meter. Returns whether there is any.
    fn note_lifted(
        &mut self,
        rule: Option<&Rule>,
        now: StoreTime,
        more: u64,
        used_by: StoreTime,
    ) -> bool {
        if more > 0
            && let Some(rule) = rule
        {
            self.reading(rule, now).add_floor_use(more, used_by);
        }
        more > 0
    }

    /// Adds a hold of `amount`, charged in `label`; `false` if there is no room for it.
    pub(super) fn hold(
        &mut self,
        terms: &HoldTerms,
        label: WindowId,
        amount: u64,
        now: StoreTime,
    ) -> bool {
        let HoldTerms { id, lasts, on_expiry } = *terms;
        let ends = now + lasts;
        let hold = Hold { ends, id, made: now, label, amount, on_expiry };
        let fits = self.holds.get_or_insert_default().add(hold);
        if fits {
            self.expires = self.expires.max(ends);
        }
        fits
    }

    pub(super) fn holds(&self) -> &[Hold] {
        self.holds.as_ref().map_or(&[], |holds| holds.all())
    }

    /// Time until there is room for the hold of a charge.
    pub(super) fn place_wait(&self, operation: &Operation, now: StoreTime) -> Micros {
        match (operation.work, &self.holds) {
            (Work::Charge { cost, hold: Some(_) }, Some(holds)) => {
                holds.wait(now, cost, operation.max_held)
            }
            _ => Micros::ZERO,
        }
    }

    /// What counts as used, and how long until nothing does.
    pub(super) fn weigh(&mut self, basis: &Basis, now: StoreTime) -> (u64, Micros) {
        match basis {
            // The store does not know when the window ends.
            Basis::Count | Basis::Rights(_) => (self.current.net(), Micros::ZERO),
            Basis::Places => self.holds.as_ref().map_or((0, Micros::ZERO), |holds| {
                let last_ends = holds.last_ends().map_or(Micros::ZERO, |ends| ends.since(now));
                (holds.sum(), last_ends)
            }),
            Basis::Meter(rule) => {
                let reading = self.reading(rule, now);
                (reading.used().min(COUNT_MAX), reading.reset())
            }
        }
    }

    /// Ends expired holds. Returns whether there was any. Reservations from before this epoch stay charged, since the
    /// store may have lost their settlement.
    pub(super) fn expire_holds(
        &mut self,
        rule: Option<&Rule>,
        now: StoreTime,
        epoch: StoreEpoch,
    ) -> bool {
        let Some(holds) = self.holds.as_mut() else { return false };
        let over = holds.take_expired(now);
        self.forget_no_holds();
        for hold in over.iter().filter(|hold| hold.on_expiry != OnExpiry::Charge) {
            // Under rights, the usage that sessions have reported may include the rollback already.
            let is_undone = hold.on_expiry == OnExpiry::Rollback && self.account.is_none();
            let is_known = is_undone || hold.made.0 >= epoch.0;
            if is_known {
                self.refund_hold(rule, hold, hold.amount, now);
            }
        }
        !over.is_empty()
    }

    /// Ends the hold that the terms name, and keeps `keep` of it charged. Returns whether there is one. Under rights, a
    /// hold from before this epoch stays charged in full, since the store may have lost its settlement.
    pub(super) fn settle(
        &mut self,
        rule: Option<&Rule>,
        terms: &HoldTerms,
        keep: u64,
        now: StoreTime,
        epoch: StoreEpoch,
    ) -> bool {
        let Some(holds) = self.holds.as_mut() else { return false };
        let Some(hold) = holds.take(terms.id, terms.on_expiry == OnExpiry::Rollback) else {
            return false;
        };
        self.forget_no_holds();
        if self.account.is_none() || hold.made.0 >= epoch.0 {
            self.refund_hold(rule, &hold, hold.amount.saturating_sub(keep), now);
        }
        true
    }

    /// Shrinks the hold that the terms name by `keep`, and starts its time anew. Returns whether there is one.
    pub(super) fn extend(&mut self, terms: &HoldTerms, keep: u64, now: StoreTime) -> bool {
        let Some(holds) = self.holds.as_mut() else { return false };
        let Some(hold) = holds.take(terms.id, false) else { return false };
        let ends = now + terms.lasts;
        self.expires = self.expires.max(ends);
        holds.add(Hold { ends, amount: hold.amount.saturating_sub(keep), ..hold })
    }

    pub(super) fn forget_no_holds(&mut self) {
        self.holds.take_if(|holds| holds.is_empty());
    }

    /// Refunds a part of a hold, if the record still has its window.
    fn refund_hold(&mut self, rule: Option<&Rule>, hold: &Hold, amount: u64, now: StoreTime) {
        if hold.label > self.label || hold.label.next() < self.label {
            return;
        }
        let is_under_rights = self.account.is_some();
        let counts = self.counts_of(hold.label);
        let amount = amount.min(counts.net());
        match hold.on_expiry {
            // Under rights both counts only grow, so that copies of a record are merged by maximum.
            OnExpiry::Rollback if !is_under_rights => counts.used -= amount,
            OnExpiry::Rollback | OnExpiry::Refund | OnExpiry::Charge => counts.refunded += amount,
        }
        if amount > 0
            && let Some(rule) = rule
        {
            self.reading(rule, now).refund_hold(amount, hold.made);
        }
    }
}

/// Raises counts to a floor, and returns by how much net usage grew.
fn lift(counts: &mut Counts, floor: Counts) -> u64 {
    let before = counts.net();
    *counts = counts.max(floor);
    counts.net().saturating_sub(before)
}

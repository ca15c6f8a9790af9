//! The store's part of [renewal](crate::algorithm::Renewal): it frees used rights as time passes, and carries use from
//! one term into the next.

use alloc::boxed::Box;

use super::{
    Access, COUNT_MAX, Entry, Operation, Record, RenewalRequest, RightsRequest, Work,
    step::RecordDraft,
};
use crate::{
    algorithm::{Meter, MeterState, RenewalMark, renewal::RenewingUse},
    time::{ClusterTime, StoreTime},
};

impl Record {
    /// How far its use has been renewed, if its rights renew.
    pub fn mark(&self) -> Option<RenewalMark> {
        match self.meter.as_deref()?.held {
            MeterState::Renewal(mark) => Some(mark),
            _ => None,
        }
    }

    pub(super) fn set_mark(&mut self, mark: RenewalMark) {
        // The store's own clock has no part in it.
        let meter = Meter { at: StoreTime(0), held: MeterState::Renewal(mark) };
        match &mut self.meter {
            Some(known) => **known = meter,
            None => self.meter = Some(Box::new(meter)),
        }
    }

    /// What other regions use under rights in the newest window, by their entries.
    ///
    /// The store does not know their shares. A share is at least the use, so that is the rate at which a bucket drains.
    pub(super) fn used_elsewhere(&self, request: &RightsRequest) -> u64 {
        let Some(RenewalRequest { rule, term, at, .. }) = request.renewal else {
            return self.entries.net(self.window_id);
        };
        let advance = |level: RenewingUse, to| rule.advance(level, level.used, to);
        let level_of = |entry: &Entry, start: ClusterTime| RenewingUse {
            used: entry.counts.net(),
            mark: RenewalMark::new(entry.at.max(start), entry.rest),
        };
        let (start, current) = (request.window_start, self.entries.of(self.window_id));
        // A region without a request in this term still has the use that it will carry over.
        let is_newest = |entry: &&Entry| current.clone().all(|later| later.region != entry.region);
        let carried = self.entries.of(self.window_id.previous()).filter(is_newest).map(|entry| {
            let left = advance(level_of(entry, start - term), start).used;
            rule.carried((left + entry.given).saturating_sub(entry.received), start)
        });
        let levels = current.clone().map(|entry| level_of(entry, start)).chain(carried);
        levels.map(|level| advance(level, at).used).sum()
    }

    /// The mark of a record whose use may have happened as late as `at`: after a loss, the true times are unknown.
    fn restarted_mark(&self, at: ClusterTime, in_debt: bool) -> RenewalMark {
        let mark = self.mark().unwrap_or_default();
        RenewalMark { at: mark.at.max(at), rest: 0, in_debt: mark.in_debt || in_debt }
    }

    /// The units that are renewed until `to`, and the use then. The record's term has begun at `start`.
    fn renewed(
        &self,
        request: &RightsRequest,
        renewal: &RenewalRequest,
        start: ClusterTime,
        to: ClusterTime,
    ) -> (u64, RenewingUse) {
        let mark = self.mark().unwrap_or(RenewalMark::new(to, 0));
        // A charge that is renewed and then rolled back would be freed twice.
        let pending = self.holds.as_ref().map_or(0, |holds| holds.undecided(self.window_id));
        let used = self.current.net().saturating_sub(pending);
        let is_carried = mark.at < start;
        let from =
            if is_carried { renewal.rule.carried(used, start) } else { RenewingUse { used, mark } };
        let held = self.account.as_deref().map_or(request.base, |account| request.most(account));
        // Without a debt, use beyond the share is from before the limit was lowered. At the share's rate, it could take
        // days to drain.
        let share =
            if mark.in_debt { held } else { held.max(used.saturating_sub(request.allowance)) };
        let mut after = renewal.rule.advance(from, share, to);
        after.mark.in_debt = mark.in_debt && after.used > held;
        (used - after.used, after)
    }
}

impl RecordDraft {
    /// Brings rights that renew up to the time of an operation. This comes before its transfers are merged: they renew
    /// nothing in the time before they came.
    pub(super) fn bring_up(
        &mut self,
        operation: &Operation,
        request: &RightsRequest,
        access: Access,
    ) {
        let Some(renewal) = request.renewal else { return };
        let heals = operation.work == Work::Lift;
        if operation.window_id != self.lifted.window_id {
            if heals {
                // The record may have begun its term without the use that is carried over.
                let carried = request.account.carried(operation.floor.net());
                self.restart_renewal(carried, request.window_start + renewal.term, renewal.in_debt);
            }
        } else if heals || self.lifted.mark().is_none() {
            self.restart_renewal(0, renewal.at, renewal.in_debt);
        } else if access == Access::Open {
            self.renew(request, request.window_start, renewal.at);
        }
    }

    /// Renews used rights until `to`, in a term that has begun at `start`. Like a floor, this holds whether the command
    /// is admitted or not.
    pub(super) fn renew(&mut self, request: &RightsRequest, start: ClusterTime, to: ClusterTime) {
        let Some(renewal) = &request.renewal else { return };
        let (units, after) = self.lifted.renewed(request, renewal, start, to);
        for record in [&mut self.lifted, &mut self.charged] {
            record.current.refunded += units.min(record.current.net());
            record.set_mark(after.mark);
            // A settlement must not free units again that time has freed.
            if let Some(holds) = &mut record.holds {
                holds.shrink(record.window_id, renewal.rule.refundable(after));
            }
        }
    }

    /// Notes that a report has used more than the region's share, if its rights renew.
    pub(super) fn note_debt(&mut self) {
        let Some(mark) = self.charged.mark() else { return };
        for record in [&mut self.lifted, &mut self.charged] {
            record.set_mark(RenewalMark { in_debt: true, ..mark });
        }
    }

    /// Refunds up to `amount` of the rights that are used. [`COUNT_MAX`] resets the caller.
    pub(super) fn refund_rights(&mut self, request: &RightsRequest, amount: u64) {
        let used = self.charged.current.net();
        let most = match request.renewal.zip(self.charged.mark()) {
            Some((_, mark)) if amount == COUNT_MAX => {
                // Without a rest, all use counts as recent: that is safe even if the command is refused.
                for record in [&mut self.lifted, &mut self.charged] {
                    record.set_mark(RenewalMark { rest: 0, ..mark });
                }
                used
            }
            Some((renewal, mark)) => renewal.rule.refundable(RenewingUse { used, mark }),
            None => used,
        };
        self.charged.current.refunded += amount.min(most);
    }

    /// Raises the use of rights that renew to `used`, and takes all of it as used at `at`.
    fn restart_renewal(&mut self, used: u64, at: ClusterTime, in_debt: bool) {
        let mark = self.lifted.restarted_mark(at, in_debt);
        for record in [&mut self.lifted, &mut self.charged] {
            record.current.used = record.current.used.max(used);
            record.account.get_or_insert_default();
            record.set_mark(mark);
        }
    }
}

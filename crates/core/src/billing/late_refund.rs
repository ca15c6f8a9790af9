//! A refund of units that were admitted before a change to more lenient terms.
//!
//! Refunds come off the latest units, so it would leave the overage of the request that it refunds.

use core::mem;

use super::{Readings, Stream, Terms, readings::Run};
use crate::{check::LimitVerdict, ids::RegionNumber};

impl Readings {
    /// Moves refunds back to the latest run with the terms that `refund` was charged under: those since that run ended,
    /// up to `max_units`. Returns whether anything has changed.
    pub fn backdate(
        &mut self,
        refund: &LimitVerdict,
        region: RegionNumber,
        max_units: u64,
    ) -> bool {
        let (Some(position), Some(included)) = (refund.position, Terms::of(refund, "").included)
        else {
            return false;
        };
        let Some(runs) = self.runs.get_mut(&Stream::of(refund, region, position)) else {
            return false;
        };

        let included_in = |run: &Run| Some(run.mark.terms.as_ref()?.included);
        let own = runs.iter().rposition(|run| included_in(run) == Some(Some(included)));
        let Some(later) = own.map(|at| &mut runs[at + 1..]) else { return false };
        // Otherwise the refund already comes off usage that costs at least as much.
        if !later.iter().filter_map(included_in).any(|own| own.is_none_or(|own| own > included)) {
            return false;
        }

        let mut has_changed = false;
        for run in later {
            let bound = run.from.refunded.saturating_add(max_units).min(run.from.used);
            let refunded =
                position.counts.refunded.clamp(run.from.refunded, bound.max(run.from.refunded));
            has_changed |= mem::replace(&mut run.from.refunded, refunded) != refunded;
        }
        has_changed
    }
}

//! A refund of units that were admitted before a change to more lenient terms.
//!
//! Refunds come off the latest units, so it would leave the overage of the request that it refunds.

use super::{Readings, Stream, Terms};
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

        let is_more_lenient = |terms: &Terms| terms.included.is_none_or(|own| own > included);
        let own = runs.iter().rposition(|run| {
            run.mark.terms.as_ref().is_some_and(|terms| terms.included == Some(included))
        });
        let mut has_changed = false;
        for run in runs.iter_mut().skip(own.map_or(usize::MAX, |at| at + 1)) {
            let bound = run.from.refunded.saturating_add(max_units).min(run.from.used);
            let refunded = position.counts.refunded.min(bound);
            if run.mark.terms.as_ref().is_some_and(is_more_lenient) && refunded > run.from.refunded
            {
                (run.from.refunded, has_changed) = (refunded, true);
            }
        }
        has_changed
    }
}

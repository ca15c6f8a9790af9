//! How regions divide the capacity of a limit whose rights renew. Any amounts are safe, since a store gives only what
//! is free. These are chosen so that few requests are refused without need.
//!
//! Free units belong where the demand is, in proportion to it. A unit takes its part of the rate along, so the rate
//! follows the demand too. Units do not renew while they travel, so a region requests them only when it runs short.

use alloc::vec::Vec;

use crate::{algorithm::Renewal, ids::RegionNumber, time::Micros};

/// A region looks this far ahead, in seconds: about two round trips.
const HORIZON: f64 = 0.5;
/// A region runs short if less than this part of its share will be free.
const LOW: f64 = 0.25;
/// It requests nothing while it has this much of its due part of all free units.
const DEAD_BAND: f64 = 0.75;
/// A region requests up to this multiple of its share, or of what its demand needs.
const GROWTH: f64 = 1.5;
/// A measured demand may be too low by this factor.
const NOISE: f64 = 1.13;
/// A transfer is costly if its way takes this part of a bucket's period.
const COSTLY: f64 = 0.1;
/// A region with demand is owed the share that it needs, up to this part of its base or one request.
const OWED: f64 = 0.25;
/// The part of its share that a busy region frees at a time for one that has less than it is owed.
const FREED: f64 = 0.05;

/// What a node knows of a region's share, and of its demand.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct ShareStock {
    pub(crate) region: RegionNumber,
    /// Its part of the capacity by weight.
    pub(crate) base: f64,
    /// Its share.
    pub(crate) held: f64,
    /// Units of the share that are free, by now.
    pub(crate) left: f64,
    /// The share that would sustain its demand.
    pub(crate) need: f64,
    /// Whether it had requests in the last seconds.
    pub(crate) is_active: bool,
    /// How long a message takes to or from there; zero for the own region.
    pub(crate) delay: Micros,
}

impl ShareStock {
    /// Whether it will have few free units soon. A whole share renews within `period`, and requests cost `unit`.
    pub(crate) fn runs_short(&self, period: Micros, unit: u64) -> bool {
        let shortfall = (self.need - self.held).max(0.0) * HORIZON * 1e6 / period.0 as f64;
        self.left - shortfall < (LOW * self.held).max((unit as f64).min(self.base)).max(1.0)
    }

    /// The cost `unit` of a request, if its base has room for one; otherwise 0.
    fn one_request(&self, unit: u64) -> f64 {
        if unit as f64 <= self.base { unit as f64 } else { 0.0 }
    }

    /// The share that it is owed, if requests cost `unit`. One below that cost would never admit anything.
    fn owed(&self, unit: u64) -> f64 {
        let most = (OWED * self.base).max(self.one_request(unit));
        if self.is_active { libm::ceil(self.need.min(most)) } else { 0.0 }
    }

    /// Whether its share is below what it is owed: by more than half, or so far that one request does not fit.
    fn starves(&self, unit: u64) -> bool {
        let owed = self.owed(unit);
        2.0 * self.held < owed || self.held < owed.min(self.one_request(unit))
    }
}

/// The stocks of the own region and of those that it can reach.
#[derive(Debug)]
pub(crate) struct ShareBalance {
    pub(crate) own: ShareStock,
    pub(crate) others: Vec<ShareStock>,
    /// The cost of a recent large request, 1 or more.
    pub(crate) unit: u64,
    pub(crate) rule: Renewal,
}

impl ShareBalance {
    fn sum(&self, of: impl Fn(&ShareStock) -> f64) -> f64 {
        self.others.iter().chain([&self.own]).map(of).sum()
    }

    /// A region's due part of all free units.
    fn due(&self, stock: &ShareStock) -> f64 {
        self.sum(|stock| stock.left) * stock.need / self.sum(|stock| stock.need).max(1.0)
    }

    /// Whether a request needs so much of a region's share that free units must be gathered for it.
    fn is_large(&self, stock: &ShareStock) -> bool {
        self.unit > 1 && 2.0 * self.unit as f64 > stock.held
    }

    /// Units that `giver` can spare for `requester`, which has refused a request or will run short.
    pub(crate) fn spare(
        &self,
        giver: &ShareStock,
        requester: &ShareStock,
        is_refused: bool,
    ) -> f64 {
        if !giver.is_active {
            return libm::floor(giver.left);
        }
        let beyond_owed = giver.left.min(giver.held - giver.owed(self.unit));
        let spare = if !is_refused {
            // It keeps enough for one request, until another region has refused one.
            giver.left - self.due(giver).max((self.unit as f64).min(giver.base))
        } else if self.is_large(requester) {
            return libm::floor(giver.left);
        } else if requester.starves(self.unit) {
            beyond_owed
        } else {
            libm::round(giver.left - self.due(giver))
        };
        let spare = if requester.starves(self.unit) {
            spare
        } else {
            spare.min(giver.held - self.sustaining(giver, requester))
        };
        libm::floor(spare.min(beyond_owed)).max(0.0)
    }

    /// The share that `giver` keeps for its own rate. If the way to `requester` takes much of a bucket's period, a transfer
    /// loses more than a chance surplus is worth.
    fn sustaining(&self, giver: &ShareStock, requester: &ShareStock) -> f64 {
        let Renewal::Bucket(period) = self.rule else { return 0.0 };
        let lost = (giver.delay + requester.delay).0 as f64 / period.0 as f64;
        let load = self.sum(|stock| stock.need) / self.sum(|stock| stock.held).max(1.0);
        NOISE * giver.need / load.max(1.0) * (lost / COSTLY).min(1.0)
    }

    /// Units that the own region requests from each other one, never zero. `refused` is the cost of a request that it
    /// has refused for lack of them, or 0.
    pub(crate) fn requests(&self, refused: u64) -> Vec<(RegionNumber, u64)> {
        let own = &self.own;
        let one_request = (self.unit as f64).min(own.base);
        let (due, missing) = (self.due(own).max(one_request), refused as f64 - own.left);
        if refused == 0 && own.left >= (DEAD_BAND * due).max(one_request) {
            return Vec::new();
        }
        let useful = (GROWTH * own.need.max(own.held) - own.held).max(self.unit as f64);
        // Others give all that they have for a large request, so it takes no more than it lacks.
        let ahead =
            if refused > 0 && self.is_large(own) { 0.0 } else { (due - own.left).min(useful) };
        let want = libm::ceil(ahead.max(missing));
        let spares: Vec<f64> =
            self.others.iter().map(|other| self.spare(other, own, refused > 0)).collect();
        let all: f64 = spares.iter().sum();
        if all < missing.max(1.0) {
            return self.request_owed().into_iter().collect();
        }
        let mut rest = want;
        let part = |(other, spare): (&ShareStock, f64)| {
            let amount = libm::ceil(want * spare / all).min(spare).min(rest);
            rest -= amount;
            (amount >= 1.0).then_some((other.region, amount as u64))
        };
        self.others.iter().zip(spares).filter_map(part).collect()
    }

    /// The request of a starving region to the largest holder, who [keeps](Self::kept) units free for it.
    fn request_owed(&self) -> Option<(RegionNumber, u64)> {
        let beyond_base = |stock: &&ShareStock| (stock.held - stock.base) as u64;
        let largest = self.others.iter().max_by_key(beyond_base)?;
        let amount = ((self.own.owed(self.unit) - self.own.held) as u64).min(beyond_base(&largest));
        (self.own.starves(self.unit) && amount > 0).then_some((largest.region, amount))
    }

    /// Units that the own region leaves unused for starving regions. Otherwise a region under overload would never
    /// have a free unit to give back.
    pub(crate) fn kept(&self) -> u64 {
        let starving = self.others.iter().filter(|other| other.starves(self.unit));
        let owed: f64 = starving.map(|other| other.owed(self.unit) - other.held).sum();
        let own = &self.own;
        owed.min(libm::ceil(FREED * own.held)).min(own.held - own.base) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_kept_for_a_region_whose_share_is_below_one_request() {
        let stock = |region, held| ShareStock {
            region: RegionNumber(region),
            base: 3.0,
            held,
            left: 0.0,
            need: 20.0,
            is_active: true,
            delay: Micros::ZERO,
        };
        let kept = |unit| {
            let (own, others) = (stock(1, 5.0), alloc::vec![stock(2, 1.0)]);
            ShareBalance { own, others, unit, rule: Renewal::Bucket(Micros::from_secs(1)) }.kept()
        };
        assert_eq!([1, 2, 4].map(kept), [0, 1, 0], "not even its base has room for a cost of 4");
    }
}

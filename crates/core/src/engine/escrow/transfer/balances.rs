//! Sizes transfers between regions. Any amount is safe, since a store only gives what it holds; these are chosen to
//! minimize wrongful denials.
//!
//! Only client requests trigger transfers. A region asks for units when it has denied a request for lack of them, or
//! would run out before more could arrive. It asks for enough that all regions run out at the same time.

use alloc::vec::Vec;

use crate::{ids::RegionNumber, time::Micros};

/// A region requests more units when it would run out within this time.
const LOW: Micros = Micros::from_millis(300);
/// A region reserves units for one large request if it expects at least this many in the rest of the window.
const MIN_EXPECTED: f64 = 0.1;
/// When the requester is denying checks, a giver keeps only enough for this many one-way delays.
const KEPT_DELAYS: u64 = 4;

/// A region's estimated balance and demand for one key.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Balance {
    /// The region.
    pub(crate) region: RegionNumber,
    /// Estimated unspent units.
    pub(crate) unspent: f64,
    /// Demand in units per second.
    pub(crate) rate: f64,
    /// One-way delay to the region, or zero for the local region.
    pub(crate) delay: Micros,
}

/// The demand that a region requests units for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Need {
    /// The cost of the request that was denied for lack of units, or 0 if none was.
    pub(crate) denied: u64,
    /// The cost of a recent large request, 1 or more.
    pub(crate) unit: u64,
    /// The region's base share of the quota.
    pub(crate) base: u64,
    /// The time until the window ends.
    pub(crate) time_left: Micros,
}

pub(super) fn seconds(span: Micros) -> f64 {
    span.0 as f64 / 1e6
}

/// Seconds until all regions' units run out, capped at the end of the window.
fn runway(balances: impl Iterator<Item = Balance>, time_left: Micros) -> f64 {
    let (unspent, rate) = balances.fold((0.0, 0.0), |(unspent, rate), balance| {
        (unspent + balance.unspent, rate + balance.rate)
    });
    let ttl = if rate > 0.0 { unspent / rate } else { f64::INFINITY };
    ttl.min(seconds(time_left))
}

/// Units that a region can spare for one that is denying requests or running low.
fn free(balance: Balance, runway: f64, for_denied: bool, unit: u64) -> f64 {
    if for_denied {
        // A large request may need all that is left, a little from each region.
        let kept =
            if unit > 1 { 0.0 } else { runway.min(seconds(balance.delay.times(KEPT_DELAYS))) };
        // Always give at least half, since another limit may deny the requests that the units are kept for.
        return libm::floor(balance.unspent - balance.rate * kept)
            .max(libm::ceil(balance.unspent / 2.0));
    }
    libm::floor(balance.unspent - balance.rate * runway).max(0.0)
}

impl Need {
    /// Units that a region keeps for one large request, if one is expected.
    fn kept(&self, rate: f64) -> f64 {
        let unit = self.unit as f64;
        let is_expected = rate * seconds(self.time_left) >= unit * MIN_EXPECTED;
        if self.unit > 1 && self.unit <= self.base && is_expected { unit } else { 0.0 }
    }
}

/// Whether a region should request more units, because it denied a request or is about to run out.
pub(crate) fn is_low(local: Balance, need: &Need) -> bool {
    let soon = local.rate * seconds(need.time_left.min(LOW));
    need.denied as f64 > local.unspent || local.unspent < soon.max(need.kept(local.rate))
}

/// Returns the non-zero amounts that `local` should request from `others`, which must all be reachable.
pub(crate) fn units_to_request(
    local: Balance,
    others: &[Balance],
    need: &Need,
) -> Vec<(RegionNumber, u64)> {
    if !is_low(local, need) {
        return Vec::new();
    }

    // The minimum serves the denied request, or else the next large one.
    let is_short = need.denied as f64 > local.unspent;
    let minimum = if is_short { need.denied as f64 } else { need.kept(local.rate) } - local.unspent;

    // The ideal lasts as long as the other regions' units, so that all run out together.
    let runway = runway(others.iter().copied().chain([local]), need.time_left);
    let (for_runway, unit) = (local.rate * runway, need.unit as f64);
    let ideal = match need.unit {
        // One large denial says nothing about the rate, and a surplus would be missed elsewhere.
        _ if is_short && need.denied > 1 => minimum,
        1 => (for_runway - local.unspent).max(minimum),
        // A part of a large request serves nobody, so round down to whole ones.
        _ => (libm::floor(for_runway / unit) * unit - local.unspent).max(minimum),
    };

    // Units from a region that is too far away would arrive after the window has ended.
    let mut givers: Vec<(f64, RegionNumber)> = others
        .iter()
        .filter(|other| other.delay.times(2) < need.time_left)
        .map(|other| (free(*other, runway, is_short, need.unit), other.region))
        .filter(|(free, _)| *free >= 1.0)
        .collect();
    givers.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    let available: f64 = givers.iter().map(|(free, _)| free).sum();

    // Small requests can use whatever arrives. A transfer that cannot cover a large one is useless.
    let is_large = need.unit > 1;
    let wanted = if is_large && ideal > available { minimum } else { ideal };
    if wanted <= 0.0 || (is_large && wanted > available) {
        return Vec::new();
    }
    divide(libm::ceil(wanted), &givers, is_large)
}

/// Divides `total` among the givers, which are sorted by the units that they can spare, most first.
fn divide(total: f64, givers: &[(f64, RegionNumber)], is_large: bool) -> Vec<(RegionNumber, u64)> {
    let available: f64 = givers.iter().map(|(free, _)| free).sum();
    let mut missing = total;
    let mut amounts = Vec::new();
    for &(free, region) in givers {
        // A large request waits for all its parts, so it takes from as few as possible. Small ones take in proportion.
        let part =
            if is_large { missing } else { libm::ceil(total * free / available).min(missing) };
        let amount = free.min(part);
        if amount >= 1.0 {
            amounts.push((region, amount as u64));
            missing -= amount;
        }
    }
    amounts
}

/// Units to request from each of the `others` to cover a debt, never zero.
pub(crate) fn units_for_debt(debt: u64, others: &[Balance]) -> Vec<(RegionNumber, u64)> {
    let debt = debt as f64;
    let available: f64 = others.iter().map(|other| other.unspent).sum();
    // With an equal share of the surplus, the next report does not put the region back in debt.
    let wanted = debt + (available - debt) / (1 + others.len()) as f64;

    let amount =
        |other: &Balance| libm::ceil(wanted * other.unspent / available).min(other.unspent) as u64;
    let givers = others.iter().filter(|other| other.unspent > 0.0);
    givers.map(|other| (other.region, amount(other))).collect()
}

/// Returns how many of the requested `amount` units `local` should give. `is_denied` is set if the requester has denied
/// a check for lack of them. `unit` is as in [`Need`].
pub(crate) fn units_to_transfer(
    local: Balance,
    others: &[Balance],
    time_left: Micros,
    amount: u64,
    unit: u64,
    is_denied: bool,
) -> u64 {
    let runway = runway(others.iter().copied().chain([local]), time_left);
    let free = free(local, runway, is_denied, unit) as u64;
    // A part of a large request would leave both regions unable to serve one.
    if unit > 1 && free < amount { 0 } else { free.min(amount) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: RegionNumber = RegionNumber(1);
    const B: RegionNumber = RegionNumber(2);
    const C: RegionNumber = RegionNumber(3);

    fn balance(region: RegionNumber, unspent: f64, rate: f64) -> Balance {
        Balance { region, unspent, rate, delay: Micros::from_millis(40) }
    }

    fn need(denied: u64, unit: u64) -> Need {
        Need { denied, unit, base: 300, time_left: Micros::from_secs(60) }
    }

    #[test]
    fn requests_nothing_while_enough_is_left() {
        let others = [balance(B, 300.0, 0.0), balance(C, 300.0, 0.0)];
        assert!(units_to_request(balance(A, 300.0, 5.0), &others, &need(0, 1)).is_empty());
        assert!(
            units_to_request(balance(A, 0.0, 0.0), &others, &need(0, 1)).is_empty(),
            "no demand"
        );
    }

    #[test]
    fn denial_requests_shortfall_from_richest_region() {
        let others = [balance(B, 100.0, 0.0), balance(C, 300.0, 0.0)];
        assert_eq!(units_to_request(balance(A, 50.0, 0.0), &others, &need(200, 200)), [(C, 150)]);
        assert_eq!(
            units_to_request(balance(A, 50.0, 0.0), &others, &need(400, 400)),
            [(C, 300), (B, 50)]
        );
        assert!(
            units_to_request(balance(A, 50.0, 0.0), &others, &need(451, 451)).is_empty(),
            "all is too little"
        );
    }

    #[test]
    fn prefetches_proportionally_for_small_requests() {
        let others = [balance(B, 100.0, 0.0), balance(C, 300.0, 0.0)];
        // At this rate all 400 units are spent within 4 s.
        let amounts = units_to_request(balance(A, 0.0, 100.0), &others, &need(1, 1));
        assert_eq!(amounts, [(C, 300), (B, 100)]);
        // Each region keeps enough for the common runway: 500 units at 100 per second.
        let busy = [balance(B, 200.0, 50.0), balance(C, 300.0, 0.0)];
        assert_eq!(units_to_request(balance(A, 0.0, 50.0), &busy, &need(0, 1)), [(C, 250)]);
    }

    #[test]
    fn region_gives_only_its_surplus() {
        let others = [balance(B, 0.0, 100.0)];
        let time = Micros::from_secs(60);
        assert_eq!(units_to_transfer(balance(A, 300.0, 0.0), &others, time, 200, 1, false), 200);
        // 300 units last 1.5 s at the demand of both regions.
        assert_eq!(units_to_transfer(balance(A, 300.0, 100.0), &others, time, 200, 1, false), 150);
        assert_eq!(
            units_to_transfer(balance(A, 300.0, 100.0), &others, time, 200, 200, false),
            0,
            "all or nothing"
        );
        assert_eq!(units_to_transfer(balance(A, 300.0, 100.0), &others, time, 200, 200, true), 200);
    }
}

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
pub(crate) struct Stock {
    /// The region.
    pub(crate) region: RegionNumber,
    /// Estimated unspent units.
    pub(crate) left: f64,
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
fn runway(stocks: impl Iterator<Item = Stock>, time_left: Micros) -> f64 {
    let (left, rate) =
        stocks.fold((0.0, 0.0), |(left, rate), stock| (left + stock.left, rate + stock.rate));
    let ttl = if rate > 0.0 { left / rate } else { f64::INFINITY };
    ttl.min(seconds(time_left))
}

/// Units that a region can spare for one that is denying requests or running low.
fn free(stock: Stock, runway: f64, for_denied: bool, unit: u64) -> f64 {
    if for_denied {
        // A large request may need all that is left, a little from each region.
        let kept = if unit > 1 { 0.0 } else { runway.min(seconds(stock.delay.times(KEPT_DELAYS))) };
        // Always give at least half, since another limit may deny the requests that the units are kept for.
        return libm::floor(stock.left - stock.rate * kept).max(libm::ceil(stock.left / 2.0));
    }
    libm::floor(stock.left - stock.rate * runway).max(0.0)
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
pub(crate) fn is_low(local: Stock, need: &Need) -> bool {
    let soon = local.rate * seconds(need.time_left.min(LOW));
    need.denied as f64 > local.left || local.left < soon.max(need.kept(local.rate))
}

/// Returns the non-zero amounts that `local` should request from `others`, which must all be reachable.
pub(crate) fn units_to_request(
    local: Stock,
    others: &[Stock],
    need: &Need,
) -> Vec<(RegionNumber, u64)> {
    if !is_low(local, need) {
        return Vec::new();
    }
    let is_short = need.denied as f64 > local.left;
    let unit = need.unit as f64;
    let runway = runway(others.iter().copied().chain([local]), need.time_left);
    let least = if is_short { need.denied as f64 } else { need.kept(local.rate) } - local.left;
    let lasting = local.rate * runway;
    let want = match need.unit {
        _ if is_short && need.denied > 1 => least,
        1 => (lasting - local.left).max(least),
        _ => (libm::floor(lasting / unit) * unit - local.left).max(least),
    };
    let mut givers: Vec<(f64, RegionNumber)> = others
        .iter()
        .filter(|other| other.delay.times(2) < need.time_left)
        .map(|other| (free(*other, runway, is_short, need.unit), other.region))
        .filter(|(free, _)| *free >= 1.0)
        .collect();
    givers.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    let all: f64 = givers.iter().map(|(free, _)| free).sum();
    // A transfer that cannot cover a large request is useless.
    let is_enough = need.unit == 1 || want <= all;
    let want = if is_enough { want } else { least };
    if want <= 0.0 || (need.unit > 1 && want > all) {
        return Vec::new();
    }
    let total = libm::ceil(want);
    let mut rest = total;
    let mut amounts = Vec::new();
    for (free, region) in givers {
        // Small requests take from each in proportion, large ones from as few as possible.
        let part = if need.unit > 1 { rest } else { libm::ceil(total * free / all).min(rest) };
        let amount = free.min(part);
        if amount >= 1.0 {
            amounts.push((region, amount as u64));
            rest -= amount;
        }
    }
    amounts
}

/// Units to request from each of the `others` to cover a debt, never zero.
pub(crate) fn units_for_debt(debt: u64, others: &[Stock]) -> Vec<(RegionNumber, u64)> {
    let debt = debt as f64;
    let available: f64 = others.iter().map(|other| other.left).sum();
    // With an equal share of the surplus, the next report does not put the region back in debt.
    let wanted = debt + (available - debt) / (1 + others.len()) as f64;

    let amount = |other: &Stock| libm::ceil(wanted * other.left / available).min(other.left) as u64;
    let givers = others.iter().filter(|other| other.left > 0.0);
    givers.map(|other| (other.region, amount(other))).collect()
}

/// Returns how many of the requested `amount` units `local` should give. `is_denied` is set if the requester has denied
/// a check for lack of them. `unit` is as in [`Need`].
pub(crate) fn units_to_transfer(
    local: Stock,
    others: &[Stock],
    time_left: Micros,
    amount: u64,
    unit: u64,
    is_denied: bool,
) -> u64 {
    let runway = runway(others.iter().copied().chain([local]), time_left);
    let free = free(local, runway, is_denied, unit) as u64;
    if unit > 1 && free < amount { 0 } else { free.min(amount) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: RegionNumber = RegionNumber(1);
    const B: RegionNumber = RegionNumber(2);
    const C: RegionNumber = RegionNumber(3);

    fn stock(region: RegionNumber, left: f64, rate: f64) -> Stock {
        Stock { region, left, rate, delay: Micros::from_millis(40) }
    }

    fn need(denied: u64, unit: u64) -> Need {
        Need { denied, unit, base: 300, time_left: Micros::from_secs(60) }
    }

    #[test]
    fn requests_nothing_while_enough_is_left() {
        let others = [stock(B, 300.0, 0.0), stock(C, 300.0, 0.0)];
        assert!(units_to_request(stock(A, 300.0, 5.0), &others, &need(0, 1)).is_empty());
        assert!(units_to_request(stock(A, 0.0, 0.0), &others, &need(0, 1)).is_empty(), "no demand");
    }

    #[test]
    fn denial_requests_shortfall_from_richest_region() {
        let others = [stock(B, 100.0, 0.0), stock(C, 300.0, 0.0)];
        assert_eq!(units_to_request(stock(A, 50.0, 0.0), &others, &need(200, 200)), [(C, 150)]);
        assert_eq!(
            units_to_request(stock(A, 50.0, 0.0), &others, &need(400, 400)),
            [(C, 300), (B, 50)]
        );
        assert!(
            units_to_request(stock(A, 50.0, 0.0), &others, &need(451, 451)).is_empty(),
            "all is too little"
        );
    }

    #[test]
    fn prefetches_proportionally_for_small_requests() {
        let others = [stock(B, 100.0, 0.0), stock(C, 300.0, 0.0)];
        // At this rate all 400 units are spent within 4 s.
        let amounts = units_to_request(stock(A, 0.0, 100.0), &others, &need(1, 1));
        assert_eq!(amounts, [(C, 300), (B, 100)]);
        // Each region keeps enough for the common runway: 500 units at 100 per second.
        let busy = [stock(B, 200.0, 50.0), stock(C, 300.0, 0.0)];
        assert_eq!(units_to_request(stock(A, 0.0, 50.0), &busy, &need(0, 1)), [(C, 250)]);
    }

    #[test]
    fn region_gives_only_its_surplus() {
        let others = [stock(B, 0.0, 100.0)];
        let time = Micros::from_secs(60);
        assert_eq!(units_to_transfer(stock(A, 300.0, 0.0), &others, time, 200, 1, false), 200);
        // 300 units last 1.5 s at the demand of both regions.
        assert_eq!(units_to_transfer(stock(A, 300.0, 100.0), &others, time, 200, 1, false), 150);
        assert_eq!(
            units_to_transfer(stock(A, 300.0, 100.0), &others, time, 200, 200, false),
            0,
            "all or nothing"
        );
        assert_eq!(units_to_transfer(stock(A, 300.0, 100.0), &others, time, 200, 200, true), 200);
    }
}

//! A caller's recent demand at one client.

use core::time::Duration;

/// Demand in the current and previous period. A period is one lease duration.
#[derive(Debug, Default)]
pub(crate) struct RecentDemand {
    began: Duration,
    current: PeriodDemand,
    previous: PeriodDemand,
}

#[derive(Debug, Default, Clone, Copy)]
struct PeriodDemand {
    requests: u64,
    units: u64,
}

impl RecentDemand {
    pub(crate) fn add(&mut self, now: Duration, period: Duration, cost: u64) {
        let age = now.saturating_sub(self.began);
        if age >= period {
            let previous = if age < period * 2 { self.current } else { PeriodDemand::default() };
            *self = Self { began: now, current: PeriodDemand::default(), previous };
        }
        self.current.requests += 1;
        self.current.units = self.current.units.saturating_add(cost);
    }

    /// Returns the units expected within `horizon`, which must be at most one period.
    ///
    /// The current period is treated as complete, so leases for a sudden burst start small and grow (slow start).
    pub(crate) fn expected(&self, horizon: Duration, period: Duration) -> u64 {
        let units = u128::from(self.busier().units);
        (units * horizon.as_micros() / period.as_micros().max(1)) as u64
    }

    /// The mean cost of a request, at least 1.
    pub(crate) fn mean_cost(&self) -> u64 {
        let PeriodDemand { requests, units } = self.busier();
        (units / requests.max(1)).max(1)
    }

    fn busier(&self) -> PeriodDemand {
        if self.current.units > self.previous.units { self.current } else { self.previous }
    }
}

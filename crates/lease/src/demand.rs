//! A caller's recent demand at one client.

use core::time::Duration;

/// The requests of the current period, and of the one before. A period is as long as a lease.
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

    /// The units that are expected within `horizon`, which is at most a period.
    ///
    /// The current period counts as if it were over. So the leases of a sudden burst begin small, and grow (slow start).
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

//! Traffic generation: the time, region, caller and cost of every request.
//!
//! A load is either a Poisson process, whose rate may vary by region and over time, or a recording. Each load has its
//! own random stream per region, so neither appending a load nor the limiter's decisions affect existing traffic.

use tidegate_core::time::Micros;

pub use access_log::AccessLog;
pub use cost::{Cost, MAX_COST};
pub(crate) use limits::{SECRET, applicable_limits};
pub(crate) use load::borrowed;
pub use load::{
    LeasingClients, LoadCallers, LoadCosts, RandomTraffic, RequestSource, ScenarioLoad,
    StreamSettings,
};
pub use recording::{MAX_BYTES, RecordedRequest, Recording, RecordingError};
pub use shape::TrafficShape;

use crate::{queue::SimTime, rng::RandomStream};
use bursts::Burstiness;
use recording::Replay;

pub(crate) mod access_log;
mod bursts;
mod cost;
mod limits;
mod load;
mod recording;
mod shape;

/// A request that arrives at a region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    /// The region's index.
    pub region: usize,
    /// The caller's subject index.
    pub subject: usize,
    /// The request's cost.
    pub cost: u64,
}

/// A source of requests, in order of time.
#[derive(Debug)]
pub enum ArrivalSource {
    /// One load's random requests in one region.
    Random(Box<RandomArrivals>),
    /// A recorded load's requests in all regions.
    Recorded(Replay),
}

/// A generator of random requests.
#[derive(Debug)]
pub struct RandomArrivals {
    region: usize,
    first_subject: usize,
    callers: u64,
    /// Cumulative caller weights. Empty if callers are equally likely.
    popularity: Vec<f64>,
    /// In a flood, the caller of the previous request.
    last_caller: Option<u64>,
    /// The batch size. `batch_left` counts the requests remaining in the current batch.
    batch: u32,
    batch_left: u32,
    /// Mean microseconds between batches at a rate multiplier of 1.
    mean_gap: f64,
    /// The shape and bursts modulate the rate over time.
    shape: Option<TrafficShape>,
    bursts: Option<Burstiness>,
    cost: Cost,
    /// The next request's time, in fractional microseconds since the load began.
    next: f64,
    /// When requests stop, in microseconds since the load began.
    end: f64,
    random: RandomStream,
    costs: RandomStream,
}

impl RandomArrivals {
    /// `index` selects the random streams, and `length` is the duration of the load phase.
    fn new(
        load: &ScenarioLoad,
        traffic: &RandomTraffic,
        first_subject: usize,
        region: usize,
        seed: u64,
        index: u64,
        length: Micros,
    ) -> Self {
        // A constant rate needs no look-up.
        let still = traffic.shape.still(region);
        let rate = traffic.per_second * still.unwrap_or(1.0);
        let shape = still.is_none().then(|| traffic.shape.clone());
        let bursts = traffic.bursty.then(|| Burstiness::new(seed, index, load.start.0 as f64));
        // Each region starts a flood with different callers.
        let offset = load.callers.count() * region as u64 / traffic.shape.regions() as u64;
        Self {
            region,
            first_subject,
            callers: load.callers.count(),
            popularity: traffic
                .zipf
                .map_or_else(Vec::new, |zipf| popularity(load.callers.count(), zipf)),
            last_caller: traffic.is_flood.then_some(offset),
            batch: traffic.batch,
            batch_left: 0,
            mean_gap: 1e6 * f64::from(traffic.batch) / rate,
            shape,
            bursts,
            cost: traffic.cost.clone(),
            next: load.start.0 as f64,
            end: load.end.unwrap_or(length).0 as f64,
            random: RandomStream::new(seed, "workload", index),
            costs: RandomStream::new(seed, "cost", index),
        }
    }

    /// Returns the current rate multiplier and when it next changes.
    fn factor(&mut self) -> (f64, f64) {
        let shaped = self.shape.as_ref().map(|shape| shape.share_at(self.region, self.next));
        let (share, until) = shaped.unwrap_or((1.0, f64::INFINITY));
        let Some(bursts) = &mut self.bursts else { return (share, until) };
        let (times, ends) = bursts.at(self.next);
        (share * times, until.min(ends))
    }

    /// When the next request comes, in microseconds since the load began.
    fn next(&mut self) -> Option<u64> {
        if self.batch_left > 0 {
            self.batch_left -= 1;
            return Some(self.next as u64);
        }
        self.batch_left = self.batch - 1;
        // Sample the gap at the mean rate, then scale it piecewise by the multiplier.
        let mut wait = self.random.exponential(self.mean_gap);
        while self.next < self.end {
            let (factor, until) = self.factor();
            let room = (until - self.next) * factor;
            if wait < room {
                self.next += wait / factor;
                break;
            }
            (wait, self.next) = (wait - room, until);
        }
        (self.next < self.end).then_some(self.next as u64)
    }

    fn arrival(&mut self) -> Arrival {
        self.last_caller = self.last_caller.map(|last| (last + 1) % self.callers);
        let caller = match (self.last_caller, self.popularity.last()) {
            (Some(caller), _) => caller as usize,
            (None, None) => self.random.below(self.callers) as usize,
            (None, Some(all)) => {
                let drawn = self.random.fraction() * all;
                self.popularity.partition_point(|up_to| *up_to < drawn)
            }
        };
        Arrival {
            region: self.region,
            subject: self.first_subject + caller,
            cost: self.cost.draw(&mut self.costs),
        }
    }
}

/// Returns the cumulative weights of a Zipf distribution.
fn popularity(callers: u64, exponent: f64) -> Vec<f64> {
    let add = |sum: &mut f64, rank: u64| {
        *sum += libm::pow(rank as f64, -exponent);
        Some(*sum)
    };
    (1..=callers).scan(0.0, add).collect()
}

impl ArrivalSource {
    /// Creates the sources for a load phase of `length`, skipping regions that a load never reaches.
    pub fn all(
        loads: &[ScenarioLoad],
        first_of_load: &[usize],
        seed: u64,
        length: Micros,
    ) -> Vec<Self> {
        let mut sources = Vec::new();
        for (n, load) in loads.iter().enumerate() {
            let first_subject = first_of_load[n];
            let traffic = match &load.requests {
                RequestSource::Recorded(recording) => {
                    let replay = Replay::new(recording.clone(), first_subject, load);
                    sources.push(Self::Recorded(replay));
                    continue;
                }
                RequestSource::Random(traffic) => traffic,
            };
            for region in (0..traffic.shape.regions()).filter(|at| traffic.shape.reaches(*at)) {
                let index = (n as u64) << 32 | region as u64;
                let random =
                    RandomArrivals::new(load, traffic, first_subject, region, seed, index, length);
                sources.push(Self::Random(Box::new(random)));
            }
        }
        sources
    }

    /// Returns the next request's time, offset by `start`, or `None` once exhausted.
    pub fn next(&mut self, start: SimTime) -> Option<SimTime> {
        let at = match self {
            Self::Random(random) => random.next(),
            Self::Recorded(replay) => replay.next(),
        };
        at.map(|at| start + Micros(at))
    }

    /// Whether the next request is in the same batch as the last one.
    pub const fn continues_batch(&self) -> bool {
        matches!(self, Self::Random(random) if random.batch_left > 0)
    }

    /// The request whose time [`Self::next`] returned last.
    pub fn arrival(&mut self) -> Arrival {
        match self {
            Self::Random(random) => random.arrival(),
            Self::Recorded(replay) => replay.arrival(),
        }
    }
}

#[cfg(test)]
mod tests;

//! Traffic: time, region, caller and cost of every request.
//!
//! A load is drawn at random (Poisson, with rates that may vary over regions and time) or recorded in a file. Every
//! load has random streams of its own, one for each region. So a new load at the end of the list changes none before
//! it, and limiters do not affect any.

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

mod access_log;
mod bursts;
mod cost;
mod limits;
mod load;
mod recording;
mod shape;

/// A request that arrives at a region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    /// Its region.
    pub region: usize,
    /// Its caller.
    pub subject: usize,
    /// What it costs.
    pub cost: u64,
}

/// A source of requests, in order of time.
#[derive(Debug)]
pub enum ArrivalSource {
    /// Those of one load from one region, drawn at random.
    Random(Box<RandomArrivals>),
    /// All of a recorded load.
    Recorded(Replay),
}

/// Requests at random.
#[derive(Debug)]
pub struct RandomArrivals {
    region: usize,
    first_subject: usize,
    callers: u64,
    /// The summed weights of the callers up to each; empty if all have the same.
    popularity: Vec<f64>,
    /// Requests of a batch, and how many of the current one are still to come.
    batch: u32,
    batch_left: u32,
    /// Mean time between two batches at a pace of 1, in microseconds.
    mean_gap: f64,
    /// What changes the pace over time.
    shape: Option<TrafficShape>,
    bursts: Option<Burstiness>,
    cost: Cost,
    /// Time of the next request, with the fraction of a microsecond that an event's time cannot hold;
    /// in microseconds since the load began.
    next: f64,
    /// Until when it makes requests, in microseconds since the load began.
    end: f64,
    random: RandomStream,
    costs: RandomStream,
}

impl RandomArrivals {
    /// `index` selects its random streams, and `length` is that of all load.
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
        Self {
            region,
            first_subject,
            callers: load.callers.count(),
            popularity: traffic
                .zipf
                .map_or_else(Vec::new, |zipf| popularity(load.callers.count(), zipf)),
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

    /// The current rate in multiples of the mean, and the later time until which it stays so.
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
        // The wait at a pace of 1; a faster one shortens it.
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
        let caller = match self.popularity.last() {
            None => self.random.below(self.callers) as usize,
            Some(all) => {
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

/// The summed weights of the callers up to each, by a Zipf distribution.
fn popularity(callers: u64, exponent: f64) -> Vec<f64> {
    let add = |sum: &mut f64, rank: u64| {
        *sum += libm::pow(rank as f64, -exponent);
        Some(*sum)
    };
    (1..=callers).scan(0.0, add).collect()
}

impl ArrivalSource {
    /// The sources of all loads, which last for `length`. A region without a share in a load has none.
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

    /// When the next request comes, counted from `start`; `None` if no more come.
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

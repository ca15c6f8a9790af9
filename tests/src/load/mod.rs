//! The load generator for tests and benchmarks.
//!
//! [`Driver`] repeats an arbitrary request with the given [`Arrivals`]. [`CheckLoad`] builds on it to send checks and
//! aggregate the responses.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{self, Instant, MissedTickBehavior},
};

pub use self::{
    checks::{
        CallerWindow, CheckLoad, ClientStats, Flow, LoadResults, Sum, TimedResponse, WindowAccuracy,
    },
    idempotency::IdempotentLoad,
};

mod checks;
mod idempotency;

/// Caps an open-loop client's in-flight requests at this many seconds of traffic. Excess requests are counted but not
/// sent, or a busy machine would never catch up.
const IN_FLIGHT_SECONDS: f64 = 0.5;

/// When a client sends its requests.
#[derive(Debug, Clone, Copy)]
pub enum Arrivals {
    /// Closed loop: one request at a time, and at most one in each such period.
    Every(Duration),
    /// Open loop: Poisson arrivals that do not wait for responses. A slow node gets the same load as a fast one until
    /// it falls half a second behind.
    Poisson {
        /// The mean number of requests per second.
        per_second: f64,
        /// The seed for inter-arrival times.
        seed: u64,
    },
}

/// One client request.
#[derive(Debug, Clone, Copy)]
pub struct Tick {
    /// The zero-based sequence number.
    pub number: usize,
    /// When it should be sent.
    pub due: Instant,
}

/// Clients that send requests until they are stopped or dropped.
#[derive(Debug, Default)]
pub struct Driver {
    stop: Arc<AtomicBool>,
    /// Each returns the number of requests that it has not sent.
    clients: JoinSet<u64>,
}

impl Driver {
    /// Starts a client, which calls `request` at each of its ticks.
    pub fn add<F>(&mut self, arrivals: Arrivals, request: impl FnMut(Tick) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let stop = Arc::clone(&self.stop);
        match arrivals {
            Arrivals::Every(period) => self.clients.spawn(closed_loop(period, request, stop)),
            Arrivals::Poisson { per_second, seed } => {
                self.clients.spawn(open_loop(per_second, seed, request, stop))
            }
        };
    }

    /// Stops all clients, and waits for their last requests. Returns the number of requests that were not sent.
    ///
    /// # Panics
    ///
    /// If a request has panicked.
    pub async fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.clients.join_all().await.into_iter().sum()
    }
}

async fn closed_loop<F: Future<Output = ()>>(
    period: Duration,
    mut request: impl FnMut(Tick) -> F,
    stop: Arc<AtomicBool>,
) -> u64 {
    let mut ticks = time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let due = ticks.tick().await;
        request(Tick { number, due }).await;
    }
    0
}

async fn open_loop<F: Future<Output = ()> + Send + 'static>(
    per_second: f64,
    seed: u64,
    mut request: impl FnMut(Tick) -> F,
    stop: Arc<AtomicBool>,
) -> u64 {
    let mut random = StdRng::seed_from_u64(seed);
    let mut in_flight = JoinSet::new();
    let mut due = Instant::now();
    let mut unsent = 0;
    for number in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        // Exponentially distributed. The random number is below 1, so the logarithm is finite.
        let pause = -(1.0 - random.random_range(0.0..1.0_f64)).ln() / per_second;
        due += Duration::from_secs_f64(pause);
        time::sleep_until(due).await;
        while let Some(ended) = in_flight.try_join_next() {
            ended.expect("no request panics");
        }
        if in_flight.len() < 4 + (per_second * IN_FLIGHT_SECONDS) as usize {
            in_flight.spawn(request(Tick { number, due }));
        } else {
            unsent += 1;
        }
    }
    in_flight.join_all().await;
    unsent
}

//! Everything between a node and a store server: a fair [`Scheduler`] and its circuit [`breaker`].
//!
//! The scheduler keeps only a few milliseconds of work in the server. The rest waits in the node, in one queue per
//! [`Flow`], so that a flood delays only itself. A request that cannot be sent by its [`Deadline`] is shed at no cost to
//! the server, and decided by `on_store_failure`. Background work is never shed: it gets the idle capacity, and a small
//! share when there is none.
//!
//! ```
//! use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};
//! use tidegate_core::{
//!     store::StoreShard,
//!     store_guard::{Flow, Job, Scheduler, SchedulerAction, SchedulerSettings},
//!     time::MonoTime,
//! };
//!
//! let random = Box::new(Xoshiro256PlusPlus::seed_from_u64(1));
//! let mut scheduler = Scheduler::new(SchedulerSettings::default(), random);
//! let now = MonoTime(0);
//! scheduler.set_reachable(now, true);
//! for (flow, name) in [(Flow::Backlog, "scan"), (Flow::Recovery, "resync")] {
//!     scheduler.submit(now, Job::script(StoreShard::ALL, flow, 64).with(name)).expect("it is reachable");
//! }
//!
//! let mut sent = Vec::new();
//! while let Some(action) = scheduler.poll(now) {
//!     if let SchedulerAction::Send(jobs, call) = action {
//!         sent.extend(jobs);
//!         scheduler.complete(now, call, [Ok(())]);
//!     }
//! }
//! assert_eq!(sent, ["resync", "scan"]);
//! ```

pub use failure::StoreFailure;
pub use flow::{Flow, LimitSet};
pub use job::{Batching, CallTerms, Deadline, Job};
pub use known_callers::KnownCallers;
pub use scheduler::{
    ScheduledCall, Scheduler, SchedulerAction, SchedulerSettings, SchedulerStatus,
};

pub mod breaker;
mod failure;
mod fair_queue;
mod flow;
mod job;
mod known_callers;
mod scheduler;
#[cfg(test)]
mod tests;
mod window;

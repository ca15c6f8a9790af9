//! Tidegate's core: policies, decisions, counts and replication, as a state machine without IO.
//!
//! `no_std` on purpose: the core cannot depend on a clock, a socket or an ambient random number by accident. The server
//! and the simulator drive the same [`engine::Engine`].
//!
//! # Example
//!
//! One engine, a store in memory, and one check:
//!
//! ```
//! use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};
//! use tidegate_core::{check::*, engine::*, lock::OneThread, ids::*, policy::PolicySet, store::*, time::*};
//!
//! let limits = "[[policy]]\nname = 'api'\nkey = ['user']\n\
//!     [[policy.limit]]\nname = 'hourly'\nquota = 100\nwindow = '1h'";
//! let policies = PolicySet::parse(limits).unwrap();
//!
//! // The driver owns clocks and randomness. Here virtual time stands still at some instant of 2023.
//! let (now, clock) = (MonoTime(0), 1_700_001_000_000_000);
//! let incarnation = Incarnation { id: NodeId::new("eu", "eu-0")?, boot: Boot(1) };
//! let random = Box::new(Xoshiro256PlusPlus::seed_from_u64(1));
//! let engine: Engine<OneThread> =
//!     Engine::new(EngineSettings::new(incarnation), now, ClusterTime(clock), random)?;
//! let mut store = RecordTable::new(1_000, StoreEpoch(1));
//!
//! // Ann sends a request that costs 30: match it, plan it, apply it to the store, and complete it.
//! let ann = CheckSubject { attributes: &[("user", "ann")], cost: 30 };
//! let (secret, options) = (Secret([7; 16]), CheckOptions::default());
//! let limits = CheckLimits::find(&policies, &secret, &[ann], &options)?;
//! let plan = engine.plan(limits, &secret, now, &[ann], Purpose::Charge, &options);
//! let CheckPlan::Send(command, pending) = plan else { panic!("a policy applies") };
//! let reply = store.apply(&command, StoreTime(clock))?;
//! let Completion::Decided(decision) = engine.complete(now, pending, Ok(reply), &[]) else { panic!() };
//! assert!(decision.allowed);
//! assert_eq!(decision.limits[0].used, 30);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # How a check runs
//!
//! 1. [`engine::Engine::plan`] turns the matching limits into a [`store::StoreCommand`].
//! 2. The regional store applies the command atomically, using [`store::step`] or its Lua port. Its records hold the
//!    counts of all regions.
//! 3. [`engine::Engine::complete`] turns the reply into a [`check::Decision`], and queues the change for replication.
//!
//! # How a count replicates
//!
//! [`engine::Engine::poll_frame`] sends changes to one node in each other region. There,
//! [`engine::Engine::handle_frame`] queues them and [`engine::Engine::poll_store`] merges them into the store. The
//! counts are a CRDT: a merge takes the maximum of each counter (see [`gcounter`]).
//!
//! # Driving an engine
//!
//! Every method takes `now`, and none blocks. A driver feeds in events (`handle_*`), polls for frames until none are
//! left, and sleeps until [`engine::Engine::next_deadline`]. The locking strategy is a type parameter: see [`lock`].
//!
//! [`invariants`] lists the properties that must always hold. Their proofs are in `docs/how-it-works/proofs.md`.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod billing;
pub mod check;
pub mod engine;
pub mod finality;
pub mod gcounter;
pub mod invariants;
pub mod live_stores;
pub mod lock;
pub mod node_tables;
pub mod region_weights;
pub mod sharding;
pub mod store;
pub mod store_guard;

mod clock;
mod fair_table;
mod forecast;
mod key_table;
mod limit_queue;
mod memory;
mod replication;
mod wire;

pub use clock::ClockStatus;
pub use memory::MemoryUsage;
pub use replication::{
    PeerStatus, QuarantineNotice, RegionStatus, ReplicationStats, TrafficTotals,
};
pub use tidegate_model::{algorithm, amount, ids, time};
pub use tidegate_policy as policy;
pub use wire::{FrameError, Hello, HelloError, MAX_FRAME_BYTES};

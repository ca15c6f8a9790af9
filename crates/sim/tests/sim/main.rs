//! The simulator's integration tests, in one binary because that links much faster than one per topic.

mod algorithms;
mod budgets;
mod chaos;
mod closing;
mod command_line;
mod counts;
mod decide;
mod documents;
mod explain;
mod faults;
mod loads;
mod play;
mod policy_keys;
mod reports;
mod runs;
mod scenarios;
mod scratch;
mod swarm;
mod traffic;
mod variants;

//! Tests of the simulator from outside, as one program: linking one is much faster than one for each topic.

mod algorithms;
mod budgets;
mod chaos;
mod command_line;
mod counts;
mod decide;
mod documents;
mod explain;
mod faults;
mod loads;
mod policy_keys;
mod reports;
mod runs;
mod scenarios;
mod scratch;
mod swarm;
mod traffic;
mod variants;

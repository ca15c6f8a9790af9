//! Tests of the simulator from outside, as one program: linking one is much faster than one for each topic.

mod algorithms;
mod budgets;
mod command_line;
mod compare;
mod counts;
mod customers;
mod decide;
mod documents;
mod faults;
mod loads;
mod runs;
mod scenarios;
mod scratch;
mod swarm;

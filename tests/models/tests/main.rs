//! Model checkers: they explore every interleaving of a small system that is built from the core's real types.
//!
//! Tests whose names start with `large_` are slow, so only `./scripts/test --release` runs them.

#![expect(clippy::print_stdout, reason = "the models report how many states they explored")]

mod renewal;
mod roster;
mod shares;

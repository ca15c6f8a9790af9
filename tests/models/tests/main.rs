//! Model checkers: they explore every interleaving of a small system that is built from the core's real types.
//!
//! The largest models are ignored by default. `./scripts/job slow-simulations` runs them.

use std::{fmt::Debug, hash::Hash};

use stateright::{Checker, Expectation, HasDiscoveries, Model};

mod escrow;
mod recovery;
mod store;
mod weights;

/// Explores every state, and asserts all properties of the model.
fn verify<M>(model: M)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{} distinct states", checker.unique_state_count());

    // A violation ends the search early, so report it before any example that is missing as a result.
    for property in checker.model().properties() {
        if property.expectation == Expectation::Always && checker.discovery(property.name).is_some()
        {
            checker.assert_no_discovery(property.name);
        }
    }
    checker.assert_properties();
}

/// Asserts that a deliberately broken model violates `property`.
#[track_caller]
fn refute<M>(model: M, property: &'static str)
where
    M: Model + Debug + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let violated = HasDiscoveries::AnyOf([property].into());
    let checker = model.checker().finish_when(violated).spawn_bfs().join();
    let Some(path) = checker.discovery(property) else {
        panic!("{:?} should violate {property:?}", checker.model());
    };
    println!("{:?}: {:?}", checker.model(), path.into_actions());
}

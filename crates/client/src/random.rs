//! Unpredictable numbers, without a dependency.

use std::{
    hash::{BuildHasher as _, RandomState},
    process,
};

/// Each `RandomState` has a new secret key, seeded by the operating system. The process ID tells forks apart.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(process::id())
}

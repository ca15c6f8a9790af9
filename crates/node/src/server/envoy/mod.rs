//! What a process adds when it is started as `ratelimit`: a node with more ports, or a front.

pub use front::run_front;
pub(super) use ratelimit::RatelimitParts;

mod front;
mod ratelimit;

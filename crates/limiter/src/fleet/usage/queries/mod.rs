//! Queries about callers and traffic. The receiving node asks one node per region, and merges the responses.

pub(crate) mod caller;
pub(crate) mod denials;
pub(crate) mod export;
pub(crate) mod resolve;
pub(crate) mod round;
pub(crate) mod search;
#[cfg(test)]
mod tests;
pub(crate) mod top;
pub(crate) mod traffic;

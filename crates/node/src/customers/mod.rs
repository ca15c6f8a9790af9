//! The customer directory, which adds attributes to a check before anything is matched.
//!
//! 1. `source` reads a CSV file or a query, and `columns` validates each row.
//! 2. A [`Reading`] collects the rows that differ from the [`Directory`], and commits them if the whole read is good.
//! 3. Each API looks its checks up through [`Customers`], without waiting for anything.
//! 4. `cache` keeps a copy, for a start while the source is down.

pub use directory::Directory;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use fuzzing::fuzz_file;
pub use lookup::{AttributeText, CustomerRow, Customers};
pub use reading::{InvalidRows, Reading};
#[cfg(feature = "postgres")]
pub(crate) use source::ChangeFeed;
pub use source::read_all;

pub(crate) mod cache;
mod columns;
mod directory;
#[cfg(any(test, feature = "fuzzing"))]
mod fuzzing;
mod lookup;
mod reading;
mod rows;
mod source;
#[cfg(test)]
mod tests;

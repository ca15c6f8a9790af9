//! The customer directory, which turns a request into a customer and its terms before anything is matched.
//!
//! 1. `source` reads a CSV file or a query, and `parser` validates each row.
//! 2. A [`Reading`] collects the rows that differ from the `Snapshot` in force.
//! 3. `commit` decides which of them apply, and gives the [`Directory`] its next snapshot.
//! 4. Each API looks its requests up through [`Customers`], without waiting for anything.
//! 5. `cache` keeps a copy, for a start while the source is down.

pub use commit::Report;
pub use directory::Directory;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use fuzzing::fuzz_file;
pub use lookup::{AttributeText, CustomerRow, Customers};
pub use needs::Needs;
pub use reading::{InvalidRows, Reading};
pub use source::read_all;
#[cfg(feature = "postgres")]
pub(crate) use source::{ChangeFeed, Replay};
pub use warnings::ignored_customer_header;

pub(crate) mod cache;
mod cells;
mod commit;
mod directory;
#[cfg(any(test, feature = "fuzzing"))]
mod fuzzing;
mod lookup;
mod needs;
mod parser;
mod reading;
mod rows;
mod snapshot;
mod source;
mod staged;
#[cfg(test)]
mod tests;
mod warnings;

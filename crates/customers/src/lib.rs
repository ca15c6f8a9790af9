//! The customer directory, which turns a request into a customer and its terms before anything is matched.
//!
//! 1. A source, such as a [CSV file](Reading::read_file), gives its rows to a [`Reading`], and `parser` validates each.
//! 2. The reading collects the rows that differ from the `Snapshot` in force.
//! 3. [`Reading::commit`] decides which of them apply, and gives the [`Directory`] its next snapshot.
//! 4. Requests are looked up through [`Customers`], without waiting for anything.
//! 5. [`cache`] keeps a copy, for a start while the source is down.
//!
//! Nodes and the simulator's replay share it, so that both resolve a key alike.

pub use commit::{Change, Report};
pub use directory::{Directory, KeySettings};
pub use lookup::{AttributeText, CustomerRow, Customers};
pub use needs::Needs;
pub use reading::{Extent, InvalidRows, ReadError, Reading};

pub mod cache;
mod cells;
mod commit;
mod directory;
mod file;
mod lookup;
mod needs;
mod parser;
mod reading;
mod rows;
mod snapshot;
mod staged;
#[cfg(test)]
mod tests;
mod warnings;

//! Reads text and CSV files as people save them, and keeps their text from controlling a terminal.
//!
//! ```
//! use tidegate_text::{CsvReader, TextReader};
//!
//! let saved = "\u{feff}Customer;Used\r\nacme;7\r\n";
//! let mut csv = CsvReader::new(TextReader::new(saved.as_bytes()))?;
//! let used = csv.column("used")?.unwrap();
//! assert_eq!(csv.next_row()?.unwrap().fields[used], "7");
//! # Ok::<(), std::io::Error>(())
//! ```

pub use csv_reader::{CsvReader, CsvRow};
pub use decode::{TextReader, decode, open, read};
pub use terminal::{changes_layout, printable};

pub mod cell;
mod csv_reader;
mod decode;
pub mod sanitize;
mod terminal;

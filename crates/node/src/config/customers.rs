//! The settings of the customer directory.

use std::{fmt, path::PathBuf};

/// The settings in `[customers]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CustomersConfig {
    /// Where the rows are.
    pub source: CustomerSource,
    /// The attribute, and the column, that finds a row.
    pub by: String,
    /// Whether that column has the SHA-256 digest of the key in hex, rather than the key.
    pub is_hashed: bool,
    /// Whether a key without a row is checked like a request without a key, rather than denied.
    pub allows_unknown_keys: bool,
}

/// The source of a customer directory. `Display` omits credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CustomerSource {
    /// A CSV file with a header.
    File(PathBuf),
    /// Queries in PostgreSQL.
    #[cfg(feature = "postgres")]
    Postgres(Box<CustomerQueries>),
}

/// The queries that read a customer directory.
#[cfg(feature = "postgres")]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CustomerQueries {
    /// The database.
    pub server: super::PostgresServer,
    /// Selects all rows.
    pub all: String,
    /// Selects the rows that have changed since `$1`.
    pub changes: Option<String>,
}

impl fmt::Display for CustomerSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            #[cfg(feature = "postgres")]
            Self::Postgres(queries) => queries.server.fmt(f),
        }
    }
}

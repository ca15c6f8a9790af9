//! The settings of the customer directory.

use std::{fmt, path::PathBuf};

use tidegate_customers::KeySettings;

/// The settings in `[customers]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CustomersConfig {
    /// Where the rows are.
    pub source: CustomerSource,
    /// How a request finds its row.
    pub keys: KeySettings,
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

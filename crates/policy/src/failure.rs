//! How checks are decided without the store.

/// How a check is decided while the store is unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum OnStoreFailure {
    /// Enforce limits using the last known counts.
    Degrade,
    /// Allow every request.
    Open,
    /// Deny every request.
    Closed,
}

impl OnStoreFailure {
    /// The name used in policy files and responses.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Degrade => "degrade",
            Self::Open => "open",
            Self::Closed => "closed",
        }
    }
}

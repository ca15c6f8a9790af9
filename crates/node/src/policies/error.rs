//! Errors from reading and validating policies.

use std::{io, path::PathBuf};

use super::{SourceError, texts::MAX_SOURCE_BYTES};

/// Why a set of policies cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file or directory cannot be read.
    #[error("cannot read the policies in {0}: {1}")]
    Read(PathBuf, io::Error),
    /// A directory holds more than 16 MiB of policies.
    #[error("{0} has more than {MAX_SOURCE_BYTES} bytes of policies")]
    TooLarge(PathBuf),
    /// The source is down, or returned something unusable.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The policies are invalid, or this node cannot serve them. Lists every problem with its location.
    #[error("{}", .0.join("\n"))]
    Invalid(Vec<String>),
    /// The policies would drop or restart billed usage. The text says how to keep or discard it.
    #[error("{0}")]
    DropsUsage(String),
    /// The same, but the regions could not tell whether there is usage.
    #[error("a region or its store cannot tell whether there is usage, so some is assumed: {0}")]
    MayDropUsage(String),
    /// The named source has no documents, so its address is probably wrong.
    #[error(
        "{0} has no policy file: check `policies.source`, or add one. For no limits, write policy = [] into it"
    )]
    NoDocuments(String),
}

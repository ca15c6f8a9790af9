//! Error types.

use std::{fmt, io, iter, time::Duration};

use serde::Deserialize;

/// An error building a client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// A node's URL is invalid.
    #[error("`{url}` is not the URL of a node: {reason}; try `http://127.0.0.1:8080`")]
    Url {
        /// The URL.
        url: String,
        /// Why it is invalid.
        reason: &'static str,
    },
    /// The TLS configuration is invalid.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// A trusted proxy is invalid.
    #[error("`{0}` is not a valid trusted proxy: expected an IP address, a CIDR range or `unix`")]
    TrustedProxy(String),
    /// A setting is out of range.
    #[error("the client's setting `{setting}` is invalid: expected {expected}")]
    Setting {
        /// The name of the builder method.
        setting: &'static str,
        /// The valid values.
        expected: &'static str,
    },
}

/// An invalid certificate or key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} cannot be used: {reason}")]
#[non_exhaustive]
pub struct CertificateError {
    /// The certificate or key that is invalid.
    pub what: &'static str,
    /// Why it is invalid.
    pub reason: String,
}

/// An error calling a node.
///
/// A denied check is not an error: it is a [`Response`](crate::Response) with `allowed` set to false.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The client could not connect to the node. Nothing was charged.
    #[error("no node can be reached at {url}: {reason}")]
    Unreachable {
        /// The URL of the node.
        url: String,
        /// The cause, such as `Connection refused (os error 111)`.
        reason: String,
    },
    /// The node did not send a complete response before the deadline. It may have charged the request.
    #[error("{url} did not respond within {after:?}; the check may have been charged")]
    TimedOut {
        /// The URL of the node.
        url: String,
        /// The deadline, which [`ClientBuilder::timeout`](crate::ClientBuilder::timeout) sets.
        after: Duration,
    },
    /// The connection broke before the response was complete. The node may have charged the request.
    #[error("the connection to {url} broke: {reason}; the check may have been charged")]
    Interrupted {
        /// The URL of the node.
        url: String,
        /// The underlying connection error.
        reason: String,
    },
    /// Every node is marked down. Nothing was sent.
    #[error("all nodes are marked down, and none has responded to a probe yet")]
    CircuitOpen,
    /// This process could not make the call: its queue is full, it is out of file descriptors or
    /// memory, or its runtime is shutting down. Such a request never fails open.
    #[error("this process cannot call a node right now: {reason}")]
    Overloaded {
        /// The cause, such as `Too many open files (os error 24)`.
        reason: String,
    },
    /// The request is longer than a node accepts. Nothing was sent.
    #[error(
        "the request has {bytes} bytes, and a node accepts {max_bytes}: shorten its attributes"
    )]
    TooLong {
        /// The request size in bytes.
        bytes: usize,
        /// The maximum: 16 KiB, or 1 MiB for a batch.
        max_bytes: usize,
    },
    /// The idempotency key has characters that are not printable ASCII. Nothing was sent.
    #[error("`{0}` is not a valid idempotency key: expected 1 to 255 printable ASCII characters")]
    InvalidIdempotencyKey(String),
    /// The node responded with an error. A check or reservation was not charged.
    ///
    /// With a status below 500, the request is invalid, and a retry fails too. With 503, the node or its store is
    /// overloaded or unavailable. A refund or a settlement may have been made all the same.
    #[error("the node rejected the request: {0}")]
    Rejected(Problem),
    /// The response is not in the format of a Tidegate node. The URL may belong to another server.
    #[error("{url} returned {status}, but not in the format of a Tidegate node: {excerpt}")]
    InvalidResponse {
        /// The URL of the node.
        url: String,
        /// The HTTP status.
        status: u16,
        /// The first 120 characters of the response.
        excerpt: String,
    },
}

impl Error {
    /// Whether the request is invalid, so that no node would accept it.
    pub const fn is_invalid_request(&self) -> bool {
        matches!(
            self,
            Self::InvalidIdempotencyKey(_)
                | Self::TooLong { .. }
                | Self::Rejected(Problem { status: 400 | 401 | 403 | 409 | 413 | 422, .. })
        )
    }

    /// Whether the node is at fault, so that another node might succeed.
    pub(crate) const fn is_node_failure(&self) -> bool {
        !self.is_invalid_request() && !matches!(self, Self::Overloaded { .. })
    }

    /// Whether some attempt of the failed call has reached a node, or may have.
    pub(crate) const fn was_sent(&self) -> bool {
        matches!(
            self,
            Self::TimedOut { .. }
                | Self::Interrupted { .. }
                | Self::Rejected(_)
                | Self::InvalidResponse { .. }
        )
    }

    /// For a settlement or a release, this means that the reservation has expired.
    pub(crate) const fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected(Problem { status: 404, .. }))
    }

    pub(crate) fn queue_full() -> Self {
        Self::Overloaded { reason: "too many calls are queued".into() }
    }

    pub(crate) fn runtime_shut_down() -> Self {
        Self::Overloaded { reason: "the runtime is shutting down".into() }
    }
}

/// An error response from a node, in RFC 9457 `application/problem+json` format.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Problem {
    /// The name of the HTTP status, such as `Bad Request`.
    pub title: String,
    /// The HTTP status, 400 or above.
    pub status: u16,
    /// A human-readable explanation.
    pub detail: String,
    /// Up to 32 field-level errors. Empty if the error is not specific to a field.
    #[serde(default)]
    pub errors: Vec<FieldError>,
}

/// An error in one field of a request.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct FieldError {
    /// The path of the field, such as `attributes.api_key`.
    pub field: String,
    /// A description of the error, including the expected value.
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.status, self.title, self.detail)?;
        // If there is only one error, the detail describes it already.
        for FieldError { field, message } in self.errors.iter().filter(|_| self.errors.len() > 1) {
            write!(f, "; {field}: {message}")?;
        }
        Ok(())
    }
}

/// Returns the message of the innermost error in the source chain.
pub fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Finds the operating system's error among an error's causes.
pub(crate) fn os_error(error: &(dyn std::error::Error + 'static)) -> Option<io::Error> {
    iter::successors(Some(error), |error| error.source())
        .find_map(|error| error.downcast_ref::<io::Error>()?.raw_os_error())
        .map(io::Error::from_raw_os_error)
}

/// Whether this process or machine has run out of file descriptors, buffers or memory.
pub(crate) fn is_resource_exhaustion(error: &(dyn std::error::Error + 'static)) -> bool {
    // `EMFILE`, `ENFILE` and `ENOBUFS` have no `io::ErrorKind`.
    const CODES: &[i32] = if cfg!(windows) {
        &[10_024, 10_055]
    } else if cfg!(target_os = "linux") {
        &[24, 23, 105]
    } else {
        &[24, 23, 55]
    };
    os_error(error).is_some_and(|error| {
        error.kind() == io::ErrorKind::OutOfMemory
            || error.raw_os_error().is_some_and(|code| CODES.contains(&code))
    })
}

//! The state of a call when its caller stops waiting for it.

use futures_util::future::BoxFuture;
use tidegate_core::{store::StoreReply, store_guard::StoreFailure};

use super::StoreError;

/// The eventual result of a call that timed out. The call's connection stays open for up to 30 s, even if new calls
/// use another one.
pub type LateReply = BoxFuture<'static, Result<StoreReply, StoreError>>;

/// The state of a call at its deadline, or before.
pub enum CallStatus {
    /// The store replied, or the call failed.
    Finished(Result<StoreReply, StoreError>),
    /// The deadline passed first.
    TimedOut(LateReply),
}

impl CallStatus {
    /// The call's error so far, which includes a timeout.
    pub fn error(&self) -> Option<StoreError> {
        match self {
            Self::Finished(result) => result.as_ref().err().cloned(),
            Self::TimedOut(_) => Some(StoreFailure::Timeout.into()),
        }
    }

    /// Gives up on a late reply.
    pub fn into_result(self) -> Result<StoreReply, StoreError> {
        match self {
            Self::Finished(result) => result,
            Self::TimedOut(_) => Err(StoreFailure::Timeout.into()),
        }
    }
}

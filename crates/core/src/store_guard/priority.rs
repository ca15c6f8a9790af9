//! The order in which calls are shed.

/// How much of the concurrency limit a call may use (load shedding by priority).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallPriority {
    /// A check of a batch. It is admitted while less than half of the limit is used, and can wait for that.
    Batch,
    /// A call that no client waits for, such as a merge. It is admitted while less than half of the limit is used. So
    /// that such calls do not starve, an eighth of the limit is always theirs.
    Background,
    /// A request that can pass without the store. It is admitted while less than three quarters are used.
    FailsOpen,
    /// A request that is refused without the store. It may use the whole limit.
    FailsClosed,
}

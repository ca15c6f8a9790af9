//! The order in which calls are shed.

/// How much of the concurrency limit a call may use (load shedding by priority).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallPriority {
    /// A check in a batch. Admitted while less than half of the limit is in use, and able to wait for capacity.
    Batch,
    /// A call that no client waits for, such as a merge. Admitted while less than half of the limit is in use, and
    /// always guaranteed an eighth of it to avoid starvation.
    Background,
    /// A request that can pass without the store. It is admitted while less than three quarters are used.
    FailsOpen,
    /// A request that would be denied without the store. It may use the whole limit.
    FailsClosed,
}

//! Rejects new policies that would drop or restart a billed count with usage.

use tidegate_limiter::fleet::Fleet;
use tokio::runtime::Handle;

use crate::policies::{
    LoadError,
    rollout::{PolicyVersion, Rollout},
};

/// Rejects `new` if it drops any billed count, without asking whether that has usage.
pub(super) fn reject_any_drop(rollout: &Rollout, new: &PolicyVersion) -> Result<(), LoadError> {
    match rollout.counts_dropped_by(new) {
        dropped if dropped.is_empty() => Ok(()),
        dropped => Err(LoadError::DropsUsage(rollout.current().set.refusal(&new.set, &dropped))),
    }
}

/// Rejects `new` if it drops a billed count that has usage, or may have. Blocks while the regions are asked.
pub(super) fn reject_loss(
    fleet: &Fleet,
    rollout: &Rollout,
    new: &PolicyVersion,
) -> Result<(), LoadError> {
    let dropped = rollout.counts_dropped_by(new);
    if dropped.is_empty() {
        return Ok(());
    }

    // As a task, so that a runtime that shuts down cancels it and releases this thread.
    let (runtime, fleet, counts) = (Handle::current(), fleet.clone(), dropped.clone());
    let query = runtime.spawn(async move { fleet.billed_usage.counts_with_usage(counts).await });
    let refusal = |counts| rollout.current().set.refusal(&new.set, counts);
    match &runtime.block_on(query) {
        Ok(Ok(used)) if used.is_empty() => Ok(()),
        Ok(Ok(used)) => Err(LoadError::DropsUsage(refusal(used))),
        Ok(Err(_)) | Err(_) => Err(LoadError::MayDropUsage(refusal(&dropped))),
    }
}

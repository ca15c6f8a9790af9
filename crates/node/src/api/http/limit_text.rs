//! The parts of answers that depend on the limit alone. They are written once for each limit.

use tidegate_core::check::LimitVerdict;

use super::{answer::LimitJson, headers::LimitHeaders};

/// The constant text of a limit's answers.
pub(super) struct LimitText {
    pub(super) json: LimitJson,
    pub(super) headers: LimitHeaders,
}

impl LimitText {
    /// The text of a verdict's limit.
    #[inline]
    pub(super) fn of(verdict: &LimitVerdict) -> &Self {
        verdict.policy.memo_of(verdict.index, || Self {
            json: LimitJson::new(&verdict.policy.name, verdict.limit()),
            headers: LimitHeaders::new(verdict.limit()),
        })
    }
}

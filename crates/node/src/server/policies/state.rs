//! Everything that a node's active policies are built from.

use std::sync::Arc;

use tidegate_core::policy::{DirectoryOutline, PolicySet};
use tidegate_limiter::internal::CanaryCounts;
use tracing::warn;

use crate::{
    config::PolicyConfig,
    policies::{ClientTable, IgnoredRows, rollout::Rollout},
};

#[derive(Clone)]
pub(in crate::server) struct PolicyState {
    pub(in crate::server) rollout: Rollout,
    /// Client rows, which apply immediately to both versions in a canary.
    pub(super) table: Option<ClientTable>,
    /// Rows that are invalid under the current policies or, if there are none, under the canary's.
    pub(in crate::server) ignored_rows: IgnoredRows,
    /// The customer directory, whose quotas also apply to both versions.
    pub(in crate::server) directory: Option<Arc<DirectoryOutline>>,
    /// Why the source is unreachable, if it is.
    pub(in crate::server) outage: Option<String>,
    /// Why the cache cannot be written.
    pub(super) cache_error: Option<String>,
    pub(super) row_cache_error: Option<String>,
    /// Request totals for all canaries since startup. The caller counts are not meaningful.
    pub(in crate::server) totals: CanaryCounts,
}

impl PolicyState {
    /// Builds the active policy set and records any invalid rows.
    pub(in crate::server) fn in_force(&mut self, config: &PolicyConfig) -> PolicySet {
        let set = self.with_rows(self.rollout.in_force(config.canary.as_ref()));
        let Some(directory) = &self.directory else { return set };
        set.with_directory(directory)
    }

    fn with_rows(&mut self, set: PolicySet) -> PolicySet {
        let Some(table) = &self.table else { return set };
        let (set, mut ignored) = table.add_to(&set);
        if self.rollout.canary.is_some() {
            let versions = [self.rollout.current(), self.rollout.newest()];
            let mut each = versions.into_iter().map(|version| table.add_to(&version.set).1);
            ignored = each.find(|rows| rows.count > 0).unwrap_or_default();
        }
        // A busy table must not repeat the warning with each change.
        if ignored.count > 0 && ignored != self.ignored_rows {
            warn!("{ignored}");
        }
        self.ignored_rows = ignored;
        set
    }

    /// Anyone may see this, and a client's name may be an API key.
    pub(super) fn ignored_rows_text(&self) -> Option<String> {
        let count = self.ignored_rows.count;
        (count > 0).then(|| {
            format!("invalid rows are ignored, {count} in total, and the node's log lists them")
        })
    }
}

//! Writes the denial history to the store.

use std::{cmp::Reverse, sync::atomic::Ordering::Relaxed};

use hashbrown::HashMap;
use tidegate_core::{
    policy::{Limit, Policy, PolicySet},
    store_guard::StoreFailure,
    time::ClusterTime,
};
use tidegate_store::{
    StoreError,
    catalog::{MAX_RANKED, Scoring},
};

use super::CatalogWriter;
use crate::callers::{LimitScores, RankBy, denials};

impl CatalogWriter<'_> {
    /// Adds the denials since the last call to the history.
    pub(super) async fn write_denials(&self, policies: &PolicySet, now: ClusterTime) {
        let (limiter, tables) = (self.limiter, self.limiter.callers());
        let waiting = tables.denials.take(|_| None);
        let mut unrecorded = tables.denials.evicted_denials.swap(0, Relaxed)
            + waiting.values().flatten().map(|(_, (_, score))| score.denied).sum::<u64>();
        for (id, counts) in waiting {
            let Some((policy, limit)) = policies.limit(id) else { continue };
            if let Err(error) =
                self.flush_denials(policy, limit, counts, now, &mut unrecorded).await
            {
                self.log("the denial history", &error);
                // An unreadable key affects only its own limit.
                if error.kind != StoreFailure::Record {
                    break;
                }
            }
        }
        limiter.metrics().events.unrecorded_denials.inc_by(unrecorded);
    }

    /// Adds the highest counts to the denial history, and subtracts them from `unrecorded`.
    async fn flush_denials(
        &self,
        policy: &Policy,
        limit: &Limit,
        mut counts: LimitScores,
        now: ClusterTime,
        unrecorded: &mut u64,
    ) -> Result<(), StoreError> {
        counts.sort_unstable_by_key(|(_, (_, score))| Reverse(score.denied));
        counts.truncate(MAX_RANKED);
        let period = RankBy::Denied.rankings(policy, limit, now).swap_remove(0);
        let mut partitions: HashMap<_, Vec<_>> = HashMap::new();
        for (member, (_, score)) in counts {
            let members = partitions.entry(denials::partition(member, &period)).or_default();
            members.push((denials::with_time(member, &period, now), score.denied));
        }

        let catalog = self.limiter.store().catalog();
        for (name, members) in partitions {
            catalog.rank(&name, Scoring::Add, &members, period.ends.since(now)).await?;
            *unrecorded -= members.iter().map(|(_, count)| count).sum::<u64>();
        }
        Ok(())
    }
}

//! Takes the resets of services to the other regions. Replication brings their refunds too, but lifts no ban, and frees
//! no `strict` or regional limit.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tidegate_core::{
    engine::CallerReset,
    ids::{Caller, LimitId},
    time::Anchor,
};
use tidegate_system::log_throttle::LogThrottle;
use tracing::warn;

use super::{ClusterQueries, regions::RegionQuery};

/// The most resets of one query.
const BATCH_MAX: usize = 256;
/// Queries under way at a time. One to a region that has fallen silent waits for [`ANSWER_MAX`].
const QUERIES_MAX: usize = 32;
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// How many resets of a query are carried out at a time. Checks share the store's call limit with them.
const CALLS_MAX: usize = 8;

/// The caller, and the limit's number with the caller's anchor.
pub(super) type WireReset = ([u8; 16], u64);

impl ClusterQueries {
    /// Never returns.
    pub(crate) async fn send_resets(&self) {
        let receiver = self.limiter().unsent_resets().receiver.lock().await;
        let batches = stream::unfold(receiver, async |mut receiver| {
            let mut batch = Vec::new();
            receiver.recv_many(&mut batch, BATCH_MAX).await;
            Some((batch, receiver))
        });
        let failures = LogThrottle::default();
        batches.for_each_concurrent(QUERIES_MAX, |batch| self.send_batch(batch, &failures)).await;
    }

    async fn send_batch(&self, batch: Vec<CallerReset>, failures: &LogThrottle) {
        let mut others = self.regions();
        others.retain(|region| region != self.own_region());
        let written = |one: CallerReset| {
            (one.caller.to_bytes(), Anchor::pack(one.anchor, one.limit.0.into()))
        };
        let query = RegionQuery::Resets(batch.into_iter().map(written).collect());
        // A reset that came later would also clear what was counted since. So none is repeated.
        let missing = self.gather::<()>(&others, &query, ANSWER_MAX).await.missing_regions();
        if !missing.is_empty()
            && let Some(times) = failures.take_count(self.limiter().clock().now())
        {
            let regions = missing.join(", ");
            warn!(
                times,
                regions,
                "resets have not reached all regions, so their callers may stay refused there"
            );
        }
    }

    /// Carries out the resets of another region's services.
    pub(super) async fn own_resets(&self, resets: &[WireReset]) {
        let at = self.limiter().cluster_time();
        let read = |(caller, packed): &WireReset| {
            let (caller, (anchor, limit)) = (Caller::from_bytes(*caller), Anchor::unpack(*packed));
            CallerReset { id: 0, at, caller, limit: LimitId(limit as u32), anchor }
        };
        let resets: Vec<_> = resets.iter().take(BATCH_MAX).map(read).collect();
        stream::iter(resets)
            .for_each_concurrent(CALLS_MAX, |reset| self.limiter().follow_reset(reset))
            .await;
    }
}

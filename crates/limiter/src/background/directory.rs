//! Takes what checks have noted about callers to the store's directory: names, scores and events.

use std::{cmp::Reverse, sync::atomic::Ordering::Relaxed, time::Duration};

use hashbrown::HashMap;
use tidegate_core::{
    ids::LimitId,
    policy::{Limit, Policy},
    time::ClusterTime,
};
use tidegate_store::{
    Store, StoreError,
    directory::{CallerSlice, NewEvent, RANKED_MAX, Scoring},
};
use tidegate_system::{clock, log_throttle::LogThrottle};
use tokio::time;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{
    callers::{Crossing, Profile, RankBy, Score, ScoresOfLimit, name_key, scores::starts_anew},
    codec,
    service::Limiter,
};

/// How long names wait for others, to share a call.
const NAMES_WAIT: Duration = Duration::from_millis(50);
/// How often scores are written, and how soon a write that has failed is repeated.
const TICK: Duration = Duration::from_secs(1);
/// The crossings of one call. Each may have eight events.
const CROSSINGS_MAX: usize = 16;

/// Writes until `stop`, and then for a second at most.
pub(crate) async fn run(limiter: &Limiter, stop: &CancellationToken) {
    let writer = DirectoryWriter { limiter, stop, failures: LogThrottle::default() };
    tokio::select! {
        _ = async { tokio::join!(writer.names(), writer.scores(), writer.events()) } => {}
        () = async { stop.cancelled().await; time::sleep(TICK).await } => {}
    }
}

struct DirectoryWriter<'a> {
    limiter: &'a Limiter,
    stop: &'a CancellationToken,
    failures: LogThrottle,
}

/// The lowest scores of a limit's rankings by use, and when those rankings are replaced.
type Floors = HashMap<LimitId, (Score, ClusterTime)>;

impl DirectoryWriter<'_> {
    /// Waits for `work`. Returns false if the node stops meanwhile: the next round is the last then.
    async fn wait_for<T>(&self, work: impl Future<Output = T>) -> bool {
        self.stop.run_until_cancelled(work).await.is_some()
    }

    fn log(&self, what: &str, error: &StoreError) {
        // Other tasks report a store that is down.
        if self.limiter.store().is_reachable()
            && let Some(times) = self.failures.take_count(self.limiter.clock().now())
        {
            warn!(times, "the store has not taken {what}: {error}");
        }
    }

    async fn names(&self) {
        let (names, store) = (&self.limiter.callers().names, self.limiter.store());
        let (mut goes_on, mut pause) = (true, NAMES_WAIT);
        while goes_on {
            let due = async {
                names.has_unwritten.notified().await;
                time::sleep(pause).await;
            };
            goes_on = self.wait_for(due).await;
            let notes = names.take_unwritten(self.limiter.clock().now());
            pause = NAMES_WAIT;
            if let Err(error) = store.directory().write_notes(&notes).await {
                self.log("the names of callers", &error);
                names.write_again(&notes);
                pause = TICK;
            }
        }
    }

    async fn scores(&self) {
        let (limiter, tables) = (self.limiter, self.limiter.callers());
        let (mut ticks, mut floors, mut epochs) = (clock::ticks(TICK), Floors::new(), Vec::new());
        if matches!(&**limiter.store(), Store::Memory(memory) if memory.records() > 0) {
            // A snapshot has no rankings.
            tables.rankings_lost_at.store(limiter.cluster_time().0, Relaxed);
        }
        for round in 0.. {
            let goes_on = self.wait_for(ticks.tick()).await;
            tables.names.sweep(limiter.clock().now(), CallerSlice::new(round));
            let before = std::mem::replace(&mut epochs, limiter.store().epochs());
            if before.iter().any(|known| !epochs.contains(known)) {
                // The store may have lost its directory. The review of all counts restores the rankings.
                tables.names.write_all_again();
                tables.thresholds.forget();
                tables.rankings_lost_at.store(limiter.cluster_time().0, Relaxed);
                floors.clear();
            }
            let (policies, now) = (limiter.policies(), limiter.cluster_time());
            floors.retain(|_, (_, until)| now < *until);
            for (id, scores) in tables.scores.take(|id| floors.get(&id).map(|(floor, _)| *floor)) {
                // A limit that has come with a request cannot be listed.
                let Some((policy, limit)) = policies.limit(id) else { continue };
                if let Err(error) = self.rank(policy, limit, scores, now, &mut floors).await {
                    self.log("the ranks of callers", &error);
                    break;
                }
            }
            if !goes_on {
                return;
            }
        }
    }

    async fn rank(
        &self,
        policy: &Policy,
        limit: &Limit,
        scores: ScoresOfLimit,
        now: ClusterTime,
        floors: &mut Floors,
    ) -> Result<(), StoreError> {
        let window = limit.window.id_at(now);
        for by in [RankBy::Used, RankBy::Share, RankBy::Refused] {
            let (is_refused, rankings) = (by == RankBy::Refused, by.rankings(policy, limit, now));
            // The oldest ranking ends when a new one begins.
            let (newest, replaced) = (&rankings[0], rankings[rankings.len() - 1].ends);
            let floor = floors.get(&limit.id).map_or(0, |(floor, _)| floor.by(by));
            let entering = scores.iter().filter(|(_, (window_id, score))| {
                score.by(by) > floor && (is_refused || !starts_anew(limit) || *window_id == window)
            });
            let mut entering: Vec<_> =
                entering.map(|(caller, (_, score))| (*caller, score.by(by))).collect();
            if entering.len() > RANKED_MAX {
                entering.select_nth_unstable_by_key(RANKED_MAX, |(_, score)| Reverse(*score));
                entering.truncate(RANKED_MAX);
            } else if entering.is_empty() {
                continue;
            }
            let scoring = if is_refused { Scoring::Add } else { Scoring::Replace };
            let directory = self.limiter.store().directory();
            let lowest =
                directory.rank(&newest.name, scoring, &entering, newest.ends.since(now)).await?;
            if !is_refused {
                // A ranking's scores may fall, so a floor is read again after some time.
                let until = replaced.min(now + clock::span(30 * TICK));
                let (floor, _) = floors.entry(limit.id).or_insert((Score::default(), until));
                *(if by == RankBy::Used { &mut floor.used } else { &mut floor.share }) = lowest;
            }
        }
        Ok(())
    }

    async fn events(&self) {
        let thresholds = &self.limiter.callers().thresholds;
        let mut goes_on = true;
        while goes_on {
            goes_on = self.wait_for(thresholds.has_waiting.notified()).await;
            loop {
                let mut crossings = thresholds.take(CROSSINGS_MAX);
                if crossings.is_empty() {
                    break;
                }
                if let Err(error) = self.raise(&mut crossings).await {
                    self.log("events", &error);
                    crossings.into_iter().for_each(|crossing| thresholds.push(crossing));
                    time::sleep(TICK).await;
                }
            }
        }
    }

    /// Queues the events of some crossings, unless the store has had them.
    async fn raise(&self, crossings: &mut [Crossing]) -> Result<(), StoreError> {
        let (directory, secret) = (self.limiter.store().directory(), self.limiter.secret());
        let mut reached = Vec::new();
        for (index, crossing) in crossings.iter().enumerate() {
            reached.extend(crossing.thresholds(secret).map(|threshold| (index, threshold)));
        }
        // Most crossings are not new: every node sees a caller who stays above a threshold.
        let ids: Vec<_> = reached.iter().map(|(_, (_, id))| *id).collect();
        let mut were_raised = directory.were_raised(&ids).await?.into_iter();
        reached.retain(|_| were_raised.next() == Some(false));
        if reached.is_empty() {
            return Ok(());
        }
        let (now, mut events) = (self.limiter.cluster_time(), Vec::new());
        for (index, threshold) in &reached {
            let crossing = &mut crossings[*index];
            if crossing.show.is_none() {
                let note =
                    directory.notes(&[name_key(&crossing.policy.id, crossing.caller)]).await?;
                let profile = note.iter().flatten().find_map(|bytes| Profile::read(bytes));
                crossing.show = Some(profile.unwrap_or_default().shown_by(&crossing.policy));
            }
            let window = crossing.limit().window.latest();
            let remember = window.kept_until(window.end(crossing.window_id)).since(now);
            let bytes = codec::encode(&crossing.event(*threshold, now));
            events.push(NewEvent { id: threshold.1, remember, bytes });
        }
        let thresholds = &self.limiter.callers().thresholds;
        let handled = directory.raise_events(&events).await?;
        reached.iter().skip(handled).for_each(|(index, _)| thresholds.defer(&crossings[*index]));
        thresholds.has_queued.notify_one();
        if handled < events.len() {
            // The queue is full, and each check above a threshold would try it again.
            time::sleep(TICK).await;
        }
        Ok(())
    }
}

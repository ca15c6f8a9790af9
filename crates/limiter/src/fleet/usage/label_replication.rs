//! Replicates callers' profiles wherever their counts go, so that both survive the loss of a store.
//!
//! Each change is pushed to the other regions once. Anti-entropy repairs whatever that misses.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, future::join_all, stream};
use tidegate_core::{
    ids::{Caller, Key, LimitId},
    policy::{Policy, Scope},
    store_guard::Flow,
};
use tidegate_store::catalog::{CallerSlice, SliceRange, SliceWalk};
use tokio::time::{self, Instant};
use tracing::debug;

use super::choice::listed;
use crate::{
    callers::{
        HistoryUpdate, MAX_HISTORY_BYTES, MAX_UPDATES, Origin, ProfileHistory, names_of,
        store_histories,
    },
    control::ConnectionState,
    fleet::{
        Fleet,
        peers::{
            error::RegionError,
            messages::{Batch, ProfileQuery, RegionQuery},
        },
    },
};

/// A batch must fit into one request to a peer.
const MAX_BATCH_BYTES: usize = 3 * MAX_HISTORY_BYTES;
const MAX_BATCHES_IN_FLIGHT: usize = 4;
const MAX_DIFFS_IN_FLIGHT: usize = 8;
const PUSH_TIMEOUT: Duration = Duration::from_secs(1);
const DIFF_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of hashes in the digest of a range, which has a few thousand callers.
const DIGEST_GROUPS: u64 = 256;
/// The pause between non-urgent slice repairs, as a multiple of the last repair's duration.
const PAUSE_FACTOR: u32 = 100;
/// A slice that lacked this many profiles shows that pushes have been dropped, as in a burst of new callers.
const MIN_URGENT_CHANGES: usize = 32;
const TICK: Duration = Duration::from_secs(1);

/// The outcome of comparing profiles with the other regions.
#[derive(Default)]
struct Repair {
    /// Whether only some regions responded.
    is_partial: bool,
    /// Time spent on the local store, as opposed to waiting for other regions.
    store_time: Duration,
    /// The number of profiles that it changed.
    changes: usize,
}

/// The last walk through each policy's profiles, which tells how large a range of them may be.
type Walks = BTreeMap<u64, SliceWalk>;

impl Fleet {
    pub(crate) async fn handle_profiles(&self, query: &ProfileQuery) -> Result<Batch, RegionError> {
        let limiter = self.limiter();
        match query {
            ProfileQuery::Merge(batch) => _ = self.merge_profiles(batch).await?,
            ProfileQuery::Adopt(batch) => {
                // Siblings that stop together must not leave their profiles with each other. The lock
                // keeps this node's handoff from starting until the batch is adopted.
                let held = self.hints.lock();
                if held.is_stopping {
                    return Err(RegionError::Stopping);
                }

                for update in unpack(batch) {
                    limiter.callers().names.adopt(update);
                }
            }
            ProfileQuery::ChangedTerms(batch) => {
                unpack(batch).for_each(|update| limiter.callers().names.end_runs(update));
            }
            ProfileQuery::Diff { policy, parts, digest: remote } => {
                let Some(range) = SliceRange::new(parts.start, parts.len()) else {
                    return Ok(Batch::new());
                };
                let mut batch = self.read_profiles(*policy, range).await?;
                let local = digest(&batch);
                batch.retain(|(id, ..)| local.get(&group_of(id)) != remote.get(&group_of(id)));
                return Ok(batch);
            }
        }
        Ok(Batch::new())
    }

    /// Pushes changes to the other regions, and changes of terms to this region's nodes. Never returns.
    pub(crate) async fn push_profiles(&self) {
        let names = &self.limiter().callers().names;
        let to_regions = async {
            loop {
                names.has_unsent.notified().await;
                self.push(names.take_unsent()).await;
            }
        };
        let to_siblings = async {
            loop {
                names.has_unannounced.notified().await;
                for batch in pack(names.take_unannounced()) {
                    let query = RegionQuery::Profiles(ProfileQuery::ChangedTerms(batch));
                    self.ask_siblings::<Batch>(&query, PUSH_TIMEOUT).await;
                }
            }
        };
        tokio::join!(to_regions, to_siblings);
    }

    /// Pulls profiles that are missing from the local store, one slice at a time. Never returns.
    pub(crate) async fn repair_profiles(&self) {
        let mut slice: u8 = rand::random();
        let mut walks = Walks::new();
        let mut last_state = None;
        let mut urgent_slices = 0_usize;
        let mut untried_slices = 0_usize;
        let mut due = Instant::now();
        loop {
            // A new epoch may mean lost data, and a region that reconnects may have changes that were never pushed.
            let regions = self.connected_regions();
            let state = Some((self.limiter().store().epochs(), regions.clone()));
            if state != last_state {
                last_state = state;
                urgent_slices = CallerSlice::COUNT;
                untried_slices = CallerSlice::COUNT;
            }
            if regions.is_empty() || urgent_slices == 0 && Instant::now() < due {
                time::sleep(TICK).await;
                continue;
            }

            let started = Instant::now();
            slice = slice.wrapping_add(1);
            let result = self.repair_slice(&regions, slice, &mut walks).await;
            let nodes = 1 + self.peers_in(self.own_region()).len() as u32;
            let region_time = started.elapsed().min(TICK) * nodes;
            due = Instant::now() + (region_time * PAUSE_FACTOR).max(TICK);
            let is_complete = result.as_ref().is_ok_and(|repair| !repair.is_partial);
            urgent_slices =
                if is_complete { urgent_slices.saturating_sub(1) } else { CallerSlice::COUNT };
            // The other slices are probably as far behind, and their counts are already here.
            if result.as_ref().is_ok_and(|repair| repair.changes >= MIN_URGENT_CHANGES) {
                urgent_slices = urgent_slices.max(1);
            }

            // Until every slice has been tried, a region that does respond may hold the only copy. Pause just enough
            // to protect the store.
            let backoff = region_time * 10 + TICK;
            let pause = match result {
                Ok(repair) if repair.is_partial && untried_slices == 0 => backoff,
                Ok(repair) => {
                    untried_slices = untried_slices.saturating_sub(1);
                    region_time.min(repair.store_time * nodes)
                }
                Err(error) => {
                    // Other tasks report stores and regions that are down.
                    debug!("could not compare labels with other regions: {error}");
                    backoff
                }
            };
            time::sleep(pause).await;
        }
    }

    /// Hands a stopping node's unwritten profiles to a sibling, or else to the other regions.
    pub(crate) async fn hand_off_profiles(&self, deadline: Instant) {
        let names = &self.limiter().callers().names;
        let unwritten = async {
            for peer in self.peers_in(self.own_region()) {
                for batch in pack(names.unwritten()) {
                    let query = RegionQuery::Profiles(ProfileQuery::Adopt(batch.clone()));
                    let request = self.send(&peer, self.own_region(), &query);
                    if !matches!(time::timeout(PUSH_TIMEOUT, request).await, Ok(Ok(_))) {
                        break;
                    }
                    names.mark_written(unpack(&batch));
                }
            }
            names.mark_written(self.push(names.unwritten()).await);
        };
        let all = async { tokio::join!(unwritten, self.push(names.take_unsent())) };
        let _ = time::timeout_at(deadline, all).await;
    }

    /// Returns the updates that at least one region has stored.
    async fn push(&self, mut updates: Vec<HistoryUpdate>) -> Vec<HistoryUpdate> {
        let replicated = self.replicated_policies();
        updates.retain(|(key, _)| replicated.contains(&key.limit.0));

        let send = |batch: Batch| async move {
            let updates = unpack(&batch).collect();
            let query = RegionQuery::Profiles(ProfileQuery::Merge(batch));
            let regions = self.connected_regions();
            let responses = self.gather::<Batch>(&regions, &query, PUSH_TIMEOUT).await;
            if responses.responded.is_empty() { Vec::new() } else { updates }
        };
        let requests: Vec<_> = pack(updates).into_iter().map(send).collect();
        stream::iter(requests).buffer_unordered(MAX_BATCHES_IN_FLIGHT).concat().await
    }

    /// Compares several policies at a time, because each takes a round trip to the farthest region.
    async fn repair_slice(
        &self,
        regions: &[String],
        slice: u8,
        walks: &mut Walks,
    ) -> Result<Repair, RegionError> {
        let policies = self.policies_to_repair(regions, slice).await;
        let slice = CallerSlice::new(slice.into());
        let walk_of = |policy| {
            walks.get(&policy).map_or_else(|| SliceWalk::new(slice), |last| last.on_to(slice))
        };
        *walks = policies.into_iter().map(|policy| (policy, walk_of(policy))).collect();

        let mut total = Repair::default();
        for chunk in Vec::from_iter(walks).chunks_mut(MAX_DIFFS_IN_FLIGHT) {
            let repairs: Vec<_> = chunk
                .iter_mut()
                .map(|(policy, walk)| self.repair_policy(regions, **policy, walk))
                .collect();
            let repairs: Vec<_> = join_all(repairs).await.into_iter().collect::<Result<_, _>>()?;
            total.is_partial |= repairs.iter().any(|repair| repair.is_partial);
            total.changes += repairs.iter().map(|repair| repair.changes).sum::<usize>();
            total.store_time +=
                repairs.iter().map(|repair| repair.store_time).max().unwrap_or_default();
        }
        Ok(total)
    }

    /// The replicated policies. If they take several round trips, one is spent on leaving out those without records
    /// in any region. Their labels name no usage yet, and a later pass repairs them if that changes.
    async fn policies_to_repair(&self, regions: &[String], slice: u8) -> Vec<u64> {
        let policies = self.limiter().policies();
        let mut replicated: Vec<_> = listed(&policies).filter(|it| is_replicated(it)).collect();
        if replicated.len() > MAX_DIFFS_IN_FLIGHT {
            let groups = replicated.iter().flat_map(|policy| policy.groups()).collect();
            let query = RegionQuery::GroupsInUse { slice, groups };
            let all = [regions, &[self.own_region().to_owned()]].concat();
            let responses = self.gather::<BTreeSet<u32>>(&all, &query, DIFF_TIMEOUT).await;
            // A region that has failed may have any of them.
            if let Ok(responses) = responses.require_all() {
                let used: BTreeSet<_> = responses.into_iter().flat_map(|(_, used)| used).collect();
                replicated.retain(|policy| !policy.groups().is_disjoint(&used));
            }
        }
        let ids: BTreeSet<_> = replicated.iter().map(|policy| names_of(&policy.id).0).collect();
        ids.into_iter().collect()
    }

    async fn repair_policy(
        &self,
        regions: &[String],
        policy: u64,
        walk: &mut SliceWalk,
    ) -> Result<Repair, RegionError> {
        let mut repair = Repair::default();
        let mut regions = regions.to_vec();
        while let Some(range) = walk.range() {
            let read_started = Instant::now();
            let own = self.read_profiles(policy, range).await?;
            repair.store_time += read_started.elapsed();

            let diff = ProfileQuery::Diff { policy, parts: range.numbers(), digest: digest(&own) };
            let mut responses =
                self.gather::<Batch>(&regions, &RegionQuery::Profiles(diff), DIFF_TIMEOUT).await;
            if responses.responded.is_empty()
                && let Some((_, error)) = responses.missing.pop()
            {
                return Err(RegionError::Remote(error));
            }
            // A region that has failed would make each further range wait for its timeout.
            regions.retain(|region| responses.missing.iter().all(|(missing, _)| missing != region));
            repair.is_partial |= !responses.missing.is_empty();

            let merge_started = Instant::now();
            let mut callers = own.len();
            for (_, batch) in &responses.responded {
                repair.changes += self.merge_profiles(batch).await?;
                // After a loss of data, only the other regions show how many there are.
                callers = callers.max(batch.len());
            }
            repair.store_time += merge_started.elapsed();
            walk.advance(callers);
        }
        Ok(repair)
    }

    async fn read_profiles(&self, policy: u64, range: SliceRange) -> Result<Batch, RegionError> {
        let catalog = self.limiter().store().catalog();
        let annotations = catalog.find_annotations(LimitId(policy), range, b"").await?;
        // Leaving out an unreadable history also keeps it from spreading.
        let is_readable = |(caller, bytes): &(Caller, Vec<u8>)| {
            let key = Key { caller: *caller, limit: LimitId(policy) };
            ProfileHistory::from_store(catalog, key, bytes).is_ok()
        };
        Ok(annotations
            .into_iter()
            .filter(is_readable)
            .map(|(id, bytes)| (id.to_bytes(), policy, bytes.into()))
            .collect())
    }

    /// Returns the number of profiles that changed.
    async fn merge_profiles(&self, batch: &Batch) -> Result<usize, RegionError> {
        let replicated = self.replicated_policies();
        let updates: Vec<_> =
            unpack(batch).filter(|(key, _)| replicated.contains(&key.limit.0)).collect();

        let catalog = self.limiter().store().catalog();
        let names = &self.limiter().callers().names;
        let mut changes = 0;
        for chunk in updates.chunks(MAX_UPDATES) {
            let now = self.limiter().cluster_time();
            changes += store_histories(catalog, names, chunk, Origin::Remote, Flow::Catalog, now)
                .await?
                .len();
        }
        Ok(changes)
    }

    fn replicated_policies(&self) -> BTreeSet<u64> {
        listed(&self.limiter().policies())
            .filter(|policy| is_replicated(policy))
            .map(|policy| names_of(&policy.id).0)
            .collect()
    }

    fn connected_regions(&self) -> Vec<String> {
        let mut regions = self.control.region_states();
        regions.retain(|_, state| *state == ConnectionState::Connected);
        regions.into_keys().collect()
    }
}

/// The labels of a policy with only regional limits stay in their region, like its counts.
fn is_replicated(policy: &Policy) -> bool {
    policy.limits.iter().any(|limit| limit.scope == Scope::Global)
}

fn pack(updates: Vec<HistoryUpdate>) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    let mut free = 0;
    for (key, bytes) in updates {
        let size = size_of::<HistoryUpdate>() + bytes.len();
        if size > free {
            batches.push(Batch::new());
            free = MAX_BATCH_BYTES;
        }
        free = free.saturating_sub(size);
        batches.last_mut().expect("one was added").push((
            key.caller.to_bytes(),
            key.limit.0,
            bytes,
        ));
    }
    batches
}

fn unpack(batch: &Batch) -> impl Iterator<Item = HistoryUpdate> {
    batch.iter().map(|(id, policy, bytes)| {
        (Key { caller: Caller::from_bytes(*id), limit: LimitId(*policy) }, Arc::clone(bytes))
    })
}

fn group_of(caller: &[u8; 16]) -> u64 {
    Caller::from_bytes(*caller).0[1] % DIGEST_GROUPS
}

/// The hash function may differ between releases, which only costs bandwidth during an upgrade.
fn digest(batch: &Batch) -> BTreeMap<u64, u64> {
    let mut digest = BTreeMap::new();
    for profile in batch {
        *digest.entry(group_of(&profile.0)).or_default() ^=
            BuildHasherDefault::<DefaultHasher>::new().hash_one(profile);
    }
    digest
}

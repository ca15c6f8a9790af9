//! Replicates callers' profiles wherever their counts go, so that both survive the loss of a store.
//!
//! Each change is pushed to the other regions once. Anti-entropy repairs whatever that misses.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bincode::{Decode, Encode};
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
    control::{ConnectionState, LimiterControl},
    hints::HeldHints,
    peers::{Peers, Query, RegionError},
    service::Limiter,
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

/// Encoded histories, each with its caller ID and its policy's ID from `names_of`.
type Batch = Vec<([u8; 16], u64, Arc<[u8]>)>;

/// Changes from another region. The response is the number of profiles that they changed.
#[derive(Encode, Decode)]
pub(crate) struct MergeProfilesQuery(pub(crate) Batch);

impl Query for MergeProfilesQuery {
    const NAME: &str = "merge_profiles";
    type Response = usize;
}

/// The unwritten profiles of a stopping node in the same region.
#[derive(Encode, Decode)]
pub(crate) struct AdoptProfilesQuery(pub(crate) Batch);

impl Query for AdoptProfilesQuery {
    const NAME: &str = "adopt_profiles";
    type Response = ();
}

/// Histories in which a node of the same region has stored a change of terms.
#[derive(Encode, Decode)]
pub(crate) struct ChangedTermsQuery(pub(crate) Batch);

impl Query for ChangedTermsQuery {
    const NAME: &str = "changed_terms";
    type Response = ();
}

/// The profiles that do not match the sender's digest, in these parts of one slice.
#[derive(Encode, Decode)]
pub(crate) struct ProfileDiffQuery {
    pub(crate) policy: u64,
    pub(crate) parts: Range<usize>,
    pub(crate) digest: BTreeMap<u64, u64>,
}

impl Query for ProfileDiffQuery {
    const NAME: &str = "profile_diff";
    type Response = Batch;
}

/// Which of these groups of limits may have records in a slice of a region's store.
#[derive(Encode, Decode)]
pub(crate) struct GroupsInUseQuery {
    pub(crate) slice: u8,
    pub(crate) groups: BTreeSet<u32>,
}

impl Query for GroupsInUseQuery {
    const NAME: &str = "groups_in_use";
    type Response = BTreeSet<u32>;
}

/// Replicates profiles.
pub(crate) struct Profiles {
    pub(crate) limiter: Limiter,
    pub(crate) control: Arc<LimiterControl>,
    pub(crate) peers: Peers,
    pub(crate) hints: Arc<HeldHints>,
}

impl Profiles {
    /// Responds to an [`AdoptProfilesQuery`].
    pub(crate) fn adopt(&self, batch: &Batch) -> Result<(), RegionError> {
        // Siblings that stop together must not leave their profiles with each other. The lock keeps this node's handoff
        // from starting until the batch is adopted.
        let held = self.hints.lock();
        if held.is_stopping {
            return Err(RegionError::Stopping);
        }
        unpack(batch).for_each(|update| self.limiter.callers().names.adopt(update));
        Ok(())
    }

    /// Responds to a [`ChangedTermsQuery`].
    pub(crate) fn end_runs(&self, batch: &Batch) {
        unpack(batch).for_each(|update| self.limiter.callers().names.end_runs(update));
    }

    pub(crate) async fn diff(&self, query: &ProfileDiffQuery) -> Result<Batch, RegionError> {
        let range = SliceRange::new(query.parts.start, query.parts.len());
        let mut batch =
            self.read_profiles(query.policy, range.ok_or(RegionError::Undecodable)?).await?;
        let local = digest(&batch);
        batch.retain(|(id, ..)| local.get(&group_of(id)) != query.digest.get(&group_of(id)));
        Ok(batch)
    }

    /// Pushes changes to the other regions, and changes of terms to this region's nodes. Never returns.
    pub(crate) async fn push_profiles(&self) {
        let names = &self.limiter.callers().names;
        let to_regions = async {
            loop {
                self.push(names.to_regions.next().await).await;
            }
        };
        let to_siblings = async {
            loop {
                for batch in pack(names.to_siblings.next().await) {
                    let query = ChangedTermsQuery(batch);
                    self.peers.ask_siblings(&query, PUSH_TIMEOUT).await;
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
            let state = Some((self.limiter.store().epochs(), regions.clone()));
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
            let nodes = 1 + self.peers.peers_in(self.peers.own_region()).len() as u32;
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
        let names = &self.limiter.callers().names;
        let unwritten = async {
            for peer in self.peers.peers_in(self.peers.own_region()) {
                for batch in pack(names.unwritten()) {
                    let query = AdoptProfilesQuery(batch.clone());
                    let request = self.peers.send(&peer, self.peers.own_region(), &query);
                    if !matches!(time::timeout(PUSH_TIMEOUT, request).await, Ok(Ok(_))) {
                        break;
                    }
                    names.mark_written(unpack(&batch));
                }
            }
            names.mark_written(self.push(names.unwritten()).await);
        };
        let all = async { tokio::join!(unwritten, self.push(names.to_regions.take())) };
        let _ = time::timeout_at(deadline, all).await;
    }

    /// Returns the updates that at least one region has stored.
    async fn push(&self, mut updates: Vec<HistoryUpdate>) -> Vec<HistoryUpdate> {
        let replicated = self.replicated_policies();
        updates.retain(|(key, _)| replicated.contains(&key.limit.0));

        let send = |batch: Batch| async move {
            let updates = unpack(&batch).collect();
            let query = MergeProfilesQuery(batch);
            let regions = self.connected_regions();
            let responses = self.peers.gather(&regions, &query, PUSH_TIMEOUT).await;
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
        let policies = self.limiter.policies();
        let mut replicated: Vec<_> = listed(&policies).filter(|it| is_replicated(it)).collect();
        if replicated.len() > MAX_DIFFS_IN_FLIGHT {
            let groups = replicated.iter().flat_map(|policy| policy.groups()).collect();
            let query = GroupsInUseQuery { slice, groups };
            let all = [regions, &[self.peers.own_region().to_owned()]].concat();
            let responses = self.peers.gather(&all, &query, DIFF_TIMEOUT).await;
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

            let diff = ProfileDiffQuery { policy, parts: range.numbers(), digest: digest(&own) };
            let mut responses = self.peers.gather(&regions, &diff, DIFF_TIMEOUT).await;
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
        let catalog = self.limiter.store().catalog();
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
    pub(crate) async fn merge_profiles(&self, batch: &Batch) -> Result<usize, RegionError> {
        let replicated = self.replicated_policies();
        let updates: Vec<_> =
            unpack(batch).filter(|(key, _)| replicated.contains(&key.limit.0)).collect();

        let catalog = self.limiter.store().catalog();
        let names = &self.limiter.callers().names;
        let mut changes = 0;
        for chunk in updates.chunks(MAX_UPDATES) {
            let now = self.limiter.cluster_time();
            changes += store_histories(catalog, names, chunk, Origin::Remote, Flow::Catalog, now)
                .await?
                .len();
        }
        Ok(changes)
    }

    fn replicated_policies(&self) -> BTreeSet<u64> {
        listed(&self.limiter.policies())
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

//! The Redis catalog, implemented by `catalog.lua`. Each call blocks Redis for about as long as a batch of checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    str::FromStr,
};

use futures_util::future::try_join_all;
use redis::{FromRedisValue, ToRedisArgs};
use tidegate_core::{
    ids::{Caller, Key, LimitId},
    store::{RecordPage, STORE_SHARDS, StoreShard},
    store_guard::{Flow, Job, StoreFailure},
    time::{Micros, StoreTime},
};

use super::{
    RedisStore, StoreError,
    names::{PARTS, PartNumber},
    pack::Packer,
    scripts::{CATALOG, PAGE_COST, script_cost},
    unreadable::{Format, Location},
};
use crate::catalog::{
    Annotation, CallerSlice, LeasedEvent, MARKS, NewEvent, OVERRIDE_PAGES, Scoring, SliceRange,
    SliceRecords,
};

/// The maximum number of annotations per call.
const MAX_ANNOTATIONS: usize = 64;

/// The maximum number of registrations to read. A node has up to two: its name and its address.
const MAX_NODES: usize = 512;

/// A field in an annotation hash, and its value.
type AnnotationField = (Vec<u8>, Vec<u8>);

/// Reads the caller in a field or a member, unless Tidegate did not write it.
fn caller_of(bytes: &[u8]) -> Option<Caller> {
    bytes.try_into().ok().map(Caller::from_bytes)
}

fn digest_of(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(0, u64::from_le_bytes)
}

impl RedisStore {
    /// The key of an event's mark. It is in the first shard, so that one script writes it and the queue.
    pub(crate) const fn mark_of(Caller([low, high]): Caller) -> Key {
        Key { caller: Caller([low & !((STORE_SHARDS as u64 - 1) << 32), high]), limit: MARKS }
    }

    async fn in_catalog<T: FromRedisValue>(
        &self,
        shard: StoreShard,
        keys: &[Vec<u8>],
        arguments: impl ToRedisArgs + Sync,
    ) -> Result<T, StoreError> {
        let job = Job::script(shard, Flow::Catalog, script_cost(keys));
        self.run(&CATALOG, job, keys, arguments).await
    }

    /// Runs an operation whose first key is a sorted set, which fails if that has another type.
    async fn in_sorted_set<T: FromRedisValue>(
        &self,
        keys: &[Vec<u8>],
        arguments: impl ToRedisArgs + Sync,
    ) -> Result<T, StoreError> {
        let shard = StoreShard::ALL;
        self.in_catalog(shard, keys, arguments).await.inspect_err(|error| {
            if error.kind == StoreFailure::Record {
                self.suspect(
                    Location { shard, key: keys[0].clone(), field: Vec::new() },
                    Format::Member,
                );
            }
        })
    }

    pub(crate) fn overrides_key(&self) -> String {
        self.shards[0].names.overrides().escape_ascii().to_string()
    }

    fn shard_of_slice(&self, slice: CallerSlice) -> StoreShard {
        StoreShard((slice.index() % self.shards.len()) as u16)
    }

    fn hash_of(&self, key: &Key) -> Vec<u8> {
        let shard = StoreShard::of(key.caller, self.shards.len());
        self.shards[shard.index()].names.part(PartNumber::of(key))
    }

    /// The indices of keys, for each shard that has any.
    fn by_shard<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> Vec<(StoreShard, Vec<usize>)> {
        let mut groups: Vec<_> = self.all_shards().map(|shard| (shard, Vec::new())).collect();
        for (index, key) in keys.enumerate() {
            groups[StoreShard::of(key.caller, self.shards.len()).index()].1.push(index);
        }
        groups.retain(|(_, indices)| !indices.is_empty());
        groups
    }

    pub(crate) async fn find_groups(
        &self,
        slice: CallerSlice,
        groups: &BTreeSet<u32>,
    ) -> Result<BTreeSet<u32>, StoreError> {
        let shard = self.shard_of_slice(slice);
        let list = [self.shards[shard.index()].names.parts.clone().into_bytes()];
        self.upkeep(Flow::Catalog, shard, &list, ("find_groups", PARTS, groups)).await
    }

    pub(crate) async fn read_slice(
        &self,
        limit: LimitId,
        range: SliceRange,
    ) -> Result<SliceRecords, StoreError> {
        let shard = self.shard_of_slice(range.slice());
        let parts = PartNumber::of_slice(limit, range.slice());
        let mut rest = &parts[range.parts()];
        let mut within = 0;
        // `HSCAN` may return a caller twice.
        let mut records = BTreeMap::new();
        let mut damage = None;
        while !rest.is_empty() {
            let read = self.read_parts(Flow::Catalog, shard, rest, within, Some(limit), false);
            let read = Box::pin(read).await?;
            records.extend(read.records.into_iter().map(|(key, record)| (key.caller, record)));
            rest = &rest[read.finished.min(rest.len())..];
            within = read.within;
            damage = damage.or(read.damage);
        }
        Ok(SliceRecords { readable: records.into_iter().collect(), damage })
    }

    pub(crate) async fn find_annotations(
        &self,
        limit: LimitId,
        range: SliceRange,
        text: &[u8],
    ) -> Result<Vec<(Caller, Vec<u8>)>, StoreError> {
        let shard = self.shard_of_slice(range.slice());
        let text = text.to_ascii_lowercase();
        let names = &self.shards[shard.index()].names;
        let parts = PartNumber::of_slice(limit, range.slice());
        let hashes: Vec<_> = parts[range.parts()].iter().map(|part| names.part(*part)).collect();
        let mut rest = &*hashes;
        let mut within = 0;
        let mut annotations = BTreeMap::new();
        while !rest.is_empty() {
            let arguments = ("find_annotations", rest.len(), within, RecordPage::KEYS, &text);
            let job = Job::script(shard, Flow::Catalog, PAGE_COST);
            let (finished, next, found): (usize, u64, Vec<AnnotationField>) =
                self.run(&CATALOG, job, rest, arguments).await?;
            annotations
                .extend(found.into_iter().filter_map(|(id, bytes)| Some((caller_of(&id)?, bytes))));
            rest = &rest[finished.min(rest.len())..];
            within = next;
        }
        Ok(annotations.into_iter().collect())
    }

    pub(crate) async fn write_annotations(
        &self,
        flow: Flow,
        annotations: &[Annotation],
    ) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        let write = async |(shard, indices): (StoreShard, Vec<usize>)| {
            let allowance = self.allowance_of_hash(shard);
            let mut stream = Packer::with_capacity(96 * indices.len());
            let mut hashes = vec![self.shards[shard.index()].names.expiries.clone().into()];
            for Annotation { key, ttl, bytes, replaces, is_optional } in
                indices.iter().map(|index| &annotations[*index])
            {
                hashes.push(self.hash_of(key));
                stream.bytes(&key.caller.to_bytes());
                stream.numbers(&[ttl.as_millis_ceil()]);
                stream.bytes(bytes);
                stream.bytes(replaces);
                stream.numbers(&[if *is_optional { allowance } else { u64::MAX }]);
            }
            let job = Job::script(shard, flow, script_cost(&hashes));
            let arguments = ("write_annotations", stream.into_bytes());
            let found: Vec<Option<Vec<u8>>> = self.run(&CATALOG, job, &hashes, arguments).await?;
            Ok::<_, StoreError>(indices.into_iter().zip(found))
        };

        // All calls are queued at once, because a flow gets its share only while it has work waiting.
        let mut calls = Vec::new();
        for (shard, indices) in self.by_shard(annotations.iter().map(|annotation| &annotation.key))
        {
            calls.extend(indices.chunks(MAX_ANNOTATIONS).map(|some| (shard, some.to_vec())));
        }
        let found = try_join_all(calls.into_iter().map(write)).await?;
        let mut conflicts = vec![None; annotations.len()];
        found.into_iter().flatten().for_each(|(index, stored)| conflicts[index] = stored);
        Ok(conflicts)
    }

    pub(crate) async fn read_annotations(
        &self,
        keys: &[Key],
    ) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        let read = async |(shard, indices): (StoreShard, Vec<usize>)| {
            let mut annotations = Vec::new();
            for some in indices.chunks(MAX_ANNOTATIONS) {
                let (hashes, callers): (Vec<_>, Vec<_>) = some
                    .iter()
                    .map(|index| {
                        (self.hash_of(&keys[*index]), keys[*index].caller.to_bytes().to_vec())
                    })
                    .unzip();
                let found: Vec<Option<Vec<u8>>> =
                    self.in_catalog(shard, &hashes, ("read_annotations", callers)).await?;
                annotations.extend(some.iter().copied().zip(found));
            }
            Ok::<_, StoreError>(annotations)
        };
        let mut annotations = vec![None; keys.len()];
        let found = try_join_all(self.by_shard(keys.iter()).into_iter().map(read)).await?;
        found.into_iter().flatten().for_each(|(index, annotation)| annotations[index] = annotation);
        Ok(annotations)
    }

    pub(crate) async fn override_digests(&self) -> Result<Vec<u64>, StoreError> {
        let keys = [self.shards[0].names.overrides()];
        let bytes: Vec<u8> =
            self.in_catalog(StoreShard::ALL, &keys, ("override_digests", OVERRIDE_PAGES)).await?;
        Ok(bytes.chunks(size_of::<u64>()).map(digest_of).collect())
    }

    pub(crate) async fn override_page(&self, index: usize) -> Result<(u64, Vec<u8>), StoreError> {
        let keys = [self.shards[0].names.overrides()];
        let (digest, bytes): (Vec<u8>, Vec<u8>) = self
            .in_catalog(StoreShard::ALL, &keys, ("override_page", OVERRIDE_PAGES, index))
            .await?;
        Ok((digest_of(&digest), bytes))
    }

    pub(crate) async fn swap_override_page(
        &self,
        index: usize,
        expected: u64,
        digest: u64,
        bytes: Vec<u8>,
    ) -> Result<bool, StoreError> {
        let keys = [self.shards[0].names.overrides()];
        let [expected, digest] = [expected, digest].map(|number| number.to_le_bytes().to_vec());
        let arguments = ("swap_override_page", OVERRIDE_PAGES, index, expected, digest, bytes);
        self.in_catalog(StoreShard::ALL, &keys, arguments).await
    }

    pub(crate) async fn announce_node<T: Display + FromStr>(
        &self,
        node: T,
        ttl: Micros,
    ) -> Result<Vec<T>, StoreError> {
        let arguments = ("announce_node", node.to_string(), ttl.as_millis_ceil(), MAX_NODES);
        let keys = [self.shards[0].names.nodes()];
        let nodes: Vec<String> = self.in_sorted_set(&keys, arguments).await?;
        Ok(nodes.iter().filter_map(|node| node.parse().ok()).collect())
    }

    pub(crate) async fn rank(
        &self,
        ranking: &str,
        scoring: Scoring,
        scores: &[(Caller, u64)],
        ttl: Micros,
    ) -> Result<u64, StoreError> {
        let member =
            |(caller, score): &(Caller, u64)| (-(*score as i64), caller.to_bytes().to_vec());
        let members: Vec<_> = scores.iter().map(member).collect();
        let arguments = ("rank", scoring == Scoring::Add, ttl.as_millis_ceil(), members);
        let keys = [self.shards[0].names.ranking(ranking)];
        let lowest: f64 = self.in_sorted_set(&keys, arguments).await?;
        Ok(-lowest as u64)
    }

    pub(crate) async fn read_ranking(
        &self,
        ranking: &str,
        count: usize,
    ) -> Result<Vec<(Caller, u64)>, StoreError> {
        let keys = [self.shards[0].names.ranking(ranking)];
        let scores: Vec<(Vec<u8>, f64)> =
            self.in_sorted_set(&keys, ("read_ranking", count)).await?;
        Ok(scores.iter().filter_map(|(id, score)| Some((caller_of(id)?, -score as u64))).collect())
    }

    pub(crate) async fn raise_events(&self, events: &[NewEvent]) -> Result<usize, StoreError> {
        let names = &self.shards[0].names;
        let mut keys = vec![names.events(), names.expiries.clone().into()];
        let mut arguments = Vec::new();
        for NewEvent { id, remember, bytes } in events {
            let mark = Self::mark_of(*id);
            keys.push(self.hash_of(&mark));
            arguments.push((mark.caller.to_bytes().to_vec(), remember.as_millis_ceil(), bytes));
        }
        self.in_sorted_set(&keys, ("raise_events", arguments)).await
    }

    pub(crate) async fn lease_events(
        &self,
        count: usize,
        ttl: Micros,
    ) -> Result<(Vec<LeasedEvent>, usize), StoreError> {
        let keys = [self.shards[0].names.events()];
        let arguments = ("lease_events", count, ttl.as_millis_ceil());
        let (due, waiting): (Vec<Vec<u8>>, _) = self.in_sorted_set(&keys, arguments).await?;
        // Redis finds an event by its bytes alone.
        let leased = due.into_iter().map(|bytes| LeasedEvent { until: StoreTime(0), bytes });
        Ok((leased.collect(), waiting))
    }

    pub(crate) async fn finish_event(
        &self,
        event: &LeasedEvent,
        retry: Option<Micros>,
    ) -> Result<(), StoreError> {
        let arguments = ("finish_event", &event.bytes, retry.map(Micros::as_millis_ceil));
        let keys = [self.shards[0].names.events()];
        self.in_catalog::<u64>(StoreShard::ALL, &keys, arguments).await.map(drop)
    }
}

//! The directory in Redis: calls of `directory.lua`. Each is about as short as a batch of checks, which wait meanwhile.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::try_join_all;
use redis::{FromRedisValue, ToRedisArgs};
use tidegate_core::{
    ids::{Caller, Key, LimitId},
    store::{BUCKETS, CallerBucket, Record, RecordPage},
    time::{Micros, StoreTime},
};

use super::{
    RedisStore, StoreError, names::PartNumber, pack::Packer, page::PARTS_MAX, scripts::DIRECTORY,
};
use crate::directory::{CallerSlice, LeasedEvent, MARKS, NewEvent, Note, Scoring};

/// The most notes of one call.
const NOTES_MAX: usize = 128;

/// The most addresses of nodes that a call reads. Gossip brings the others.
const NODES_MAX: usize = 256;

/// The pause after a large page of a slice. Redis takes about half a millisecond for such a page.
const PAGE_PAUSE: Duration = Duration::from_millis(2);

/// A field of a hash of notes, and its bytes.
type NoteField = (Vec<u8>, Vec<u8>);

/// Reads the caller in a field or a member, unless Tidegate did not write it.
fn caller_of(bytes: &[u8]) -> Option<Caller> {
    bytes.try_into().ok().map(Caller::from_bytes)
}

/// How many hashes the next call names, after one that has finished this many. Redis takes time for each name.
fn next_width(finished: usize) -> usize {
    (2 * finished).clamp(2, PARTS_MAX)
}

/// Pauses after a page of this many records or notes. So most checks do not wait behind an export.
async fn pause_after(page: usize) {
    if page >= RecordPage::KEYS as usize / 2 {
        tokio::time::sleep(PAGE_PAUSE).await;
    }
}

impl RedisStore {
    /// The key of an event's mark. It is in the first bucket, so that one script writes it and the queue.
    pub(crate) const fn mark_of(Caller([low, high]): Caller) -> Key {
        Key { caller: Caller([low & !((BUCKETS as u64 - 1) << 32), high]), limit: MARKS }
    }

    async fn in_directory<T: FromRedisValue>(
        &self,
        bucket: CallerBucket,
        keys: &[Vec<u8>],
        arguments: impl ToRedisArgs + Sync,
    ) -> Result<T, StoreError> {
        Box::pin(self.run(&DIRECTORY, bucket, keys, arguments)).await
    }

    fn bucket_of_slice(&self, slice: CallerSlice) -> CallerBucket {
        CallerBucket((slice.index() % self.buckets.len()) as u16)
    }

    fn hash_of(&self, key: &Key) -> Vec<u8> {
        let bucket = CallerBucket::of(key.caller, self.buckets.len());
        self.buckets[bucket.index()].names.part(PartNumber::of(key))
    }

    /// The indices of keys, for each bucket that has any.
    fn by_bucket<'a>(
        &self,
        keys: impl Iterator<Item = &'a Key>,
    ) -> Vec<(CallerBucket, Vec<usize>)> {
        let mut groups: Vec<_> = self.all_buckets().map(|bucket| (bucket, Vec::new())).collect();
        for (index, key) in keys.enumerate() {
            groups[CallerBucket::of(key.caller, self.buckets.len()).index()].1.push(index);
        }
        groups.retain(|(_, indices)| !indices.is_empty());
        groups
    }

    pub(crate) async fn read_slice(
        &self,
        limit: LimitId,
        slice: CallerSlice,
    ) -> Result<Vec<(Caller, Record)>, StoreError> {
        let bucket = self.bucket_of_slice(slice);
        let parts = Box::pin(self.slice_parts(bucket, limit, slice)).await?;
        let (mut rest, mut within, mut width, mut records) = (&*parts, 0, PARTS_MAX, Vec::new());
        while !rest.is_empty() {
            let some = &rest[..width.min(rest.len())];
            let read = Box::pin(self.read_parts(bucket, some, within, false)).await?;
            let load = read.records.iter().map(|(_, record)| record.entries.load()).sum();
            pause_after(load).await;
            records.extend(read.records.into_iter().map(|(key, record)| (key.caller, record)));
            rest = &rest[read.finished.min(some.len())..];
            (within, width) = (read.within, next_width(read.finished));
        }
        Ok(records)
    }

    pub(crate) async fn find_notes(
        &self,
        limit: LimitId,
        slice: CallerSlice,
        text: &[u8],
    ) -> Result<Vec<(Caller, Vec<u8>)>, StoreError> {
        let (bucket, text) = (self.bucket_of_slice(slice), text.to_ascii_lowercase());
        let names = &self.buckets[bucket.index()].names;
        let hashes: Vec<_> =
            PartNumber::of_slice(limit, slice).into_iter().map(|part| names.part(part)).collect();
        let (mut rest, mut within, mut width, mut notes) = (&*hashes, 0, PARTS_MAX, Vec::new());
        while !rest.is_empty() {
            let some = &rest[..width.min(rest.len())];
            let arguments = ("find_notes", some.len(), within, RecordPage::KEYS, &text);
            let (finished, next, found): (usize, u64, Vec<NoteField>) =
                self.in_directory(bucket, some, arguments).await?;
            pause_after(found.len()).await;
            notes
                .extend(found.into_iter().filter_map(|(id, bytes)| Some((caller_of(&id)?, bytes))));
            rest = &rest[finished.min(some.len())..];
            (within, width) = (next, next_width(finished));
        }
        Ok(notes)
    }

    pub(crate) async fn write_notes(
        &self,
        notes: &[Note],
    ) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        let write = async |(bucket, indices): (CallerBucket, Vec<usize>)| {
            let mut conflicts = Vec::new();
            for some in indices.chunks(NOTES_MAX) {
                let (mut stream, mut hashes) = (Packer::with_capacity(96 * some.len()), Vec::new());
                for Note { key, lasts, bytes, replaces } in some.iter().map(|index| &notes[*index])
                {
                    hashes.push(self.hash_of(key));
                    stream.bytes(&key.caller.to_bytes());
                    stream.numbers(&[lasts.as_millis_ceil()]);
                    stream.bytes(bytes);
                    stream.bytes(replaces);
                }
                let arguments = ("write_notes", stream.into_bytes());
                let found: Vec<Option<Vec<u8>>> =
                    self.in_directory(bucket, &hashes, arguments).await?;
                conflicts.extend(some.iter().copied().zip(found));
            }
            Ok::<_, StoreError>(conflicts)
        };
        let groups = self.by_bucket(notes.iter().map(|note| &note.key));
        let found = try_join_all(groups.into_iter().map(write)).await?;
        let mut conflicts = vec![None; notes.len()];
        found.into_iter().flatten().for_each(|(index, stored)| conflicts[index] = stored);
        Ok(conflicts)
    }

    pub(crate) async fn read_notes(
        &self,
        keys: &[Key],
    ) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        let read = async |(bucket, indices): (CallerBucket, Vec<usize>)| {
            let mut notes = Vec::new();
            for some in indices.chunks(NOTES_MAX) {
                let (hashes, callers): (Vec<_>, Vec<_>) = some
                    .iter()
                    .map(|index| {
                        (self.hash_of(&keys[*index]), keys[*index].caller.to_bytes().to_vec())
                    })
                    .unzip();
                let found: Vec<Option<Vec<u8>>> =
                    self.in_directory(bucket, &hashes, ("read_notes", callers)).await?;
                pause_after(found.len()).await;
                notes.extend(some.iter().copied().zip(found));
            }
            Ok::<_, StoreError>(notes)
        };
        let mut notes = vec![None; keys.len()];
        let found = try_join_all(self.by_bucket(keys.iter()).into_iter().map(read)).await?;
        found.into_iter().flatten().for_each(|(index, note)| notes[index] = note);
        Ok(notes)
    }

    pub(crate) async fn announce_node(
        &self,
        address: SocketAddr,
        lasts: Micros,
    ) -> Result<Vec<SocketAddr>, StoreError> {
        let arguments = ("announce_node", address.to_string(), lasts.as_millis_ceil(), NODES_MAX);
        let keys = [self.buckets[0].names.nodes()];
        let nodes: Vec<String> = self.in_directory(CallerBucket::ALL, &keys, arguments).await?;
        Ok(nodes.iter().filter_map(|node| node.parse().ok()).collect())
    }

    pub(crate) async fn rank(
        &self,
        ranking: &str,
        scoring: Scoring,
        scores: &[(Caller, u64)],
        lasts: Micros,
    ) -> Result<u64, StoreError> {
        let member =
            |(caller, score): &(Caller, u64)| (-(*score as i64), caller.to_bytes().to_vec());
        let members: Vec<_> = scores.iter().map(member).collect();
        let arguments = ("rank", scoring == Scoring::Add, lasts.as_millis_ceil(), members);
        let keys = [self.buckets[0].names.ranking(ranking)];
        let lowest: f64 = self.in_directory(CallerBucket::ALL, &keys, arguments).await?;
        Ok(-lowest as u64)
    }

    pub(crate) async fn read_ranking(
        &self,
        ranking: &str,
        count: usize,
    ) -> Result<Vec<(Caller, u64)>, StoreError> {
        let keys = [self.buckets[0].names.ranking(ranking)];
        let scores: Vec<(Vec<u8>, f64)> =
            self.in_directory(CallerBucket::ALL, &keys, ("read_ranking", count)).await?;
        Ok(scores.iter().filter_map(|(id, score)| Some((caller_of(id)?, -score as u64))).collect())
    }

    pub(crate) async fn raise_events(&self, events: &[NewEvent]) -> Result<usize, StoreError> {
        let (mut keys, mut arguments) = (vec![self.buckets[0].names.events()], Vec::new());
        for NewEvent { id, remember, bytes } in events {
            let mark = Self::mark_of(*id);
            keys.push(self.hash_of(&mark));
            arguments.push((mark.caller.to_bytes().to_vec(), remember.as_millis_ceil(), bytes));
        }
        self.in_directory(CallerBucket::ALL, &keys, ("raise_events", arguments)).await
    }

    pub(crate) async fn lease_events(
        &self,
        count: usize,
        lasts: Micros,
    ) -> Result<(Vec<LeasedEvent>, usize), StoreError> {
        let (keys, arguments) =
            ([self.buckets[0].names.events()], ("lease_events", count, lasts.as_millis_ceil()));
        let (due, waiting): (Vec<Vec<u8>>, _) =
            self.in_directory(CallerBucket::ALL, &keys, arguments).await?;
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
        let keys = [self.buckets[0].names.events()];
        self.in_directory::<u64>(CallerBucket::ALL, &keys, arguments).await.map(drop)
    }
}

//! Calls about the roster, the list of sessions that may spend rights. The rules are in the core. This module reads,
//! changes and writes a marker by compare-and-set.

use tidegate_core::{
    ids::Key,
    store::{CallerBucket, Record, RecordPage, RosterCall, RosterReply, StoreCommand, StoreReply},
    time::Micros,
};

use super::{RedisStore, StoreError};
use crate::marker::Marker;

/// How often a change of a marker is tried while other nodes change it too.
const TRIES: usize = 16;
/// How long a change may take: less than any sensible `store.fence`, since it may report which windows are unused.
const CHANGE_MAX: Micros = Micros::from_secs(2);

impl RedisStore {
    /// Answers a node's call about the roster of a bucket.
    pub async fn answer_roster(
        &self,
        bucket: CallerBucket,
        call: &RosterCall,
    ) -> Result<RosterReply, StoreError> {
        let (made_for, change) = match call {
            RosterCall::Change(epoch, change) => (*epoch, change),
            RosterCall::ReadAccounts(page) => return self.read_accounts(bucket, *page).await,
        };
        let mut until = None;
        for _ in 0..TRIES {
            let reply = self.empty_step(bucket).await?;
            let epoch = reply.epoch();
            let until = *until.get_or_insert(reply.now() + CHANGE_MAX);
            let name = &self.buckets[bucket.index()].names.marker;
            let text: Option<String> = self.upkeep(bucket, &[], "read_marker").await?;
            let Some(text) = text else { continue };
            let Some(mut marker) = Marker::read(&text) else {
                let reason = format!("the marker {name} was not written by Tidegate: remove it");
                return Err(StoreError::refused(reason));
            };
            if marker.epoch != epoch {
                continue;
            }
            let before = marker.roster.clone();
            let allowed = made_for == epoch && marker.roster.apply(change);
            let is_done = marker.roster == before || {
                let change = ("change_marker", &text, marker.to_text(), until.0);
                self.upkeep(bucket, &[], change).await?
            };
            if is_done {
                return Ok(RosterReply::Roster { epoch, allowed, roster: marker.roster });
            }
        }
        Err(StoreError::refused(format!(
            "other nodes changed the marker of {bucket:?} during each of {TRIES} attempts"
        )))
    }

    async fn read_accounts(
        &self,
        bucket: CallerBucket,
        cursor: u64,
    ) -> Result<RosterReply, StoreError> {
        let RecordPage { records, next } = self.scan(bucket, cursor).await?;
        let account = |(key, record): (Key, Record)| {
            Some((key, record.window_id, record.current, *record.account?))
        };
        let accounts = records.into_iter().filter_map(account).collect();
        // All pages must be of one epoch: a later one would show here.
        let epoch = self.empty_step(bucket).await?.epoch();
        Ok(RosterReply::Accounts { epoch, accounts, next })
    }

    /// Carries out an empty step, which begins a new epoch if necessary. Its answer has the epoch and the time.
    pub(super) async fn empty_step(&self, bucket: CallerBucket) -> Result<StoreReply, StoreError> {
        self.step(bucket, &StoreCommand::default()).await
    }
}

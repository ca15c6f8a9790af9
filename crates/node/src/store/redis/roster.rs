//! Calls about the roster, the list of sessions that may spend rights. The rules are in the core. This module reads,
//! changes and writes a marker by compare-and-set.

use redis::{Cmd, FromRedisValue, Value};
use tidegate_core::{
    ids::Key,
    store::{CallerBucket, Record, RecordPage, RosterCall, RosterReply, StoreReply},
    time::Micros,
};

use super::{KeyNames, StoreError, page};
use crate::store::marker::Marker;

pub(super) const ROSTER_SCRIPT: &str = include_str!("../roster.lua");

/// How often a change of a marker is tried while other nodes change it too.
const TRIES: usize = 16;
/// How long a change may take: less than any sensible `store.fence`, since it may report which windows are unused.
const CHANGE_MAX: Micros = Micros::from_secs(2);

/// One or more servers that have markers.
pub(super) trait Markers {
    /// The names of its keys.
    fn names(&self) -> &KeyNames;
    /// Carries out an empty step, which begins a new epoch if necessary. Its answer has the epoch and the time.
    async fn empty_step(&self, bucket: CallerBucket) -> Result<StoreReply, StoreError>;
    /// Sends a command to the server that has a bucket.
    async fn ask(&self, bucket: CallerBucket, command: Cmd) -> Result<Value, StoreError>;
    /// Runs the script of rosters on the server that has a bucket.
    async fn run(&self, bucket: CallerBucket, args: &[&[u8]]) -> Result<Value, StoreError>;
}

/// Answers a node's call about the roster of a bucket.
pub(super) async fn answer(
    store: &impl Markers,
    bucket: CallerBucket,
    call: &RosterCall,
) -> Result<RosterReply, StoreError> {
    let (made_for, change) = match call {
        RosterCall::Change(epoch, change) => (*epoch, change),
        RosterCall::ReadAccounts(page) => return read_accounts(store, bucket, *page).await,
    };
    let mut until = None;
    for _ in 0..TRIES {
        let reply = store.empty_step(bucket).await?;
        let epoch = reply.epoch();
        let until = *until.get_or_insert(reply.now() + CHANGE_MAX);
        let name = store.names().marker(bucket);
        let mut get = redis::cmd("GET");
        get.arg(&name);
        let text = store.ask(bucket, get).await?;
        let text = Option::<String>::from_redis_value(text)
            .map_err(|error| StoreError::unreadable(error.to_string()))?;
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
            let written = marker.to_text();
            let (text, written, until) = (text.as_bytes(), written.as_bytes(), until.0.to_string());
            let done = store.run(bucket, &[b"change", text, written, until.as_bytes()]).await?;
            done == Value::Int(1)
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
    store: &impl Markers,
    bucket: CallerBucket,
    cursor: u64,
) -> Result<RosterReply, StoreError> {
    let pattern = store.names().records(Some(bucket));
    let RecordPage { records, next } = page::scan(store, bucket, &pattern, cursor).await?;
    let account =
        |(key, record): (Key, Record)| Some((key, record.label, record.current, *record.account?));
    let accounts = records.into_iter().filter_map(account).collect();
    // All pages must be of one epoch: a later one would show here.
    let epoch = store.empty_step(bucket).await?.epoch();
    Ok(RosterReply::Accounts { epoch, accounts, next })
}

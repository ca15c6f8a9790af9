//! The usual commands, for which the script has a short path: `step/charges.lua` and `step/merges.lua`.
//!
//! The script decides and writes, and returns the records as it has found them. The core's step then runs on copies of
//! these, and gives the whole reply. That takes a node far less time than it would take Redis.

use tidegate_core::{
    algorithm::Rule,
    ids::{Key, StoreEpoch},
    store::{
        self, Basis, Entry, IdempotencyRecord, Operation, Record, Records, RequestId, ShardState,
        StoreCommand, StoreReply, Work,
    },
    time::StoreTime,
};

use super::{
    pack::Packer,
    protocol::{basis_of, level_numbers, pack_merge},
    record::plain_entry,
    scripts::{NAME_BYTES, PLAIN_NUMBER_MAX, PLAIN_WINDOW_ID_MAX},
};

/// An expiry as a record has it.
const fn seconds(time: StoreTime) -> u64 {
    time.0.div_ceil(1_000_000)
}

/// Whether a plain record can have an operation's window and quantity.
const fn fits_plain_record(operation: &Operation) -> bool {
    operation.window_id.0 <= PLAIN_WINDOW_ID_MAX && operation.quantity <= PLAIN_NUMBER_MAX
}

/// Whether a command has only usual charges, each of another record.
pub(super) fn has_usual_charges(command: &StoreCommand) -> bool {
    let operations = &command.operations;
    let is_usual = |(at, operation): (usize, &Operation)| {
        let has_usual_basis = match &operation.basis {
            Basis::Count
            | Basis::Strict(_)
            | Basis::Meter(Rule::SlidingWindow(_) | Rule::Bucket(..)) => true,
            Basis::Meter(Rule::SlidingLog(_)) | Basis::Places => false,
        };
        has_usual_basis
            && matches!(operation.work, Work::Charge { hold: None, .. })
            && operation.refused == 0
            && fits_plain_record(operation)
            && operations[..at].iter().all(|earlier| earlier.key != operation.key)
    };
    command.idempotency.is_none()
        && !operations.is_empty()
        && operations.iter().enumerate().all(is_usual)
}

/// Writes the charges of a command that [has only usual ones](has_usual_charges).
pub(super) fn pack_charges(stream: &mut Packer, operations: &[Operation]) {
    for (more, operation) in (0..operations.len() as u64).rev().zip(operations) {
        let Operation { window_id, expires, quantity, not_before, not_after, max_used, .. } =
            *operation;
        let Work::Charge { cost, .. } = operation.work else { continue };
        stream.numbers(&[more]);
        stream.bytes(&operation.key.caller.to_bytes());
        stream.numbers(&[
            window_id.0,
            seconds(expires),
            quantity,
            cost,
            not_before.0,
            not_after.0,
            max_used,
        ]);
        basis_of(operation, |basis, parameters| {
            // Lua takes long to build a list, so the parameters are in none.
            stream.numbers(&[operation.enforce.into(), operation.shares_last.0, basis]);
            stream.numbers(parameters);
        });
    }
}

/// Writes any merge, whose hash is at `index` in the script's keys.
pub(super) fn pack_any_merge(stream: &mut Packer, index: u64, operation: &Operation) {
    stream.bytes(&operation.key.caller.to_bytes());
    stream.numbers(&[operation.window_id.0, seconds(operation.expires), operation.quantity]);
    let Some((entry, bytes)) = usual_entry(operation) else {
        stream.numbers(&[0, 0]);
        return pack_merge(stream, index, operation);
    };
    stream.bytes(&bytes[..NAME_BYTES as usize]);
    stream.numbers(&[entry.counts.used]);
    if !matches!(operation.basis, Basis::Meter(Rule::Bucket(..))) {
        return stream.numbers(&[0]);
    }
    let level = level_numbers(operation);
    stream.list(1 + usize::from(level.is_some()));
    basis_of(operation, |_, parameters| stream.list_of(parameters));
    if let Some(level) = level {
        stream.list_of(&level);
    }
}

/// The entry of a usual merge, and its bytes in a plain record.
fn usual_entry(operation: &Operation) -> Option<(&Entry, [u8; 16])> {
    let [entry] = &*operation.merge.as_ref()?.entries else { return None };
    let has_fast_path = match operation.basis {
        Basis::Count
        | Basis::Places
        | Basis::Strict(_)
        | Basis::Meter(Rule::SlidingWindow(_) | Rule::Bucket(..)) => true,
        Basis::Meter(Rule::SlidingLog(_)) => false,
    };
    let is_usual = fits_plain_record(operation)
        && has_fast_path
        && entry.window_id == operation.window_id
        && !entry.is_own()
        && !entry.is_empty();
    Some((entry, plain_entry(entry).filter(|_| is_usual)?))
}

/// Runs the core's step on the records that the script has found for a command's operations.
pub(super) fn replay(
    command: &StoreCommand,
    found: Vec<(Key, Record)>,
    now: StoreTime,
    epoch: StoreEpoch,
) -> Option<StoreReply> {
    // The script takes the fast path only if access is open, which it always is in the default state.
    let state = ShardState::default();
    store::step(&mut FoundRecords { found, epoch, state }, command, now).ok()
}

/// Copies of some records. What a step writes is dropped.
struct FoundRecords {
    found: Vec<(Key, Record)>,
    epoch: StoreEpoch,
    state: ShardState,
}

impl Records for FoundRecords {
    fn get(&self, key: &Key, _: StoreTime) -> Option<Record> {
        self.found.iter().find(|(found, _)| found == key).map(|(_, record)| record.clone())
    }

    fn epoch(&self) -> StoreEpoch {
        self.epoch
    }

    fn shard_state(&self) -> &ShardState {
        &self.state
    }

    fn make_room(&mut self, _: usize, _: StoreTime) -> bool {
        true
    }

    fn put(&mut self, _: &Key, _: Record) {}

    fn change<T>(
        &mut self,
        key: &Key,
        _: StoreTime,
        change: impl FnOnce(&mut Record) -> T,
    ) -> Option<T> {
        self.found.iter_mut().find(|(found, _)| found == key).map(|(_, record)| change(record))
    }

    fn recall(&self, _: &Key, _: &RequestId, _: StoreTime) -> Option<IdempotencyRecord> {
        None
    }

    fn remember(&mut self, _: &Key, _: RequestId, _: StoreTime, _: IdempotencyRecord) {}
}

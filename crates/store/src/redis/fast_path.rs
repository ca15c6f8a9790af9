//! The fast path for common commands: `step/charges.lua`, `step/merges.lua` and `step/general/reports.lua`.
//!
//! The script decides, writes, and returns the original records. The node then replays the core's step on them to build
//! the full reply, which is far cheaper than doing so in Redis.

use tidegate_core::{
    algorithm::Rule,
    ids::{Key, StoreEpoch},
    store::{
        self, Idempotency, IdempotencyRecord, LimitKind, MAX_COUNT, OpKind, Operation, Record,
        Records, RequestId, ShardState, StoreCommand, StoreReply,
    },
    time::{Micros, StoreTime},
};

use super::{
    pack::Packer,
    protocol::{flags, level_numbers, limit_kind_of, pack_merge},
    record::compact_entry,
    scripts::{MAX_COMPACT_NUMBER, MAX_COMPACT_WINDOW_ID, OUTCOME_VERSION},
};

/// Rounds an expiry up to seconds, as records store it.
const fn seconds(time: StoreTime) -> u64 {
    time.0.div_ceil(1_000_000)
}

/// Whether an operation's window fits in a compact record.
const fn has_compact_window(operation: &Operation) -> bool {
    operation.window_id.0 <= MAX_COMPACT_WINDOW_ID
}

/// Whether a command consists only of fast-path charges to distinct records.
pub(super) fn has_fast_path_charges(command: &StoreCommand) -> bool {
    let operations = &command.operations;
    let is_fast_path = |(at, operation): (usize, &Operation)| {
        has_compact_window(operation)
            && operations[..at].iter().all(|earlier| earlier.key != operation.key)
    };
    command.is_plain_check()
        && !operations.is_empty()
        && operations.iter().enumerate().all(is_fast_path)
}

/// Encodes the values that precede the charges of a command with an idempotency key.
pub(super) fn pack_idempotency(
    stream: &mut Packer,
    idempotency: &Idempotency,
    charges: &[Operation],
) {
    // The script appends the time, the verdict, seven numbers for each charge, and three more for a meter's status.
    let meters = charges.iter().filter(|charge| matches!(charge.limit_kind, LimitKind::Meter(_)));
    let mut beginning = Packer::with_capacity(24);
    beginning.list(6 + 7 * charges.len() + 3 * meters.count());
    beginning.numbers(&[OUTCOME_VERSION, idempotency.fingerprint]);
    beginning.list(0);
    beginning.numbers(&[idempotency.nonce]);

    // Redis takes the TTL as text, and Lua is slow to format numbers.
    stream.bytes(idempotency.ttl.as_millis_ceil().to_string().as_bytes());
    stream.bytes(&beginning.into_bytes());
    stream.numbers(&[idempotency.fingerprint, idempotency.nonce]);
}

/// Encodes a command for which [`has_fast_path_charges`] is true.
pub(super) fn pack_charges(stream: &mut Packer, operations: &[Operation]) {
    for (more, operation) in (0..operations.len() as u64).rev().zip(operations) {
        let Operation { window_id, expires, quota, not_before, not_after, max_used, .. } =
            *operation;
        let OpKind::Charge { cost, .. } = operation.op_kind else { continue };
        stream.numbers(&[more]);
        stream.bytes(&operation.key.caller.to_bytes());
        stream.numbers(&[
            window_id.0,
            seconds(expires),
            quota,
            cost,
            not_before.0,
            not_after.0,
            max_used,
        ]);
        limit_kind_of(operation, |limit_kind, parameters| {
            // The parameters are inlined because building a table is slow in Lua.
            stream.numbers(&[flags(operation), operation.shares_last.0, limit_kind]);
            stream.numbers(parameters);
        });
    }
}

/// Returns a charge that has the same effect as a report if it passes. `None` if the report needs the general step.
pub(super) fn report_as_charge(report: &Operation) -> Option<Operation> {
    let OpKind::Report { cost } = report.op_kind else { return None };
    let is_fast_path =
        report.is_plain() && report.limit_kind.allocation().is_none() && has_compact_window(report);
    is_fast_path.then(|| Operation {
        op_kind: OpKind::Charge { cost, hold: None },
        max_used: MAX_COUNT,
        shares_last: Micros::ZERO,
        enforce: true,
        ..report.clone()
    })
}

/// Writes any merge, whose hash is at `index` in the script's keys.
pub(super) fn pack_any_merge(stream: &mut Packer, index: u64, operation: &Operation) {
    stream.bytes(&operation.key.caller.to_bytes());
    stream.numbers(&[operation.window_id.0, seconds(operation.expires), operation.quota]);
    let entries = compact_entries(operation).unwrap_or_default();
    stream.bytes(entries.as_flattened());
    if entries.is_empty() {
        return pack_merge(stream, index, operation);
    }
    if !matches!(operation.limit_kind, LimitKind::Meter(Rule::Bucket(..))) {
        return stream.numbers(&[0]);
    }
    let level = level_numbers(operation);
    stream.list(1 + usize::from(level.is_some()));
    limit_kind_of(operation, |_, parameters| stream.list_of(parameters));
    if let Some(level) = level {
        stream.list_of(&level);
    }
}

/// Encodes the entries of a fast-path merge.
fn compact_entries(operation: &Operation) -> Option<Vec<[u8; 16]>> {
    if !operation.is_plain()
        || !has_compact_window(operation)
        || operation.quota > MAX_COMPACT_NUMBER
    {
        return None;
    }
    operation.merge.as_ref()?.entries.iter().map(compact_entry).collect()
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

/// Scratch copies of records. Writes to them are discarded.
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

    fn ensure_capacity(&mut self, _: usize, _: StoreTime) -> bool {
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

//! The fast path for common commands: `step/charges.lua`, `step/merges.lua` and `step/general/reports.lua`.
//!
//! The script decides, writes, and returns the original values. The node then replays the core's step on them to build
//! the full reply, which is far cheaper than doing so in Redis.

use tidegate_core::{
    algorithm::Rule,
    ids::{Key, StoreEpoch},
    store::{
        self, EpochTag, Idempotency, IdempotencyRecord, LimitKind, MAX_COUNT, OpKind, Operation,
        Record, Records, RequestId, ShardState, StoreCommand, StoreReply,
    },
    time::{Micros, StoreTime},
};

use super::{
    pack::Packer,
    protocol::{OPERATION_BYTES, level_numbers, limit_kind_of, pack_limit_kind},
    record::compact_entry,
    scripts::{
        COUNT, FLAG_DEMAND_CAP, FLAG_ENFORCE, MAX_COMPACT_COUNT, MAX_COMPACT_NUMBER,
        MAX_COMPACT_WINDOW_ID, OUTCOME_VERSION,
    },
    value::{self, ValueId},
};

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

/// The fast-path charges of one call. Equal terms are sent only once.
pub(super) struct ChargeStream<'a> {
    /// The epoch that the script is expected to be in.
    epoch: EpochTag,
    terms: Packer,
    /// The first charge with each of the terms, and its position.
    known: Vec<(&'a Operation, u64)>,
    commands: Packer,
}

impl<'a> ChargeStream<'a> {
    pub(super) fn new(epoch: StoreEpoch) -> Self {
        let [terms, commands] = [(); 2].map(|()| Packer::with_capacity(4 * OPERATION_BYTES));
        Self { epoch: EpochTag::of(epoch), terms, known: Vec::new(), commands }
    }

    /// Adds a command for which [`has_fast_path_charges`] is true. `fallback` is the offset of its general form.
    pub(super) fn push(&mut self, command: &'a StoreCommand, values: &[ValueId], fallback: usize) {
        let deadline = command.operations.iter().map(|charge| charge.not_after).min();
        self.commands.numbers(&[fallback as u64, deadline.unwrap_or_default().0]);
        match &command.idempotency {
            Some(idempotency) => {
                pack_idempotency(&mut self.commands, idempotency, &command.operations);
            }
            None => self.commands.numbers(&[0]),
        }
        self.commands.numbers(&[values.len() as u64]);

        let mut charges: Vec<_> = command.operations.iter().zip(1..).collect();
        charges.sort_unstable_by_key(|(charge, _)| value::name_of(&charge.key));
        let mut plan = Packer::with_capacity(charges.len());
        for value in values {
            plan.truncate(0);
            for (charge, position) in &charges {
                if ValueId::of(&charge.key) == *value {
                    // Only a saved response needs the position, which would keep other commands from sharing the terms.
                    let position = command.idempotency.map_or(0, |_| *position);
                    plan.numbers(&[self.index_of(charge, position)]);
                }
            }
            self.commands.bytes(&value.caller.to_bytes());
            self.commands.bytes(plan.as_bytes());
        }
    }

    /// Returns the index of a charge's terms, counted from 1, after adding them if they are new.
    fn index_of(&mut self, charge: &'a Operation, position: u64) -> u64 {
        let is_like =
            |(other, at): &(&Operation, u64)| *at == position && has_same_terms(charge, other);
        let index = self.known.iter().position(is_like).unwrap_or_else(|| {
            pack_terms(&mut self.terms, charge, Some(self.epoch), position);
            self.known.push((charge, position));
            self.known.len() - 1
        });
        index as u64 + 1
    }

    /// The script's argument, which is empty if there are no commands.
    pub(super) fn finish(self) -> Packer {
        let mut stream =
            Packer::with_capacity(self.terms.as_bytes().len() + self.commands.as_bytes().len() + 3);
        if !self.known.is_empty() {
            stream.numbers(&[self.known.len() as u64]);
            stream.append(&self.terms);
            stream.append(&self.commands);
        }
        stream
    }
}

fn pack_idempotency(stream: &mut Packer, idempotency: &Idempotency, charges: &[Operation]) {
    // The script appends the time, the verdict, seven numbers for each charge, and three more for a meter's status.
    let meters = charges.iter().filter(|charge| matches!(charge.limit_kind, LimitKind::Meter(_)));
    let mut beginning = Packer::with_capacity(24);
    beginning.list(6 + 7 * charges.len() + 3 * meters.count());
    beginning.numbers(&[OUTCOME_VERSION, idempotency.fingerprint]);
    beginning.list(0);
    beginning.numbers(&[idempotency.nonce]);

    stream.list(2);
    // Redis takes the TTL as text, and Lua is slow to format numbers.
    stream.bytes(idempotency.ttl.as_millis_ceil().to_string().as_bytes());
    stream.bytes(beginning.as_bytes());
}

/// Whether [`pack_terms`] writes the same for two charges.
fn has_same_terms(a: &Operation, b: &Operation) -> bool {
    let numbers = |it: &Operation| {
        let record = (it.window_id, value::name_of(&it.key), value::expiry_of(it), it.quota);
        (record, it.max_used, it.not_before, it.enforce, it.demand_cap_duration > Micros::ZERO)
    };
    numbers(a) == numbers(b) && a.op_kind == b.op_kind && a.limit_kind == b.limit_kind
}

/// Writes the terms of a charge; see `step/terms.lua`. They have a stamp only if the `epoch` is given.
pub(super) fn pack_terms(
    stream: &mut Packer,
    charge: &Operation,
    epoch: Option<EpochTag>,
    position: u64,
) {
    let Operation { window_id, quota, not_before, max_used, .. } = *charge;
    let OpKind::Charge { cost, .. } = charge.op_kind else {
        unreachable!("only charges have terms")
    };
    let flags = FLAG_ENFORCE * u64::from(charge.enforce)
        + FLAG_DEMAND_CAP * u64::from(charge.demand_cap_duration > Micros::ZERO);

    let stamp = epoch.and_then(|epoch| value::stamp(charge, epoch));
    stream.bytes(stamp.as_ref().map_or(&[], |stamp| stamp));
    stream.numbers(&[value::name_of(&charge.key), value::expiry_of(charge), window_id.0, quota]);
    stream.numbers(&[cost, max_used, safe_usage(charge, cost), not_before.0, flags, position]);
    match charge.limit_kind {
        LimitKind::Count => stream.numbers(&[COUNT, 0]),
        _ => pack_limit_kind(stream, charge),
    }
}

/// The usage below which a window passes a charge, however the previous window is weighted. Zero if usage alone does not
/// decide.
fn safe_usage(charge: &Operation, cost: u64) -> u64 {
    let is_window =
        matches!(charge.limit_kind, LimitKind::Count | LimitKind::Meter(Rule::SlidingWindow(_)));
    // Demand shares apply only after a window has exceeded its quota.
    let without_shares =
        if charge.demand_cap_duration > Micros::ZERO { charge.quota } else { MAX_COUNT };
    let max = charge.max_used.min(without_shares).min(MAX_COMPACT_COUNT);
    if is_window && cost > 0 { (max + 1).saturating_sub(cost) } else { 0 }
}

/// Returns a charge that has the same effect as a report if it passes. `None` if the report needs the general step.
pub(super) fn report_as_charge(report: &Operation) -> Option<Operation> {
    let OpKind::Report { cost } = report.op_kind else { return None };
    let is_fast_path =
        report.is_plain() && report.limit_kind.allocation().is_none() && has_compact_window(report);
    is_fast_path.then(|| Operation {
        op_kind: OpKind::Charge { cost, hold: None },
        max_used: MAX_COUNT,
        demand_cap_duration: Micros::ZERO,
        enforce: true,
        ..report.clone()
    })
}

/// Writes any merge; see `step/merges.lua`. `fallback` is the offset of its general form.
pub(super) fn pack_any_merge(stream: &mut Packer, operation: &Operation, fallback: usize) {
    let Operation { key, window_id, quota, .. } = operation;
    stream.numbers(&[fallback as u64]);
    stream.bytes(&ValueId::of(key).caller.to_bytes());
    stream.numbers(&[value::name_of(key), window_id.0, value::expiry_of(operation), *quota]);
    stream.bytes(compact_entries(operation).unwrap_or_default().as_flattened());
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

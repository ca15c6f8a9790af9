//! Encodes commands for the script's general path and decodes their replies. See `step/general/step.lua`.

use tidegate_core::{
    algorithm::{Bucket, Level, LimitStatus, Rule},
    ids::StoreEpoch,
    store::{
        Access, AllocationRequest, AllocationState, Amounts, Counts, EpochTag, HoldStatus,
        HoldTerms, Idempotency, IdempotencyRecord, Inherited, LimitKind, OnExpiry, OpKind,
        Operation, OperationReply, Progress, Record, SavedOutcome, Shortfall, StoreCommand,
        StoreReply,
    },
    time::{Micros, StoreTime, WindowId},
};

#[allow(clippy::wildcard_imports, reason = "nearly all numbers of the script")]
use super::scripts::*;
use super::{
    fast_path,
    pack::{Packer, Unpacker},
    record::entry_numbers,
    value::{self, ValueId},
};

/// The buffer space to reserve per operation. Few need more.
pub(super) const OPERATION_BYTES: usize = 96;

/// Writes a command without merges. The hashes of its `values` must be the script's keys from `first` on, followed by the
/// idempotency record.
pub(super) fn pack_command(
    list: &mut Packer,
    first: u64,
    command: &StoreCommand,
    values: &[ValueId],
) {
    list.list(1 + command.operations.len());
    match &command.idempotency {
        Some(idempotency) => {
            pack_idempotency(list, first + values.len() as u64, idempotency, command);
        }
        None => list.numbers(&[0]),
    }
    let is_write_back = command.is_write_back();
    for operation in &command.operations {
        let index = first + ValueId::of(&operation.key).index_in(values) as u64;
        // The fast path does not see what the command's other operations do to a record.
        if is_write_back
            && command.operations.iter().filter(|other| other.key == operation.key).count() == 1
            && let Some(charge) = fast_path::report_as_charge(operation)
        {
            let mut report = Packer::with_capacity(2 * OPERATION_BYTES);
            report.numbers(&[index]);
            report.bytes(&value::address(&operation.key));
            report.numbers(&[operation.not_after.0]);
            fast_path::pack_terms(&mut report, &charge, None, 0);
            pack_operation(&mut report, index, operation);
            list.bytes(&report.into_bytes());
        } else {
            pack_operation(list, index, operation);
        }
    }
}

fn pack_idempotency(
    list: &mut Packer,
    index: u64,
    idempotency: &Idempotency,
    command: &StoreCommand,
) {
    list.list(8);
    list.numbers(&[index]);
    list.numbers(&[
        idempotency.ttl.as_millis_ceil(),
        idempotency.fingerprint,
        idempotency.nonce,
        idempotency.denials.into(),
    ]);
    list.list_of(&command.response.as_deref().map_or_else(Vec::new, outcome_numbers));
    let change = command.progress.as_deref();
    for progress in [change.map(|change| change.to), change.and_then(|change| change.from)] {
        list.list_of(&progress.map_or_else(Vec::new, progress_numbers));
    }
}

/// Begins the list of an operation or a merge, whose hash is at `index` in the script's keys. `more` values follow.
fn pack_head(list: &mut Packer, index: u64, op_kind: u64, operation: &Operation, more: usize) {
    list.list(6 + more);
    list.numbers(&[index, op_kind, operation.window_id.0, operation.expires.0]);
    list.bytes(&value::address(&operation.key));
    list.numbers(&[operation.quota]);
}

/// Packs `enforce` and `accepts_lapsed` into one number, since the script pays for every value that it decodes.
fn flags(operation: &Operation) -> u64 {
    FLAG_ENFORCE * u64::from(operation.enforce)
        + FLAG_ACCEPTS_LAPSED * u64::from(operation.accepts_lapsed)
}

fn pack_operation(list: &mut Packer, index: u64, operation: &Operation) {
    let (op_kind, amount) = match operation.op_kind {
        OpKind::Peek => (PEEK, 0),
        OpKind::Charge { cost, .. } => (CHARGE, cost),
        OpKind::Report { cost } => (REPORT, cost),
        OpKind::Extend { unused, .. } => (EXTEND, unused),
        OpKind::Transfer { total, .. } => (TRANSFER, total),
        OpKind::Refund { amount, .. } => (REFUND, amount.min(MAX_COUNT)),
        OpKind::Reset => (RESET, 0),
        OpKind::Settle { unused, .. } => (SETTLE, unused),
        OpKind::Confirm { .. } => (CONFIRM, 0),
        OpKind::Merge => (MERGE, 0),
        OpKind::Refresh => (REFRESH, 0),
    };
    let Operation { not_before, not_after, max_used, denied, demand_cap_duration, .. } = *operation;
    let tail = [
        amount,
        not_before.0,
        not_after.0,
        max_used,
        flags(operation),
        denied,
        demand_cap_duration.0,
    ];
    let terms = terms_of(operation);
    let has_terms = !terms.is_empty();
    let has_limit_kind = has_terms || operation.limit_kind != LimitKind::Count;
    let more = tail.len() + 2 * usize::from(has_limit_kind) + usize::from(has_terms);

    pack_head(list, index, op_kind, operation, more);
    list.numbers(&tail);
    if has_limit_kind {
        pack_limit_kind(list, operation);
    }
    if has_terms {
        list.list_of(&terms);
    }
}

/// The parameters that only some kinds of operation have.
fn terms_of(operation: &Operation) -> Vec<u64> {
    match (operation.op_kind, operation.op_kind.hold()) {
        (_, Some(HoldTerms { id, ttl, on_expiry })) => {
            let on_expiry = match on_expiry {
                OnExpiry::Refund => EXPIRY_REFUND,
                OnExpiry::Rollback => EXPIRY_ROLLBACK,
                OnExpiry::Charge => EXPIRY_CHARGE,
                OnExpiry::Lapsed => EXPIRY_LAPSED,
            };
            vec![id.0, ttl.0, on_expiry, operation.max_held]
        }
        (OpKind::Refund { shortfall, restore_time, .. }, _) => match shortfall {
            Shortfall::Allowed => vec![restore_time.0, SHORTFALL_ALLOWED],
            Shortfall::UnlessLostSince(intact) => {
                vec![restore_time.0, SHORTFALL_UNLESS_LOST, intact.0]
            }
            Shortfall::Forbidden => vec![restore_time.0, SHORTFALL_FORBIDDEN],
        },
        (OpKind::Transfer { to, .. }, _) => vec![to.0.into()],
        _ => Vec::new(),
    }
}

/// Writes a command of one merge, whose hash is at `index` in the script's keys.
pub(super) fn pack_merge(list: &mut Packer, index: u64, operation: &Operation) {
    list.list(2);
    list.numbers(&[0]);

    let merge = operation.merge.as_deref();
    let has_meter = matches!(operation.limit_kind, LimitKind::Meter(rule) if rule.has_meter());
    let level = level_numbers(operation).filter(|_| has_meter);
    let more = 1 + 2 * usize::from(has_meter) + usize::from(level.is_some());
    pack_head(list, index, MERGE, operation, more);
    let entries = merge.into_iter().flat_map(|merge| &merge.entries);
    let entries = entries.filter(|entry| entry.window_id == operation.window_id);
    list.list(entries.clone().count());
    for (numbers, count) in entries.map(entry_numbers) {
        list.list_of(&numbers[..count]);
    }
    if has_meter {
        pack_limit_kind(list, operation);
    }
    if let Some(level) = level {
        list.list_of(&level);
    }
}

/// The sender's level in a merge, as the numbers that the script reads.
pub(super) fn level_numbers(operation: &Operation) -> Option<[u64; 4]> {
    let merge = operation.merge.as_deref()?;
    let Level { units, unit, debt } = merge.level?;
    Some([merge.is_recent.into(), unit, units, debt])
}

/// Writes two values: the number of an operation's kind, and the list of its parameters.
pub(super) fn pack_limit_kind(list: &mut Packer, operation: &Operation) {
    limit_kind_of(operation, |limit_kind, parameters| {
        list.numbers(&[limit_kind]);
        list.list_of(parameters);
    });
}

/// Passes the number of an operation's kind and its parameters to `write`.
pub(super) fn limit_kind_of(operation: &Operation, write: impl FnOnce(u64, &[u64])) {
    let (limit_kind, parameters): (u64, &[u64]) = match operation.limit_kind {
        LimitKind::Count => (COUNT, &[]),
        LimitKind::Concurrency => (CONCURRENCY, &[]),
        LimitKind::Strict(AllocationRequest { quota, base, inherited, config, window_start }) => {
            let share = [quota, base, config.0, window_start.0];
            if inherited == Inherited::NONE {
                return write(STRICT, &share);
            }
            let regions = inherited.regions().map(|region| u64::from(region.0));
            return write(STRICT, &share.into_iter().chain(regions).collect::<Vec<_>>());
        }
        LimitKind::Meter(Rule::SlidingWindow(at)) => (SLIDING_WINDOW, &[at.starts.0, at.length.0]),
        LimitKind::Meter(Rule::SlidingLog(at)) => (SLIDING_LOG, &[at.starts.0, at.length.0]),
        LimitKind::Meter(Rule::Bucket(at, Bucket { capacity, unit, drain, tick, shapes })) => {
            (BUCKET, &[at.starts.0, at.length.0, capacity, unit, drain, tick, shapes.into()])
        }
    };
    write(limit_kind, parameters);
}

/// Encodes the response that an idempotency record keeps, as the numbers that the script reads.
fn outcome_numbers(response: &SavedOutcome) -> Vec<u64> {
    let mut numbers = vec![u64::from(response.admitted)];
    for (window_id, reply) in &response.operations {
        let Counts { used, refunded } = reply.counts;
        let passes = reply.passes.into();
        numbers.extend([window_id.0, passes, used, refunded, reply.epoch.0.into(), reply.others]);
        if reply.refund > 0 {
            numbers.extend([WITH_REFUND, reply.refund]);
        }
        match reply.status {
            Some(LimitStatus { used, wait, reset }) => {
                numbers.extend([STATUS, used, wait.0, reset.0]);
            }
            None => numbers.push(NO_DETAIL),
        }
    }
    numbers
}

/// Encodes progress, omitting trailing units without amounts so that equal amounts encode identically.
fn progress_numbers(Progress { used, kept, is_final, writer }: Progress) -> Vec<u64> {
    let last = used.max(kept).0.iter().rposition(|amount| *amount > 0).unwrap_or(0);
    let of_units = (1..=last).flat_map(|slot| [used.get(slot), kept.get(slot)]);
    [used.get(0), kept.get(0), is_final.into(), writer].into_iter().chain(of_units).collect()
}

/// Parses the two lists of a reply: its numbers, and the records of its operations.
pub(super) fn read_reply(
    values: &mut Unpacker<'_>,
    operations: &[Operation],
    now: StoreTime,
    epoch: StoreEpoch,
) -> Option<StoreReply> {
    let numbers = values.list_of_numbers()?;
    let (&kind, mut rest) = numbers.split_first()?;
    let records = values.list()?;
    let mut next_record = || match values.bytes()? {
        [] => Some(None),
        bytes => Some(Some(value::read_only_record(bytes)?)),
    };
    Some(match kind {
        WRONG_WINDOW if rest.len() == operations.len() => {
            let newest = rest.iter().copied().map(WindowId).collect();
            StoreReply::WrongWindow { now, epoch, newest }
        }
        IDEMPOTENCY_MISMATCH if rest.is_empty() => StoreReply::IdempotencyMismatch { now, epoch },
        REPEATED if records == 0 => {
            StoreReply::Repeated { now, epoch, first: Box::new(read_first(rest)?) }
        }
        0 | 1 if records == operations.len() => {
            let mut replies = Vec::with_capacity(records);
            for operation in operations {
                replies.push(read_operation(&mut rest, next_record()?, operation, now, epoch)?);
            }
            let operations = with_holds(replies, rest)?;
            StoreReply::Done { admitted: kind == 1, now, epoch, operations }
        }
        _ => return None,
    })
}

/// Parses the idempotency record of a repeated command.
fn read_first(numbers: &[u64]) -> Option<IdempotencyRecord> {
    let (progress, rest) = match *numbers {
        [0, ref rest @ ..] => (None, rest),
        [length, used, kept, is_final, writer, ref rest @ ..] => {
            let of_units = usize::try_from(length).ok()?.checked_sub(4)?;
            let (of_units, rest) = rest.split_at_checked(of_units)?;
            let amounts = |cost: u64, offset: usize| {
                Amounts::from_fn(|slot| match slot.checked_sub(1) {
                    None => cost,
                    Some(unit) => of_units.get(2 * unit + offset).copied().unwrap_or(0),
                })
            };
            let used = amounts(used, 0);
            let kept = amounts(kept, 1);
            (Some(Progress { used, kept, is_final: is_final == 1, writer }), rest)
        }
        _ => return None,
    };
    let [nonce, at, admitted @ (0 | 1), ref rest @ ..] = *rest else { return None };
    let mut rest = rest;
    let mut operations = Vec::new();
    while !rest.is_empty() {
        let &[window_id, passes, used, refunded, epoch, others] = rest.split_off(..6)? else {
            return None;
        };
        let mut reply = OperationReply::new(passes > 0, Counts { used, refunded });
        reply.epoch = EpochTag(u32::try_from(epoch).ok()?);
        read_detail(&mut rest, &mut reply)?;
        operations.push((WindowId(window_id), OperationReply { others, ..reply }));
    }
    let response = SavedOutcome { admitted: admitted == 1, operations };
    // The reply omits the fingerprint, since it equals the command's.
    Some(IdempotencyRecord { fingerprint: 0, nonce, at: StoreTime(at), response, progress })
}

/// Attaches the trailing numbers of a reply, which describe the reservations that blocked denied charges.
fn with_holds(mut replies: Vec<OperationReply>, numbers: &[u64]) -> Option<Vec<OperationReply>> {
    let (statuses, []) = numbers.as_chunks() else { return None };
    for &[index, amount, wait, too_many] in statuses {
        let reply = replies.get_mut(usize::try_from(index).ok()?)?;
        let status = HoldStatus { amount, wait: Micros(wait), too_many: too_many == 1 };
        reply.holds = Some(Box::new(status));
    }
    Some(replies)
}

/// Parses the detail of an operation's reply from the front of `numbers`.
fn read_detail(numbers: &mut &[u64], reply: &mut OperationReply) -> Option<()> {
    if let [WITH_REFUND, amount, ref rest @ ..] = **numbers {
        reply.refund = amount;
        *numbers = rest;
    }
    reply.status = match *numbers.split_off_first()? {
        NO_DETAIL => None,
        STATUS => {
            let &[used, wait, reset] = numbers.split_off(..3)? else { return None };
            Some(LimitStatus { used, wait: Micros(wait), reset: Micros(reset) })
        }
        _ => return None,
    };
    Some(())
}

fn read_access(numbers: &mut &[u64]) -> Option<Access> {
    match *numbers.split_off_first()? {
        OPEN => Some(Access::Open),
        RECOVERING => Some(Access::Recovering),
        STALE_WEIGHTS => Some(Access::StaleWeights),
        _ => None,
    }
}

/// Parses one operation's reply from the front of `numbers`. An operation that was skipped has no record.
fn read_operation(
    numbers: &mut &[u64],
    record: Option<Record>,
    operation: &Operation,
    now: StoreTime,
    epoch: StoreEpoch,
) -> Option<OperationReply> {
    let passes = *numbers.split_off_first()?;
    if let Some(rest) = numbers.strip_prefix(&[REPLAY]) {
        *numbers = rest;
        let found = record.map(|record| (operation.key, record)).into_iter().collect();
        let reply =
            fast_path::replay(&StoreCommand::new(vec![operation.clone()]), found, now, epoch);
        let StoreReply::Done { mut operations, .. } = reply? else { return None };
        return operations.pop();
    }

    let mut reply = match &record {
        Some(record) => record.reply(operation.window_id, passes > 0),
        None => OperationReply::new(false, Counts::default()),
    };
    read_detail(numbers, &mut reply)?;

    if record.is_some()
        && operation.op_kind != OpKind::Merge
        && operation.limit_kind.allocation().is_some()
    {
        reply.allocation = Some(AllocationState { epoch, access: read_access(numbers)? });
    }
    Some(reply)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidegate_core::{
        ids::{Caller, Key, LimitId, RegionNumber},
        store::Entry,
    };

    use super::*;

    /// Window 5, epoch 9, used 3 and before that 2, the quota 10, and region 8 with 6 in window 4.
    const TAIL: &[u8] = b"\x05\x09\x03\x02\x0a\x91\x94\xff\x08\x01\x06";

    /// A record with this tail that expires at 100 s.
    fn general(tail: &[u8]) -> Vec<u8> {
        [&[3][..], &[0; 13], b"name..\0\0\0\x64\0\0", &[tail.len() as u8], &[0; 6], tail].concat()
    }

    fn read(numbers: &[u8], record: &[u8]) -> Option<StoreReply> {
        let key = Key { caller: Caller([1, 2]), limit: LimitId(4) };
        let peek = Operation::new(key, WindowId(4), LimitKind::Count, OpKind::Peek);
        let heads = ([0x90 | numbers.len() as u8], [0x91, 0xd9, record.len() as u8]);
        let bytes = [&heads.0, numbers, &heads.1, record].concat();
        read_reply(&mut Unpacker(&bytes), &[peek], StoreTime(20), StoreEpoch(30))
    }

    /// Nodes of two versions may share a Redis. Each sends its own script, but they must read the same records.
    #[test]
    fn record_encoding_is_stable() {
        let record = value::read_only_record(&general(TAIL)).expect("a record");
        let used = |used| Counts { used, refunded: 0 };
        let entry = Entry::new(RegionNumber(8), EpochTag(1), WindowId(4), used(6));
        let expected = Record {
            current: used(3),
            previous: used(2),
            quota: 10,
            entries: [entry].into_iter().collect(),
            ..Record::fresh(WindowId(5), StoreTime(100_000_000), EpochTag(9))
        };
        assert_eq!(record, expected);
        let head = b"\x01\0\0\0\0\x05\0\0\0\x09\0\0\0\x0aname..\0\0\0\x64\0\0\x10\0\0\x03\0\0\x02";
        let compact = [&head[..], b"\0\0\0\0\x04\0\0\0\x08\0\0\0\x01\0\0\x06"].concat();
        assert_eq!(value::read_only_record(&compact), Some(expected));
        assert_eq!(value::read_only_record(&compact[..compact.len() - 1]), None);
    }

    #[test]
    fn rejects_malformed_replies() {
        let numbers = [1, 1, NO_DETAIL as u8];
        let reply = read(&numbers, &general(TAIL));
        let Some(StoreReply::Done { operations, .. }) = reply else { panic!("{reply:?}") };
        assert_eq!((operations[0].counts.used, operations[0].total()), (2, 8));
        for (error, numbers, tail) in [
            ("too few numbers", &numbers[..2], TAIL),
            ("too many numbers", &[1, 1, 0, 0], TAIL),
            ("a negative number", &[1, 0xff, 0], TAIL),
            ("a record that is cut", &numbers, &TAIL[..10]),
            ("more refunded than used", &numbers, b"\x05\x09\x03\0\0\0\x04"),
        ] {
            assert_eq!(read(numbers, &general(tail)), None, "{error}");
        }
    }

    proptest! {
        #[test]
        fn a_damaged_record_never_panics(at in 0..TAIL.len(), more in prop::collection::vec(any::<u8>(), 0..40)) {
            read(&[1, 1, 0], &general(&[&TAIL[..at], &more].concat()));
        }
    }
}

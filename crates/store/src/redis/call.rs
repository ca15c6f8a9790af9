//! Encodes a batch of commands for the step script and decodes its reply. See `step/arguments.lua` for the format.

use redis::{Cmd, Value};
use tidegate_core::{
    ids::{Caller, StoreEpoch},
    store::{OpKind, Operation, StoreCommand, StoreReply},
    store_guard::StoreFailure,
    time::StoreTime,
};

use super::{
    StoreError,
    fast_path::{self, ChargeStream},
    link::RedisLink,
    marker::Marker,
    names::{KeyNames, hex_digits},
    pack::{Packer, Unpacker},
    protocol::{OPERATION_BYTES, pack_command, pack_merge, read_reply},
    scripts::{FIRST_HASH, STEP},
    value::{self, ValueId},
};
use crate::{StoreClaim, space::ProtectedGroups};

/// The per-command results of a call.
pub(super) type StepResults = Vec<Result<StoreReply, StoreError>>;

/// The script's execution paths, in the order of its keys and results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Path {
    Charges,
    Merges,
    General,
}

/// Commands whose records are in one shard.
pub(super) struct StepCall<'a> {
    /// The commands and their original indices, ordered by execution path.
    commands: Vec<(Path, usize, &'a StoreCommand)>,
}

/// The node that makes a call. The script compares these fields with the shard's marker.
pub(super) struct Sender<'a> {
    /// Its name in the marker.
    pub(super) node: &'a [u8],
    /// The newest epoch that it has seen, and its acknowledged writes in that epoch.
    pub(super) progress: [u64; 2],
    pub(super) claim: &'a StoreClaim,
    /// Whether it may claim an empty shard.
    pub(super) may_claim: bool,
    /// The bytes that a hash may take, unless its group is `protected`.
    pub(super) allowance: u64,
    pub(super) protected: &'a ProtectedGroups,
    /// Whether refusable charges need a stored caller.
    pub(super) is_in_last_tenth: bool,
}

/// The reply to a call.
pub(super) struct StepReply {
    /// This node's total number of writing calls, or 0 if this call wrote nothing.
    pub(super) calls: u64,
    pub(super) now: StoreTime,
    pub(super) epoch: StoreEpoch,
    pub(super) results: StepResults,
    /// The error of a write that only accompanies a charge. The results are valid all the same.
    pub(super) fault: Option<StoreError>,
}

/// Whether a command consists of merges.
pub(super) fn has_merges(command: &StoreCommand) -> bool {
    command.operations.first().is_some_and(|first| first.op_kind == OpKind::Merge)
}

impl<'a> StepCall<'a> {
    pub(super) fn new(commands: &[&'a StoreCommand]) -> Self {
        // The general path runs last, and a caller's checks must stay in order.
        let mut slow_callers = Vec::new();
        let mut path_of = |command: &StoreCommand| {
            let callers = command.operations.iter().map(|operation| operation.key.caller);
            let is_check = |it: &Operation| matches!(it.op_kind, OpKind::Charge { hold: None, .. });
            // Treat an empty command as zero merges, which costs the script nothing.
            if has_merges(command) || command.operations.is_empty() {
                Path::Merges
            } else if fast_path::has_fast_path_charges(command)
                && !callers.clone().any(|caller| slow_callers.contains(&caller))
            {
                Path::Charges
            } else {
                slow_callers.extend(callers.filter(|_| command.operations.iter().all(is_check)));
                Path::General
            }
        };
        let commands = commands.iter().enumerate();
        let mut commands: Vec<_> =
            commands.map(|(at, command)| (path_of(command), at, *command)).collect();
        commands.sort_by_key(|(path, ..)| *path);
        Self { commands }
    }

    /// Whether it has no operations, like a probe.
    pub(super) fn is_empty(&self) -> bool {
        self.commands.iter().all(|(.., command)| command.operations.is_empty())
    }

    /// How many of its commands may add a caller that the last tenth would refuse.
    pub(super) fn refusable_charges(&self) -> u64 {
        let commands = self.commands.iter().map(|(.., command)| command);
        commands.filter(|it| it.operations.iter().any(Operation::needs_stored_caller)).count()
            as u64
    }

    /// Lists the protected groups of its commands, as they appear in the names of hashes.
    fn protected_groups(&self, protected: &ProtectedGroups) -> Vec<u8> {
        let operations = self.commands.iter().flat_map(|(.., command)| &command.operations);
        let mut groups: Vec<_> = operations.map(|it| it.key.limit.group()).collect();
        groups.sort_unstable();
        groups.dedup();
        groups.retain(|group| protected.contains(*group));
        groups.into_iter().flat_map(|group| hex_digits(group.into(), 8).chain(*b" ")).collect()
    }

    pub(super) fn build(&self, names: &KeyNames, link: &RedisLink, sender: &Sender<'_>) -> Cmd {
        let operations: usize =
            self.commands.iter().map(|(.., command)| command.operations.len()).sum();
        let mut rest = Packer::with_capacity(4 * OPERATION_BYTES);
        let run_id = link.run_id.load();
        rest.bytes(run_id.as_bytes());
        rest.bytes(sender.node);
        rest.numbers(&sender.progress);
        rest.bytes(Marker::prefix(&run_id, StoreEpoch(sender.progress[0])).as_bytes());
        rest.bytes(sender.claim.as_bytes());
        rest.numbers(&[u64::from(sender.may_claim), sender.allowance]);
        let protected_groups = self.protected_groups(sender.protected);
        rest.bytes(&protected_groups);
        rest.list(self.commands.iter().filter(|(path, ..)| *path == Path::General).count());

        let mut charges = ChargeStream::new(StoreEpoch(sender.progress[0]));
        let mut merges = Packer::with_capacity(0);
        let mut fallbacks =
            Packer::with_capacity((operations + self.commands.len()) * OPERATION_BYTES);
        let mut keys = Vec::with_capacity(self.commands.len());
        let mut required = Vec::new();
        for (path, _, command) in &self.commands {
            let first = FIRST_HASH + keys.len() as u64;
            if *path == Path::Merges {
                for (index, merge) in (first..).zip(&command.operations) {
                    fast_path::pack_any_merge(&mut merges, merge, fallbacks.as_bytes().len());
                    pack_merge(&mut fallbacks, index, merge);
                    keys.push(names.part(ValueId::of(&merge.key).part));
                }
                continue;
            }

            let values = ValueId::all_of(&command.operations);
            if sender.is_in_last_tenth {
                required.push(required_values(command, first, &values));
            }
            if *path == Path::Charges {
                charges.push(command, &values, fallbacks.as_bytes().len());
                pack_command(&mut fallbacks, first, command, &values);
            } else {
                pack_command(&mut rest, first, command, &values);
            }
            keys.extend(values.iter().map(|value| names.part(value.part)));
            keys.extend(command.idempotency.map(|idempotency| {
                names.request(&command.operations[0].key, &idempotency.id).into_bytes()
            }));
        }

        pack_required_values(&mut rest, &required);
        self.pack_check_ids(&mut rest, names);

        // A key that does not exist would stall the call while its slot migrates.
        keys.extend((!protected_groups.is_empty()).then(|| names.expiries.clone().into_bytes()));

        let arguments = [rest, charges.finish(), merges, fallbacks].map(Packer::into_bytes);
        let count = 2 + keys.len() + usize::from(!link.has_time);
        let bytes =
            count * (names.marker.len() + 8) + arguments.iter().map(Vec::len).sum::<usize>();
        let mut call = STEP.call(count, bytes);
        call.arg(&names.marker).arg(&names.parts).arg(keys);
        call.arg((!link.has_time).then_some(&names.clock)).arg(&arguments[..]);
        call
    }

    fn pack_check_ids(&self, stream: &mut Packer, names: &KeyNames) {
        let commands = self.commands.iter().filter(|(path, ..)| *path != Path::Merges);
        if commands.clone().all(|(.., command)| command.check_ids.is_empty()) {
            return;
        }
        stream.bytes(names.checks.as_bytes());
        stream.list(commands.clone().count());
        let mut bytes = Vec::new();
        for (.., command) in commands {
            bytes.clear();
            bytes.extend(command.check_ids.iter().flat_map(|id| id.0.to_le_bytes()));
            stream.bytes(&bytes);
        }
    }

    /// Parses the response. The results are in the order in which the commands were given.
    pub(super) fn read(&self, response: &Value) -> Result<StepReply, StoreError> {
        let reply = match response {
            Value::BulkString(bytes) => self.read_values(&mut Unpacker(bytes)),
            _ => None,
        };
        reply.ok_or_else(|| {
            StoreError::unreadable(format!("no reply to {} commands", self.commands.len()))
        })
    }

    fn read_values(&self, values: &mut Unpacker<'_>) -> Option<StepReply> {
        values.list()?;
        let calls = values.number()?;
        let now = StoreTime(values.number()?);
        let epoch = StoreEpoch(values.number()?);
        let mut reader = ResultReader { values, now, epoch };
        let mut results = Vec::with_capacity(self.commands.len());
        for (path, at, command) in &self.commands {
            let result = match path {
                Path::Charges if !reader.values.is_at_list() => reader.charges(command)?,
                Path::Merges => reader.merges(command)?,
                _ => reader.general(&command.operations)?,
            };
            results.push((*at, result));
        }
        results.sort_by_key(|(at, _)| *at);
        let results = results.into_iter().map(|(_, result)| result).collect();
        let fault = if values.is_at_end() { None } else { Some(error_of(values.bytes()?)) };
        values.is_at_end().then_some(StepReply { calls, now, epoch, results, fault })
    }
}

/// The values of the callers that a command must not add, each with its index in `KEYS`. They begin at index `first`.
fn required_values(command: &StoreCommand, first: u64, values: &[ValueId]) -> Vec<(Caller, u64)> {
    let refusable = command.operations.iter().filter(|operation| operation.needs_stored_caller());
    let callers: Vec<_> = refusable.map(|operation| ValueId::of(&operation.key).caller).collect();
    let all = values.iter().map(|value| value.caller).zip(first..);
    all.filter(|(caller, _)| callers.contains(caller)).collect()
}

/// Writes the argument of `step/last_tenth.lua`.
fn pack_required_values(stream: &mut Packer, commands: &[Vec<(Caller, u64)>]) {
    if commands.iter().all(Vec::is_empty) {
        return stream.numbers(&[0]);
    }
    stream.list(commands.len());
    for values in commands {
        stream.list(2 * values.len());
        for (caller, key) in values {
            stream.bytes(&caller.to_bytes());
            stream.numbers(&[*key]);
        }
    }
}

/// The error for an invalid result. The script validates records less strictly than the node.
fn damaged() -> StoreError {
    StoreError::new(StoreFailure::Record, "a caller's record is damaged".into())
}

/// Interprets the message of a failed command.
fn error_of(message: &[u8]) -> StoreError {
    if let Some(cause) = message.strip_prefix(b"PARTIAL") {
        // Like a lost reply, this leaves open what was charged.
        let cause = StoreError::of_message(&String::from_utf8_lossy(cause)).detail;
        return StoreError::new(StoreFailure::Broken, format!("a command was cut short: {cause}"));
    }
    let Some(callers) = message.strip_prefix(b"NOSPACE") else {
        return StoreError::of_message(&String::from_utf8_lossy(message));
    };
    StoreError::without_space(
        callers.as_chunks().0.iter().copied().map(Caller::from_bytes).collect(),
    )
}

/// Reads results sequentially. Each method returns `None` if the reply is malformed. A corrupt record fails only its
/// own command, since the others belong to different callers.
struct ResultReader<'a, 'b> {
    values: &'a mut Unpacker<'b>,
    now: StoreTime,
    epoch: StoreEpoch,
}

impl ResultReader<'_, '_> {
    fn charges(&mut self, command: &StoreCommand) -> Option<Result<StoreReply, StoreError>> {
        let is_admitted = self.values.number()? == 1;
        // If the core disagrees with the script, its reply does not reflect the state in Redis.
        Some(self.replay(command)?.and_then(|reply| match reply {
            StoreReply::Done { admitted, .. } if admitted == is_admitted => Ok(reply),
            _ => Err(damaged()),
        }))
    }

    /// The script applies merges independently, so some may succeed when one fails. Retrying them is safe.
    fn merges(&mut self, command: &StoreCommand) -> Option<Result<StoreReply, StoreError>> {
        let mut operations = Vec::with_capacity(command.operations.len());
        let mut failure = None;
        for operation in command.operations.chunks(1) {
            let result = if self.values.is_at_list() {
                self.general(operation)?
            } else {
                self.replay(&StoreCommand::new(operation.to_vec()))?
            };
            match result {
                Ok(StoreReply::Done { operations: one, .. }) => operations.extend(one),
                Ok(_) => return None,
                Err(error) => failure = Some(error),
            }
        }
        let now = self.now;
        let epoch = self.epoch;
        Some(failure.map_or(Ok(StoreReply::Done { admitted: true, now, epoch, operations }), Err))
    }

    /// Reads the original values that the script returned, and replays the core's `step` on them.
    fn replay(&mut self, command: &StoreCommand) -> Option<Result<StoreReply, StoreError>> {
        let ids = ValueId::all_of(&command.operations);
        let values: Vec<_> = ids.iter().map(|_| self.values.bytes()).collect::<Option<_>>()?;

        let replay = || {
            let mut found = Vec::with_capacity(command.operations.len());
            for Operation { key, .. } in &command.operations {
                let value = values[ValueId::of(key).index_in(&ids)];
                let record = value::find_record(value, key, self.now).ok()?;
                found.extend(record.map(|record| (*key, record)));
            }
            fast_path::replay(command, found, self.now, self.epoch)
        };
        Some(replay().ok_or_else(damaged))
    }

    /// Reads a result of the general step: its numbers and its records, or its error alone.
    fn general(&mut self, operations: &[Operation]) -> Option<Result<StoreReply, StoreError>> {
        let start = self.values.0;
        let reply = match self.values.list()? {
            1 => return Some(Err(error_of(self.values.bytes()?))),
            2 => read_reply(self.values, operations, self.now, self.epoch),
            _ => return None,
        };
        if reply.is_none() {
            self.values.0 = start;
            self.values.skip()?;
        }
        Some(reply.ok_or_else(damaged))
    }
}

/// Checks that any reply is parsed or rejected without a panic.
#[cfg(any(test, feature = "fuzzing"))]
pub fn fuzz_reply(bytes: &[u8]) {
    use tidegate_core::{
        ids::{Caller, Key, LimitId},
        store::LimitKind,
        time::WindowId,
    };

    value::read_only_record(bytes);
    let Ok(value) = redis::parse_redis_value(bytes) else { return };
    let key = Key { caller: Caller([0, 0]), limit: LimitId(0) };
    for op_kind in [OpKind::Peek, OpKind::Charge { cost: 1, hold: None }, OpKind::Merge] {
        for expected in 0..3 {
            let operation = Operation::new(key, WindowId(1), LimitKind::Count, op_kind);
            let command = StoreCommand::new(vec![operation; expected]);
            let results = StepCall::new(&[&command]).read(&value).map(|reply| reply.results);
            if let Ok([Ok(StoreReply::Done { operations, .. })]) = results.as_deref() {
                assert_eq!(operations.len(), expected);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::{
        ids::{Caller, Key, LimitId},
        store::LimitKind,
        time::WindowId,
    };

    use super::*;

    #[test]
    fn a_command_that_failed_after_a_write_may_have_been_applied() {
        assert!(error_of(b"NOPERM no").kind.was_not_applied());
        assert!(!error_of(b"PARTIALNOPERM no").kind.was_not_applied());
    }

    #[test]
    fn a_damaged_record_fails_only_its_own_command() {
        let command = |op_kind| {
            let key = Key { caller: Caller([0, 0]), limit: LimitId(0) };
            StoreCommand::new(vec![Operation::new(key, WindowId(1), LimitKind::Count, op_kind)])
        };
        let charge = command(OpKind::Charge { cost: 1, hold: None });
        let peek = command(OpKind::Peek);
        let mut reply = Packer::with_capacity(0);
        reply.list(8);
        // The header and two denials, the second without a record.
        reply.numbers(&[1, 1, 1, 0]);
        reply.bytes(b"damaged");
        reply.numbers(&[0]);
        reply.bytes(b"");
        reply.list(2);
        reply.list_of(&[1, 1, 0]);
        reply.list(1);
        reply.bytes(b"damaged");
        let response = Value::BulkString(reply.into_bytes());
        let results = StepCall::new(&[&peek, &charge, &charge]).read(&response).unwrap().results;
        let failures: Vec<_> = results.iter().map(|one| Some(one.as_ref().err()?.kind)).collect();
        assert_eq!(failures, [Some(StoreFailure::Record), Some(StoreFailure::Record), None]);
    }

    #[test]
    fn a_check_never_overtakes_an_earlier_one_of_its_caller() {
        use tidegate_core::{
            ids::{Key, LimitId},
            store::LimitKind,
            time::WindowId,
        };

        let check = |(caller, denied)| {
            let key = Key { caller: Caller([caller, 0]), limit: LimitId(1) };
            let charge = OpKind::Charge { cost: 1, hold: None };
            let plain = Operation::new(key, WindowId(1), LimitKind::Count, charge);
            StoreCommand::new(vec![Operation { denied, ..plain }])
        };
        let commands = [(1, 0), (1, 5), (2, 0), (1, 0)].map(check);
        let call = StepCall::new(&commands.each_ref());
        assert_eq!(call.commands.iter().map(|(_, at, _)| *at).collect::<Vec<_>>(), [0, 2, 1, 3]);
    }
}

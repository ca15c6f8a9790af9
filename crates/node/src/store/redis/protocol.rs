//! What is sent to the Redis script, and how its replies are read.
//!
//! The numbers that both sides know are in one table, which also writes the first lines of the script.

use redis::Value;
use rmp::{
    decode,
    encode::{self, ByteBuf},
};
use tidegate_core::{
    algorithm::{self, Bucket, LimitStatus, Renewal, RenewalMark, Rule, WindowBounds},
    ids::{Key, LimitId, RegionNumber, StoreEpoch},
    rights::{RegionTotals, RightsAccount},
    store::{
        self, Access, Basis, CallerBucket, CommandAnswer, Counts, HoldStatus, HoldTerms,
        IdempotencyRecord, OnExpiry, Operation, OperationReply, Progress, ProgressChange,
        RenewalRequest, RightsRequest, RightsState, StoreCommand, StoreReply, Work,
    },
    time::{ClusterTime, Micros, StoreTime, WindowId},
};

#[cfg(any(test, feature = "fuzzing"))]
use super::answer_limit;
use super::{KeyNames, StoreError};
use crate::sanitize::sanitize;

/// Defines each number as a constant of this module, and as a local of the script.
macro_rules! numbers_of_the_script {
    ($($(#[$comment:meta])* $name:ident = $value:literal;)*) => {
        $($(#[$comment])* const $name: u64 = $value;)*

        /// The script that carries out a command: the Lua translation of the core's `step`.
        pub const STEP_SCRIPT: &str = concat!(
            $("local ", stringify!($name), " = ", $value, "\n",)*
            "\n", include_str!("step/arguments.lua"),
            "\n", include_str!("step/epoch.lua"),
            "\n", include_str!("step/records.lua"),
            "\n", include_str!("step/counts.lua"),
            "\n", include_str!("step/meters.lua"),
            "\n", include_str!("step/holds.lua"),
            "\n", include_str!("step/rights.lua"),
            "\n", include_str!("step/drafts.lua"),
            "\n", include_str!("step/step.lua"),
        );
    };
}

numbers_of_the_script! {
    /// Numbers of each operation, before those of its hold terms and its basis.
    FIELDS = 12;
    /// Numbers of hold terms.
    HOLD_FIELDS = 4;

    // An operation's second number is its work + WORKS × its basis, + WITH_HOLD if it has hold terms.
    PEEK = 0;
    CHARGE = 1;
    LIFT = 2;
    TRANSFER = 3;
    REFUND = 4;
    SETTLE = 5;
    RESTORE = 6;
    CONFIRM = 7;
    REPORT = 8;
    EXTEND = 9;
    WORKS = 16;
    /// Also of limits under rights, which the script knows by the numbers that follow.
    COUNT = 0;
    // Records in Redis have the numbers of these three as well.
    SLIDING_WINDOW = 1;
    SLIDING_LOG = 2;
    BUCKET = 3;
    PLACES = 4;
    WITH_HOLD = 128;

    // How a hold ends that is not settled; also in records.
    EXPIRY_REFUND = 0;
    EXPIRY_ROLLBACK = 1;
    EXPIRY_CHARGE = 2;

    // The first number of a reply, unless it is 1 for an admitted command, or 0 for a refused one.
    WRONG_WINDOW = 2;
    REPEATED = 3;
    IDEMPOTENCY_MISMATCH = 4;

    // Whether the store lets a request under rights spend.
    OPEN = 0;
    CLOSED = 1;
    NOT_ADMITTED = 2;

    // Constants of the core.
    HOLDS_MAX = 1_000;
    COUNT_MAX = 9_007_199_254_740_991;
    EPOCHS_APART = 1;
    DRAINS_MAX = 345_600_000_000_000;
    LOG_ENTRIES_MAX = 1_000;
}

const _: () = assert!(
    HOLDS_MAX == store::HOLDS_MAX as u64
        && COUNT_MAX == store::COUNT_MAX
        && EPOCHS_APART == StoreEpoch::APART
        && DRAINS_MAX == algorithm::DRAINS_MAX.0
        && LOG_ENTRIES_MAX == algorithm::LOG_QUANTITY_MAX,
    "the script has other constants than the core"
);

/// Room for the numbers of one operation. Only a request under rights, or a bucket with a hold, has more.
const USUAL_NUMBERS: usize = 20;
/// The most bytes of a number in MessagePack.
const NUMBER_BYTES_MAX: usize = 9;

impl KeyNames {
    /// Builds a call of the script: a command whose records are in one bucket. It carries the server's replication ID,
    /// if known, and the newest epoch seen of the bucket, or 0.
    pub(super) fn step(
        &self,
        bucket: CallerBucket,
        hash: &str,
        (history, newest): (&str, u64),
        command: &StoreCommand,
    ) -> redis::Cmd {
        let mut keys: Vec<Key> = Vec::with_capacity(command.operations.len());
        let mut numbers = Vec::with_capacity(command.operations.len() * USUAL_NUMBERS);
        let once = command.once.as_ref().filter(|_| !command.operations.is_empty());
        if let Some(once) = once {
            let answer = command.answer.as_deref().map_or_else(Vec::new, answer_numbers);
            let fixed = [once.fingerprint, once.nonce, once.refusals.into(), answer.len() as u64];
            numbers.extend(fixed.into_iter().chain(answer));
            let progress = command.progress.as_deref().map_or_else(Vec::new, progress_numbers);
            numbers.push(progress.len() as u64);
            numbers.extend(progress);
        }
        for operation in &command.operations {
            let known = keys.iter().position(|key| *key == operation.key);
            let place = known.unwrap_or_else(|| {
                keys.push(operation.key);
                keys.len() - 1
            });
            // The marker is the first of the keys, and Lua counts from one.
            add_operation(&mut numbers, place as u64 + 2, operation);
        }
        let record = once.zip(keys.first()).map(|(once, key)| self.request(bucket, key, &once.id));
        let ttl_millis = match once.map(|once| once.ttl.as_millis_ceil()) {
            None => 0,
            Some(0) => -1,
            Some(millis) => millis.min(COUNT_MAX).cast_signed(),
        };
        let argument = pack(history, newest, ttl_millis, &numbers);
        self.call(hash, bucket, &keys, record, &argument)
    }
}

/// The script's one argument: a list in MessagePack, as `step/arguments.lua` describes it.
fn pack(history: &str, newest: u64, ttl_millis: i64, numbers: &[u64]) -> Vec<u8> {
    let items = 3 + numbers.len();
    let mut list = ByteBuf::with_capacity(history.len() + items * NUMBER_BYTES_MAX);
    let written = encode::write_array_len(&mut list, items as u32)
        .and_then(|_| encode::write_str(&mut list, history))
        .and_then(|()| encode::write_uint(&mut list, newest.min(COUNT_MAX)))
        .and_then(|_| encode::write_sint(&mut list, ttl_millis))
        .and_then(|_| {
            let write = |number: &u64| encode::write_uint(&mut list, COUNT_MAX.min(*number));
            numbers.iter().map(write).try_for_each(|written| written.map(drop))
        });
    written.expect("a buffer takes every byte");
    list.into_vec()
}

/// Appends the numbers of an operation, whose record is at `place` in the script's keys.
fn add_operation(numbers: &mut Vec<u64>, place: u64, operation: &Operation) {
    let (work, cost) = match operation.work {
        Work::Peek => (PEEK, 0),
        Work::Charge { cost, .. } => (CHARGE, cost),
        Work::Report { cost } => (REPORT, cost),
        Work::Extend { keep, .. } => (EXTEND, keep),
        Work::Lift => (LIFT, 0),
        Work::Transfer { total, .. } => (TRANSFER, total),
        Work::Refund { amount } => (REFUND, amount),
        Work::Settle { keep, .. } => (SETTLE, keep),
        Work::Restore { amount, .. } => (RESTORE, amount),
        Work::Confirm { .. } => (CONFIRM, 0),
    };
    let max_used = match operation.work {
        Work::Transfer { to, .. } => u64::from(to.0),
        _ => operation.max_used,
    };
    let hold: Option<[u64; HOLD_FIELDS as usize]> = operation.work.hold().map(|terms| {
        let HoldTerms { id, lasts, on_expiry } = terms;
        let on_expiry = match on_expiry {
            OnExpiry::Refund => EXPIRY_REFUND,
            OnExpiry::Rollback => EXPIRY_ROLLBACK,
            OnExpiry::Charge => EXPIRY_CHARGE,
        };
        [id.0, lasts.0, on_expiry, operation.max_held]
    });
    let (basis, of_basis) = match &operation.basis {
        Basis::Count => (COUNT, Vec::new()),
        Basis::Places => (PLACES, Vec::new()),
        Basis::Rights(request) => (COUNT, rights_numbers(operation.key.limit, request)),
        Basis::Meter(rule) => rule_numbers(rule),
    };
    let with_hold = if hold.is_some() { WITH_HOLD } else { 0 };
    let hold = hold.as_ref().map_or(&[][..], |terms| terms);
    let fields: [u64; FIELDS as usize] = [
        place,
        work + WORKS * basis + with_hold,
        cost,
        operation.label.0,
        operation.not_before.0,
        operation.not_after.0,
        max_used,
        operation.floor.used,
        operation.floor.refunded,
        operation.enforce.into(),
        operation.expires.0,
        (hold.len() + of_basis.len()) as u64,
    ];
    numbers.extend(fields);
    numbers.extend(hold);
    numbers.extend(of_basis);
}

/// Encodes a rule: its number, and the parameters that the script reads.
fn rule_numbers(rule: &Rule) -> (u64, Vec<u64>) {
    let window = |at: &WindowBounds| vec![at.starts.0, at.length.0, at.before];
    match rule {
        Rule::SlidingWindow(at) => (SLIDING_WINDOW, window(at)),
        Rule::SlidingLog(at) => (SLIDING_LOG, window(at)),
        Rule::Bucket(at, Bucket { capacity, unit, drain, tick, shapes }) => {
            let bucket = vec![*capacity, *unit, *drain, *tick, u64::from(*shapes)];
            (BUCKET, [window(at), bucket].concat())
        }
    }
}

/// Encodes the answer that an idempotency record keeps, as the numbers that the script reads.
fn answer_numbers(answer: &CommandAnswer) -> Vec<u64> {
    let mut numbers = vec![u64::from(answer.admitted)];
    for (window_id, reply) in &answer.operations {
        let Counts { used, refunded } = reply.counts;
        numbers.extend([window_id.0, u64::from(reply.passes) + reply.refund, used, refunded]);
        match reply.status {
            Some(LimitStatus { used, wait, reset }) => numbers.extend([3, used, wait.0, reset.0]),
            None => numbers.push(0),
        }
    }
    numbers
}

/// Encodes the new progress of a command, and the amounts that it expects, if any.
fn progress_numbers(ProgressChange { from, to }: &ProgressChange) -> Vec<u64> {
    let expected = from.iter().flat_map(|from| [from.used, from.kept]);
    [to.used, to.kept, to.is_final.into(), to.writer].into_iter().chain(expected).collect()
}

/// Encodes a request under rights, as the numbers that the script reads.
fn rights_numbers(limit: LimitId, request: &RightsRequest) -> Vec<u64> {
    let RightsRequest { session, epoch, config, base, allowance, window_start, account, .. } =
        request;
    let limit = u64::from(limit.0);
    let mut numbers = vec![limit, session.0, epoch.0, config.0, *base, *allowance, window_start.0];
    numbers.extend([request.is_first_epoch.into(), request.quantity]);
    for row in [&account.given, &account.received] {
        numbers.push(row.iter().len() as u64);
        numbers.extend(row.iter().flat_map(|(region, amount)| [u64::from(region.0), amount]));
    }
    if let Some(RenewalRequest { rule, term, at, kept, in_debt }) = request.renewal {
        let kind = if matches!(rule, Renewal::Bucket(_)) { BUCKET } else { SLIDING_WINDOW };
        numbers.extend([kind, rule.period().0, term.0, at.0, kept, in_debt.into()]);
    }
    numbers
}

/// Parses the answer to a command.
pub(super) fn read_answer(
    command: &StoreCommand,
    answer: &Value,
) -> Result<StoreReply, StoreError> {
    read_reply(answer, command.operations.len())
}

/// Parses the answer to this number of operations.
fn read_reply(value: &Value, operations: usize) -> Result<StoreReply, StoreError> {
    let unreadable = |why: String| StoreError::unreadable(sanitize(&why));
    let numbers = numbers_in(value).ok_or_else(|| unreadable("no list of numbers".into()))?;
    match *numbers {
        [WRONG_WINDOW, now, epoch, ref newest @ ..] if newest.len() == operations => {
            Ok(StoreReply::WrongWindow {
                now: StoreTime(now),
                epoch: StoreEpoch(epoch),
                newest: newest.iter().copied().map(WindowId).collect(),
            })
        }
        [REPEATED, now, epoch, count, ref rest @ ..] => {
            let split = usize::try_from(count).ok().and_then(|count| rest.split_at_checked(count));
            let repeated = || {
                let (mut now_numbers, rest) = split?;
                let mut current = Vec::new();
                while !now_numbers.is_empty() {
                    current.push(read_operation(StoreEpoch(epoch), &mut now_numbers)?);
                }
                let (progress, rest) = match *rest {
                    [0, ref rest @ ..] => (None, rest),
                    [4, used, kept, is_final, writer, ref rest @ ..] => {
                        (Some(Progress { used, kept, is_final: is_final == 1, writer }), rest)
                    }
                    _ => return None,
                };
                let [says, at, admitted @ (0 | 1), ref rest @ ..] = *rest else { return None };
                let (mut rest, mut operations) = (rest, Vec::new());
                while let Some(window_id) = rest.split_off_first() {
                    operations.push((
                        WindowId(*window_id),
                        read_operation(StoreEpoch(epoch), &mut rest)?,
                    ));
                }
                let answer = CommandAnswer { admitted: admitted == 1, operations };
                // The reply does not repeat the fingerprint: it is that of the command.
                let first = Box::new(IdempotencyRecord {
                    fingerprint: 0,
                    nonce: says,
                    at: StoreTime(at),
                    answer,
                    progress,
                });
                let (now, epoch) = (StoreTime(now), StoreEpoch(epoch));
                Some(StoreReply::Repeated { now, epoch, first, current })
            };
            repeated().ok_or_else(|| {
                unreadable(format!("{} numbers for a repeated answer", numbers.len()))
            })
        }
        [IDEMPOTENCY_MISMATCH, now, epoch] => {
            Ok(StoreReply::IdempotencyMismatch { now: StoreTime(now), epoch: StoreEpoch(epoch) })
        }
        [admitted @ (0 | 1), now, epoch, ref rest @ ..] => {
            let mut rest = rest;
            let replies: Option<Vec<_>> =
                (0..operations).map(|_| read_operation(StoreEpoch(epoch), &mut rest)).collect();
            let operations =
                replies.and_then(|replies| with_holds(replies, rest)).ok_or_else(|| {
                    unreadable(format!("{} numbers for {operations} operations", numbers.len()))
                })?;
            Ok(StoreReply::Done {
                admitted: admitted == 1,
                now: StoreTime(now),
                epoch: StoreEpoch(epoch),
                operations,
            })
        }
        _ => Err(unreadable(format!("{} numbers for {operations} operations", numbers.len()))),
    }
}

/// The numbers of a reply, which is one list in MessagePack.
fn numbers_in(reply: &Value) -> Option<Vec<u64>> {
    let Value::BulkString(bytes) = reply else { return None };
    let mut rest = &bytes[..];
    let count = decode::read_array_len(&mut rest).ok()? as usize;
    // Each number has a byte at least.
    let mut numbers = Vec::with_capacity(count.min(rest.len()));
    for _ in 0..count {
        numbers.push(decode::read_int(&mut rest).ok()?);
    }
    rest.is_empty().then_some(numbers)
}

/// Adds the numbers at the end of a reply to their operations: the reservations in the way of refused charges.
fn with_holds(mut replies: Vec<OperationReply>, numbers: &[u64]) -> Option<Vec<OperationReply>> {
    let (statuses, []) = numbers.as_chunks() else { return None };
    for &[index, amount, wait] in statuses {
        let reply = replies.get_mut(usize::try_from(index).ok()?)?;
        reply.holds = Some(Box::new(HoldStatus { amount, wait: Micros(wait) }));
    }
    Some(replies)
}

/// Parses one operation's answer from the front of `numbers`.
fn read_operation(epoch: StoreEpoch, numbers: &mut &[u64]) -> Option<OperationReply> {
    let (head, rest) = numbers.split_first_chunk::<4>()?;
    let [passes, used, refunded, count] = *head;
    let (mut more, rest) = rest.split_at_checked(usize::try_from(count).ok()?)?;
    *numbers = rest;
    let reply = OperationReply::new(passes > 0, Counts { used, refunded });
    let reply = OperationReply { refund: passes.saturating_sub(1), ..reply };
    if more.is_empty() {
        return Some(reply);
    }
    if let [used, wait, reset] = *more {
        let weighed = LimitStatus { used, wait: Micros(wait), reset: Micros(reset) };
        return Some(OperationReply { status: Some(weighed), ..reply });
    }
    let mut next = || more.split_off_first().copied();
    let access = match next()? {
        OPEN => Access::Open,
        CLOSED => Access::Closed,
        NOT_ADMITTED => Access::NotAdmitted,
        _ => return None,
    };
    let mut row = || {
        let region = |number: u64| u32::try_from(number).ok().map(RegionNumber);
        (0..next()?).map(|_| Some((region(next()?)?, next()?))).collect::<Option<RegionTotals>>()
    };
    let account = RightsAccount { given: row()?, received: row()? };
    let mark = next().zip(next()).map(|(at, rest)| RenewalMark {
        at: ClusterTime(at),
        rest,
        in_debt: next() == Some(1),
    });
    let state = RightsState { epoch, access, account, mark };
    Some(OperationReply { rights: Some(Box::new(state)), ..reply })
}

/// Every answer of Redis is parsed or refused.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::store) fn fuzz_reply(bytes: &[u8]) {
    answer_limit::fuzz(bytes);
    let Ok(value) = redis::parse_redis_value(bytes) else { return };
    for expected in 0..4 {
        let reply = read_reply(&value, expected);
        if let Ok(StoreReply::Done { operations, .. }) = reply {
            assert_eq!(operations.len(), expected);
        }
    }
}

#[cfg(test)]
mod tests {
    use redis::Arg;
    use tidegate_core::{
        ids::{Caller, ConfigEpoch, SessionNumber},
        store::{HoldId, Idempotency, RequestId},
        time::ClusterTime,
    };

    use super::*;

    /// The items of a call's argument.
    fn arguments(command: &StoreCommand) -> String {
        let call = KeyNames::on_one("a").step(CallerBucket::ALL, "hash", ("id", 8), command);
        let Some(Arg::Simple(mut list)) = call.args_iter().last() else { panic!("no argument") };
        let items = decode::read_array_len(&mut list).unwrap();
        let mut text = decode::read_str(&mut list, &mut [0; 40]).unwrap().to_owned();
        for _ in 1..items {
            text = format!("{text} {}", decode::read_int::<i64, _>(&mut list).unwrap());
        }
        assert!(list.is_empty());
        text
    }

    #[test]
    fn a_reply_is_a_whole_list_of_whole_numbers() {
        let read = |bytes: &[u8]| numbers_in(&Value::BulkString(bytes.into()));
        assert_eq!(read(b"\x92\x07\xcd\x01\x00"), Some(vec![7, 256]));
        for (mistake, bytes) in [
            ("empty", &b""[..]),
            ("too short", b"\xdd\xff\xff\xff\xff\x01"),
            ("too long", b"\x91\x01\x01"),
            ("negative", b"\x91\xff"),
            ("no list", b"\x01"),
        ] {
            assert_eq!(read(bytes), None, "{mistake}");
        }
    }

    /// Nodes of two versions may share a Redis. Each sends its own script, so a change here is safe if records stay the
    /// same.
    #[test]
    fn the_script_receives_these_numbers() {
        let key = |limit| Key { caller: Caller([1, 2]), limit: LimitId(limit) };
        let operation = |limit, basis, work| Operation {
            max_used: 10,
            not_before: StoreTime(1),
            expires: StoreTime(7),
            ..Operation::new(key(limit), WindowId(5), basis, work)
        };
        let hold = |on_expiry| HoldTerms { id: HoldId(9), lasts: Micros(6), on_expiry };
        let window = WindowBounds { starts: StoreTime(100), length: Micros(60), before: 4 };
        let bucket = Bucket { capacity: 20, unit: 3, drain: 2, tick: 1, shapes: true };
        let request = RightsRequest {
            renewal: None,
            session: SessionNumber(11),
            epoch: StoreEpoch(12),
            is_first_epoch: true,
            config: ConfigEpoch(13),
            quantity: 20,
            base: 14,
            allowance: 15,
            window_start: ClusterTime(16),
            account: RightsAccount {
                given: RegionTotals::from_iter([(RegionNumber(17), 18)]),
                received: RegionTotals::default(),
            },
        };
        let charge = Work::Charge { cost: 3, hold: Some(hold(OnExpiry::Refund)) };
        let floor = Counts { used: 2, refunded: 1 };
        let transfer = Work::Transfer { to: RegionNumber(17), total: 19 };
        let settle = Work::Settle { hold: hold(OnExpiry::Rollback), keep: 2 };
        let restore = Work::Restore { hold: hold(OnExpiry::Refund), amount: 3 };
        let confirm = Work::Confirm { hold: hold(OnExpiry::Refund) };
        let command = StoreCommand::new(vec![
            Operation { floor, ..operation(1, Basis::Count, charge) },
            operation(1, Basis::Meter(Rule::SlidingWindow(window)), Work::Peek),
            operation(2, Basis::Meter(Rule::SlidingLog(window)), Work::Refund { amount: 2 }),
            operation(2, Basis::Meter(Rule::Bucket(window, bucket)), Work::Lift),
            operation(3, Basis::Rights(Box::new(request)), transfer),
            operation(3, Basis::Count, settle),
            operation(4, Basis::Places, restore),
            Operation { enforce: false, ..operation(4, Basis::Places, confirm) },
        ]);
        let expected = [
            "id 8 0",
            "2 129 3 5 1 9007199254740991 10 2 1 1 7 4 9 6 0 9007199254740991",
            "2 16 0 5 1 9007199254740991 10 0 0 1 7 3 100 60 4",
            "3 36 2 5 1 9007199254740991 10 0 0 1 7 3 100 60 4",
            "3 50 0 5 1 9007199254740991 10 0 0 1 7 8 100 60 4 20 3 2 1 1",
            "4 3 19 5 1 9007199254740991 17 0 0 1 7 13 3 11 12 13 14 15 16 1 20 1 17 18 0",
            "4 133 2 5 1 9007199254740991 10 0 0 1 7 4 9 6 1 9007199254740991",
            "5 198 3 5 1 9007199254740991 10 0 0 1 7 4 9 6 0 9007199254740991",
            "5 199 0 5 1 9007199254740991 10 0 0 0 7 4 9 6 0 9007199254740991",
        ];
        assert_eq!(arguments(&command), expected.join(" "));
    }

    #[test]
    fn an_idempotency_key_comes_before_the_operations() {
        let key = Key { caller: Caller([1, 2]), limit: LimitId(3) };
        let peek = Operation::new(key, WindowId(5), Basis::Count, Work::Peek);
        let once = |ttl| Idempotency {
            id: RequestId([1, 2]),
            fingerprint: 4,
            nonce: 5,
            ttl,
            refusals: true,
        };
        let with = |ttl, answer| StoreCommand {
            progress: None,
            once: Some(once(ttl)),
            answer,
            operations: vec![peek.clone()],
        };
        let operation = "2 0 0 5 0 9007199254740991 0 0 0 1 0 0";
        let command = with(Micros::from_secs(2), None);
        assert_eq!(arguments(&command), format!("id 8 2000 4 5 1 0 0 {operation}"));
        let status = LimitStatus { used: 6, wait: Micros(7), reset: Micros(8) };
        let reply = OperationReply::new(true, Counts { used: 3, refunded: 1 });
        let reply = OperationReply { refund: 1, status: Some(status), ..reply };
        let answer = CommandAnswer { admitted: true, operations: vec![(WindowId(9), reply)] };
        let command = with(Micros::ZERO, Some(Box::new(answer)));
        assert_eq!(arguments(&command), format!("id 8 -1 4 5 1 9 1 9 2 3 1 3 6 7 8 0 {operation}"));
    }
}

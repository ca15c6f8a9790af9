//! A check whose records are on several servers, charged on one after another.
//!
//! Each server gets a plain charge, which costs a tenth of a [two-phase commit](super::TwoPhaseCommit). If one denies
//! it, the earlier ones are refunded. Until then, or for good if the node dies, other requests may be wrongly denied, but
//! never wrongly admitted. Bills and `strict` limits come last, so they never need a refund.

use alloc::{vec, vec::Vec};

use super::{
    CheckId, LimitKind, OpKind, Operation, OperationReply, StoreCommand, StoreReply,
    two_phase::{veto, without},
};
use crate::{
    algorithm::{Bucket, Rule},
    ids::{Key, StoreEpoch},
    time::{StoreTime, WindowId},
};

/// The state of one such check.
#[derive(Debug)]
pub struct ChargesInTurn {
    operations: Vec<Operation>,
    /// The last charge lists these for retries, since only it shows that the whole command is admitted.
    check_ids: Vec<CheckId>,
    /// The indices of each server's operations, in call order.
    parts: Vec<Vec<usize>>,
    replies: Vec<Option<OperationReply>>,
    /// How many parts have a reply.
    replied: usize,
    /// How many of those were charged. Fewer than `replied` after a denial.
    charged: usize,
    /// The time and epoch of the first operation's server, which the combined reply reports.
    home: Option<(StoreTime, StoreEpoch)>,
}

impl ChargesInTurn {
    /// Splits a command by server. Returns `None` if it needs a two-phase commit: it is idempotent, a refund cannot undo
    /// one of its operations, or two servers have a record that `is_protected`.
    pub fn new(
        command: &StoreCommand,
        server_of: impl Fn(&Key) -> u64,
        is_protected: impl Fn(&Key) -> bool,
    ) -> Option<Self> {
        let operations = &command.operations;
        if command.idempotency.is_some() || !operations.iter().all(is_refundable) {
            return None;
        }

        let mut order: Vec<_> = (0..operations.len()).collect();
        let server = |at: &usize| server_of(&operations[*at].key);
        order.sort_by_key(server);
        let mut parts: Vec<_> =
            order.chunk_by(|a, b| server(a) == server(b)).map(<[usize]>::to_vec).collect();

        let must_be_last = |part: &Vec<usize>| {
            let mut own = part.iter().map(|at| &operations[*at]);
            own.any(|it| is_protected(&it.key) || it.limit_kind.allocation().is_some())
        };
        parts.sort_by_key(must_be_last);
        if parts.iter().rev().skip(1).any(must_be_last) {
            return None;
        }
        let (operations, replies) = (operations.clone(), vec![None; operations.len()]);
        let check_ids = command.check_ids.clone();
        Some(Self { operations, check_ids, parts, replies, replied: 0, charged: 0, home: None })
    }

    /// The next command, for the server of this key. After a denial, it only reads.
    pub fn next_command(&self) -> (Key, StoreCommand) {
        let part = self.parts[self.replied].iter();
        let mut operations: Vec<_> = part.map(|at| self.operations[*at].clone()).collect();
        let key = operations[0].key;
        operations.extend(self.is_denied().then(|| veto(key)));
        let check_ids = if self.is_deciding() { self.check_ids.clone() } else { Vec::new() };
        (key, StoreCommand { check_ids, ..StoreCommand::new(operations) })
    }

    /// Handles the reply to that command, and returns the whole command's once it is known.
    pub fn handle(&mut self, reply: StoreReply) -> Option<StoreReply> {
        let part = &self.parts[self.replied];
        if part.contains(&0) {
            self.home = Some((reply.now(), reply.epoch()));
        }
        // Another server's epoch must not pass for the home's.
        let (now, epoch) = self.home.unwrap_or((reply.now(), StoreEpoch(0)));

        match reply {
            StoreReply::Done { admitted, operations, .. } => {
                part.iter().zip(operations).for_each(|(at, own)| self.replies[*at] = Some(own));
                self.charged += usize::from(admitted);
                self.replied += 1;
            }
            StoreReply::WrongWindow { newest: own, .. } => {
                let mut newest = vec![WindowId(0); self.operations.len()];
                part.iter().zip(own).for_each(|(at, window_id)| newest[*at] = window_id);
                return Some(StoreReply::WrongWindow { now, epoch, newest });
            }
            StoreReply::Repeated { .. } | StoreReply::IdempotencyMismatch { .. } => {
                return Some(reply);
            }
        }
        if self.replied < self.parts.len() {
            return None;
        }

        let mut replies = self.replies.clone();
        for (at, amount) in self.parts_to_refund().flat_map(|part| self.charges_of(part)) {
            replies[at] = replies[at].take().map(|reply| without(reply, amount));
        }
        let operations = replies.into_iter().flatten().collect();
        Some(StoreReply::Done { admitted: !self.is_denied(), now, epoch, operations })
    }

    /// Whether the next command is the last charge. If its reply is lost, so is the outcome of the whole command.
    pub const fn is_deciding(&self) -> bool {
        self.charged + 1 == self.parts.len() && !self.is_denied()
    }

    /// The commands that undo the charges so far. There are none once the whole command is admitted.
    pub fn refunds(&self) -> Vec<(Key, StoreCommand)> {
        let refund = |(at, amount): (usize, u64)| Operation {
            op_kind: OpKind::refund(amount),
            // It is due even if the client has stopped waiting.
            not_after: StoreTime(u64::MAX),
            denied: 0,
            enforce: false,
            ..self.operations[at].clone()
        };
        let commands = self.parts_to_refund().filter_map(|part| {
            let operations: Vec<_> = self.charges_of(part).map(refund).collect();
            Some((operations.first()?.key, StoreCommand::new(operations)))
        });
        commands.collect()
    }

    const fn is_denied(&self) -> bool {
        self.charged < self.replied
    }

    fn parts_to_refund(&self) -> impl Iterator<Item = &Vec<usize>> {
        self.parts[..self.charged].iter().filter(|_| self.charged < self.parts.len())
    }

    /// The index and the amount of each charge that an admitted part has made. A shadow limit without room makes none.
    fn charges_of(&self, part: &[usize]) -> impl Iterator<Item = (usize, u64)> {
        part.iter().filter_map(|&at| {
            let OpKind::Charge { cost: cost @ 1.., .. } = self.operations[at].op_kind else {
                return None;
            };
            self.replies[at].as_ref()?.passes.then_some((at, cost))
        })
    }
}

const fn is_refundable(operation: &Operation) -> bool {
    // A shaper has given later requests their places behind this one, and a log's refund removes its oldest entry.
    let keeps_order = matches!(
        operation.limit_kind,
        LimitKind::Meter(Rule::Bucket(_, Bucket { shapes: true, .. }) | Rule::SlidingLog(_))
    );
    matches!(operation.op_kind, OpKind::Charge { hold: None, .. }) && !keeps_order
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};

    use super::*;
    use crate::{
        ids::{Caller, LimitId},
        store::{Idempotency, RecordTable, RequestId},
        time::Micros,
    };

    const QUOTA: u64 = 25;
    const NOW: StoreTime = StoreTime(1_000_000_000);

    fn operation(caller: u64, op_kind: OpKind) -> Operation {
        let key = Key { caller: Caller([caller, 0]), limit: LimitId(1) };
        let plain = Operation::new(key, WindowId(5), LimitKind::Count, op_kind);
        Operation { max_used: QUOTA, expires: StoreTime(u64::MAX), ..plain }
    }

    fn charge(callers: &[u64], cost: u64) -> StoreCommand {
        let charge = |caller: &u64| operation(*caller, OpKind::Charge { cost, hold: None });
        StoreCommand::new(callers.iter().map(charge).collect())
    }

    /// Callers from 6 on are billed.
    fn begin(command: &StoreCommand) -> Option<ChargesInTurn> {
        ChargesInTurn::new(command, |key| key.caller.0[0] % 3, |key| key.caller.0[0] >= 6)
    }

    struct Servers([RecordTable; 3]);

    impl Servers {
        fn new() -> Self {
            Self([(); 3].map(|()| RecordTable::new(100, StoreEpoch(1))))
        }

        fn apply(&mut self, (key, command): &(Key, StoreCommand)) -> StoreReply {
            self.0[key.caller.0[0] as usize % 3].apply(command, NOW).unwrap()
        }

        fn used(&mut self, caller: u64) -> u64 {
            let peek = operation(caller, OpKind::Peek);
            outline(&self.apply(&(peek.key, StoreCommand::new(vec![peek])))).1[0].1
        }
    }

    fn outline(reply: &StoreReply) -> (bool, Vec<(bool, u64)>) {
        let StoreReply::Done { admitted, operations, .. } = reply else { panic!("{reply:?}") };
        (*admitted, operations.iter().map(|it| (it.passes, it.total())).collect())
    }

    fn random_check(random: &mut Xoshiro256PlusPlus) -> (Vec<u64>, u64) {
        let callers = [0..3, 3..6, 6..9].map(|range| random.random_range(range));
        (callers.into_iter().rev().collect(), random.random_range(0..6))
    }

    #[test]
    fn one_check_at_a_time_gets_the_replies_of_a_single_server() {
        for seed in 0..100 {
            let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
            let (mut servers, mut single) = (Servers::new(), RecordTable::new(100, StoreEpoch(1)));
            for _ in 0..60 {
                let (callers, cost) = random_check(&mut random);
                let mut command = charge(&callers, cost);
                command.operations[2].enforce = seed % 2 == 0;
                let mut check = begin(&command).unwrap();
                let reply = loop {
                    if let Some(reply) = check.handle(servers.apply(&check.next_command())) {
                        break reply;
                    }
                };
                check.refunds().iter().for_each(|refund| drop(servers.apply(refund)));
                assert_eq!(outline(&reply), outline(&single.apply(&command, NOW).unwrap()));
            }
        }
    }

    #[test]
    fn interleaved_checks_and_crashes_never_over_admit_or_change_a_bill() {
        for seed in 0..300 {
            let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
            let (mut servers, mut running) = (Servers::new(), Vec::new());
            let (mut admitted, mut stranded) = ([0; 9], [0; 9]);
            for step in 0..2_000 {
                if step < 150 && random.random_ratio(1, 3) {
                    let (callers, cost) = random_check(&mut random);
                    running.push((begin(&charge(&callers, cost)).unwrap(), callers, cost));
                }
                let Some(last) = running.len().checked_sub(1) else { continue };
                let (mut check, callers, cost) = running.swap_remove(random.random_range(0..=last));
                let is_crash = seed % 2 == 0 && random.random_ratio(1, 20);
                if is_crash {
                    callers.iter().for_each(|caller| stranded[*caller as usize] += cost);
                } else if let Some(reply) = check.handle(servers.apply(&check.next_command())) {
                    check.refunds().iter().for_each(|refund| drop(servers.apply(refund)));
                    let charged = if outline(&reply).0 { cost } else { 0 };
                    callers.iter().for_each(|caller| admitted[*caller as usize] += charged);
                } else {
                    running.push((check, callers, cost));
                }
            }

            for (caller, (admitted, stranded)) in (0..).zip(admitted.into_iter().zip(stranded)) {
                let most = if caller >= 6 { admitted } else { admitted + stranded };
                let used = servers.used(caller);
                assert!(admitted <= QUOTA && (admitted..=most).contains(&used), "seed {seed}");
            }
        }
    }

    #[test]
    fn only_the_last_charge_lists_the_check() {
        let command = StoreCommand { check_ids: vec![CheckId(7)], ..charge(&[6, 1, 2], 1) };
        let (mut check, mut servers, mut listed) =
            (begin(&command).unwrap(), Servers::new(), Vec::new());
        loop {
            let next = check.next_command();
            listed.push((next.0.caller.0[0], next.1.check_ids.len()));
            if check.handle(servers.apply(&next)).is_some() {
                break;
            }
        }
        assert_eq!(listed, [(1, 0), (2, 0), (6, 1)]);
    }

    #[test]
    fn two_billed_servers_and_idempotent_checks_need_a_two_phase_commit() {
        assert!(begin(&charge(&[6, 9, 1], 1)).is_some() && begin(&charge(&[6, 7], 1)).is_none());
        let idempotency = Some(Idempotency::new(RequestId([1, 2]), Micros::from_secs(1)));
        assert!(begin(&StoreCommand { idempotency, ..charge(&[0, 1], 1) }).is_none());
    }
}

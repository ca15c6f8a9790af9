//! Tests of two-phase commit, with one table per server.

use alloc::{collections::BTreeMap, vec::Vec};

use proptest::prelude::*;

use super::*;
use crate::{
    ids::{Caller, Key, LimitId, StoreEpoch},
    time::{Micros, StoreTime, WindowId},
};

const QUOTA: u64 = 12;
const SERVERS: u64 = 3;
/// How long a client waits for a reply.
const IN_TIME: Micros = Micros::from_millis(30);

fn key(caller: u64) -> Key {
    Key { caller: Caller([caller, 0]), limit: LimitId(1) }
}

fn server_of(key: &Key) -> u64 {
    key.caller.0[0] % SERVERS
}

/// An event that affects an in-flight command or the network.
#[derive(Debug, Clone)]
enum CommandEvent {
    Begin(TestCheck),
    /// Advances one command by a step.
    Step(usize),
    /// The coordinator or its store dies, possibly after the last command was delivered.
    GiveUp {
        which: usize,
        arrives: bool,
    },
    /// Delivers or drops a pending rollback.
    End {
        which: usize,
        arrives: bool,
    },
    Pass(u64),
    /// The network delay of each command from now on, in microseconds.
    Lag(u64),
    /// Sets whether parallel commands and their replies are delivered.
    Network {
        arrives: bool,
        responses: bool,
    },
}

fn events() -> impl Strategy<Value = Vec<CommandEvent>> {
    let callers = prop::collection::btree_set(0..6_u64, 1..4);
    let asked = (callers, 1..5_u64, prop::option::of(0..4_u64));
    let asked = asked.prop_map(|(callers, cost, name)| TestCheck {
        callers: callers.into_iter().collect(),
        cost,
        name,
    });
    let event = prop_oneof![
        3 => asked.prop_map(CommandEvent::Begin),
        8 => (0..8_usize).prop_map(CommandEvent::Step),
        1 => (0..8_usize, any::<bool>())
            .prop_map(|(which, arrives)| CommandEvent::GiveUp { which, arrives }),
        4 => (0..8_usize, prop::bool::weighted(0.8))
            .prop_map(|(which, arrives)| CommandEvent::End { which, arrives }),
        1 => (0..7_000_000_u64).prop_map(CommandEvent::Pass),
        1 => prop_oneof![Just(0_u64), 0..20_000_u64].prop_map(CommandEvent::Lag),
        1 => (any::<bool>(), any::<bool>())
            .prop_map(|(arrives, responses)| CommandEvent::Network { arrives, responses }),
    ];
    prop::collection::vec(event, 1..120)
}

/// A running command, its next call, and its check.
type RunningCheck = (TwoPhaseCommit, (Key, StoreCommand), TestCheck);

/// The callers of a check, its cost, and its idempotency key, if any.
#[derive(Debug, Clone)]
struct TestCheck {
    callers: Vec<u64>,
    cost: u64,
    name: Option<u64>,
}

struct World {
    tables: Vec<RecordTable>,
    now: StoreTime,
    /// The network delay of a command.
    lag: Micros,
    /// Admitted units per caller.
    admitted: BTreeMap<u64, u64>,
    begun: Vec<RunningCheck>,
    ends: Vec<(Key, StoreCommand)>,
    commands: u64,
    /// Whether parallel commands and their replies are delivered.
    arrives: bool,
    responses: bool,
    /// Units per caller that were denied because their outcome is unknown.
    unknown: BTreeMap<u64, u64>,
    /// The first check with each idempotency key, and its latest decision.
    names: BTreeMap<u64, (TestCheck, Option<bool>)>,
}

impl World {
    fn new() -> Self {
        let tables = (0..SERVERS).map(|_| RecordTable::new(100, StoreEpoch(1))).collect();
        Self {
            tables,
            now: StoreTime(1_000_000_000),
            lag: Micros::ZERO,
            admitted: BTreeMap::new(),
            begun: Vec::new(),
            ends: Vec::new(),
            commands: 0,
            arrives: true,
            responses: true,
            unknown: BTreeMap::new(),
            names: BTreeMap::new(),
        }
    }

    fn operation(&self, caller: u64, op_kind: OpKind) -> Operation {
        Operation {
            not_after: self.now + IN_TIME,
            max_used: QUOTA,
            expires: StoreTime(u64::MAX),
            ..Operation::new(key(caller), WindowId(5), LimitKind::Count, op_kind)
        }
    }

    fn charge(&self, caller: u64, cost: u64, hold: Option<HoldTerms>) -> Operation {
        self.operation(caller, OpKind::Charge { cost, hold })
    }

    fn ask(&mut self, key: &Key, command: &StoreCommand) -> StoreReply {
        self.now += self.lag;
        self.tables[server_of(key) as usize].apply(command, self.now).expect("room")
    }

    /// Begins a commit, and returns the step that follows its reads.
    fn read(&mut self, commit: &mut TwoPhaseCommit) -> TwoPhaseStep {
        match commit.begin() {
            TwoPhaseStep::Read(reads) => {
                commit.handle_reads(reads.iter().map(|(key, read)| self.ask(key, read)).collect())
            }
            step => step,
        }
    }

    fn record(&self, caller: u64) -> Option<Record> {
        self.tables[server_of(&key(caller)) as usize].get(&key(caller), self.now)
    }

    /// Starts a check, or retries the original one if the idempotency key is known.
    fn begin(&mut self, asked: TestCheck) {
        let first = asked.name.map(|name| self.names.entry(name).or_insert((asked.clone(), None)));
        let asked = first.map_or(asked, |(first, _)| first.clone());
        let operations = asked.callers.iter().map(|c| self.charge(*c, asked.cost, None));
        let operations = operations.collect();
        self.commands += 1;
        let idempotency = asked.name.map(|name| Idempotency {
            id: RequestId([7, name]),
            fingerprint: 1,
            nonce: self.commands,
            ttl: Micros::from_secs(3_600),
            denials: false,
        });
        let command = StoreCommand { idempotency, ..StoreCommand::new(operations) };
        match TwoPhaseCommit::new(&command, server_of, HoldId(self.commands)) {
            Some(mut spread) => {
                let next = self.read(&mut spread);
                self.advance(spread, next, asked);
            }
            // A single server needs no two-phase commit.
            None => {
                let reply = self.ask(&key(asked.callers[0]), &command);
                self.answered(&reply, &asked);
            }
        }
    }

    /// Records a reply, asserting that an admitted request stays admitted on retry. It is counted once.
    fn answered(&mut self, reply: &StoreReply, asked: &TestCheck) {
        let admitted = match reply {
            StoreReply::Done { admitted, .. } => *admitted,
            StoreReply::Repeated { first, .. } => first.response.admitted,
            // It came too late, and nothing was done.
            StoreReply::WrongWindow { .. } => return,
            other @ StoreReply::IdempotencyMismatch { .. } => panic!("{other:?}"),
        };
        if let Some((_, message)) = asked.name.and_then(|name| self.names.get_mut(&name)) {
            let was_admitted = message.replace(admitted) == Some(true);
            assert!(admitted || !was_admitted, "{asked:?}");
            if was_admitted {
                return;
            }
        }
        if admitted {
            self.count(asked);
        }
    }

    fn count(&mut self, asked: &TestCheck) {
        for caller in &asked.callers {
            *self.admitted.entry(*caller).or_default() += asked.cost;
        }
    }

    fn step(&mut self, which: usize) {
        if self.begun.is_empty() {
            return;
        }
        let (mut spread, (key, command), asked) = self.begun.remove(which % self.begun.len());
        let reply = self.ask(&key, &command);
        let next = spread.handle(reply);
        self.advance(spread, next, asked);
    }

    /// Runs a check up to its next sequential call, or to its end.
    fn advance(&mut self, mut spread: TwoPhaseCommit, mut next: TwoPhaseStep, asked: TestCheck) {
        loop {
            next = match next {
                TwoPhaseStep::Read(_) => panic!("a commit reads only once"),
                TwoPhaseStep::Send(key, command) => {
                    self.begun.push((spread, (key, command), asked));
                    return;
                }
                // Commands or their replies may be lost.
                TwoPhaseStep::SendAll(commands) => {
                    let responses = commands.into_iter().map(|(key, command)| {
                        let response = self.arrives.then(|| self.ask(&key, &command));
                        response.filter(|_| self.responses)
                    });
                    let responses = responses.collect();
                    spread.handle_all(responses)
                }
                TwoPhaseStep::Done(reply, undo) => {
                    self.ends.extend(undo);
                    self.answered(&reply, &asked);
                    return;
                }
                TwoPhaseStep::Unknown(undo) => {
                    self.ends.extend(undo);
                    self.track_unknown(&asked);
                    return;
                }
            };
        }
    }

    /// Records a request that was denied because its outcome is unknown.
    fn track_unknown(&mut self, asked: &TestCheck) {
        if asked.name.is_none() {
            for caller in &asked.callers {
                *self.unknown.entry(*caller).or_default() += asked.cost;
            }
        }
    }

    /// Runs a command until it has a reply, and then its rollbacks.
    fn run(&mut self, command: &StoreCommand) -> StoreReply {
        let mut spread =
            TwoPhaseCommit::new(command, server_of, HoldId(9)).expect("several places");
        let mut next = self.read(&mut spread);
        loop {
            next = match next {
                TwoPhaseStep::Read(_) => panic!("a commit reads only once"),
                TwoPhaseStep::Send(key, command) => spread.handle(self.ask(&key, &command)),
                TwoPhaseStep::SendAll(commands) => {
                    let responses = commands.into_iter().map(|(key, c)| Some(self.ask(&key, &c)));
                    let responses = responses.collect();
                    spread.handle_all(responses)
                }
                TwoPhaseStep::Done(reply, undo) => {
                    for (key, command) in &undo {
                        self.ask(key, command);
                    }
                    return reply;
                }
                TwoPhaseStep::Unknown(_) => panic!("all have answered"),
            };
        }
    }

    fn used(&mut self, caller: u64) -> u64 {
        let peek = StoreCommand::new([self.operation(caller, OpKind::Peek)].into());
        match self.ask(&key(caller), &peek) {
            StoreReply::Done { operations, .. } => operations[0].counts.net(),
            other => panic!("{other:?}"),
        }
    }
}

proptest! {
    /// Under any interleaving, crashes and message loss, no caller exceeds its limit and an idempotency key keeps its
    /// first decision. Usage eventually matches what was admitted.
    #[test]
    fn nothing_is_admitted_for_which_there_is_no_room_and_nothing_stays_of_what_was_not(
        events in events(),
    ) {
        let mut world = World::new();
        for event in events {
            match event {
                CommandEvent::Begin(asked) => world.begin(asked),
                CommandEvent::Step(which) => world.step(which),
                CommandEvent::GiveUp { which, arrives } if !world.begun.is_empty() => {
                    let at = which % world.begun.len();
                    let (_, (key, command), _) = world.begun.remove(at);
                    if arrives {
                        world.ask(&key, &command);
                    }
                }
                CommandEvent::End { which, arrives } if !world.ends.is_empty() => {
                    let at = which % world.ends.len();
                    let (key, command) = world.ends.remove(at);
                    if arrives {
                        world.ask(&key, &command);
                    }
                }
                CommandEvent::GiveUp { .. } | CommandEvent::End { .. } => {}
                CommandEvent::Network { arrives, responses } => {
                    (world.arrives, world.responses) = (arrives, responses);
                }
                CommandEvent::Pass(micros) => world.now += Micros(micros),
                CommandEvent::Lag(micros) => world.lag = Micros(micros),
            }
            let max = world.admitted.values().max().copied().unwrap_or(0);
            prop_assert!(max <= QUOTA, "{:?}", world.admitted);
        }
        world.now += TwoPhaseCommit::HOLDS_FOR;
        // Clients without a reply retry.
        (world.arrives, world.responses, world.lag) = (true, true, Micros::ZERO);
        world.begun.clear();
        for (asked, _) in world.names.clone().into_values() {
            world.begin(asked);
            while !world.begun.is_empty() {
                world.step(0);
            }
        }
        world.now += TwoPhaseCommit::HOLDS_FOR;
        for caller in 0..6 {
            let admitted = world.admitted.get(&caller).copied().unwrap_or(0);
            let unknown = world.unknown.get(&caller).copied().unwrap_or(0);
            // Requests that were charged at their home, then denied by another server.
            let denied = world.names.values().filter(|(asked, message)| {
                *message == Some(false) && asked.callers.contains(&caller)
            });
            let denied = denied.map(|(asked, _)| asked.cost).sum::<u64>();
            let used = world.used(caller);
            let max = admitted + unknown + denied;
            prop_assert!((admitted..=max).contains(&used), "{} of {}", used, caller);
            prop_assert!(admitted <= QUOTA, "{:?}", world.admitted);
        }
    }
}

#[test]
fn an_exhausted_limit_leaves_no_record_on_other_servers() {
    let terms =
        HoldTerms { id: HoldId(77), ttl: Micros::from_secs(60), on_expiry: OnExpiry::Refund };
    let keyed = Idempotency::new(RequestId([1, 2]), Micros::from_secs(60));

    for exhausted in 0..SERVERS {
        let mut world = World::new();
        world.begin(TestCheck { callers: [exhausted].into(), cost: QUOTA, name: None });
        let before = [0, 1, 2].map(|caller| world.record(caller));

        for (hold, idempotency) in [(None, None), (Some(terms), None), (None, Some(keyed))] {
            let charges = [0, 1, 2].map(|caller| world.charge(caller, 1, hold));
            let command = StoreCommand { idempotency, ..StoreCommand::new(charges.into()) };
            let reply = world.run(&command);

            assert!(matches!(reply, StoreReply::Done { admitted: false, .. }), "{reply:?}");
            assert_eq!([0, 1, 2].map(|caller| world.record(caller)), before);
        }
    }
}

#[test]
fn an_exhausted_shadow_limit_denies_nothing_and_counts_its_denials_once() {
    let mut world = World::new();
    world.begin(TestCheck { callers: [1].into(), cost: QUOTA, name: None });
    let shadow = Operation { enforce: false, denied: 3, ..world.charge(1, 1, None) };

    world.run(&StoreCommand::new([world.charge(0, 1, None), shadow].into()));

    assert_eq!((world.used(0), world.used(1)), (1, QUOTA));
    assert_eq!(world.record(1).expect("a record").local_entries()[0].denied, 3);
}

#[test]
fn a_lost_race_is_refunded_and_takes_no_further_holds() {
    let mut world = World::new();
    let command = StoreCommand::new([0, 1, 2].map(|caller| world.charge(caller, 4, None)).into());
    let mut spread = TwoPhaseCommit::new(&command, server_of, HoldId(9)).expect("three places");
    let mut next = world.read(&mut spread);
    world.begin(TestCheck { callers: [1].into(), cost: 10, name: None });
    let (reply, undo) = loop {
        next = match next {
            TwoPhaseStep::Send(key, command) => spread.handle(world.ask(&key, &command)),
            TwoPhaseStep::Done(reply, undo) => break (reply, undo),
            other => panic!("there is no room: {other:?}"),
        };
    };
    let StoreReply::Done { admitted: false, operations, .. } = reply else { panic!("{reply:?}") };
    let reported: Vec<_> = operations.iter().map(|o| (o.passes, o.counts.used)).collect();
    assert_eq!(reported, [(true, 0), (false, 10), (true, 0)]);
    assert_eq!(world.record(2), None);
    assert_eq!(undo.len(), 1, "one place holds something");
    let (key, command) = &undo[0];
    world.ask(key, command);
    assert_eq!((world.used(0), world.used(1)), (0, 10));
    // A sibling may have sent the charge already, so the rollback must be a refund.
    let record = world.tables[0].get(key, world.now).expect("a record");
    assert_eq!(record.current, Counts { used: 4, refunded: 4 });
}

#[test]
fn a_reservation_over_several_places_is_one_at_each() {
    let mut world = World::new();
    let terms =
        HoldTerms { id: HoldId(77), ttl: Micros::from_secs(60), on_expiry: OnExpiry::Refund };
    let charges = [0, 1].map(|caller| world.charge(caller, 5, Some(terms)));
    let command = StoreCommand::new(charges.into());
    world.run(&command);
    world.now += Micros::from_secs(30);
    assert_eq!((world.used(0), world.used(1)), (5, 5), "confirmed");
    for caller in [0, 1] {
        let settle = world.operation(caller, OpKind::Settle { hold: terms, keep: 2 });
        world.ask(&key(caller), &StoreCommand::new([settle].into()));
    }
    assert_eq!((world.used(0), world.used(1)), (2, 2));
}

#[test]
fn what_charges_nothing_is_carried_out_everywhere_and_once() {
    let mut world = World::new();
    let terms =
        HoldTerms { id: HoldId(77), ttl: Micros::from_secs(60), on_expiry: OnExpiry::Refund };
    for caller in [0, 1] {
        let command = StoreCommand::new([world.charge(caller, 5, Some(terms))].into());
        world.ask(&key(caller), &command);
    }
    let idempotency = |nonce| Idempotency {
        id: RequestId([1, 2]),
        fingerprint: 0,
        nonce,
        ttl: Micros::from_secs(60),
        denials: false,
    };
    let mut run = |keep, lost: bool| {
        let operations =
            [1, 0].map(|caller| world.operation(caller, OpKind::Settle { hold: terms, keep }));
        let command = StoreCommand {
            idempotency: Some(idempotency(keep)),
            ..StoreCommand::new(operations.into())
        };
        if lost {
            let spread = TwoPhaseCommit::new(&command, server_of, HoldId(9));
            let TwoPhaseStep::Send(key, command) = spread.expect("two places").begin() else {
                panic!("nothing to ask")
            };
            world.ask(&key, &command);
            return (None, world.used(0), world.used(1));
        }
        let reply = world.run(&command);
        (Some(reply), world.used(0), world.used(1))
    };
    assert_eq!(run(2, true), (None, 2, 5), "after one place nobody asks on");
    let (reply, ..) = run(2, false);
    let Some(StoreReply::Repeated { first, .. }) = reply else { panic!("{reply:?}") };
    assert_eq!(first.nonce, 2);
    let (reply, zero, one) = run(0, false);
    assert!(matches!(reply, Some(StoreReply::Repeated { .. })), "{reply:?}");
    assert_eq!((zero, one), (2, 2));
}

/// The combined reply never carries another server's epoch.
#[test]
fn an_answer_has_the_epoch_of_the_first_operations_place_or_none() {
    let mut world = World::new();
    world.tables =
        (0..SERVERS).map(|server| RecordTable::new(100, StoreEpoch(10 + server))).collect();
    let run = |world: &mut World, order: [u64; 2], late: u64| {
        let operations = order.map(|caller| {
            let charge = world.charge(caller, 1, None);
            let not_after = if caller == late { StoreTime(0) } else { charge.not_after };
            Operation { not_after, ..charge }
        });
        let command = StoreCommand::new(operations.into());
        world.run(&command).epoch()
    };
    let unknown = 99;
    assert_eq!(run(&mut world, [0, 1], unknown), StoreEpoch(10));
    assert_eq!(run(&mut world, [1, 0], unknown), StoreEpoch(11));
    // The lower-numbered server is called first.
    assert_eq!(run(&mut world, [0, 1], 0), StoreEpoch(10));
    assert_eq!(run(&mut world, [1, 0], 0), StoreEpoch(0), "what 1 has is not known");
    assert_eq!(run(&mut world, [0, 1], 1), StoreEpoch(10));
    assert_eq!(run(&mut world, [1, 0], 1), StoreEpoch(11));
}

/// Of two settlements with different amounts, the one that reaches a server first applies on all of them.
#[test]
fn a_client_that_settles_first_anywhere_settles_everywhere() {
    let mut world = World::new();
    let terms =
        HoldTerms { id: HoldId(77), ttl: Micros::from_secs(60), on_expiry: OnExpiry::Refund };
    for caller in [0, 1] {
        let command = StoreCommand::new([world.charge(caller, 5, Some(terms))].into());
        world.ask(&key(caller), &command);
    }
    let settling = |world: &World, keep| {
        let operations =
            [0, 1].map(|caller| world.operation(caller, OpKind::Settle { hold: terms, keep }));
        let id = RequestId([1, 2]);
        let idempotency = Idempotency {
            id,
            fingerprint: 0,
            nonce: keep,
            ttl: Micros::from_secs(60),
            denials: false,
        };
        StoreCommand { idempotency: Some(idempotency), ..StoreCommand::new(operations.into()) }
    };
    let mut first =
        TwoPhaseCommit::new(&settling(&world, 2), server_of, HoldId(9)).expect("two places");
    let TwoPhaseStep::Send(server, command) = first.begin() else { panic!("nothing to ask") };
    world.ask(&server, &command);
    let second = settling(&world, 4);
    let reply = world.run(&second);
    assert!(
        matches!(reply, StoreReply::Repeated { ref first, .. } if first.nonce == 2),
        "{reply:?}"
    );
    assert_eq!((world.used(0), world.used(1)), (2, 2));
}

#[test]
fn a_place_that_refused_has_charged_nothing() {
    let mut world = World::new();
    // Callers 0 and 3 share a server. Caller 3 is exhausted, and caller 0 has used 6.
    world.begin(TestCheck { callers: [3].into(), cost: 12, name: None });
    world.begin(TestCheck { callers: [0].into(), cost: 6, name: None });
    let charges = [0, 3, 1].map(|c| world.charge(c, 4, None));
    let reply = world.run(&StoreCommand::new(charges.into()));
    let StoreReply::Done { admitted: false, operations, .. } = reply else { panic!("{reply:?}") };
    assert_eq!((operations[0].total(), world.used(0), world.used(1)), (6, 6, 0));
}

/// Builds an idempotent check of callers 1 and 2, which are on different servers. The home is called second.
fn named(world: &World, nonce: u64, hold: Option<HoldTerms>) -> StoreCommand {
    let charges = [2, 1].map(|caller| world.charge(caller, 5, hold));
    let id = RequestId([1, 2]);
    let kept = Micros::from_secs(3_600);
    let idempotency = Idempotency { id, fingerprint: 0, nonce, ttl: kept, denials: false };
    StoreCommand { idempotency: Some(idempotency), ..StoreCommand::new(charges.into()) }
}

/// Runs a check with an idempotency key until its home has decided, and no further.
fn decide_only(world: &mut World, command: &StoreCommand) {
    let mut spread = TwoPhaseCommit::new(command, server_of, HoldId(9)).expect("two places");
    let mut next = world.read(&mut spread);
    while let TwoPhaseStep::Send(key, command) = next {
        next = spread.handle(world.ask(&key, &command));
    }
    assert!(matches!(next, TwoPhaseStep::SendAll(_)), "{next:?}");
}

/// A server applies its call but the reply is lost, so the command is resent.
#[test]
fn what_is_sent_again_is_not_in_its_own_way() {
    let mut world = World::new();
    let charges = [2, 1].map(|caller| world.charge(caller, 7, None));
    let idempotency = Idempotency {
        id: RequestId([1, 2]),
        fingerprint: 0,
        nonce: 5,
        ttl: Micros::from_secs(60),
        denials: false,
    };
    let command =
        StoreCommand { idempotency: Some(idempotency), ..StoreCommand::new(charges.into()) };
    let mut lost = TwoPhaseCommit::new(&command, server_of, HoldId(9)).expect("two places");
    let TwoPhaseStep::Send(key, first) = world.read(&mut lost) else { panic!("nothing to ask") };
    world.ask(&key, &first);
    assert_eq!(lost.fail(true), (false, Vec::new()));
    assert!(matches!(world.run(&command), StoreReply::Done { admitted: true, .. }));
    world.now += TwoPhaseCommit::HOLDS_FOR;
    assert_eq!((world.used(1), world.used(2)), (7, 7));
}

/// A client retries while the first attempt is in flight, and only one of the two would fit.
#[test]
fn a_repeat_is_not_refused_for_its_own_charge() {
    let mut world = World::new();
    for _ in 0..2 {
        world.begin(TestCheck { callers: [1, 2].into(), cost: 7, name: Some(0) });
    }
    // Both call the home. The first is admitted, and then the retry gets its reply.
    for which in [0, 0, 0, 1, 0] {
        world.step(which);
    }
    assert!(world.begun.is_empty());
    assert_eq!(world.names[&0].1, Some(true));
    for (key, command) in core::mem::take(&mut world.ends) {
        world.ask(&key, &command);
    }
    assert_eq!((world.used(1), world.used(2)), (7, 7));
}

/// The home has decided, but the other server has not confirmed. A retry confirms the existing hold instead of taking
/// another.
#[test]
fn a_place_that_was_decided_on_is_confirmed_and_not_taken_twice() {
    let mut world = World::new();
    let named = |world: &World, nonce: u64| {
        let charges = [2, 1].into_iter().map(|caller| {
            let duration = Micros::from_secs(60);
            let hold = HoldTerms {
                id: Idempotency::hold_id(nonce),
                ttl: duration,
                on_expiry: OnExpiry::Refund,
            };
            let charge = world.charge(caller, 1, Some(hold));
            Operation { max_used: 1, limit_kind: LimitKind::Concurrency, ..charge }
        });
        let id = RequestId([1, 2]);
        let kept = Micros::from_secs(3_600);
        let idempotency = Idempotency { id, fingerprint: 0, nonce, ttl: kept, denials: false };
        StoreCommand { idempotency: Some(idempotency), ..StoreCommand::new(charges.collect()) }
    };
    let command = named(&world, 1);
    decide_only(&mut world, &command);
    for nonce in [2, 3] {
        let command = named(&world, nonce);
        assert_eq!(repeats(&world.run(&command)), (true, 1));
    }
}

/// Once the home drops an idempotency key, every server treats it as new.
#[test]
fn a_name_that_its_home_has_forgotten_is_decided_anew() {
    let mut world = World::new();
    let command = named(&world, 1, None);
    decide_only(&mut world, &command);
    // The other server confirms half an hour later, so its copy of the key outlives the home's.
    world.now += Micros::from_secs(1_800);
    let command = named(&world, 2, None);
    assert_eq!(repeats(&world.run(&command)), (true, 1));
    world.now += Micros::from_secs(1_900);
    let command = named(&world, 3, None);
    assert!(matches!(world.run(&command), StoreReply::Done { admitted: true, .. }));
    assert_eq!((world.used(1), world.used(2)), (10, 10));
}

#[test]
fn a_decision_that_was_not_sent_is_undone() {
    for done in [true, false] {
        let mut world = World::new();
        let command = named(&world, 1, None);
        let mut spread = TwoPhaseCommit::new(&command, server_of, HoldId(9)).expect("two places");
        let TwoPhaseStep::Send(key, first) = world.read(&mut spread) else {
            panic!("nothing to ask")
        };
        let TwoPhaseStep::Send(key, second) = spread.handle(world.ask(&key, &first)) else {
            panic!("{key:?}")
        };
        let next = spread.handle(world.ask(&key, &second));
        assert!(matches!(next, TwoPhaseStep::Send(..)), "{next:?}");
        let (may_be, undo) = spread.fail(done);
        assert_eq!((may_be, undo.len()), if done { (true, 0) } else { (false, 2) });
        for (key, command) in &undo {
            world.ask(key, command);
        }
        let held = if done { 5 } else { 0 };
        assert_eq!((world.used(1), world.used(2)), (held, held));
    }
}

fn repeats(reply: &StoreReply) -> (bool, u64) {
    let StoreReply::Repeated { first, .. } = reply else { panic!("{reply:?}") };
    (first.response.admitted, first.nonce)
}

#[test]
fn a_name_is_charged_once_at_each_place_and_a_refusal_is_remembered() {
    let mut world = World::new();
    let command = named(&world, 1, None);
    assert!(matches!(world.run(&command), StoreReply::Done { admitted: true, .. }));
    for nonce in [2, 3] {
        let command = named(&world, nonce, None);
        let reply = world.run(&command);
        assert_eq!(repeats(&reply), (true, 1));
        assert_eq!((world.used(1), world.used(2)), (5, 5));
    }
    world.begin(TestCheck { callers: [4].into(), cost: 10, name: None });
    let other = |world: &World, of: u64, nonce| {
        let charges = [2, 4].map(|caller| world.charge(caller, 5, None));
        let id = RequestId([3, 4]);
        let kept = Micros::from_secs(60);
        let idempotency = Idempotency { id, fingerprint: of, nonce, ttl: kept, denials: true };
        StoreCommand { idempotency: Some(idempotency), ..StoreCommand::new(charges.into()) }
    };
    let command = other(&world, 0, 4);
    assert!(matches!(world.run(&command), StoreReply::Done { admitted: false, .. }));
    world.now += Micros::from_secs(30);
    let command = other(&world, 0, 5);
    assert_eq!(repeats(&world.run(&command)), (false, 4));
    let command = other(&world, 1, 6);
    let reply = world.run(&command);
    assert!(matches!(reply, StoreReply::IdempotencyMismatch { .. }), "{reply:?}");
    assert_eq!((world.used(2), world.used(4)), (5, 10));
}

#[test]
fn a_client_that_repeats_has_what_was_decided_confirmed() {
    let mut world = World::new();
    let terms =
        |id| HoldTerms { id: HoldId(id), ttl: Micros::from_secs(60), on_expiry: OnExpiry::Refund };
    let command = named(&world, 1, Some(terms(1)));
    decide_only(&mut world, &command);
    let command = named(&world, 2, Some(terms(2)));
    let reply = world.run(&command);
    assert_eq!(repeats(&reply), (true, 1));
    // Both servers hold the original reservation.
    world.now += Micros::from_secs(30);
    assert_eq!((world.used(1), world.used(2)), (5, 5));
    let settle = |caller| world.operation(caller, OpKind::Settle { hold: terms(1), keep: 2 });
    let reply = world.run(&StoreCommand::new([1, 2].map(settle).into()));
    assert!(matches!(reply, StoreReply::Done { admitted: true, .. }), "{reply:?}");
    assert_eq!((world.used(1), world.used(2)), (2, 2));
}

#[test]
fn what_ended_before_it_was_confirmed_is_charged_if_there_is_room() {
    for headroom in [true, false] {
        let mut world = World::new();
        let command = named(&world, 1, None);
        decide_only(&mut world, &command);
        world.now += TwoPhaseCommit::HOLDS_FOR;
        assert_eq!((world.used(1), world.used(2)), (0, 5));
        let cost = if headroom { 7 } else { 8 };
        world.begin(TestCheck { callers: [1].into(), cost, name: None });
        for nonce in [2, 3] {
            let command = named(&world, nonce, None);
            assert_eq!(repeats(&world.run(&command)), (headroom, 1));
        }
        // The decision stands even after capacity is freed.
        let back = world.operation(1, OpKind::Refund { amount: cost });
        world.ask(&key(1), &StoreCommand::new([back].into()));
        let command = named(&world, 4, None);
        assert_eq!(repeats(&world.run(&command)), (headroom, 1));
        assert_eq!(world.used(1), if headroom { 5 } else { 0 });
    }
}

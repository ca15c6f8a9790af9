//! A multi-server store, where each shard lives on one server and has its own epoch.

use alloc::collections::BTreeSet;

use super::*;
use crate::store::STORE_SHARDS;

const SERVERS: usize = 4;

/// A node and the servers that make up its store.
struct ClusterStore {
    engine: Engine<OneThread>,
    policies: PolicySet,
    now: MonoTime,
    /// Each server's records and clock offset.
    servers: Vec<(RecordTable, Micros)>,
}

impl ClusterStore {
    fn new(store_shards: usize) -> Self {
        let incarnation = incarnation(EU, 0, 1);
        let settings = EngineSettings {
            shards: 4,
            store_shards,
            max_call_time: Some(Micros::from_millis(30)),
            ..EngineSettings::new(incarnation)
        };
        let server = |at| (RecordTable::new(4_000, StoreEpoch(at + 1)), Micros::ZERO);
        let servers = (0..SERVERS as u64).map(server).collect();
        let engine = engine(settings, MonoTime(0));
        Self { engine, policies: parse(POLICIES), now: MonoTime(0), servers }
    }

    fn key(&self, name: &str, limit: usize) -> Key {
        let policy = &self.policies.policies[0];
        let attributes = &[("api_key", name)];
        Key { caller: policy.caller(&SECRET, attributes), limit: policy.limits[limit].id }
    }

    /// The single shard that a command addresses.
    fn store_shard_of(&self, command: &StoreCommand) -> StoreShard {
        let store_shards =
            command.operations.iter().map(|o| self.engine.node.store_shard_of(o.key.caller));
        let store_shards: BTreeSet<_> = store_shards.collect();
        assert_eq!(store_shards.len(), 1, "a command is of one bucket");
        *store_shards.first().expect("one")
    }

    fn apply(&mut self, command: &StoreCommand) -> StoreReply {
        let at = self.store_shard_of(command).index() % SERVERS;
        let (table, ahead) = &mut self.servers[at];
        table.apply(command, wall(self.now) + *ahead).expect("room")
    }

    /// Requests units. Returns the decision, and how often the store was called.
    fn ask(&mut self, name: &str, cost: u64) -> (Decision, u32) {
        let attributes = &[("api_key", name)];
        let subject = [CheckSubject { attributes, cost }];
        let plan = CheckLimits::find(&self.policies, &SECRET, &subject, &CheckOptions::default())
            .map(|limits| {
                self.engine.plan(
                    limits,
                    &SECRET,
                    self.now,
                    &subject,
                    Purpose::Charge,
                    &CheckOptions::default(),
                )
            });
        let CheckPlan::Send(mut command, mut pending) = plan.expect("planned") else {
            panic!("no room")
        };
        for asked in 1.. {
            let outcome = Ok(self.apply(&command));
            match self.engine.complete(self.now, pending, outcome, &[]) {
                Completion::Decided(decision) => return (decision, asked),
                Completion::Retry(again, same) => (command, pending) = (again, same),
                Completion::IdempotencyMismatch => panic!("it has no name"),
            }
        }
        unreachable!("it is decided")
    }

    /// Wipes a server and probes its shards.
    fn wipe(&mut self, at: usize) {
        let newer = self.servers.iter().map(|(table, _)| table.epoch().0).max().expect("some") + 1;
        self.servers[at].0 = RecordTable::new(4_000, StoreEpoch(newer));
        self.look(at);
    }

    fn look(&self, at: usize) {
        for store_shard in self.store_shards_of(at) {
            self.engine.handle_epoch(store_shard, self.servers[at].0.epoch());
        }
    }

    fn store_shards_of(&self, at: usize) -> impl Iterator<Item = StoreShard> {
        let all = 0..self.engine.node.settings.store_shards;
        all.filter(move |store_shard| store_shard % SERVERS == at)
            .map(|store_shard| StoreShard(store_shard as u16))
    }

    /// Runs the restore for `steps` steps. `fate` decides each command's outcome by server.
    fn restore(&mut self, steps: u64, mut fate: impl FnMut(usize) -> Fate) {
        for _ in 0..steps {
            while let Some(StoreCall { request, pending }) =
                self.engine.poll_store(&self.policies, self.now)
            {
                let StoreRequest::Command(command) = request else { panic!("{request:?}") };
                let result = fate(self.store_shard_of(&command).index() % SERVERS)
                    .of(|| self.apply(&command));
                self.engine.handle_store(
                    &self.policies,
                    self.now,
                    pending,
                    result.map(StoreResponse::Command),
                );
            }
            self.now += Micros::from_millis(5);
        }
    }

    fn stored(&self, name: &str) -> u64 {
        let key = self.key(name, 0);
        let (table, ahead) =
            &self.servers[self.engine.node.store_shard_of(key.caller).index() % SERVERS];
        table.get(&key, wall(self.now) + *ahead).map_or(0, |record| record.total(HOUR))
    }

    fn is_at(&self, name: &str, at: usize) -> bool {
        self.engine.node.store_shard_of(self.key(name, 0).caller).index() % SERVERS == at
    }
}

#[test]
fn heals_only_shards_with_a_new_epoch() {
    for store_shards in [4, 64, STORE_SHARDS] {
        let mut cluster = ClusterStore::new(store_shards);
        let names = names(200);
        (0..SERVERS).for_each(|at| cluster.look(at));
        for name in &names {
            assert!(cluster.ask(name, 3).0.allowed);
        }
        assert_eq!(cluster.engine.restore.status().epochs, 0, "the first epochs begin no walk");
        cluster.wipe(1);
        let lost = names.iter().filter(|name| cluster.is_at(name, 1)).count();
        assert!((20..90).contains(&lost), "{lost}");
        let status = cluster.engine.restore.status();
        assert_eq!((status.epochs as usize, status.scans), (store_shards / 4, store_shards / 4));
        let mut commands = [0; SERVERS];
        cluster.restore(600, |at| {
            commands[at] += 1;
            Fate::Done
        });
        let status = cluster.engine.restore.status();
        assert!(!status.running, "{store_shards}: {status:?}");
        assert_eq!(status.restored as usize, 2 * lost, "two limits");
        assert!(commands[1] > 0 && commands.iter().sum::<u32>() == commands[1], "{commands:?}");
        assert!(names.iter().all(|name| cluster.stored(name) == 3));
    }
}

#[test]
fn failing_shards_do_not_block_healing_of_others() {
    let mut cluster = ClusterStore::new(64);
    let names = names(300);
    (0..SERVERS).for_each(|at| cluster.look(at));
    for name in &names {
        assert!(cluster.ask(name, 3).0.allowed);
    }
    cluster.wipe(0);
    cluster.wipe(1);
    cluster
        .restore(500, |at| if at == 0 { Fate::Failed(StoreFailure::Rejected) } else { Fate::Done });
    let status = cluster.engine.restore.status();
    let left = cluster.store_shards_of(0).filter(|store_shard| {
        names.iter().any(|name| {
            cluster.engine.node.store_shard_of(cluster.key(name, 0).caller) == *store_shard
        })
    });
    assert_eq!((status.scans, status.left_out), (left.count(), 0), "{status:?}");
    for name in &names {
        assert_eq!(cluster.stored(name), if cluster.is_at(name, 0) { 0 } else { 3 });
    }
    cluster.restore(600, |_| Fate::Done);
    assert!(!cluster.engine.restore.status().running);
    assert!(names.iter().all(|name| cluster.stored(name) == 3));
}

/// A server whose clock is ahead by more than the timeout considers the command late. It returns its clock reading, and
/// the command is retried once.
#[test]
fn server_clock_skew_costs_at_most_one_retry() {
    for ahead in [0, 20, 45, 200, 400] {
        let mut cluster = ClusterStore::new(64);
        cluster.servers[2].1 = Micros::from_millis(ahead);
        let mut max = 0;
        let mut again = 0;
        for round in 0..400_u64 {
            cluster.now += Micros::from_millis(7);
            let (decision, asked) = cluster.ask(&format!("key-{}", round % 40), 1);
            assert!(decision.allowed && !decision.degraded, "{ahead} ms: {decision:?}");
            max = max.max(asked);
            again += u64::from(asked > 1);
        }
        assert!(max <= 2, "{ahead} ms: {max}");
        assert_eq!(again > 0, ahead > 30, "{ahead} ms: {again} asked again");
        for name in names(40) {
            assert_eq!(cluster.stored(&name), 10, "{ahead} ms");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    /// INV-11 for shards: every server ends up with the node's counts, despite any failures and data loss.
    #[test]
    fn healing_restores_every_wiped_server(
        steps in prop::collection::vec((0_usize..60, 1_u64..3, 0_u8..12), 1..60),
        store_shards in 0_u32..=10,
        mut rng in any::<u32>(),
    ) {
        let mut cluster = ClusterStore::new(1 << store_shards);
        let names = names(60);
        let mut admitted = [0; 60];
        (0..SERVERS).for_each(|at| cluster.look(at));
        for (key, cost, what) in steps {
            match what {
                0 => cluster.wipe(key % SERVERS),
                1..4 => cluster.restore(5, |_| FATES[draw(&mut rng)]),
                _ => admitted[key] += cost * u64::from(cluster.ask(&names[key], cost).0.allowed),
            }
        }
        for at in 0..SERVERS {
            cluster.wipe(at);
        }
        cluster.restore(1_500, |_| Fate::Done);
        prop_assert!(!cluster.engine.restore.status().running);
        prop_assert_eq!(names.iter().map(|name| cluster.stored(name)).collect::<Vec<_>>(), admitted);
    }
}

/// A `strict` limit, and a store on several servers of which one starts a new epoch.
#[test]
fn only_the_shard_with_a_new_epoch_recovers() {
    let mut cluster = ClusterStore::new(STORE_SHARDS);
    let settings = EngineSettings { regions: sharing(1), ..cluster.engine.node.settings.clone() };
    cluster.engine = engine(settings, MonoTime(0));
    cluster.policies = parse(&global(1_000, "strict", "window = '10m'"));
    // Returns the shards that were called, and the most that were recovering at a time.
    let run = |cluster: &mut ClusterStore, tables: &mut Vec<RecordTable>| {
        cluster.now += Micros::from_millis(300);
        let mut called = BTreeSet::new();
        let mut closed = 0;
        while let Some(call) = cluster.engine.poll_store(&cluster.policies, cluster.now) {
            let StoreRequest::Shard(store_shard, request) = call.request else {
                panic!("there are no records")
            };
            let response = Ok(StoreResponse::Shard(
                tables[store_shard.index()].call_shard(&request, wall(cluster.now)),
            ));
            cluster.engine.handle_store(&cluster.policies, cluster.now, call.pending, response);
            called.insert(store_shard);
            closed = closed.max(cluster.engine.recovery.status().recovering);
        }
        (called, closed)
    };
    let mut tables = vec![RecordTable::new(10, StoreEpoch(1)); STORE_SHARDS];
    cluster.engine.handle_store_clock(MonoTime(0), MonoTime(0), wall(MonoTime(0)));
    for _ in 0..20 {
        run(&mut cluster, &mut tables);
    }
    assert!(cluster.engine.recovery.status().is_serving());
    tables[7].begin_epoch(StoreEpoch(2), wall(cluster.now));
    cluster.engine.handle_epoch(StoreShard(7), StoreEpoch(2));
    assert_eq!(run(&mut cluster, &mut tables), ([StoreShard(7)].into(), 1));
    for _ in 0..3 {
        run(&mut cluster, &mut tables);
    }
    assert!(cluster.engine.recovery.status().is_serving());
}

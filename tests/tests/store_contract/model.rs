//! Differential test of the Redis script against the core's implementation, using random commands.

use tidegate_core::{
    algorithm::{Level, MeterState, Rule},
    store::{Idempotency, Record, RecordTable, Records as _, RequestId, Shortfall},
    time::ClusterTime,
};

use super::*;

/// A Redis, and a table that gets the same commands at the same times.
pub(super) struct StorePair<'a> {
    redis: &'a StoreFixture,
    table: RecordTable,
    /// All epochs so far, oldest first.
    epochs: Vec<StoreEpoch>,
    seed: u64,
}

impl<'a> StorePair<'a> {
    /// Creates the pair and its RNG. Set `RANDOM_SEED` to reproduce a run.
    pub(super) async fn new(redis: &'a StoreFixture) -> (Self, Xoshiro256PlusPlus) {
        let ShardReply { epoch, state, .. } = redis.change(ShardChange::Read).await;
        let mut table = RecordTable::new(10_000, epoch);
        table.set_shard_state(state);
        let seed = from_environment("RANDOM_SEED", rand::random());
        let stores = Self { redis, table, epochs: vec![epoch], seed };
        (stores, Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    pub(super) fn epoch(&self) -> StoreEpoch {
        self.epochs[self.epochs.len() - 1]
    }

    /// Applies a command to both stores, asserts that the replies match and returns the reply.
    pub(super) async fn apply(&mut self, command: &StoreCommand) -> StoreReply {
        let found = self.redis.store.apply(command).await;
        let found =
            found.unwrap_or_else(|error| panic!("seed {}: {error}: {command:?}", self.seed));
        let mut expected = self.table.apply(command, found.now()).expect("room");
        if let StoreReply::Repeated { first, .. } = &mut expected {
            // Redis doesn't echo the fingerprint.
            first.fingerprint = 0;
        }
        assert_eq!(found, expected, "seed {}: {command:?}", self.seed);
        found
    }

    pub(super) async fn change(&mut self, change: ShardChange) {
        let found = self.redis.change_in(self.epoch(), change.clone()).await;
        let expected = self.table.call_shard(&ShardCall { epoch: self.epoch(), change }, found.now);
        assert_eq!(found, expected, "seed {}", self.seed);
    }

    /// Starts an epoch as a failover does: the marker loses its call counts, and with them the time of the last write.
    ///
    /// An epoch without writes has nothing to lose, so it must continue instead.
    pub(super) async fn begin_epoch(&mut self, server: &RedisServer) {
        let script = "local writers = 0 \
                      for _, field in ipairs(redis.call('HKEYS', KEYS[1])) do \
                      if #field == 8 then writers = writers + redis.call('HDEL', KEYS[1], field) end end \
                      return writers";
        let writers: u64 =
            server.command(&["EVAL", script, "1", &self.redis.marker()]).await.expect("changed");
        let ShardReply { epoch, state, .. } = self.redis.change(ShardChange::Read).await;
        if writers == 0 {
            assert_eq!(epoch, self.epoch(), "seed {}", self.seed);
            return;
        }
        assert!(epoch > self.epoch(), "seed {}", self.seed);

        let started = state.recovery.expect("a recovery").started;
        let mut expected = self.table.shard_state().clone();
        expected.begin_epoch(started, None);
        assert_eq!(state, expected, "seed {}", self.seed);

        self.epochs.push(epoch);
        self.table.begin_epoch(epoch, started);
        self.table.set_shard_state(expected);
    }

    /// Compares the records that an anti-entropy scan reads.
    pub(super) async fn compare_pages(&self) {
        let (found, _) = self.redis.scan_all().await;
        let expected = self.table.read_page(PageRequest::default(), StoreTime(0));
        assert_eq!(
            (found.len(), expected.next),
            (expected.records.len(), None),
            "seed {}",
            self.seed
        );
        for (key, record) in expected.records {
            // Records from Redis carry no expiry, and their long hold lists and logs are truncated.
            let comparable = |record: &Record| {
                let first_hold =
                    record.holds.as_ref().map(|holds| (holds.all()[0], holds.recovered_refunds));
                let mut meter = record.meter.clone();
                let mut last_use = None;
                if let Some(MeterState::Log(log)) = record.meter.as_ref().map(|meter| &meter.held) {
                    (meter, last_use) = (None, log.entries().last().copied());
                }
                let rest = Record { expires: StoreTime(0), holds: None, meter, ..record.clone() };
                (rest, first_hold, last_use)
            };
            assert_eq!(
                comparable(&found[&key]),
                comparable(&record),
                "seed {}: {key:?}",
                self.seed
            );
        }
    }

    /// Turns an operation into a random merge in the same or a nearby window.
    pub(super) fn merging(
        &self,
        random: &mut Xoshiro256PlusPlus,
        operation: Operation,
    ) -> Operation {
        let window_id = WindowId(
            operation.window_id.0 + [2, 2, 2, 2, 1, 1, 3, 0][random.random_range(0..8)] - 2,
        );
        let is_flood = random.random_bool(0.01);
        let count = if is_flood { 64 } else { random.random_range(0..4) };
        let entries = (0..count).map(|_| {
            let region = random.random_range(0..if is_flood { 99 } else { 3 });
            let recent = self.epochs.len().saturating_sub(random.random_range(1..3));
            let epoch = EpochTag::of(self.epochs[recent]);
            let used = random.random_range(0..if is_flood { 3 } else { 9 });
            let recipient = random.random_range(0..3);
            if recipient != region && random.random_bool(0.3) {
                let [from, to] = [region, recipient].map(RegionNumber);
                return Entry::transfer(from, epoch, to, window_id, used);
            }
            let counts = Counts {
                used,
                refunded: random.random_range(0..=used) * random.random_range(0..2),
            };
            let mut seldom = || random.random_range(0..20_u64).saturating_sub(16);
            Entry {
                denied: seldom(),
                at: ClusterTime(if seldom() > 0 { window_id.0 * 10 + 3 * seldom() } else { 0 }),
                ..Entry::new(
                    RegionNumber(region),
                    epoch,
                    WindowId(window_id.0 + seldom() / 3),
                    counts,
                )
            }
        });
        let entries = entries.collect();
        let level = match &operation.limit_kind {
            LimitKind::Meter(Rule::Bucket(_, bucket)) if random.random_bool(0.9) => {
                let full = bucket.capacity * bucket.unit;
                let debt = random.random_range(0..30_u64).saturating_sub(26);
                let units = if debt > 0 { full } else { random.random_range(0..=full) };
                Some(Level { units, unit: bucket.unit, debt })
            }
            _ => None,
        };
        Operation { window_id, ..operation }.merging(Merge {
            entries,
            level,
            is_recent: random.random_bool(0.7),
        })
    }
}

fn from_environment(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|number| number.parse().ok()).unwrap_or(default)
}

/// Returns the number of random commands to run. `RANDOM_OPERATIONS` overrides the default.
pub(super) fn random_rounds(default: u64) -> u64 {
    from_environment("RANDOM_OPERATIONS", default)
}

/// Random commands over few keys and windows, so that they collide.
fn random_command(s: &StoreFixture, random: &mut Xoshiro256PlusPlus, base: u64) -> Vec<Operation> {
    let operations = random.random_range(1..=4);
    (0..operations)
        .map(|_| {
            let window_id = base + random.random_range(0..4);
            let caller = random.random_range(0..9);
            let charge = s.charge(caller, window_id, 1, 20);
            let hold = HoldTerms {
                id: HoldId(random.random_range(1..20)),
                ttl: if random.random_bool(0.1) { Micros(1) } else { Micros::from_secs(3_600) },
                on_expiry: [OnExpiry::Refund, OnExpiry::Rollback, OnExpiry::Charge]
                    [random.random_range(0..3)],
            };
            Operation {
                op_kind: match random.random_range(0..20) {
                    0 => OpKind::Peek,
                    1..5 => OpKind::Transfer {
                        to: RegionNumber(random.random_range(0..4)),
                        total: random.random_range(0..12),
                    },
                    5 => OpKind::Refund {
                        amount: random.random_range(1..8),
                        shortfall: [Shortfall::UnlessLostSince(StoreEpoch(0)), Shortfall::Allowed]
                            [random.random_range(0..2)],
                        restore_time: [Micros::ZERO, Micros(1 << 52)][random.random_range(0..2)],
                    },
                    6 => OpKind::Settle { hold, unused: random.random_range(0..8) },
                    7 => OpKind::Confirm { hold },
                    8 => OpKind::Extend { hold, unused: random.random_range(0..8) },
                    9 | 10 => OpKind::Report { cost: random.random_range(0..20) },
                    11 => OpKind::Refresh,
                    12 => OpKind::Reset,
                    _ => OpKind::Charge {
                        cost: random.random_range(0..8),
                        hold: random.random_bool(0.3).then_some(hold),
                    },
                },
                limit_kind: if caller < 4 || random.random_bool(0.5) {
                    LimitKind::Strict(escrow::random_request(random, window_id))
                } else {
                    LimitKind::Count
                },
                max_used: random.random_range(0..40)
                    * if random.random_bool(0.1) { 1_000 } else { 1 },
                quota: random.random_range(0..3),
                denied: random.random_range(0..9_u64).saturating_sub(6),
                demand_cap_duration: Micros([0, 0, 2_000, 1_000_000][random.random_range(0..4)]),
                accepts_lapsed: random.random_bool(0.5),
                max_held: random.random_range(0..100),
                enforce: random.random_bool(0.8),
                not_before: if random.random_bool(0.02) {
                    charge.not_after
                } else {
                    charge.not_before
                },
                ..charge
            }
        })
        .collect()
}

#[tokio::test]
async fn redis_matches_memory_store() {
    let s = StoreFixture::redis().await;
    matches_memory_store(&s, s.redis.as_ref().expect("a server"), 5_000).await;
}

#[tokio::test]
async fn redis_cluster_matches_memory_store() {
    let s = StoreFixture::cluster().await.in_shard(10);
    matches_memory_store(&s, s.servers().server(s.index().await.1), 5_000).await;
}

/// Compares the replies to `rounds` random commands. `server` is the one that holds the records.
pub(super) async fn matches_memory_store(redis: &StoreFixture, server: &RedisServer, rounds: u64) {
    let (mut stores, mut random) = StorePair::new(redis).await;
    for round in 0..random_rounds(rounds) {
        let base = 100 + round / 40;
        match round % 1_000 {
            100 => stores.change(ShardChange::FinishRecovery).await,
            999 => stores.begin_epoch(server).await,
            _ if random.random_bool(0.02) => {
                let changes = (round / 400).min(4) as u32;
                stores.change(escrow::store_weights(changes, base + 3)).await;
            }
            _ if random.random_bool(0.02) => stores.compare_pages().await,
            _ => {}
        }
        let mut operations = random_command(redis, &mut random, base);
        if random.random_bool(0.35) {
            as_fast_path_charges(&mut operations, &mut random);
        }
        if random.random_bool(0.2) {
            operations = operations.into_iter().map(|o| stores.merging(&mut random, o)).collect();
        }
        let idempotency = random.random_bool(0.05).then(|| Idempotency {
            id: RequestId([1, random.random_range(0..9)]),
            fingerprint: 1,
            nonce: round,
            ttl: Micros::from_secs(3_600),
            denials: true,
        });
        stores.apply(&StoreCommand { idempotency, ..StoreCommand::new(operations) }).await;
    }
}

/// Turns all operations into fixed-window charges, which take the script's fast path. Most target records that only
/// ever hold counts.
fn as_fast_path_charges(operations: &mut [Operation], random: &mut Xoshiro256PlusPlus) {
    for operation in operations {
        operation.op_kind = OpKind::Charge { cost: random.random_range(0..8), hold: None };
        if random.random_bool(0.8) {
            operation.key.limit = LimitId::new(operation.key.limit.group(), 1);
        }
    }
}

//! A Redis Cluster as a store: placement of records, moved slots, and lost servers.

use std::{
    net::Ipv4Addr,
    sync::atomic::{AtomicBool, AtomicU16, Ordering},
};

use tidegate_core::store::{Idempotency, RequestId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// How soon a change must be noticed.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

impl StoreFixture {
    pub(super) fn servers(&self) -> &redis_cluster::RedisCluster {
        self.cluster.as_ref().expect("a cluster")
    }

    async fn try_outcome(&self, operations: Vec<Operation>) -> Result<CommandOutcome, StoreError> {
        self.store.apply(&StoreCommand::new(operations)).await.map(CommandOutcome::of)
    }

    /// Returns the shard's slot and the index of the server that owns it.
    pub(super) async fn index(&self) -> (u16, usize) {
        let slot = self.servers().slot_of_shard(self.shard).await;
        (slot, self.servers().owner(slot).await)
    }

    /// The key of the hash that has a caller's record.
    fn hash_of(&self, caller: u64) -> String {
        let number = u64::from(self.key(caller).limit.group()) << 12 | u64::from(self.shard);
        self.marker().replace("epoch", &format!("{number:011x}"))
    }
}

fn is_unserved(outcome: &Result<CommandOutcome, StoreError>) -> bool {
    outcome.as_ref().is_err_and(|error| {
        assert!(error.kind.was_not_applied());
        error.kind == StoreFailure::Unserved
    })
}

/// Sets up callers in three shards, each on a different server.
async fn spread() -> (StoreFixture, impl Fn(&StoreFixture, u64) -> Vec<Operation>) {
    let s = StoreFixture::cluster().await;
    let charges = |s: &StoreFixture, cost: u64| {
        let charge = |shard: u64| {
            let key = Key { caller: Caller([7 | shard << 32, 9]), limit: LimitId(1) };
            Operation { key, ..s.charge(1, 5, cost, 40) }
        };
        ON_THREE_SERVERS.map(u64::from).map(charge).into()
    };
    (s, charges)
}

/// Returns the net usage of each operation's record.
async fn used_of(s: &StoreFixture, operations: &[Operation]) -> Vec<u64> {
    let peek = |o: &Operation| Operation { op_kind: OpKind::Peek, ..o.clone() };
    match s.outcome(operations.iter().map(peek).collect()).await {
        CommandOutcome::Done { operations, .. } => {
            operations.iter().map(|(_, counts)| counts.net()).collect()
        }
        CommandOutcome::WrongWindow(_) => panic!("relabel"),
    }
}

#[tokio::test]
async fn multi_server_command_is_atomic() {
    let (s, charges) = spread().await;
    assert!(admitted(&s.outcome(charges(&s, 30)).await));
    assert_eq!(used_of(&s, &charges(&s, 1)).await, [30, 30, 30]);
    // One limit lacks capacity, so the others are neither charged nor reported as charged.
    let last = charges(&s, 5).remove(2);
    assert!(admitted(&s.outcome(vec![last]).await));
    let CommandOutcome::Done { admitted: false, operations, .. } = s.outcome(charges(&s, 8)).await
    else {
        panic!("35 and 8 of 40")
    };
    let results: Vec<_> =
        operations.iter().map(|(passes, counts)| (*passes, counts.net())).collect();
    assert_eq!(results, [(true, 30), (true, 30), (false, 35)]);
    assert_eq!(used_of(&s, &charges(&s, 1)).await, [30, 30, 35]);
    // A reservation is settled on each server.
    let hold = HoldTerms { id: HoldId(7), ttl: Micros::from_secs(60), on_expiry: OnExpiry::Refund };
    let with = |op_kind| {
        charges(&s, 1).into_iter().map(|o| Operation { op_kind, ..o }).collect::<Vec<_>>()
    };
    let reserve = OpKind::Charge { cost: 5, hold: Some(hold) };
    assert!(admitted(&s.outcome(with(reserve)).await));
    let idempotency = |nonce| {
        let id = RequestId([7, 7]);
        let kept = Micros::from_secs(60);
        Some(Idempotency { id, fingerprint: 0, nonce, ttl: kept, denials: false })
    };
    let settle = |keep| StoreCommand {
        idempotency: idempotency(keep),
        ..StoreCommand::new(with(OpKind::Settle { hold, unused: 5 - keep }))
    };
    let settled = s.store.apply(&settle(2)).await.expect("answered");
    assert!(matches!(settled, StoreReply::Done { admitted: true, .. }), "{settled:?}");
    assert_eq!(used_of(&s, &charges(&s, 1)).await, [32, 32, 37]);
    let again = s.store.apply(&settle(0)).await.expect("answered");
    assert!(
        matches!(again, StoreReply::Repeated { ref first, .. } if first.nonce == 2),
        "{again:?}"
    );
    assert_eq!(used_of(&s, &charges(&s, 1)).await, [32, 32, 37]);
}

#[tokio::test]
async fn a_denied_command_creates_no_record_under_its_other_limits() {
    let (s, charges) = spread().await;
    let exhausted = charges(&s, 40).remove(1);
    assert!(admitted(&s.outcome(vec![exhausted.clone()]).await));

    let terms =
        HoldTerms { id: HoldId(7), ttl: Micros::from_secs(60), on_expiry: OnExpiry::Refund };
    let keyed = Idempotency {
        id: RequestId([9, 9]),
        fingerprint: 0,
        nonce: 7,
        ttl: Micros::from_secs(60),
        denials: false,
    };
    let neighbor =
        Operation { key: Key { limit: LimitId(2), ..exhausted.key }, ..exhausted.clone() };

    let count_records = async || {
        let mut records = 0;
        for server in 0..3 {
            records += s.servers().server(server).records().await.len();
        }
        records
    };

    // A caller's first denial is charged in turn, so it may leave a refunded record. The rest of its flood must not.
    let mut first = charges(&s, 1);
    [0, 2].into_iter().for_each(|at| first[at].key.limit = LimitId(3));
    assert!(!admitted(&s.outcome(first.clone()).await));
    let before = count_records().await;
    assert!(!admitted(&s.outcome(first).await));

    // Across three servers, and then within one.
    for operations in [charges(&s, 1), vec![neighbor, exhausted]] {
        for (limit_kind, hold, idempotency) in [
            (LimitKind::Count, None, None),
            (LimitKind::Count, None, Some(keyed)),
            (LimitKind::Count, Some(terms), None),
            (LimitKind::Concurrency, Some(terms), Some(keyed)),
        ] {
            let mut command = StoreCommand { idempotency, ..StoreCommand::new(operations.clone()) };
            command.operations[0].limit_kind = limit_kind;
            command.operations[0].op_kind = OpKind::Charge { cost: 1, hold };
            let reply = s.store.apply(&command).await.expect("a reply");
            assert!(matches!(reply, StoreReply::Done { admitted: false, .. }), "{reply:?}");

            assert_eq!(count_records().await, before, "{command:?}");
        }
    }
}

#[tokio::test]
async fn repeated_multi_server_command_returns_first_reply() {
    let (s, charges) = spread().await;
    let named = |key, fingerprint, nonce, operations| {
        let id = RequestId([8, key]);
        let kept = Micros::from_secs(60);
        let idempotency = Some(Idempotency { id, fingerprint, nonce, ttl: kept, denials: true });
        StoreCommand { idempotency, ..StoreCommand::new(operations) }
    };
    let apply = async |command| s.store.apply(&command).await.expect("answered");
    let repeats = |reply: StoreReply| match reply {
        StoreReply::Repeated { first, .. } => (first.response.admitted, first.nonce),
        other => panic!("{other:?}"),
    };
    let first = apply(named(1, 0, 11, charges(&s, 30))).await;
    assert!(matches!(first, StoreReply::Done { admitted: true, .. }), "{first:?}");
    for nonce in [12, 13] {
        assert_eq!(repeats(apply(named(1, 0, nonce, charges(&s, 30))).await), (true, 11));
    }
    assert_eq!(used_of(&s, &charges(&s, 1)).await, [30, 30, 30]);
    let other = apply(named(1, 1, 14, charges(&s, 30))).await;
    assert!(matches!(other, StoreReply::IdempotencyMismatch { .. }), "{other:?}");
    // Denials are recorded too, with counts that exclude the denied cost.
    let last = charges(&s, 5).remove(2);
    assert!(admitted(&s.outcome(vec![last]).await));
    let denied = apply(named(2, 0, 21, charges(&s, 8))).await;
    assert!(matches!(denied, StoreReply::Done { admitted: false, .. }), "{denied:?}");
    let back = |o| Operation { op_kind: OpKind::refund(5), ..o };
    s.outcome(vec![back(charges(&s, 5).remove(2))]).await;
    let again = apply(named(2, 0, 22, charges(&s, 8))).await;
    let StoreReply::Repeated { first, .. } = &again else { panic!("{again:?}") };
    let results = first.response.operations.iter().map(|(_, o)| (o.passes, o.counts.net()));
    assert_eq!(results.collect::<Vec<_>>(), [(true, 30), (true, 30), (false, 35)]);
    assert_eq!(repeats(again), (false, 21));
    assert_eq!(used_of(&s, &charges(&s, 1)).await, [30, 30, 30]);
}

#[tokio::test]
async fn concurrent_multi_server_commands_never_exceed_limit() {
    let (s, charges) = spread().await;
    let calls = (0..64).map(|_| {
        let store = Arc::clone(&s.store);
        let command = StoreCommand::new(charges(&s, 1));
        tokio::spawn(async move { store.apply(&command).await })
    });
    let mut passed = 0;
    for call in calls.collect::<Vec<_>>() {
        let reply = call.await.expect("no panic").expect("answered");
        passed += u64::from(matches!(reply, StoreReply::Done { admitted: true, .. }));
    }
    assert!((1..=40).contains(&passed), "{passed}");
    assert_eq!(used_of(&s, &charges(&s, 1)).await, [passed; 3]);
    // Rolled-back holds release their capacity.
    for _ in passed..40 {
        assert!(admitted(&s.outcome(charges(&s, 1)).await));
    }
    assert!(!admitted(&s.outcome(charges(&s, 1)).await));
}

#[tokio::test]
async fn holds_of_an_incomplete_command_are_rolled_back() {
    let (mut s, charges) = spread().await;
    assert!(admitted(&s.outcome(charges(&s, 1)).await));
    // The last server of the command.
    let owner = s.servers().owner(s.servers().slot_of_shard(ON_THREE_SERVERS[2]).await).await;

    // A full server serves the read and rejects the hold.
    s.servers().command::<()>(owner, &["CONFIG", "SET", "maxmemory", "1"]).await;
    let failed = s.store.apply(&StoreCommand::new(charges(&s, 20))).await;
    assert!(failed.is_err(), "{failed:?}");

    // A dead server fails earlier, at the read.
    let servers = s.cluster.as_mut().expect("a cluster");
    servers.server_mut(owner).kill().expect("killed");
    let failed = s.store.apply(&StoreCommand::new(charges(&s, 20))).await;
    assert!(failed.as_ref().is_err_and(|error| error.kind.was_not_applied()), "{failed:?}");

    let rest = &charges(&s, 1)[..2];
    eventually(
        Duration::from_secs(20),
        "the hold on the other servers is rolled back",
        async || {
            let used = used_of(&s, &rest[..1]).await;
            ensure(used == [1], || format!("{used:?}"))
        },
    )
    .await;
}

#[tokio::test]
async fn records_spread_across_servers_with_one_marker_per_shard() {
    let mut s = StoreFixture::cluster().await;
    for shard in 0..STORE_SHARDS as u16 {
        s = s.in_shard(shard);
        assert!(admitted(&s.outcome(vec![s.charge(1, 5, 7, 10)]).await));
    }
    let mut records = 0;
    for at in 0..3 {
        let server = s.servers().server(at);
        let here = server.records().await.len();
        let markers = server.epochs().await.len();
        assert!((5..=6).contains(&here) && here == markers, "{here}, {markers} on {at}");
        records += here;
    }
    assert_eq!(records, STORE_SHARDS);
}

#[tokio::test]
async fn wiped_server_starts_epochs_only_for_its_shards() {
    let s = StoreFixture::cluster().await;
    let (_, at) = s.index().await;
    let before = s.store.epochs();
    s.servers().command::<()>(at, &["FLUSHALL"]).await;
    let mut lost = 0;
    for shard in 0..STORE_SHARDS as u16 {
        let owner = s.servers().slot_of_shard(shard).await / 5_462;
        lost += usize::from(usize::from(owner) == at);
    }
    let newer = || {
        let both = before.iter().zip(s.store.epochs());
        both.filter(|((shard, old), (same, new))| {
            assert_eq!(shard, same);
            new > old
        })
        .count()
    };
    eventually(DETECTION_TIMEOUT, "all its buckets are in a new epoch", async || {
        let newer = newer();
        ensure(newer == lost, || format!("{newer} of {lost}"))
    })
    .await;
    // Other servers are probed too, and have begun no new epoch.
    let looks = || s.servers().command::<String>((at + 1) % 3, &["INFO", "commandstats"]);
    let evals = |info: String| {
        let line = info.lines().find_map(|line| line.strip_prefix("cmdstat_evalsha:calls="));
        let calls = line.and_then(|line| line.split(',').next()?.parse::<u64>().ok());
        calls.expect("a number")
    };
    let first = evals(looks().await);
    eventually(DETECTION_TIMEOUT, "further looks at another server", async || {
        let now = evals(looks().await);
        ensure(now >= first + 4, || format!("{now} after {first}"))
    })
    .await;
    assert_eq!(newer(), lost);
}

#[tokio::test]
async fn reloads_flushed_script() {
    let s = StoreFixture::cluster().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 7, 10)]).await));
    for at in 0..3 {
        s.servers().command::<()>(at, &["SCRIPT", "FLUSH"]).await;
    }
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 3, 10)]).await));
    assert!(!admitted(&s.outcome(vec![s.charge(1, 5, 1, 10)]).await));
}

/// At every stage of a slot migration, a command either runs on all of its keys or doesn't run.
#[tokio::test]
async fn commands_stay_atomic_during_slot_migration() {
    let s = StoreFixture::cluster().await;
    let (slot, from) = s.index().await;
    let to = (from + 1) % 3;
    for caller in [1, 2] {
        assert!(admitted(&s.outcome(vec![s.charge(caller, 5, 7, 10)]).await));
    }
    let before = s.epoch().await;
    let one = s.hash_of(1);
    let marker = s.marker();
    let servers = s.servers();

    servers.begin_to_move(slot, from, to).await;
    assert_eq!(s.used(1, 5).await, 7, "nothing has moved");
    // This record doesn't exist, which Redis can't distinguish from having moved.
    assert!(is_unserved(&s.try_outcome(vec![s.charge(3, 5, 1, 10)]).await));

    servers.move_keys(std::slice::from_ref(&one), from, to).await;
    assert!(
        is_unserved(&s.try_outcome(vec![s.charge(1, 5, 1, 10)]).await),
        "its marker has not moved"
    );
    assert!(admitted(&s.outcome(vec![s.charge(2, 5, 1, 10)]).await));

    servers.move_keys(&[marker.replace("epoch", "parts"), marker], from, to).await;
    assert!(
        is_unserved(&s.try_outcome(vec![s.charge(2, 5, 1, 10)]).await),
        "its record has not moved"
    );
    let there = s.apply(vec![s.charge(1, 5, 1, 10)]).await;
    assert!(there.epoch() > before, "the other server has another run_id");
    let after = there.epoch();
    assert!(admitted(&CommandOutcome::of(there)));

    while servers.move_some(slot, from, to).await {}
    assert!(admitted(&s.outcome(vec![s.charge(2, 5, 1, 10)]).await));
    servers.end_move(slot, from, to).await;
    eventually(DETECTION_TIMEOUT, "the slot has moved", async || {
        let moved = s.try_outcome(vec![s.charge(3, 5, 1, 10)]).await;
        moved.map(|moved| assert!(admitted(&moved))).map_err(|error| error.to_string())
    })
    .await;
    assert_eq!((s.used(1, 5).await, s.used(2, 5).await), (8, 9), "nothing is lost");
    assert!(!admitted(&s.outcome(vec![s.charge(1, 5, 3, 10)]).await));
    assert_eq!(s.apply(vec![]).await.epoch(), after, "it begins once");
    // The slot map is updated: redirections end.
    eventually(DETECTION_TIMEOUT, "no more redirections", async || {
        let redirected = async || {
            let info: String = servers.try_command(from, &["INFO", "errorstats"]).await?;
            Ok::<_, String>(info.lines().find(|l| l.contains("MOVED")).unwrap_or("none").to_owned())
        };
        let before = redirected().await?;
        assert_eq!(s.used(1, 5).await, 8);
        let after = redirected().await?;
        ensure(before == after, || format!("{before}, {after}"))
    })
    .await;
}

#[tokio::test]
async fn dead_server_is_reported_and_does_not_block_others() {
    let mut s = StoreFixture::cluster().await;
    let (_, at) = s.index().await;
    assert!(s.store.unavailable().is_empty());
    let mut cluster = s.cluster.take().expect("a cluster");
    cluster.server_mut(at).kill().expect("killed");
    s.cluster = Some(cluster);
    eventually(DETECTION_TIMEOUT, "its calls fail", async || {
        let response = s.try_outcome(vec![s.charge(1, 5, 1, 10)]).await;
        ensure(response == Err(StoreFailure::Unreachable.into()), || format!("{response:?}"))
    })
    .await;
    assert!(s.store.is_reachable());
    let port = s.servers().server(at).port().to_string();
    let unavailable = s.store.unavailable();
    assert!(unavailable.len() == 1 && unavailable[0].contains(&port), "{unavailable:?}");
    for shard in ON_THREE_SERVERS {
        s = s.in_shard(shard);
        let response = s.try_outcome(vec![s.charge(1, 5, 1, 10)]).await;
        let is_there = s.servers().slot_of_shard(shard).await / 5_462 != at as u16;
        assert_eq!(response.is_ok(), is_there, "{shard}: {response:?}");
    }
    // The server comes back empty, which starts new epochs.
    let before = s.store.epochs();
    let mut cluster = s.cluster.take().expect("a cluster");
    cluster.server_mut(at).restart().await.expect("restarted");
    s.cluster = Some(cluster);
    eventually(DETECTION_TIMEOUT, "it is found again, in other epochs", async || {
        let unavailable = s.store.unavailable();
        let epochs = s.store.epochs();
        let newer = before.iter().zip(epochs).filter(|((_, old), (_, new))| new > old).count();
        ensure(unavailable.is_empty() && newer >= STORE_SHARDS / 3, || {
            format!("{unavailable:?}, {newer} newer")
        })
    })
    .await;
}

#[tokio::test]
async fn reports_wrong_url_scheme_for_server() {
    let redis = RedisServer::start().await.expect("redis-server");
    let cluster = redis_cluster::RedisCluster::start(1, 0).await;
    let no_cluster = format!("redis-cluster://127.0.0.1:{}", redis.port());
    let one_of_many = format!("redis://127.0.0.1:{}/0", cluster.server(0).port());
    for (url, reason) in
        [(no_cluster, "cluster support disabled"), (one_of_many, "redis-cluster://")]
    {
        let s = StoreFixture::at(&url);
        eventually(DETECTION_TIMEOUT, reason, async || {
            let response = s.try_outcome(vec![s.charge(1, 5, 1, 10)]).await;
            let error = response.map(|_| String::new()).unwrap_or_else(|error| error.to_string());
            ensure(error.contains(reason) && !s.store.is_reachable(), || error.clone())
        })
        .await;
    }
}

#[tokio::test]
async fn a_cluster_names_the_permissions_that_a_user_lacks() {
    let cluster = redis_cluster::RedisCluster::start(1, 0).await;
    let sufficient = format!("{} +cluster|nodes +cluster|info +asking", acl::PERMISSIONS);
    let set = async |permissions: &str| {
        let mut words = vec!["ACL", "SETUSER", "gate", "reset", "on", ">word"];
        words.extend(permissions.split(' '));
        cluster.command::<()>(0, &words).await;
    };
    set(&sufficient.replace(" +cluster|info", "").replace(" +get", "")).await;
    let s = StoreFixture::at(&cluster.url().replace("://", "://gate:word@"));
    eventually(DETECTION_TIMEOUT, "the missing permissions are named", async || {
        let response = s.try_outcome(vec![s.charge(1, 5, 1, 10)]).await;
        let error = response.map(|_| String::new()).unwrap_or_else(|error| error.to_string());
        ensure(error.contains("+cluster|info, +get:"), || error.clone())
    })
    .await;
    set(&sufficient).await;
    s.until_fully_available().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 7, 10)]).await));
}

/// A proxy that can drop a connection between a command and its reply.
#[derive(Default)]
struct ConnectionBreaker {
    /// The server port.
    server: AtomicU16,
    /// Whether to break the connection after the next command that contains these bytes.
    armed: AtomicBool,
    word: parking_lot::Mutex<Vec<u8>>,
}

impl ConnectionBreaker {
    async fn pass_on(self: Arc<Self>, client: TcpStream) -> std::io::Result<()> {
        let server = (Ipv4Addr::LOCALHOST, self.server.load(Ordering::SeqCst));
        let server = TcpStream::connect(server).await?;
        let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
            (client.into_split(), server.into_split());
        let mut commands = [0; 65_536];
        let mut responses = [0; 65_536];
        let mut last = false;
        loop {
            tokio::select! {
                read = from_client.read(&mut commands) => {
                    let bytes = &commands[..read?];
                    let word = self.word.lock().clone();
                    let is_it = !word.is_empty() && bytes.windows(word.len()).any(|part| part == word);
                    last |= is_it && self.armed.swap(false, Ordering::SeqCst);
                    to_server.write_all(bytes).await?;
                    if bytes.is_empty() {
                        return Ok(());
                    }
                }
                read = from_server.read(&mut responses) => {
                    let bytes = &responses[..read?];
                    // The command has executed. Drop its reply.
                    if last || bytes.is_empty() {
                        return Ok(());
                    }
                    to_client.write_all(bytes).await?;
                }
            }
        }
    }
}

#[tokio::test]
async fn never_resends_possibly_executed_command() {
    let free = || async { TcpListener::bind("127.0.0.1:0").await.expect("a port") };
    let listener = free().await;
    let port = listener.local_addr().expect("one").port();
    let announced = port.to_string();
    let announces = ["--cluster-announce-ip", "127.0.0.1", "--cluster-announce-port", &announced];
    let redis =
        RedisServer::start_with(&[&["--cluster-enabled", "yes"][..], &announces].concat()).await;
    let redis = redis.expect("redis-server");
    let slots: Vec<_> = (0..16_384).map(|slot| slot.to_string()).collect();
    let words = ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots.iter().map(String::as_str));
    redis.command::<()>(&words.collect::<Vec<_>>()).await.expect("it takes slots");
    let breaker = Arc::new(ConnectionBreaker::default());
    breaker.server.store(redis.port(), Ordering::SeqCst);
    let passing = tokio::spawn({
        let breaker = Arc::clone(&breaker);
        async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&breaker).pass_on(client));
            }
        }
    });
    let s = StoreFixture::at(&format!("redis-cluster://127.0.0.1:{port}"));
    s.until_fully_available().await;
    assert!(admitted(&s.outcome(vec![s.charge(1, 5, 1, 100)]).await));
    *breaker.word.lock() = s.hash_of(1).into_bytes();
    for broken in 1..=5 {
        breaker.armed.store(true, Ordering::SeqCst);
        let response = s.try_outcome(vec![s.charge(1, 5, 1, 100)]).await;
        let error = response.expect_err("its answer is lost");
        assert!(error.kind == StoreFailure::Broken, "{error:?}");
        s.until_fully_available().await;
        assert_eq!(s.used(1, 5).await, 1 + broken, "it was carried out once");
    }
    passing.abort();
}

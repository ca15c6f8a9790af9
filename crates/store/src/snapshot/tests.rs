//! Tests for saving, restoring and rejecting snapshots.

use std::os::unix::fs::PermissionsExt;

use proptest::prelude::*;
use tempfile::TempDir;
use tidegate_core::{
    algorithm::{Bucket, Rule, WindowBounds},
    ids::{Caller, Key, LimitId, RegionName, RegionNumber, StoreEpoch},
    region_weights::{RegionWeights, Regions},
    store::{
        Amounts, Counts, Entry, EpochTag, Idempotency, LimitKind, Merge, OpKind, Operation,
        PageRequest, Progress, ProgressChange, RequestId, ShardCall, ShardChange, ShardState,
        StoreCommand, StoreReply,
    },
    time::{ClusterTime, Micros, StoreTime, Window, WindowId},
};

use super::*;
use crate::catalog::{NewEvent, OVERRIDE_PAGES};

const OURS: Secret = Secret([7; 16]);
const MAX: usize = 100_000;

fn claim(cluster_secret: Option<Secret>) -> StoreClaim {
    StoreClaim::new(&RegionName::new("eu").unwrap(), cluster_secret)
}

struct SnapshotDirectory {
    directory: TempDir,
    clock: SystemClock,
}

impl SnapshotDirectory {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap(), clock: SystemClock::start() }
    }

    fn file(&self) -> PathBuf {
        self.directory.path().join("counts")
    }

    /// Creates a store with this many callers, where caller `n` has used `n + 1` units.
    fn store(&self, callers: u64) -> MemoryStore {
        let store = MemoryStore::new(MAX, self.clock);
        for caller in 0..callers {
            self.charge(&store, caller, caller + 1, Micros::from_secs(60));
        }
        store
    }

    fn charge(&self, store: &MemoryStore, caller: u64, cost: u64, lives: Micros) -> StoreReply {
        let key = Key { caller: Caller([caller << 32, caller]), limit: LimitId(3) };
        let operation = Operation { key, ..operation(self.clock.store_time(), cost, lives) };
        store.apply(&StoreCommand::new(vec![operation])).unwrap()
    }

    fn load(&self, cluster: Option<Secret>) -> LoadedSnapshot {
        load(&self.file(), &claim(cluster), MAX, self.clock).unwrap()
    }

    fn restored(&self, cluster: Option<Secret>) -> (MemoryStore, Option<Secret>) {
        match self.load(cluster) {
            LoadedSnapshot::Store { store, secret, .. } => (store, secret),
            other => panic!("{other:?}"),
        }
    }

    fn denied(&self, cluster: Option<Secret>) -> String {
        match self.load(cluster) {
            LoadedSnapshot::Rejected { reason } => reason,
            other => panic!("{other:?}"),
        }
    }

    /// Returns a caller's usage.
    fn used(&self, store: &MemoryStore, caller: u64) -> u64 {
        match self.charge(store, caller, 1, Micros::from_secs(60)) {
            StoreReply::Done { operations, .. } => operations[0].total() - 1,
            other => panic!("{other:?}"),
        }
    }
}

fn operation(now: StoreTime, cost: u64, lives: Micros) -> Operation {
    let key = Key { caller: Caller([0, 0]), limit: LimitId(3) };
    let op_kind = OpKind::Charge { cost, hold: None };
    Operation {
        not_after: now + Micros::from_secs(60),
        max_used: u64::MAX,
        expires: now + lives,
        ..Operation::new(key, WindowId(5), LimitKind::Count, op_kind)
    }
}

#[test]
fn restores_live_records_in_a_new_epoch() {
    let directory = SnapshotDirectory::new();
    let store = directory.store(10_000);
    directory.charge(&store, 77_777, 5, Micros::ZERO);
    assert_eq!(save(&directory.file(), &claim(None), OURS, &store).unwrap(), 10_000);
    let (restored, secret) = directory.restored(None);
    assert!(secret == Some(OURS));
    assert!(restored.epoch() > store.epoch());
    assert_eq!(restored.records(), 10_000, "what had expired does not");
    for caller in 0..10_000 {
        assert_eq!(directory.used(&restored, caller), caller + 1);
    }
}

#[test]
fn restores_entries_and_replication_metadata() {
    let directory = SnapshotDirectory::new();
    let store = directory.store(1);
    let charge = operation(directory.clock.store_time(), 1, Micros::from_secs(60));
    let counts = Counts { used: 4, refunded: 3 };
    let entry = Entry::new(RegionNumber(1), EpochTag(2), charge.window_id, counts);
    let entry = Entry { denied: 6, at: ClusterTime(7), ..entry };
    let transfer =
        Entry::transfer(entry.region, entry.epoch, RegionNumber::LOCAL, entry.window_id, 8);
    let merge =
        charge.clone().merging(Merge { entries: vec![transfer, entry], ..Merge::default() });
    for operation in [merge, Operation { quota: 11, denied: 12, ..charge }] {
        store.apply(&StoreCommand::new(vec![operation])).unwrap();
    }
    save(&directory.file(), &claim(None), OURS, &store).unwrap();
    let page = directory.restored(None).0.read_page(PageRequest::default());
    assert_eq!(page.records[0].1.entries.all(), [transfer, entry]);
    assert_eq!(page, store.read_page(PageRequest::default()));
}

#[test]
fn only_the_first_start_after_an_orderly_stop_keeps_the_epoch() {
    let directory = SnapshotDirectory::new();
    let store = directory.store(3);
    save(&directory.file(), &claim(None), OURS, &store).unwrap();
    complete(&directory.file(), &store).unwrap();
    assert_eq!(directory.restored(None).0.epoch(), store.epoch());
    // That process was killed, and other regions may already have received its counts.
    assert!(directory.restored(None).0.epoch() > store.epoch());
}

#[test]
fn weights_survive_and_only_a_crash_starts_a_recovery() {
    let directory = SnapshotDirectory::new();
    let store = directory.store(3);
    let regions = Regions::first(RegionWeights::even(&[RegionNumber(1)]).unwrap());
    assert!(store.shard_state().recovery.is_some(), "a new store may replace a lost one");

    // A clean restart neither finishes a recovery nor starts one.
    for change in [ShardChange::StoreRegions(regions.into()), ShardChange::FinishRecovery] {
        let state = store.call_shard(&ShardCall { epoch: store.epoch(), change }).state;
        save(&directory.file(), &claim(Some(OURS)), OURS, &store).unwrap();
        complete(&directory.file(), &store).unwrap();
        assert_eq!(directory.restored(Some(OURS)).0.shard_state(), state);
    }

    let after_crash = directory.restored(Some(OURS)).0.shard_state();
    assert!(after_crash.recovery.is_some());
    assert_eq!(after_crash.regions, store.shard_state().regions);
}

#[test]
fn restores_meters() {
    let directory = SnapshotDirectory::new();
    let now = directory.clock.store_time();
    let length = Micros::from_secs(3_600);
    let hour = Window::new(length).unwrap();
    let window_id = WindowBounds { starts: now, length };
    let bucket = Bucket::new(10, hour, 10).unwrap();
    let rules = [
        Rule::SlidingWindow(window_id),
        Rule::SlidingLog(window_id),
        Rule::Bucket(window_id, bucket),
    ];
    let charge = |store: &MemoryStore, n: usize, cost: u64| {
        let key = Key { caller: Caller([n as u64, 0]), limit: LimitId(4) };
        let limit_kind = LimitKind::Meter(rules[n]);
        let charge = operation(now, cost, Micros::from_secs(60));
        let operation = Operation { key, limit_kind, max_used: 10, ..charge };
        match store.apply(&StoreCommand::new(vec![operation])).unwrap() {
            StoreReply::Done { admitted, .. } => admitted,
            other => panic!("{other:?}"),
        }
    };
    let store = MemoryStore::new(MAX, directory.clock);
    assert!((0..3).all(|n| charge(&store, n, 4) && charge(&store, n, 3)));
    save(&directory.file(), &claim(None), OURS, &store).unwrap();
    let (restored, _) = directory.restored(None);
    assert!((0..3).all(|n| !charge(&restored, n, 4) && charge(&restored, n, 3)));
}

/// A report under the idempotency key `number`. Odd numbers also have progress and a limit's status.
fn idempotent(now: StoreTime, number: u64) -> StoreCommand {
    let ttl = Micros::from_secs(600);
    let id = RequestId([number, 1]);
    let idempotency = Idempotency { id, fingerprint: 2, nonce: number, ttl, denials: false };
    let charge = operation(now, 1, ttl);
    let report =
        Operation { op_kind: OpKind::Report { cost: 3 }, not_after: StoreTime(u64::MAX), ..charge };
    let mut command = StoreCommand::new(vec![report.clone()]);
    command.idempotency = Some(idempotency);

    if number % 2 == 1 {
        let window = WindowBounds { starts: now, length: Micros::from_secs(3_600) };
        let limit_kind = LimitKind::Meter(Rule::SlidingWindow(window));
        let key = Key { limit: LimitId(4), ..report.key };
        command.operations.push(Operation { key, limit_kind, max_used: 1 << 20, ..report });

        let (used, kept) = (Amounts([9, 8, 7, 6, 5]), Amounts([4, 3, 2, 1, 0]));
        let to = Progress { used, kept, is_final: true, writer: 11 };
        command.progress = Some(Box::new(ProgressChange { from: None, to }));
    }
    command
}

#[test]
fn restores_idempotency_keys_and_settlements() {
    let directory = SnapshotDirectory::new();
    let now = directory.clock.store_time();
    // They have one caller, so its table is copied in several batches.
    let commands: Vec<_> = (0..5_000).map(|number| idempotent(now, number)).collect();
    let store = MemoryStore::new(10 * MAX, directory.clock);
    for command in &commands {
        store.apply(command).unwrap();
    }
    save(&directory.file(), &claim(None), OURS, &store).unwrap();

    let loaded = load(&directory.file(), &claim(None), 10 * MAX, directory.clock).unwrap();
    let LoadedSnapshot::Store { store: restored, .. } = loaded else { panic!("{loaded:?}") };
    for command in &commands {
        let [before, after] = [&store, &restored].map(|store| match store.apply(command) {
            Ok(StoreReply::Repeated { first, .. }) => first,
            other => panic!("{other:?}"),
        });
        assert_eq!(before, after);
    }

    // No key is dropped to make the snapshot fit.
    let found = directory.load(None);
    assert!(matches!(found, LoadedSnapshot::TooLarge { records: 5_002 }), "{found:?}");
}

#[test]
fn opens_the_snapshots_of_earlier_releases() {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/stored/releases");
    let claim = StoreClaim::new(&RegionName::new("solo").unwrap(), None);
    for release in ["0.5", "0.6"] {
        let file = releases.join(release).join("data/solo.snapshot");
        let found = inspect(&file, &claim, MAX, SystemClock::start()).unwrap();
        assert!(matches!(found, LoadedSnapshot::Store { .. }), "{release}: {found:?}");
    }
}

#[test]
fn restores_events_and_overrides() {
    let directory = SnapshotDirectory::new();
    let store = directory.store(3);
    let event =
        NewEvent { id: Caller([1, 2]), remember: Micros::from_secs(60), bytes: b"event".into() };
    assert_eq!(store.catalog.raise_events(std::slice::from_ref(&event)), 1);
    let page = vec![5; 100_000];
    assert!(store.catalog.swap_override_page(OVERRIDE_PAGES - 1, 0, 9, page.clone()));
    save(&directory.file(), &claim(None), OURS, &store).unwrap();

    let (restored, _) = directory.restored(None);
    assert_eq!(restored.catalog.override_digests(), store.catalog.override_digests());
    assert_eq!(restored.catalog.override_page(OVERRIDE_PAGES - 1), (9, page));

    // The event is due at once, and its ID is still remembered.
    restored.catalog.raise_events(&[NewEvent { bytes: b"duplicate".into(), ..event }]);
    let (leased, queued) = restored.catalog.lease_events(10, Micros::from_secs(1));
    assert_eq!((&*leased[0].bytes, queued), (&b"event"[..], 1));
}

#[test]
fn epoch_advances_even_if_the_clock_is_behind() {
    let directory = SnapshotDirectory::new();
    let ahead = StoreEpoch(u64::MAX / 2);
    let store = MemoryStore::in_epoch(ahead, &ShardState::default(), MAX, directory.clock);
    save(&directory.file(), &claim(None), OURS, &store).unwrap();
    assert_eq!(directory.restored(None).0.epoch(), StoreEpoch(ahead.0 + StoreEpoch::APART));
}

#[test]
fn missing_file_loads_nothing() {
    assert!(matches!(SnapshotDirectory::new().load(None), LoadedSnapshot::Nothing));
}

#[test]
fn a_file_that_cannot_be_read_is_an_error_and_stays() {
    let directory = SnapshotDirectory::new();
    fs::create_dir(directory.file()).unwrap();
    assert!(load(&directory.file(), &claim(None), MAX, directory.clock).is_err());
    assert!(directory.file().exists());
}

#[test]
fn file_is_private_and_leaves_no_temporary() {
    let directory = SnapshotDirectory::new();
    fs::write(beside(&directory.file(), "new"), "left by a killed node").unwrap();
    for _ in 0..2 {
        save(&directory.file(), &claim(None), OURS, &directory.store(3)).unwrap();
    }
    let mode = fs::metadata(directory.file()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert_eq!(fs::read_dir(directory.directory.path()).unwrap().count(), 1);
}

#[test]
fn a_snapshot_that_cannot_be_written_leaves_the_old_one() {
    let directory = SnapshotDirectory::new();
    save(&directory.file(), &claim(None), OURS, &directory.store(3)).unwrap();
    fs::create_dir(beside(&directory.file(), "new")).unwrap();
    assert!(save(&directory.file(), &claim(None), OURS, &directory.store(4)).is_err());
    assert_eq!(directory.restored(None).0.records(), 3);
}

#[test]
fn a_configured_secret_is_recognized_and_not_kept() {
    let directory = SnapshotDirectory::new();
    save(&directory.file(), &claim(Some(OURS)), OURS, &directory.store(3)).unwrap();
    let bytes = fs::read(directory.file()).unwrap();
    assert!(!bytes.windows(16).any(|window| window == OURS.0));
    let (restored, secret) = directory.restored(Some(OURS));
    assert!(secret.is_none());
    assert_eq!(restored.records(), 3);
}

#[test]
fn a_foreign_snapshot_is_rejected_and_left_in_place() {
    let directory = SnapshotDirectory::new();
    let other_region = StoreClaim::new(&RegionName::new("us").unwrap(), Some(OURS));
    for (owner, cluster, expected) in [
        (other_region, Some(OURS), "region `us`"),
        (claim(Some(OURS)), Some(Secret([8; 16])), "different cluster secret"),
        (claim(Some(OURS)), None, "has no `cluster.secret_file`"),
        (claim(None), Some(Secret([8; 16])), "`tidegate export`"),
        (StoreClaim::new(&RegionName::new("us").unwrap(), None), Some(OURS), "region `us`"),
    ] {
        save(&directory.file(), &owner, OURS, &directory.store(3)).unwrap();
        let LoadedSnapshot::Rejected { reason } = directory.load(cluster) else {
            panic!("the snapshot of {owner} was not rejected");
        };
        assert!(reason.contains(expected), "{reason}");
        assert!(directory.file().exists());
    }
}

#[test]
fn a_standalone_snapshot_opens_in_a_cluster_with_its_hash_key() {
    let directory = SnapshotDirectory::new();
    save(&directory.file(), &claim(None), OURS, &directory.store(3)).unwrap();
    assert_eq!(directory.restored(Some(OURS)).0.records(), 3);
}

#[test]
fn a_snapshot_of_0_4_is_rejected_and_left_in_place() {
    let directory = SnapshotDirectory::new();
    let marker = beside(&directory.file(), COMPLETE);
    fs::write(directory.file(), b"TGSNAP\r\n\x09\0\0\0").unwrap();
    fs::write(&marker, "1").unwrap();

    let LoadedSnapshot::Rejected { reason } = directory.load(None) else {
        panic!("the snapshot was not rejected");
    };
    assert!(reason.contains("Tidegate 0.4"), "{reason}");
    assert!(directory.file().exists() && marker.exists());
}

#[test]
fn oversized_snapshot_is_left_in_place() {
    let directory = SnapshotDirectory::new();
    let store = directory.store(1_000);
    directory.charge(&store, 77_777, 5, Micros::ZERO);
    save(&directory.file(), &claim(None), OURS, &store).unwrap();
    let found = load(&directory.file(), &claim(None), 64, directory.clock).unwrap();
    assert!(matches!(found, LoadedSnapshot::TooLarge { records: 1_000 }), "{found:?}");
    assert_eq!(directory.restored(None).0.records(), 1_000, "it is still there");

    // Damage is reported first, however large the snapshot is.
    let mut bytes = fs::read(directory.file()).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(directory.file(), bytes).unwrap();
    let found = load(&directory.file(), &claim(None), 64, directory.clock).unwrap();
    assert!(
        matches!(found, LoadedSnapshot::Rejected { ref reason } if reason.contains("checksum"))
    );
}

#[test]
fn damaged_snapshot_stays_in_place_with_its_completion_marker() {
    let directory = SnapshotDirectory::new();
    let store = directory.store(3);
    save(&directory.file(), &claim(None), OURS, &store).unwrap();
    complete(&directory.file(), &store).unwrap();
    let saved = fs::read(directory.file()).unwrap();

    fs::write(directory.file(), &saved[1..]).unwrap();
    directory.denied(None);
    assert_eq!(fs::read(directory.file()).unwrap(), saved[1..]);

    fs::write(directory.file(), saved).unwrap();
    assert_eq!(directory.restored(None).0.epoch(), store.epoch(), "it is still complete");
}

#[test]
fn lock_is_exclusive() {
    let directory = SnapshotDirectory::new();
    let held = Lock::take(&directory.file()).unwrap();
    // The lock stays when the snapshot is replaced.
    save(&directory.file(), &claim(None), OURS, &directory.store(3)).unwrap();
    assert!(matches!(Lock::take(&directory.file()), Err(LockError::Taken)));
    drop(held);
    Lock::take(&directory.file()).unwrap();
    let nowhere = directory.directory.path().join("nowhere/counts");
    assert!(matches!(Lock::take(&nowhere), Err(LockError::Io(_))));
}

#[test]
fn reports_why_a_file_is_unusable() {
    let directory = SnapshotDirectory::new();
    let whole = {
        save(&directory.file(), &claim(None), OURS, &directory.store(3)).unwrap();
        fs::read(directory.file()).unwrap()
    };
    let mut newer = whole.clone();
    newer[8] = 12;
    let longer = [&whole[..], &[0]].concat();
    for (bytes, expected) in [
        (&b"[store]\nkind = \"memory\"\n"[..], "not a snapshot"),
        (b"", "ends too early"),
        (&whole[..20], "ends too early"),
        (&whole[..whole.len() - 1], "ends too early"),
        (&whole[..whole.len() - 80], "ends too early"),
        (&longer, "after its end"),
        (&newer, "version 12"),
    ] {
        fs::write(directory.file(), bytes).unwrap();
        let reason = directory.denied(None);
        assert!(reason.contains(expected), "{reason}, expected {expected}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    /// One changed bit makes the whole snapshot unusable.
    #[test]
    fn detects_any_bit_flip(bit_position in any::<prop::sample::Index>(), bit in 0_u8..8) {
        let directory = SnapshotDirectory::new();
        let store = directory.store(20);
        store.apply(&idempotent(directory.clock.store_time(), 1)).unwrap();
        save(&directory.file(), &claim(None), OURS, &store).unwrap();
        let mut bytes = fs::read(directory.file()).unwrap();
        let at = bit_position.index(bytes.len());
        bytes[at] ^= 1 << bit;
        fs::write(directory.file(), bytes).unwrap();
        let found = directory.load(None);
        prop_assert!(matches!(found, LoadedSnapshot::Rejected { .. }), "byte {at}: {found:?}");
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400), whole: bool) {
        let directory = SnapshotDirectory::new();
        let mut text = if whole { b"TGSNAP\r\n\x0b\0\0\0".to_vec() } else { Vec::new() };
        text.extend(bytes);
        fs::write(directory.file(), text).unwrap();
        let taken = matches!(directory.load(None), LoadedSnapshot::Store { .. });
        prop_assert!(!taken);
    }
}

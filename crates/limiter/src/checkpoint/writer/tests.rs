//! Saves the backlog of an engine whose store is down, and reads it back.

use std::{os::unix::fs::MetadataExt as _, path::PathBuf};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tempfile::TempDir;
use tidegate_core::{
    check::{CheckLimits, CheckOptions, CheckSubject, Purpose},
    engine::{CheckPlan, Completion, Engine, EngineSettings, PendingUsage, PendingWrite},
    finality::Reporter,
    ids::{Boot, Incarnation, NodeId, Secret},
    lock::OneThread,
    policy::PolicySet,
    store_guard::StoreFailure,
    time::MonoTime,
};

use super::*;
use crate::checkpoint::{Checkpoint, file::CheckpointError};

const POLICIES: &str = "[[policy]]\nname = 'api'\nkey = ['customer']\n\
                        limit = [{ name = 'daily', quota = 100000, window = '1d' }]";
const SECRET: Secret = Secret([7; 16]);
const START: ClusterTime = ClusterTime(1_800_000_000_000_000);
/// Enough for a file to which saves are appended.
const CALLERS: u64 = 2_000;

struct Node {
    engine: Engine<OneThread>,
    policies: PolicySet,
    now: MonoTime,
    hints: Vec<Hint>,
    writer: CheckpointWriter,
    directory: TempDir,
}

impl Node {
    /// A node that has admitted one unit for each of the [`CALLERS`], and saved them.
    fn new() -> Self {
        let incarnation = Incarnation { id: NodeId::new("eu", "eu-0").unwrap(), boot: Boot(1) };
        let settings = EngineSettings { shards: 4, ..EngineSettings::new(incarnation) };
        let random = Box::new(StdRng::seed_from_u64(1));
        let mut node = Self {
            engine: Engine::new(settings, MonoTime(0), START, random).unwrap(),
            policies: PolicySet::parse(POLICIES).unwrap(),
            now: MonoTime(0),
            hints: Vec::new(),
            writer: CheckpointWriter::default(),
            directory: TempDir::new().unwrap(),
        };
        (0..CALLERS).for_each(|caller| node.admit(caller));
        node.save();
        node
    }

    fn admit(&self, caller: u64) {
        let name = caller.to_string();
        let subjects = [CheckSubject { attributes: &[("customer", name.as_str())], cost: 1 }];
        let options = CheckOptions::default();
        let limits = CheckLimits::find(&self.policies, &SECRET, &subjects, &options).unwrap();
        let plan =
            self.engine.plan(limits, &SECRET, self.now, &subjects, Purpose::Charge, &options);
        let CheckPlan::Send(_, pending) = plan else { panic!("a policy applies") };
        let done = self.engine.complete(self.now, pending, Err(StoreFailure::Unreachable), &[]);
        assert!(matches!(done, Completion::Decided(decision) if decision.allowed));
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("pending.usage")
    }

    fn size(&self) -> u64 {
        fs::metadata(self.path()).unwrap().len()
    }

    /// Saves the backlog, and fails after its last entry if `outcome` is an error.
    fn try_save(&mut self, is_final: bool, outcome: io::Result<()>) -> io::Result<()> {
        let saved_at = self.engine.cluster_time(self.now);
        let reporter = Reporter::new(self.engine.incarnation().into(), saved_at, true).checkpoint();
        let hints = self.hints.clone();
        let save = Save { saved_at, region: "eu".into(), hints, reporter, is_final };
        let path = self.path();
        self.writer.write(&path, &save, |entries, saved| {
            self.engine.checkpoint_changes(&SECRET, self.now, saved, |id, writes| {
                entries.push(&Entry::Writes(id, writes))
            })?;
            outcome
        })
    }

    /// Saves the backlog, and returns whether it was appended.
    fn save(&mut self) -> bool {
        let inode = |path: PathBuf| fs::metadata(path).ok().map(|file| file.ino());
        let before = inode(self.path());
        self.try_save(false, Ok(())).unwrap();
        inode(self.path()) == before
    }

    fn read(&self) -> Result<Checkpoint, CheckpointError> {
        Checkpoint::decode(&fs::read(self.path()).unwrap())
    }

    /// The usage that a restart would resume.
    fn restored(&self) -> Vec<PendingUsage> {
        let hints = self.read().unwrap().hints;
        let writes =
            hints.iter().flat_map(|hint| codec::decode::<Vec<PendingWrite>>(&hint.writes).unwrap());
        writes.flat_map(|write| write.usage()).collect()
    }

    fn pending(&self) -> Vec<PendingUsage> {
        self.engine.checkpoint(&SECRET, self.now).iter().flat_map(PendingWrite::usage).collect()
    }
}

#[test]
fn appended_saves_restore_the_same_usage_as_a_full_one() {
    for seed in 0..4 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut node = Node::new();
        let mut admitted = CALLERS;
        let mut appends = 0;
        let mut saved = node.pending();
        for step in 0..40 {
            node.now += Micros::from_millis(250);
            if random.random_range(0..30) == 0 {
                node.engine.take_pending(&SECRET, node.now);
                admitted = 0;
            }
            for _ in 0..random.random_range(0..8) {
                node.admit(random.random_range(0..2 * CALLERS));
                admitted += 1;
            }

            if step > 0 && random.random_range(0..8) == 0 {
                node.try_save(false, Err(io::ErrorKind::StorageFull.into())).unwrap_err();
            } else {
                appends += u32::from(node.save());
                saved = node.pending();
                assert_eq!(saved.iter().map(|usage| usage.units).sum::<u64>(), admitted);
            }
            assert_eq!(node.restored(), saved, "seed {seed}, step {step}");
        }
        assert!(appends > 0, "seed {seed}");
    }
}

#[test]
fn a_save_writes_only_what_has_changed() {
    let mut node = Node::new();
    let full_size = node.size();

    node.now += Micros::from_secs(1);
    assert!(node.save());
    assert!(node.size() < full_size + 500);
    assert_eq!(node.read().unwrap().saved_at, node.engine.cluster_time(node.now));

    node.admit(7);
    assert!(node.save());
    assert!(node.size() < full_size + 10_000);
}

#[test]
fn rewrites_a_file_that_has_doubled_aged_or_vanished() {
    let mut node = Node::new();
    let full_size = node.size();
    while node.size() < 2 * full_size {
        (0..CALLERS).for_each(|caller| node.admit(caller));
        assert!(node.save());
    }
    assert!(!node.save());
    assert!(node.save());

    node.now += MAX_FILE_AGE + Micros::from_secs(1);
    assert!(!node.save());

    fs::remove_file(node.path()).unwrap();
    node.save();
    assert_eq!(node.restored(), node.pending());
}

#[test]
fn held_hints_are_saved_once_and_removed_when_delivered() {
    let mut node = Node::new();
    let held = |node: &Node| node.read().unwrap().hints.iter().filter(|it| it.is_for("us")).count();
    node.hints = Hint::pack("us", START, node.engine.checkpoint(&SECRET, node.now));

    assert!(!node.save());
    assert!(node.save());
    assert_eq!(held(&node), node.hints.len());

    node.hints.pop();
    assert!(!node.save());
    assert_eq!(held(&node), node.hints.len());
}

#[test]
fn a_stray_byte_after_a_final_save_is_damage() {
    let mut node = Node::new();
    for (is_final, expected) in [(false, None), (true, Some(CheckpointError::Damaged))] {
        node.try_save(is_final, Ok(())).unwrap();
        OpenOptions::new().append(true).open(node.path()).unwrap().write_all(&[0]).unwrap();
        assert_eq!(node.read().err(), expected);
    }
}

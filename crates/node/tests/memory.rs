//! Checks that the memory usage reported by tables matches the allocator's statistics.
//!
//! Those statistics are process-wide, so this file has only one test.

use std::{env, os::unix::process::CommandExt as _, process::Command};

use rand::{SeedableRng as _, rngs::StdRng};
use tidegate_core::{
    check::{CheckLimits, CheckOptions, CheckSubject, PendingCheck, Purpose},
    engine::{
        CheckPlan, Completion, Engine, EngineSettings, StoreCall, StoreRequest, StoreResponse,
    },
    ids::{Boot, Incarnation, NodeId, RegionNumber, Secret, StoreEpoch},
    lock::OneThread,
    policy::PolicySet,
    region_weights::{RegionWeights, Regions},
    store::{Counts, EpochTag, OpKind, OperationReply, RecordTable, StoreCommand, StoreReply},
    time::{ClusterTime, MonoTime, StoreTime},
};
use tidegate_node::memory::ProcessMemory;

/// Half past some hour, so that no window ends meanwhile.
const START: ClusterTime = ClusterTime(1_700_001_000_000_000);
const POLICIES: &str = include_str!("../../../bench/one-limit.toml");

fn incarnation(region: &str, n: usize) -> Incarnation {
    let id = NodeId::new(region, &format!("{region}-{n}")).expect("names");
    Incarnation { id, boot: Boot(1) }
}

/// How many bytes `f` leaves allocated.
fn allocated(f: impl FnOnce()) -> f64 {
    let net = || ProcessMemory::now().expect("jemalloc has statistics").allocated as f64;
    let before = net();
    f();
    net() - before
}

fn plan(
    engine: &Engine<OneThread>,
    policies: &PolicySet,
    key: usize,
) -> (StoreCommand, PendingCheck) {
    let key = format!("key-{key}");
    let attributes = [("api_key", key.as_str()), ("route", "/api/orders")];
    let subjects = [CheckSubject { attributes: &attributes, cost: 1 }];
    let plan = CheckLimits::find(policies, &Secret([7; 16]), &subjects, &CheckOptions::default())
        .map(|limits| {
            engine.plan(
                limits,
                &Secret([7; 16]),
                MonoTime(0),
                &subjects,
                Purpose::Charge,
                &CheckOptions::default(),
            )
        });
    match plan.expect("a good request") {
        CheckPlan::Send(command, pending) => (command, pending),
        other => panic!("nothing to ask: {other:?}"),
    }
}

fn admit(engine: &Engine<OneThread>, policies: &PolicySet, key: usize) {
    let (command, pending) = plan(engine, policies, key);
    let operations = command.operations.iter().map(|operation| {
        let OpKind::Charge { cost, .. } = operation.op_kind else { panic!("a check charges") };
        let epoch = EpochTag::of(StoreEpoch(START.0));
        OperationReply { epoch, ..OperationReply::new(true, Counts { used: cost, refunded: 0 }) }
    });
    let reply = StoreReply::Done {
        admitted: true,
        now: StoreTime(START.0),
        epoch: StoreEpoch(START.0),
        operations: operations.collect(),
    };
    let completion = engine.complete(MonoTime(0), pending, Ok(reply), &[]);
    assert!(matches!(completion, Completion::Decided(_)), "the clocks agree");
}

fn engine() -> Engine<OneThread> {
    let random = Box::new(StdRng::seed_from_u64(1));
    let own = RegionNumber::of(&incarnation("eu", 0).id.region);
    let regions = Regions::first(RegionWeights::even(&[own]).expect("a split"));
    let settings = EngineSettings { regions, ..EngineSettings::new(incarnation("eu", 0)) };
    Engine::new(settings, MonoTime(0), START, random).expect("valid settings")
}

/// Asserts approximate equality, allowing for size classes and partly filled tree nodes.
fn close(what: &str, counted: usize, allocated: f64) {
    let ratio = allocated / counted as f64;
    assert!((0.8..1.25).contains(&ratio), "{what}: {counted} counted, {allocated} allocated");
}

/// Restarts this program without jemalloc's thread caches. They count as allocated, and jemalloc empties them at any time.
fn restart_without_caches() {
    let variable = "_RJEM_MALLOC_CONF";
    let setting = "tcache:false";
    if env::var(variable).as_deref() != Ok(setting) {
        let program = env::current_exe().expect("the test has a path");
        let error =
            Command::new(program).args(env::args_os().skip(1)).env(variable, setting).exec();
        panic!("the test cannot restart: {error}");
    }
    assert!(!tikv_jemalloc_ctl::opt::tcache::read().expect("jemalloc has this option"));
}

#[test]
fn reported_memory_matches_allocator() {
    restart_without_caches();
    strict_records_and_keys_in_demand_count_what_the_allocator_counts();
    tables_count_what_the_allocator_counts();
}

fn strict_records_and_keys_in_demand_count_what_the_allocator_counts() {
    let strict = POLICIES.replace("consistency = \"eventual\"", "consistency = \"strict\"");
    let policies = PolicySet::parse(&strict).expect("good policies");
    let engine = engine();
    let mut table = RecordTable::new(10_000, StoreEpoch(START.0));
    engine.handle_store_clock(MonoTime(0), MonoTime(0), StoreTime(START.0));
    // Strict checks are denied until the node has read the region weights from its store.
    for round in 0..3 {
        let now = MonoTime(round * 1_000_000);
        while let Some(StoreCall { request, pending }) = engine.poll_store(&policies, now) {
            let StoreRequest::Shard(_, call) = request else { panic!("there are no records") };
            let response =
                Ok(StoreResponse::Shard(table.call_shard(&call, StoreTime(START.0 + now.0))));
            engine.handle_store(&policies, now, pending, response);
        }
    }
    let bare = table.memory_bytes();
    let counts = engine.stats().memory.counts;
    let allocated = allocated(|| {
        for key in 0..10_000 {
            let (command, pending) = plan(&engine, &policies, key);
            let reply = table.apply(&command, StoreTime(START.0)).expect("there is room");
            let _ = engine.complete(MonoTime(0), pending, Ok(reply), &[]);
        }
    });
    assert_eq!(table.len(), 10_000);
    let records = table.memory_bytes() - bare;
    close("records and cache", records + engine.stats().memory.counts - counts, allocated);
}

fn tables_count_what_the_allocator_counts() {
    let policies = PolicySet::parse(POLICIES).expect("good policies");
    let engine = engine();
    let empty = engine.stats().memory;
    let of_peers = allocated(|| {
        // Peers connect in any order. Ascending names would leave each node of their tree half empty.
        for n in (1..211).map(|n| n * n * n % 65_537) {
            engine
                .handle_connected(MonoTime(0), &incarnation("us", n))
                .expect("a new peer is taken");
        }
    });
    let with_peers = engine.stats().memory;
    let counted = with_peers.peers - empty.peers;
    close("peers", counted, of_peers);

    let of_counts = allocated(|| (0..20_000).for_each(|key| admit(&engine, &policies, key)));
    let with_counts = engine.stats().memory;
    close("cache", with_counts.counts - with_peers.counts, of_counts);
    assert_eq!(engine.stats().cached, 20_000);

    // Queued and in-flight changes.
    let mut frames = 0;
    let of_frames = allocated(|| {
        while let Some(frame) = engine.poll_frame(MonoTime(1_000_000)) {
            drop(frame);
            frames += 1;
        }
    });
    assert!(frames > 100, "{frames}");
    close("outbox", engine.stats().memory.peers - with_counts.peers, of_frames);
}

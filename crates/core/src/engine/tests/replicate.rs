//! Replication between regions: outboxes, relays, read repair and anti-entropy.
use super::{checks::rejecting, *};
use crate::store::{STORE_SHARDS, TwoPhaseStep};

/// A cluster whose initial anti-entropy passes have finished. The next slow pass is almost a minute away.
fn swept(homes: &[usize], tune: impl Fn(&mut EngineSettings)) -> World {
    let mut world = World::tuned(&global(100, "eventual", "window = '1h'"), homes, tune);
    world.run(5_000);
    assert!(world.nodes.iter().all(|node| !node.status(world.now).needs_anti_entropy));
    world
}

impl World {
    fn changes_sent(&self, at: usize) -> u64 {
        self.nodes[at].peers(self.now).iter().map(|peer| peer.sent.changes).sum()
    }

    fn has_all(&self, region: usize, names: &[String], used: u64) -> bool {
        names.iter().all(|name| self.stored(region, name) == used)
    }
}

#[test]
fn only_global_limits_are_replicated() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 50) && world.ask(1, "k", 50));
    world.run(200);
    assert!(!world.ask(2, "k", 1) && world.ask(2, "another", 1));
    let used = |at| world.usage(at, "k").limits.iter().map(|limit| limit.used).collect::<Vec<_>>();
    assert_eq!([0, 1, 2].map(used), [[100, 50], [100, 50], [100, 0]]);
}

#[test]
fn sliding_window_includes_remote_usage_from_previous_window() {
    let mut world = World::of(
        &global(100, "eventual", "window = '10s'\nalgorithm = 'sliding-window'"),
        &[EU, US],
    );
    assert!(world.ask(0, "k", 80));
    world.run(15_000);
    assert!(!world.ask(1, "k", 61) && world.ask(1, "k", 60));
}

#[test]
fn change_is_sent_once_per_region() {
    let mut world = swept(&[EU, EU, EU, US, US, US, AP], |_| {});
    let names = names(3_000);
    let bytes = |world: &World| {
        world.nodes[0].peers(world.now).iter().map(|peer| peer.sent.bytes).sum::<u64>()
    };
    let before = bytes(&world);
    names.iter().for_each(|name| assert!(world.ask(0, name, 1) && world.ask(0, name, 1)));
    world.run(1_000);
    assert!(world.has_all(US, &names, 2) && world.has_all(AP, &names, 2));
    assert_eq!((0..7).map(|at| world.changes_sent(at)).sum::<u64>(), 2 * 3_000);
    assert!(bytes(&world) - before < 2 * 3_000 * 24, "{} bytes", bytes(&world) - before);
}

#[test]
fn restarts_lose_no_counts_and_add_no_entries() {
    let mut world = swept(&[EU, US], |_| {});
    for round in 1..=20 {
        assert!(world.ask(0, "k", 1) && world.ask(1, "k", 2));
        world.run(200);
        (0..2).for_each(|at| world.restart(at));
        assert_eq!(world.used_everywhere(), [3 * round; 2]);
    }
    let record = world.stores[EU].get(&world.key("k", 0), wall(world.now)).expect("a record");
    assert_eq!(record.entries.all().len(), 1);
}

#[test]
fn usage_adds_up_after_partition_heals() {
    let mut world = swept(&[EU, US, AP], |_| {});
    assert!(world.ask(0, "k", 10) && world.ask(1, "k", 20));
    world.run_partitioned(5_000, |from, to| from != 0 && to != 0);
    assert_eq!(world.used_everywhere(), [10, 20, 20]);
    world.run(1_500);
    assert_eq!(world.used_everywhere(), [30; 3]);
    assert_eq!(world.nodes[0].status(world.now).unacknowledged, 0);
}

/// INV-8.
#[test]
fn region_acknowledges_nothing_during_store_outage() {
    let mut world = swept(&[EU, US], |_| {});
    world.down = Some(US);
    assert!(world.ask(0, "k", 10));
    world.run(5_000);
    assert_eq!(world.nodes[0].status(world.now).unacknowledged, 1);
    world.down = None;
    world.run(1_500);
    assert_eq!((world.stored(US, "k"), world.nodes[0].status(world.now).unacknowledged), (10, 0));
}

#[test]
fn rejected_record_does_not_block_other_changes() {
    let mut world = swept(&[EU, US], |_| {});
    let names = names(100);
    names.iter().for_each(|name| assert!(world.ask(0, name, 2)));
    let bad = world.key("key-0", 0);
    world.run_with(500, |call| rejecting(bad, call));
    assert!(world.has_all(US, &names[1..], 2));
    let sender = world.nodes[0].status(world.now);
    let receiver = world.nodes[1].status(world.now);
    assert_eq!(
        (sender.unacknowledged, receiver.merges.rejected, receiver.merges.waiting),
        (0, 1, 0)
    );
}

#[test]
fn full_store_requests_anti_entropy_with_backoff() {
    // Only the second node of `eu` has a link, and the first one runs anti-entropy.
    let mut world =
        World::unconnected(&global(100, "eventual", "window = '1h'"), &[EU, EU, US], |_| {});
    world.connect(0, 1);
    world.connect(1, 2);
    world.run(5_000);
    assert!(world.ask(1, "k", 10));
    world.run_with(20_000, |call| match call.task() {
        StoreTask::Merge => Fate::Failed(StoreFailure::Full),
        _ => Fate::Done,
    });
    assert_eq!(world.nodes[2].status(world.now).merges.rejected, 3, "after 0, 5 and 15 s");
    world.run(20_000);
    assert_eq!(world.stored(US, "k"), 10);
}

#[test]
fn region_starting_in_partition_initially_keeps_to_its_share() {
    let admitted = |world: &mut World| (0..100).filter(|_| world.ask(0, "k", 1)).count();
    for (consistency, lines, part) in [
        ("eventual", "window = '1s'", 30),
        ("eventual", "window = '1s'\nalgorithm = 'sliding-window'", 30),
        ("eventual", "window = '30s'", 30),
        ("eventual", "window = '1h'", 90),
    ] {
        let policies = global(90, consistency, lines);
        let start = || {
            World::unconnected(&policies, &[EU, US, AP], |settings| settings.regions = sharing(3))
        };
        assert_eq!(admitted(&mut start()), part, "{lines}");
        let mut late = start();
        late.run(30_000);
        assert_eq!(admitted(&mut late), 90, "{lines}");
        let mut met = start();
        (1..3).for_each(|other| met.connect(0, other));
        met.run(200);
        assert_eq!(admitted(&mut met), 90, "{lines}");
    }
}

#[test]
fn known_usage_of_unmet_region_counts_once() {
    let policies = global(50, "eventual", "window = '30s'");
    let mut world = World::tuned(&policies, &[EU, US], |settings| settings.regions = sharing(2));
    assert!(world.ask(1, "k", 25));
    world.run(5_000);
    world.restart(0);
    world.kill(1);
    assert_eq!((0..100).filter(|_| world.ask(0, "k", 1)).count(), 25);
}

#[test]
fn anti_entropy_repairs_outbox_overflow() {
    // The second node has the traffic, and the first one runs anti-entropy. The callers use too much to be held back.
    let mut world = swept(&[EU, EU, US], |settings| settings.max_outbox = 64);
    let names = names(2_000);
    for names in names.chunks(50) {
        names.iter().for_each(|name| assert!(world.ask(1, name, 30)));
        world.run_partitioned(100, |from, to| from != 2 && to != 2);
        assert!(world.nodes[1].status(world.now).unacknowledged <= 64 + 1_024 + 64);
    }
    assert!(world.nodes[1].stats().replication.overflowed > 0);
    world.run(10_000);
    assert!(world.has_all(US, &names, 30));
    assert!(world.nodes.iter().all(|node| !node.status(world.now).needs_anti_entropy));
}

#[test]
fn anti_entropy_repairs_evicted_unsent_changes() {
    let mut world = swept(&[EU, US], |settings| settings.max_cached = 16);
    let names = names(200);
    names.iter().for_each(|name| assert!(world.ask(0, name, 2)));
    world.run(1_000);
    assert!(world.has_all(US, &names, 2));
}

#[test]
fn full_cache_keeps_records_with_unsent_changes() {
    let mut world = swept(&[EU, US], |settings| (settings.max_cached, settings.shards) = (16, 1));
    for round in 0..20 {
        // Each caller checks twice, so that all count as recently used.
        for name in (0..12).map(|at| format!("{round}-{at}")) {
            assert!(world.ask(0, &name, 1) && world.ask(0, &name, 1));
        }
        world.run(200);
    }
    assert_eq!(world.nodes[0].stats().replication.swept, 0);
}

#[test]
fn rolling_restart_resumes_slow_pass_without_a_fast_one() {
    let mut world = swept(&[EU, EU, US], |settings| settings.max_outbox = 2_000);
    let names = names(3_000);
    // Give the nodes a history of losses and anti-entropy requests.
    names.iter().for_each(|name| assert!(world.ask(1, name, 1)));
    world.run_with(200, |call| {
        if call.task() == StoreTask::Merge { Fate::Failed(StoreFailure::Full) } else { Fate::Done }
    });
    world.run(75_000);

    let mut pages = Vec::new();
    for at in [0, 1, 0, 1] {
        world.nodes[at].leave();
        world.run(100);
        assert!(world.nodes[at].has_handed_over());
        world.restart(at);
        world.run_with(1_500, |call| {
            pages.extend(if let StoreRequest::Page(page) = call.request {
                Some(page.cursor)
            } else {
                None
            });
            Fate::Done
        });
        assert!(world.nodes.iter().all(|node| !node.status(world.now).needs_anti_entropy));
    }
    // The slow pass is in the last third of the store, and reaches its end.
    assert!(pages.len() < 12 && pages.starts_with(&[2_048, 2_304, 2_560, 2_816]), "{pages:?}");
}

#[test]
fn a_reservation_expires_in_all_regions_after_its_node_has_left() {
    for (at, other) in [(0, 1), (1, 0)] {
        let mut world = swept(&[EU, EU, US], |_| {});
        world.reserve(at, 10);
        world.nodes[at].leave();
        world.run(200);
        assert!(world.nodes[at].has_handed_over());
        world.kill(at);
        assert_eq!(world.stored(US, "k"), 10);
        world.run(7_000);
        assert_eq!(
            (world.stored(US, "k"), world.nodes[other].status(world.now).needs_anti_entropy),
            (0, false)
        );
    }
}

#[test]
fn down_shard_does_not_block_others_and_is_repaired_later() {
    let mut world = swept(&[EU, US], |settings| settings.store_shards = 4);
    let names = names(4_000);
    let is_down = |key: Key| StoreShard::of(key.caller, 4) == StoreShard(1);
    let (down, up): (Vec<_>, Vec<_>) =
        names.iter().cloned().partition(|name| is_down(world.key(name, 0)));
    names.iter().for_each(|name| assert!(world.ask(0, name, 2)));
    world.run_with(4_000, |call| match &call.request {
        StoreRequest::Command(command) if command.operations.iter().any(|o| is_down(o.key)) => {
            Fate::Failed(StoreFailure::Unreachable)
        }
        _ => Fate::Done,
    });
    assert!(world.has_all(US, &up, 2) && world.has_all(US, &down, 0));
    assert_eq!(world.nodes[0].status(world.now).unacknowledged, 0);
    world.run(7_000);
    assert!(world.has_all(US, &down, 2));
}

#[test]
fn backlog_drains_despite_occasional_store_timeouts() {
    let mut world = swept(&[EU, US], |_| {});
    let callers = names(3_000);
    assert!(callers.iter().all(|caller| world.ask(0, caller, 2)));

    // A full frame takes at least eight commands, so none is merged without a timeout.
    let mut commands = 0;
    world.run_with(10_000, |call| {
        let is_merge = call.task() == StoreTask::Merge;
        commands += u32::from(is_merge);
        if is_merge && commands % 8 == 0 { Fate::Failed(StoreFailure::Timeout) } else { Fate::Done }
    });

    assert_eq!(world.nodes[0].status(world.now).unacknowledged, 0);
    assert!(world.has_all(US, &callers, 2));
}

#[test]
fn sibling_runs_anti_entropy_after_node_crash() {
    // A node that takes over anti-entropy also makes a slow pass.
    for (killed, survivor, passes) in [(0, 1, 2), (1, 0, 1)] {
        let mut world = swept(&[EU, EU, US], |_| {});
        assert!(world.ask(killed, "k", 10));
        world.kill(killed);
        world.run(4_000);
        assert_eq!(
            (world.stored(US, "k"), world.nodes[survivor].stats().replication.swept),
            (10, passes)
        );
    }
}

#[test]
fn graceful_shutdown_needs_no_anti_entropy() {
    let mut world = swept(&[EU, EU, US], |_| {});
    assert!(world.ask(1, "k", 10));
    world.nodes[1].leave();
    world.run_partitioned(500, |from, _| from != 2);
    assert!(!world.nodes[1].has_handed_over(), "nothing was acknowledged");
    world.run(1_000);
    assert!(world.nodes[1].has_handed_over());
    world.kill(1);
    world.run(5_000);
    assert_eq!((world.stored(US, "k"), world.nodes[0].stats().replication.swept), (10, 0));
}

#[test]
fn slow_pass_forwards_usage_of_dead_region() {
    let mut world = swept(&[EU, US, AP], |_| {});
    assert!(world.ask(2, "k", 7));
    world.run_partitioned(200, |from, to| (from, to) != (2, 1));
    world.kill(2);
    assert_eq!((world.stored(EU, "k"), world.stored(US, "k")), (7, 0));
    world.run(60_000);
    assert_eq!(world.stored(US, "k"), 7);
}

#[test]
fn a_sibling_relays_changes_to_a_region_without_a_link() {
    let mut world = World::unconnected(POLICIES, &[EU, EU, US], |_| {});
    world.connect(0, 1);
    world.connect(0, 2);
    world.run(5_000);
    assert!(world.ask(1, "k", 10) && world.ask(2, "k", 5));
    world.run(200);
    assert_eq!(world.used_everywhere(), [15; 3]);
    assert!(world.usage(1, "k").limits[0].staleness.is_some_and(|age| age < Micros::from_secs(2)));
    // A connected but silent link is treated as missing.
    world.connect(1, 2);
    world.run(2_000);
    assert!(world.ask(1, "k", 10));
    world.run_partitioned(3_000, |from, to| from + to != 3);
    assert_eq!(world.used_everywhere(), [25; 3]);
}

#[test]
fn aborted_commit_rollback_replicates_without_anti_entropy() {
    let all = "[[policy]]\nname = 'all'\nkey = []\non_store_failure = 'closed'\n\
        limit = [{ name = 'all', quota = 100, window = '1h' }]";
    let policies = format!("{}\n{all}", global(100, "eventual", "window = '1h'"));
    // A later step that is not sent fails as `Unserved`, and the first server may get no rollback.
    for failure in [StoreFailure::Timeout, StoreFailure::Unserved] {
        let mut world =
            World::tuned(&policies, &[EU, US], |settings| settings.store_shards = STORE_SHARDS);
        world.run(5_000);
        let (command, pending) = world.plan(0, 7, &CheckOptions::default());
        let mut commit = world.two_phase(&command);
        let TwoPhaseStep::Read(reads) = commit.begin() else { panic!() };
        let replies = reads.iter().map(|(_, read)| world.apply(0, read).expect("a reply"));
        let TwoPhaseStep::Send(_, hold) = commit.handle_reads(replies.collect()) else { panic!() };
        world.apply(0, &hold).expect("a reply");
        assert!(!world.complete(0, pending, Err(failure)).allowed);
        // The caller's next check replicates the hold's charge too.
        let (command, pending) = world.plan(0, 1, &CheckOptions::default());
        let reply = world.apply(0, &command);
        assert!(world.complete(0, pending, reply).allowed);
        world.run(2_000);
        assert_eq!(world.stored(US, "k"), 8, "{failure:?}");
        world.run(21_000);
        assert_eq!(world.stored(US, "k"), 1, "{failure:?}");
    }
}

/// Eviction does not start an epoch, so the store cannot tell that it lost the record.
#[test]
fn read_repair_restores_evicted_record() {
    let mut world = swept(&[EU, EU, US], |_| {});
    assert!(world.ask(0, "k", 40) && world.ask(2, "k", 30));
    world.run(4_000);
    let before = world.nodes[2].status(world.now).merges.repairs;
    world.stores[EU] = RecordTable::new(100, StoreEpoch(1));
    // This node has not cached the caller, so merging by maximum drops this admission.
    assert!(world.ask(1, "k", 1));
    world.run(100);
    assert_eq!(
        (world.stored(EU, "k"), world.nodes[2].status(world.now).merges.repairs),
        (70, before + 1)
    );
}

#[test]
fn evicted_record_is_restored_with_previous_window() {
    for algorithm in ["sliding-window", "token-bucket"] {
        // The second node never has the caller cached. The first does if it served the original request.
        for (used_at, returns_at) in [(0, 1), (2, 1), (0, 0)] {
            let lines = format!("window = '20s'\nalgorithm = '{algorithm}'");
            let mut world = World::of(&global(100, "eventual", &lines), &[EU, EU, US]);
            world.run(19_000);
            assert!(world.ask(used_at, "k", 100));
            world.run(2_000);
            world.stores[EU] = RecordTable::new(100, StoreEpoch(1));
            assert!(world.ask(returns_at, "k", 1));
            world.run(200);
            assert!(!world.ask(returns_at, "k", 30), "{algorithm}, {used_at}, {returns_at}");
        }
    }
}

#[test]
fn read_repair_of_a_busy_caller_is_rare() {
    let mut world = swept(&[EU, US], |_| {});
    for _ in 0..50 {
        assert!(world.ask(0, "k", 1) && world.ask(1, "k", 1));
        world.run(100);
    }
    assert!(world.nodes.iter().all(|node| node.status(world.now).merges.repairs <= 2));
}

#[test]
fn staleness_is_unknown_until_a_frame_has_arrived() {
    let mut world =
        World::unconnected(POLICIES, &[EU, US], |settings| settings.expects_peers = true);
    assert_eq!(world.check(0, 1).limits[0].staleness, None);
    world.connect(0, 1);
    assert_eq!(world.check(0, 1).limits[0].staleness, None);
    world.run(200);
    assert!(world.check(0, 1).limits[0].staleness.is_some_and(|age| age <= Micros::from_secs(1)));
}

#[test]
fn a_driver_that_sleeps_until_the_deadline_never_spins() {
    let mut world = three_regions();
    world.ask(0, "k", 1);
    let engine = &world.nodes[0];
    let mut now = MonoTime(0);
    let mut turns = 0;
    // Nothing is delivered, so the change keeps being retransmitted.
    while now < MonoTime(10_000_000) {
        engine.handle_timeout(now);
        while engine.poll_frame(now).is_some() {}
        assert!(engine.next_deadline(now) > now);
        (now, turns) = (engine.next_deadline(now), turns + 1);
    }
    // Two peers with a period of 50 ms each, and upkeep every 100 ms.
    assert!(turns < 10 * (2 * 20 + 10) + 50, "{turns} turns");
    assert!(engine.stats().replication.resends > 3);
}

#[test]
fn departed_region_is_forgotten_but_its_counts_remain() {
    let mut world = three_regions();
    assert!(world.ask(1, "k", 30));
    world.run(500);
    let us = world.nodes[1].incarnation().id.clone();
    let forgets = |world: &World| {
        world.nodes[0].forget_peer(world.now, &us);
        world.nodes[0].peers(world.now).iter().all(|peer| peer.incarnation.id != us)
    };
    assert!(!forgets(&world), "it is connected");
    world.disconnect(0, 1);
    world.disconnect(2, 1);
    world.run(20_000);
    assert!(
        world.usage(0, "k").limits[0].staleness > Some(Micros::from_secs(10)),
        "it is only cut off"
    );
    assert!(forgets(&world));
    world.run(500);
    assert!(world.usage(0, "k").limits[0].staleness < Some(Micros::from_secs(5)));
    assert!(world.ask(0, "k", 10) && world.ask(1, "k", 1));
    world.run(500);
    world.connect(0, 1);
    world.run(500);
    assert_eq!((world.used(0, "k"), world.used(1, "k")), (41, 41));
}

#[test]
fn removed_region_is_not_awaited_after_agreement() {
    let split = |count| {
        RegionWeights::even(&(0..count).map(region_number).collect::<Vec<_>>()).expect("a split")
    };
    let regions = Regions::first(split(3)).next(split(2), ClusterTime(0));
    let mut world =
        World::tuned(POLICIES, &[EU, US, AP], |settings| settings.regions = regions.clone());
    let unmet_without_ap = |world: &mut World| {
        world.disconnect(0, 2);
        for _ in 0..2 {
            world.now += Micros::from_secs(10);
            world.nodes[0].handle_timeout(world.now);
            world.nodes[0].forget_peer(world.now, &world.nodes[2].incarnation().id);
        }
        world.nodes[0].peers.view.with(|views| views.unmet)
    };
    assert_eq!(unmet_without_ap(&mut world), 1, "`ap` may still run");
    world.connect(0, 2);
    world.run(2_000);
    assert_eq!(unmet_without_ap(&mut world), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// INV-1, INV-2 and INV-8: all stores converge on the exact net usage despite failures, provided that stores lose
    /// only replicated data and nodes are killed only after writing their sums.
    #[test]
    fn stores_converge_to_admitted_usage(
        steps in prop::collection::vec((0_usize..4, 0_u8..16, 1_u64..5, any::<u32>()), 1..40),
        max_cached in prop::sample::select(&[4, 1_000][..]),
    ) {
        let homes = [EU, EU, US, AP];
        let names = names(3);
        let mut world = World::tuned(&global(1_000, "eventual", "window = '1h'"), &homes, |settings| {
            (settings.max_cached, settings.max_outbox) = (max_cached, max_cached / 2);
        });
        world.run(100);
        let mut admitted = [0; 3];
        let mut replicas = world.stores.clone();
        for (at, what, cost, mut rng) in steps {
            let home = homes[at];
            let caller = rng as usize % 3;
            match what {
                0..=6 => {
                    world.down = (what == 0).then_some(home);
                    admitted[caller] += cost * u64::from(world.ask(at, &names[caller], cost));
                    world.down = None;
                }
                7 => replicas[home] = world.stores[home].clone(),
                8 | 9 => {
                    world.run(8_000);
                    if what == 8 { world.wipe(home) } else { world.fail_over(home, replicas[home].clone()) }
                }
                10 => {
                    world.disconnect(at, (at + 1) % 4);
                    world.run(30);
                    world.connect(at, (at + 1) % 4);
                }
                11 if !world.nodes[at].status(world.now).has_unwritten => world.restart(at),
                12 => world.run_with(300, |_| FATES[draw(&mut rng)]),
                _ => world.run_partitioned(300, |_, _| draw(&mut rng) < 2),
            }
        }
        world.run(8_000);
        for region in [EU, US, AP] {
            prop_assert_eq!([0, 1, 2].map(|caller| world.stored(region, &names[caller])), admitted, "{}", region);
        }
        prop_assert!(world.nodes.iter().all(|node| node.stats().replication.dropped.keys().all(|reason| !reason.is_impossible())));
    }
}

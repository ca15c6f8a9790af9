//! Recovery of `strict` limits after a store has lost data, and the weights that it has to relearn.

use super::*;
use crate::{ids::ConfigEpoch, store::STORE_SHARDS};

const QUOTA: u64 = 90;
const SHARE: u64 = QUOTA / 3;
const HOMES: [usize; 5] = [EU, EU, US, US, AP];
const EU_NODES: [usize; 2] = [0, 1];
const US_NODE: usize = 2;
const AP_NODE: usize = 4;

/// A new cluster that serves `strict`.
fn cluster_with(window: &str, tune: impl Fn(&mut EngineSettings)) -> World {
    let mut world = World::tuned(&global(QUOTA, "strict", window), &HOMES, |settings| {
        settings.regions = sharing(3);
        tune(settings);
    });
    (0..3).for_each(|region| world.wipe(region));
    world.run(1_500);
    assert!((0..HOMES.len()).all(|at| status(&world, at).is_serving()));

    // The initial anti-entropy passes end.
    world.run(8_000);
    world
}

fn cluster() -> World {
    cluster_with("window = '1h'", |_| {})
}

fn status(world: &World, at: usize) -> RecoveryStatus {
    world.nodes[at].recovery().status()
}

fn isolate_eu(from: usize, to: usize) -> bool {
    (HOMES[from] == EU) == (HOMES[to] == EU)
}

/// Wipes the store of `eu`, and replaces its nodes.
fn lose_eu(world: &mut World) {
    world.wipe(EU);
    EU_NODES.into_iter().for_each(|at| world.restart(at));
}

/// Stops at the first instant at which the store of `eu` has finished recovery.
#[track_caller]
fn await_recovery(world: &mut World, max_ms: u64, mut arrives: impl FnMut(usize, usize) -> bool) {
    let has_finished = (0..max_ms / 10).any(|_| {
        world.run_partitioned(10, &mut arrives);
        world.stores[EU].shard_state().recovery.is_none()
    });
    assert!(has_finished, "{:?}", status(world, 0));
}

/// Spends all that a node's region holds. No time passes, so nothing is transferred.
fn drain(world: &mut World, at: usize) -> u64 {
    (0..QUOTA).filter(|_| world.ask(at, "k", 1)).count() as u64
}

fn weights(values: &[u32]) -> RegionWeights {
    RegionWeights::new(&(0..).map(region_number).zip(values.iter().copied()).collect::<Vec<_>>())
        .unwrap()
}

fn propose(world: &World, values: &[u32]) {
    let is_accepted = world.nodes.iter().any(|node| {
        let after = node.weights().regions().epoch();
        node.weights().propose_regions(world.now, after, weights(values), Vec::new())
    });
    assert!(is_accepted);
}

/// Restarts the nodes of `eu` with other weights in their files.
fn restart_eu_with(world: &mut World, values: &[u32]) {
    for at in EU_NODES {
        world.restart_with(at, |settings| settings.regions = Regions::first(weights(values)));
    }
}

/// A cluster in which many callers have used 2 units in `eu`, just after `eu` has lost everything.
fn lost_with_many_callers() -> (World, Vec<String>) {
    let mut world = cluster();
    let callers = names(600);
    assert!(callers.iter().all(|caller| world.ask(0, caller, 2)));
    world.run(500);
    lose_eu(&mut world);
    (world, callers)
}

/// Advances time, but keeps every scan from getting past its first page. Returns how many resyncs began.
fn stall_resyncs(world: &mut World, ms: u64) -> usize {
    let mut begun = 0;
    world.run_with(ms, |call| match call.request {
        StoreRequest::Page(page) if page.limit.is_none() || page.cursor > 0 => {
            Fate::Failed(StoreFailure::Timeout)
        }
        StoreRequest::Page(_) => {
            begun += 1;
            Fate::Done
        }
        _ => Fate::Done,
    });
    begun
}

#[test]
fn wiped_region_relearns_what_it_gave_from_a_third_region() {
    let mut world = cluster();
    for _ in 0..20 {
        drain(&mut world, US_NODE);
        world.run(200);
    }
    assert_eq!(world.stored(AP, "k"), QUOTA);

    world.down = Some(US);
    lose_eu(&mut world);
    assert_eq!(world.check(0, 1).reason, Some(Reason::StoreRecovering));
    world.run(26_000);
    assert!(status(&world, 0).is_serving());
    assert_eq!(world.usage(0, "k").limits[0].allocation.unwrap().held, 0);
}

#[test]
fn region_whose_store_is_down_is_awaited_until_the_timeout() {
    let mut world = cluster();
    world.down = Some(US);
    world.run(5_000);
    lose_eu(&mut world);

    world.run(24_900);
    assert_eq!(drain(&mut world, 0), 0);
    world.run(300);
    for at in EU_NODES {
        let RecoveryStatus { recovering, timeouts, awaited_regions, .. } = status(&world, at);
        assert_eq!((recovering, timeouts), (0, 1));
        assert_eq!(awaited_regions, [region_number(US)]);
    }

    world.down = None;
    await_recovery(&mut world, 5_000, |_, _| true);
}

#[test]
fn resync_is_not_delayed_by_the_outage_before_it() {
    let callers = names(3_000);
    // The outages end at different points between two retransmissions.
    for outage_ms in [6_000, 6_400, 6_800] {
        let mut world = cluster();
        world.down = Some(EU);
        lose_eu(&mut world);
        assert!(callers.iter().all(|caller| world.ask(US_NODE, caller, 2)));
        world.run(outage_ms);

        world.down = None;
        let has_reached_store = (0..100).any(|_| {
            world.run(10);
            status(&world, 0).recovering > 0
        });
        assert!(has_reached_store);
        await_recovery(&mut world, 200, |_, _| true);
    }
}

#[test]
fn failover_needs_no_other_region_if_all_nodes_survive() {
    let mut world = cluster();
    assert!(world.ask(0, "k", 1));
    let replica = world.stores[EU].clone();
    assert!(world.ask(1, "k", 4));
    world.fail_over(EU, replica);

    world.run_partitioned(1_000, |_, _| false);
    assert_eq!(status(&world, 0).awaited_nodes, [world.nodes[1].incarnation().id.clone()]);
    await_recovery(&mut world, 1_500, isolate_eu);
    assert_eq!(drain(&mut world, 0), SHARE - 5);
}

#[test]
fn failover_waits_for_other_regions_if_caches_may_have_gaps() {
    let causes: [fn(&mut World); 3] = [
        |world| world.restart(1),
        |world| assert!(names(200).iter().all(|caller| world.ask(1, caller, 1))),
        // An old dump.
        |world| world.run(61_000),
    ];
    for cause in causes {
        let mut world = cluster_with("window = '1h'", |settings| settings.max_cached = 16);
        assert!(world.ask(0, "k", 1));
        let replica = world.stores[EU].clone();
        assert!(world.ask(1, "k", 2));
        world.run(200);
        cause(&mut world);
        world.fail_over(EU, replica);

        world.run_partitioned(4_000, isolate_eu);
        assert_eq!(status(&world, 0).recovering, 1);
        await_recovery(&mut world, 4_000, |_, _| true);
        assert_eq!(world.stored(EU, "k"), 3);
    }
}

#[test]
fn partitioned_region_serves_after_the_timeout_and_adds_up_usage_later() {
    let mut world = cluster();
    assert!(world.ask(0, "k", 5));
    world.run(200);
    lose_eu(&mut world);

    world.run_partitioned(24_900, isolate_eu);
    assert_eq!(drain(&mut world, 0), 0);
    world.run_partitioned(300, isolate_eu);
    assert_eq!(drain(&mut world, 0), SHARE);
    let RecoveryStatus { incomplete, timeouts, awaited_regions, .. } = status(&world, 0);
    assert_eq!((incomplete, timeouts, awaited_regions.len()), (1, 1, 2));

    await_recovery(&mut world, 5_000, |_, _| true);
    assert_eq!(world.stored(EU, "k"), SHARE + 5);
}

#[test]
fn recovery_is_complete_despite_frame_loss_and_a_second_fault() {
    let faults: [fn(&mut World); 4] = [
        |world| world.kill(0),
        |world| world.kill(US_NODE),
        |world| world.wipe(EU),
        |world| world.wipe(US),
    ];
    for (mut rng, fault) in (1..).zip(faults) {
        let (mut world, callers) = lost_with_many_callers();
        let mut is_resyncing = false;
        let has_started = (0..300).any(|_| {
            world.run_with(10, |call| match call.request {
                StoreRequest::Page(page) if page.limit.is_none() || page.cursor > 0 => {
                    is_resyncing |= page.limit.is_some();
                    Fate::Failed(StoreFailure::Timeout)
                }
                _ => Fate::Done,
            });
            is_resyncing
        });
        assert!(has_started);

        fault(&mut world);
        await_recovery(&mut world, 15_000, |_, _| draw(&mut rng) > 0);
        assert!(callers.iter().all(|caller| world.stored(EU, caller) == 2));
    }
}

#[test]
fn resync_is_not_confirmed_before_its_records_are_merged() {
    let (mut world, callers) = lost_with_many_callers();
    world.run_with(4_000, |call| match call.task() {
        StoreTask::Merge => Fate::Failed(StoreFailure::Timeout),
        _ => Fate::Done,
    });
    assert_eq!(status(&world, 0).recovering, 1);

    await_recovery(&mut world, 5_000, |_, _| true);
    assert!(callers.iter().all(|caller| world.stored(EU, caller) == 2));
}

#[test]
fn resync_into_a_full_store_is_repeated() {
    let (mut world, callers) = lost_with_many_callers();
    world.run_with(6_000, |call| match call.task() {
        StoreTask::Merge => Fate::Failed(StoreFailure::Full),
        _ => Fate::Done,
    });
    assert_eq!(status(&world, 0).recovering, 1);

    await_recovery(&mut world, 5_000, |_, _| true);
    assert!(callers.iter().all(|caller| world.stored(EU, caller) == 2));
}

#[test]
fn restore_into_a_full_store_skips_no_strict_record() {
    let mut world = cluster();
    assert!(world.ask(0, "k", 1));
    let replica = world.stores[EU].clone();
    assert!(world.ask(1, "k", 4));
    world.fail_over(EU, replica);

    let mut is_full = |call: &StoreCall| match call.task() {
        StoreTask::Restore => Fate::Failed(StoreFailure::Full),
        _ => Fate::Done,
    };
    for _ in 0..400 {
        world.step(10, &mut isolate_eu, &mut is_full);
    }
    assert_eq!(status(&world, 0).recovering, 1);

    await_recovery(&mut world, 1_500, isolate_eu);
    assert_eq!(drain(&mut world, 0), SHARE - 5);
}

#[test]
fn regions_that_recover_together_restore_before_they_serve_resyncs() {
    let mut world = cluster();
    assert!(world.ask(0, "k", 3));
    world.run(200);
    assert!(world.ask(US_NODE + 1, "k", 1));
    lose_eu(&mut world);
    world.wipe(US);
    world.wipe(AP);

    world.run_with(3_000, |call| match call.task() {
        StoreTask::Restore => Fate::Failed(StoreFailure::Unreachable),
        _ => Fate::Done,
    });
    assert_eq!(status(&world, 0).awaited_regions, [region_number(US)]);
    await_recovery(&mut world, 2_000, |_, _| true);
    assert_eq!(world.stored(EU, "k"), 4);
}

#[test]
fn unreachable_shard_delays_no_other() {
    let mut world = cluster_with("window = '1h'", |settings| settings.store_shards = STORE_SHARDS);
    lose_eu(&mut world);
    world.run(100);
    let epoch = world.stores[EU].epoch();
    world.run_with(2_000, |call| match &call.request {
        StoreRequest::Shard(StoreShard(7), call) if call.epoch == epoch => {
            Fate::Failed(StoreFailure::Unreachable)
        }
        _ => Fate::Done,
    });
    assert_eq!(status(&world, 0).recovering, 1);

    world.run(1_000);
    assert!(status(&world, 0).is_serving());
}

#[test]
fn new_nodes_request_one_resync_for_shards_that_connect_one_by_one() {
    let mut world = cluster_with("window = '1h'", |settings| settings.store_shards = STORE_SHARDS);
    assert!(world.ask(0, "k", 1));
    world.run(10_000);
    lose_eu(&mut world);

    // Behind a proxy, each shard first waits for the heartbeat of a running node.
    let mut pages = 0;
    for (ms, connected) in [(1_200, 5), (200, 10), (400, STORE_SHARDS)] {
        world.run_with(ms, |call| match &call.request {
            StoreRequest::Shard(shard, _) if shard.index() >= connected => {
                Fate::Failed(StoreFailure::Unreachable)
            }
            StoreRequest::Page(page) => {
                pages += usize::from(page.limit.is_some());
                Fate::Done
            }
            _ => Fate::Done,
        });
    }

    assert!(status(&world, 0).is_serving());
    assert_eq!(pages, 2, "one from each other region");
}

#[test]
fn starting_siblings_neither_restart_nor_delay_a_resync() {
    let (mut world, callers) = lost_with_many_callers();
    assert_eq!(stall_resyncs(&mut world, 2_500), 2, "one from each other region");

    for uptime_ms in [1_500, 300, 200] {
        world.restart(1);
        world.without_store = Some(1);
        assert_eq!(stall_resyncs(&mut world, 200), 0);
        world.without_store = None;
        assert_eq!(stall_resyncs(&mut world, uptime_ms), 0);
    }

    await_recovery(&mut world, 500, |_, _| true);
    assert!(callers.iter().all(|caller| world.stored(EU, caller) == 2));
}

#[test]
fn starting_sibling_that_may_have_lost_records_repeats_a_confirmed_resync() {
    let causes: [fn(&mut World); 3] = [
        |world| world.kill(1),
        |world| world.restart(1),
        // It was connected to a replaced primary.
        |world| world.nodes[1].handle_epoch(StoreShard::ALL, StoreEpoch(1)),
    ];
    for (index, cause) in causes.into_iter().enumerate() {
        let (mut world, _) = lost_with_many_callers();
        stall_resyncs(&mut world, 2_500);
        world.restart(1);
        world.without_store = Some(1);
        world.run(5_000);
        assert_eq!(status(&world, 0).awaited_regions, []);

        cause(&mut world);
        world.without_store = None;
        assert_eq!(stall_resyncs(&mut world, 3_000), 2, "cause {index}");
        assert_eq!(status(&world, 0).recovering, 1);
    }
}

#[test]
fn records_that_a_starting_sibling_drops_are_sent_again() {
    let (mut world, callers) = lost_with_many_callers();
    stall_resyncs(&mut world, 2_500);
    world.restart(1);

    // Only the sibling's merges are rejected, and before it has read the shard.
    for _ in 0..300 {
        world.without_store = None;
        world.call_store(1, &mut |call| match call.task() {
            StoreTask::Merge => Fate::Failed(StoreFailure::Full),
            _ => Fate::Failed(StoreFailure::Timeout),
        });
        world.without_store = Some(1);
        world.run(10);
    }
    assert!(world.nodes[1].store_sync.merges.with(|queue| queue.stats().rejected) > 0);

    world.without_store = None;
    assert_eq!(stall_resyncs(&mut world, 3_000), 2);
    await_recovery(&mut world, 2_000, |_, _| true);
    assert!(callers.iter().all(|caller| world.stored(EU, caller) == 2));
}

#[test]
fn records_that_a_starting_sibling_merges_into_a_replaced_primary_are_merged_again() {
    let (mut world, callers) = lost_with_many_callers();
    stall_resyncs(&mut world, 2_500);
    world.restart(1);
    world.without_store = Some(1);

    // The first epoch that the sibling sees is the new one, so it has no reason to report a loss.
    world.nodes[1].handle_epoch(StoreShard::ALL, world.stores[EU].epoch());
    let mut replaced = RecordTable::new(100_000, StoreEpoch(1));
    for _ in 0..300 {
        let (sibling, now) = (&world.nodes[1], world.now);
        while let Some(call) = sibling.poll_store(&world.policies, now) {
            let result = match call.task() {
                StoreTask::Merge => Ok(respond(&mut replaced, &call.request, wall(now))),
                _ => Err(StoreFailure::Timeout),
            };
            sibling.handle_store(&world.policies, now, call.pending, result);
        }
        world.run(10);
    }
    assert!(world.nodes[1].restore.status().stale_replies > 0);

    world.without_store = None;
    await_recovery(&mut world, 5_000, |_, _| true);
    assert!(callers.iter().all(|caller| world.stored(EU, caller) == 2));
}

#[test]
fn node_with_links_leads_recovery() {
    let mut world = cluster();
    lose_eu(&mut world);
    world.disconnect(0, AP_NODE);
    await_recovery(&mut world, 3_000, |_, _| true);
}

#[test]
fn removed_and_gone_regions_are_not_awaited() {
    let removals: [fn(&World); 2] = [
        |world| propose(world, &[1, 1]),
        |world| world.nodes[0].weights().declare_gone(world.now, &[region_number(AP)]),
    ];
    for remove in removals {
        let mut world = cluster();
        remove(&world);
        world.run(1_000);
        lose_eu(&mut world);
        world.kill(AP_NODE);
        await_recovery(&mut world, 2_000, |_, _| true);
    }
}

#[test]
fn idle_node_rarely_reads_its_shards() {
    let mut world = cluster();
    let mut calls = 0;
    world.run_with(20_000, |call| {
        calls += usize::from(call.task() == StoreTask::Recovery);
        Fate::Done
    });
    assert!(calls <= 2 * HOMES.len(), "{calls}");
}

#[test]
fn starting_node_ignores_the_weights_in_its_file() {
    let mut world = cluster();
    restart_eu_with(&mut world, &[8, 1, 1]);
    assert_eq!(drain(&mut world, 0), 0);

    world.run_partitioned(10, isolate_eu);
    assert_eq!(drain(&mut world, 0), SHARE);
}

#[test]
fn wiped_store_relearns_the_weights_before_it_serves() {
    let mut world = cluster_with("window = '10s'", |_| {});
    propose(&world, &[1, 4, 4]);
    world.run(12_000);

    lose_eu(&mut world);
    await_recovery(&mut world, 2_000, |_, _| true);
    assert_eq!(world.stores[EU].shard_state().regions, world.stores[US].shard_state().regions);
    assert_eq!(drain(&mut world, 0), 10);
}

#[test]
fn real_weights_replace_the_fallback_when_the_partition_heals() {
    let mut world = cluster();
    world.wipe(EU);
    restart_eu_with(&mut world, &[8, 1, 1]);
    world.run_partitioned(26_000, isolate_eu);
    assert!(world.ask(0, "other", 72));

    await_recovery(&mut world, 5_000, |_, _| true);
    assert_eq!([0, US_NODE].map(|at| drain(&mut world, at)), [SHARE; 2]);
}

#[test]
fn no_share_grows_until_every_region_has_stored_the_weights() {
    let mut world = cluster_with("window = '10s'", |_| {});
    let coordinator = sharing(3).coordinator();
    let late =
        [US, AP].into_iter().find(|region| Some(region_number(*region)) != coordinator).unwrap();
    world.down = Some(late);
    propose(&world, &[8, 1, 1]);
    world.run(12_000);

    let config = world.nodes[0].weights().config_status();
    assert_eq!(config.stored_epoch, Some(ConfigEpoch(1)));
    assert_eq!(config.missing, [region_number(late)]);
    assert!(!world.ask(0, "other", SHARE + 1));

    world.down = None;
    world.run(12_000);
    assert_eq!(drain(&mut world, 0), 72);
}

#[test]
fn billing_month_keeps_the_weights_that_it_started_with() {
    let mut world = cluster_with("window = 'month'\nanchor = 'since'", |_| {});
    propose(&world, &[8, 1, 1]);
    world.run(2_000);
    assert!(world.nodes[0].weights().config_status().agreed);

    // One billing day comes after the change, and the other before it.
    world.now += Micros::from_secs(2 * 3_600);
    world.run(3_000);
    let allowed = ["2020-01-15", "2020-01-14"]
        .map(|since| world.check_since(0, since, SHARE + 1, &CheckOptions::default()).allowed);
    assert_eq!(allowed, [true, false]);
}

//! Background work during floods, and with a store that is slow, stalled or full.
use alloc::collections::VecDeque;
use core::{iter, ops::Range};

use super::*;
use crate::{
    ids::{Caller, LimitId},
    node_tables::{Change, ChangeKind},
    policy::{Counting, LimitSpec, Scope},
    replication::ReceivedChanges,
    store::{Counts, Entry, EpochTag, MAX_CALL_COST},
    store_guard::Flow,
    time::Window,
};

const FLOODED: LimitId = LimitId(7);

/// Fresh changes of single-use keys.
fn flood(limit: LimitId, callers: Range<u64>) -> Vec<Change> {
    let window = Window::new(Micros::from_secs(3_600)).expect("in range");
    let counting = Counting::FixedWindow;
    let spec = LimitSpec { limit, window, scope: Scope::Global, quota: 9, counting };
    let entry = Entry::new(region_number(AP), EpochTag(1), HOUR, Counts { used: 1, refunded: 0 });
    let copy = Change::copy(Caller([0, 0]), spec, HOUR, &[entry].into_iter().collect());
    let fresh = |n| Change { caller: Caller([n, n]), kind: ChangeKind::Fresh, ..copy.clone() };
    callers.map(fresh).collect()
}

fn command_of(call: &StoreCall) -> &StoreCommand {
    let StoreRequest::Command(command) = &call.request else { panic!("{call:?}") };
    command
}

impl World {
    fn receive(&self, changes: Vec<Change>) {
        let from = incarnation(AP, 9, 1);
        let frame = ReceivedChanges { from, number: Some(1), is_backlog: false, changes };
        self.nodes[0].store_sync.queue_merges(frame);
    }

    fn due_calls(&self, at: usize) -> Vec<StoreCall> {
        iter::from_fn(|| self.nodes[at].poll_store(&self.policies, self.now)).collect()
    }

    fn finish_call(&mut self, at: usize, call: StoreCall) {
        let response = respond(&mut self.stores[self.homes[at]], &call.request, wall(self.now));
        self.nodes[at].handle_store(&self.policies, self.now, call.pending, Ok(response));
    }

    /// Runs for 50 ms, in which `eu` queues 1,000 changes, and `us` merges only one command of them.
    fn step_flood(&mut self, queued: &mut VecDeque<StoreCall>) {
        let changes = flood(FLOODED, self.now.0..self.now.0 + 1_000);
        self.nodes[0]
            .peers
            .replication
            .with(|peers| peers.queue_for(&[region_number(US)], changes));

        self.now += Micros::from_millis(50);
        self.call_store(0, &mut |_| Fate::Done);
        self.nodes[1].handle_epoch(StoreShard::ALL, self.stores[US].epoch());
        for call in self.due_calls(1) {
            match call.flow() {
                Flow::Recovery => self.finish_call(1, call),
                _ => queued.push_back(call),
            }
        }
        if let Some(call) = queued.pop_front() {
            self.finish_call(1, call);
        }

        for (from, to) in [(&self.nodes[0], &self.nodes[1]), (&self.nodes[1], &self.nodes[0])] {
            from.handle_timeout(self.now);
            while let Some((_, bytes)) = from.poll_frame(self.now) {
                to.handle_frame(self.now, from.incarnation(), &bytes).expect("valid");
            }
        }
    }
}

#[test]
fn other_limits_replicate_during_a_flood() {
    let mut world = World::of(&global(100, "eventual", "window = '1h'"), &[EU, US]);
    world.run(5_000);
    let mut queued = VecDeque::new();
    let names = names(5_000);
    let rounds: Vec<_> = names.chunks(10).collect();
    for (round, callers) in rounds.iter().enumerate() {
        assert!(callers.iter().all(|name| world.ask(0, name, 60)));
        world.step_flood(&mut queued);
        if let Some(second_ago) = round.checked_sub(20) {
            assert!(rounds[second_ago].iter().all(|name| world.stored(US, name) == 60), "{round}");
        }
    }
    assert!(world.nodes[0].stats().replication.overflowed > 0);
    let waiting = world.nodes[1].status(world.now).merges.waiting;
    assert!(waiting < 4_096, "retransmissions have piled up: {waiting}");

    queued.into_iter().for_each(|call| world.finish_call(1, call));
    world.run(10_000);
    let status = world.nodes[0].status(world.now);
    assert_eq!((status.unacknowledged, status.needs_anti_entropy), (0, false));
}

#[test]
fn strict_recovery_finishes_during_a_flood() {
    let policies = global(90, "strict", "window = '1h'");
    let mut world = World::tuned(&policies, &[EU, US], |settings| settings.regions = sharing(2));
    world.run(6_000);
    let names = names(500);
    assert!(names.iter().all(|name| world.ask(1, name, 3)));
    world.run(500);
    let mut queued = VecDeque::new();
    (0..40).for_each(|_| world.step_flood(&mut queued));

    world.wipe(US);
    world.restart(1);
    queued.clear();
    (0..60).for_each(|_| world.step_flood(&mut queued));
    assert!(world.nodes[1].recovery.status().is_serving());
    assert!(names.iter().all(|name| world.stored(US, name) == 3));
}

#[test]
fn full_merge_queue_refuses_only_the_flooded_limit() {
    let world = World::new(&[EU]);
    world.receive(flood(FLOODED, 0..131_072));
    world.receive([flood(FLOODED, 0..10), flood(LimitId(8), 0..1)].concat());
    assert_eq!(world.nodes[0].status(world.now).merges.waiting, 131_073);
}

#[test]
fn backlog_backs_off_and_then_drains_past_a_stalled_shard() {
    let mut world = World::tuned(POLICIES, &[EU], |settings| settings.store_shards = 4);
    let names = names(1_000);
    world.down = Some(EU);
    assert!(names.iter().all(|name| world.ask(0, name, 1)));
    world.down = None;

    let mut attempts = 0;
    world.run_with(2_000, |_| {
        attempts += 1;
        Fate::Failed(StoreFailure::Rejected)
    });
    // At most two commands for each shard and backoff.
    assert!(attempts <= 4 * 2 * 22, "{attempts}");

    world.now += Micros::from_millis(250);
    let is_stalled = |key: Key| StoreShard::of(key.caller, 4) == StoreShard(0);
    let mut stalled_cost = 0;
    for _ in 0..100 {
        for call in world.due_calls(0) {
            if is_stalled(command_of(&call).operations[0].key) {
                stalled_cost += command_of(&call).cost();
            } else {
                world.finish_call(0, call);
            }
        }
    }
    assert!(stalled_cost < 2 * MAX_CALL_COST, "{stalled_cost}");
    assert!(names.iter().all(|name| is_stalled(world.key(name, 0)) || world.stored(EU, name) == 1));
    assert!(world.nodes[0].next_store(world.now) > world.now);
}

#[test]
fn queued_report_outlasts_a_wait_in_the_scheduler() {
    let deadline = Some(Micros::from_millis(100));
    let mut world = World::tuned(POLICIES, &[EU], |settings| settings.max_call_time = deadline);
    world.run(100);
    world.down = Some(EU);
    world.run_update(0, world.report(0, 7, &CheckOptions::default())).expect("queued");

    let call = world.due_calls(0).pop().expect("due");
    world.now += Micros::from_secs(2);
    world.finish_call(0, call);
    assert_eq!(world.stored(EU, "k"), 7);
}

#[test]
fn full_merge_queue_keeps_local_strict_changes() {
    let world = World::new(&[EU]);
    for mut change in flood(FLOODED, 0..262_145) {
        change.spec.counting = Counting::Strict;
        world.nodes[0].store_sync.queue_for_all(change);
    }
    assert_eq!(world.nodes[0].status(world.now).merges.waiting, 262_145);
}

#[test]
fn queued_report_overtakes_the_backlog_of_another_limit() {
    let mut world = World::new(&[EU]);
    world.down = Some(EU);
    for _ in 0..500 {
        world.run_update(0, world.report(0, 1, &CheckOptions::default())).expect("queued");
    }
    world.policies = parse(&global(100, "eventual", "window = '1h'"));
    world.run_update(0, world.report(0, 7, &CheckOptions::default())).expect("queued");

    world.due_calls(0).into_iter().take(2).for_each(|call| world.finish_call(0, call));
    assert_eq!(world.stored(EU, "k"), 7);
}

#[test]
fn full_store_still_merges_the_changes_of_other_limits() {
    let mut world = World::new(&[EU]);
    world.receive([flood(FLOODED, 0..500), flood(LimitId(8), 0..5)].concat());
    world.run_with(10, |call| {
        let has_flood = command_of(call).operations.iter().any(|merge| merge.key.limit == FLOODED);
        if has_flood { Fate::Failed(StoreFailure::Full) } else { Fate::Done }
    });
    let merges = world.nodes[0].status(world.now).merges;
    assert_eq!((merges.merged, merges.rejected), (5, 500));
}

#[test]
fn denial_reports_overtake_a_flood_of_them() {
    let mut world = World::new(&[EU]);
    for change in [flood(FLOODED, 0..33_000), flood(LimitId(8), 40_000..40_001)].concat() {
        world.nodes[0].store_sync.report_denials(world.now, change.record(), 1);
    }
    world.now += Micros::from_secs(5);
    assert_eq!(command_of(&world.due_calls(0)[0]).operations[1].key.limit, LimitId(8));
}

#[test]
fn sums_are_write_backs_and_a_late_retry_is_not_charged_twice() {
    let mut world = World::of(&global(100, "eventual", "window = '1h'"), &[EU]);
    world.run(1_000);
    world.down = Some(EU);
    assert!(world.ask(0, "k", 4) && world.ask(0, "j", 4));
    world.down = None;
    world.run_with(2_000, |_| Fate::ReplyLost);

    world.now += Micros::from_secs(590);
    let retry = world.due_calls(0).into_iter().find(|call| call.task() == StoreTask::Sums).unwrap();
    assert!(command_of(&retry).is_write_back());
    world.now += Micros::from_secs(20);
    world.finish_call(0, retry);
    world.run(2_000);

    assert_eq!(world.stored(EU, "k"), 4);
    assert!(!world.nodes[0].status(world.now).has_unwritten);
}

#[test]
fn waiting_in_the_scheduler_does_not_shift_bucket_levels() {
    let policies = global(100, "eventual", "window = '10s'\nalgorithm = 'token-bucket'");
    let mut world = World::of(&policies, &[EU]);
    world.run(6_000);
    assert!(world.ask(0, "k", 100));
    let key = world.key("k", 0);
    let cached = |world: &World| -> Vec<Change> {
        let node = &world.nodes[0].node;
        let now = node.cluster_time(world.now);
        node.with_shard(key, |shard| shard.cache.next_copies(0, &mut 9, now, |_, _| true).0)
    };
    let copies = cached(&world);
    let unrelated = Change { caller: Caller([1, 1]), ..copies[0].clone() };

    for changes in [[unrelated].into(), copies.clone()] {
        world.receive(changes);
        let calls = world.due_calls(0);
        world.now += Micros::from_millis(800);
        calls.into_iter().for_each(|call| world.finish_call(0, call));
    }
    assert!(cached(&world)[0].empty_at.0.abs_diff(copies[0].empty_at.0) < 10_000);
    assert_eq!(world.used(0, "k"), 84);
}

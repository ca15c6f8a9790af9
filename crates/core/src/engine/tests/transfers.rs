//! Transfers and debts under failures and contention.

use super::*;
use crate::{
    check::{MAX_WAIT, WaitQueue, Waiter},
    store::OpKind,
};

const HOURLY: &str = "window = '1h'\nwait = '500ms'";

/// A cluster whose regions share a `strict` quota of 90 evenly.
fn cluster(homes: &[usize], lines: &str) -> World {
    let regions = sharing(homes.iter().max().expect("a node") + 1);
    let policies = global(90, "strict", lines);
    let mut world = World::tuned(&policies, homes, |settings| settings.regions = regions.clone());
    world.run(6_000);
    world
}

/// Two regions with 45 units each, of which `us` has just requested 15 more.
fn requested() -> World {
    let mut world = cluster(&[EU, US], HOURLY);
    assert!(!world.ask(US, "k", 60));
    world
}

/// Units that a region has given and received, according to its store.
fn transferred(world: &World, region: usize) -> (u64, u64) {
    let record = world.stores[region].get(&world.key("k", 0), wall(world.now));
    let entries = record.map(|record| record.entries).unwrap_or_default();
    (entries.given_by(RegionNumber::LOCAL, HOUR), entries.given_to(RegionNumber::LOCAL, HOUR))
}

fn fail_merges(call: &StoreCall) -> Fate {
    if call.task() == StoreTask::Merge { Fate::Failed(StoreFailure::Timeout) } else { Fate::Done }
}

fn assert_no_more_transfer_calls(world: &mut World) {
    world.run_with(70_000, |call| {
        assert_ne!(call.task(), StoreTask::Transfer);
        Fate::Done
    });
}

#[test]
fn a_transfer_is_resent_until_the_recipients_store_has_it() {
    let mut world = requested();
    world.run_with(1_000, fail_merges);
    assert_eq!([EU, US].map(|region| transferred(&world, region)), [(15, 0), (0, 0)]);

    world.run(3_000);
    assert!(world.ask(US, "k", 60));
}

#[test]
fn a_transfer_whose_reply_was_lost_reaches_the_recipient() {
    let mut world = requested();
    world.run_with(100, |call| {
        let gives = matches!(&call.request, StoreRequest::Command(command)
            if matches!(command.operations[0].op_kind, OpKind::Transfer { total: 1.., .. }));
        if gives { Fate::ReplyLost } else { Fate::Done }
    });
    world.run_with(1_000, |_| Fate::Failed(StoreFailure::Timeout));
    assert_eq!([EU, US].map(|region| transferred(&world, region)), [(15, 0), (0, 0)]);

    world.run(2_000);
    assert_eq!(transferred(&world, US), (0, 15));
    assert_no_more_transfer_calls(&mut world);
}

#[test]
fn anti_entropy_delivers_a_transfer_that_was_lost_with_all_nodes() {
    let mut world = requested();
    world.run_with(300, fail_merges);
    (0..2).for_each(|node| world.restart(node));

    world.run(70_000);
    assert_eq!(transferred(&world, US), (0, 15));
}

#[test]
fn a_giver_with_an_empty_cache_passes_on_units_that_it_received() {
    let mut world = requested();
    world.run(300);
    world.restart(US);
    world.run(6_000);

    assert!(!world.ask(EU, "k", 90));
    world.run(100);
    assert!(world.ask(EU, "k", 90));
}

#[test]
fn a_giver_reports_usage_that_only_its_store_knows() {
    let mut world = cluster(&[EU, US], HOURLY);
    let (command, _never_completed) = world.plan(EU, 45, &CheckOptions::default());
    world.apply(EU, &command).expect("the store is up");

    assert!(world.check(US, 60).may_wait());
    world.run(100);
    assert_eq!(world.check(US, 60).reason, Some(Reason::Limit));
}

#[test]
fn a_burst_may_wait_for_units_that_are_given_but_not_yet_delivered() {
    for node in 0..2 {
        let mut world = cluster(&[US, US, EU], HOURLY);
        assert!(world.ask(2, "k", 40));
        world.run(60_000);

        // `us` holds 45 units, and `eu` the last 5.
        for sent in 0..50 {
            let check = world.check(node, 1);
            assert!(check.allowed || check.may_wait(), "node {node}, check {sent}: {check:?}");
            world.run_with(10, |call| if sent < 40 { Fate::Done } else { fail_merges(call) });
        }
    }
}

#[test]
fn a_burst_does_not_wait_for_units_that_were_given_to_a_partitioned_region() {
    let mut world = cluster(&[EU, US, AP], HOURLY);
    let run = |world: &mut World, ms| world.run_partitioned(ms, |from, to| from == EU || to == EU);
    run(&mut world, 5_000);
    assert!(!world.ask(AP, "k", 60));
    run(&mut world, 500);
    assert_eq!(transferred(&world, EU), (30, 0));

    for _ in 0..30 {
        assert!(world.ask(US, "k", 1));
        run(&mut world, 10);
    }
    let denial = world.check(US, 1);
    assert_eq!((denial.reason, denial.may_wait()), (Some(Reason::QuotaElsewhere), false));
}

#[test]
fn transfers_and_debts_work_in_any_billing_month() {
    // On 14 November, the second caller is still in October's period.
    for date in ["2020-01-05", "2020-01-20"] {
        let mut world = cluster(&[EU, US], "window = 'month'\nanchor = 'since'");
        assert!(!world.check_since(US, date, 60, &world.reserving(US)).allowed);
        world.run(100);
        let reservation = world.check_since(US, date, 60, &world.reserving(US)).reservation;
        let reservation = reservation.expect("the units have arrived");

        // The partition leaves the debt to the timer.
        world.run_partitioned(3_000, |_, _| false);
        assert_eq!(world.settle(US, &reservation, 90), Ok(90));
        world.run_partitioned(20_000, |_, _| false);
        world.run(5_000);
        assert!(!world.check_since(EU, date, 1, &CheckOptions::default()).allowed, "{date}");
    }
}

#[test]
fn a_debt_is_collected_from_credited_units() {
    let mut world = cluster(&[EU, US], HOURLY);
    assert_eq!(world.credit(EU, 1, 110), Ok(200));
    world.run(1_000);

    let report = world.report(US, 250, &CheckOptions::default());
    world.run_update(US, report).expect("the store is up");
    world.run(2_000);
    assert_eq!(transferred(&world, EU), (100, 0));
    assert_no_more_transfer_calls(&mut world);
}

#[test]
fn a_region_that_overspent_after_a_loss_requests_the_debt_without_another_check() {
    let mut world = cluster(&[EU, US], HOURLY);
    assert!(world.ask(US, "k", 45));
    world.run(1_000);

    world.wipe(US);
    world.restart(US);
    world.run_partitioned(30_000, |_, _| false);
    assert!(world.ask(US, "k", 45));

    world.run(10_000);
    assert_eq!(transferred(&world, EU), (45, 0));
    assert!(!world.ask(EU, "k", 1));
}

/// Frames in flight: when each arrives, its sender and its receiver.
type Network = Vec<(MonoTime, usize, usize, Vec<u8>)>;

/// Advances by 2 ms. Frames take 40 to 46 ms between regions.
fn step_with_latency(world: &mut World, network: &mut Network, rng: &mut u32) {
    world.now += Micros::from_millis(2);
    let now = world.now;
    for (_, from, to, bytes) in network.extract_if(.., |(arrival, ..)| *arrival <= now) {
        let sender = world.nodes[from].incarnation();
        world.nodes[to].handle_frame(now, sender, &bytes).expect("a valid frame");
    }

    for from in 0..world.nodes.len() {
        world.timers[from].store = now;
        world.call_store(from, &mut |_| Fate::Done);
        world.nodes[from].handle_timeout(now);
        while let Some((to, bytes)) = world.nodes[from].poll_frame(now) {
            let to = world.nodes.iter().position(|node| *node.incarnation() == to).expect("a peer");
            let is_local = world.homes[from] == world.homes[to];
            let delay = if is_local { 0 } else { 40 + 2 * draw(rng) as u64 };
            network.push((now + Micros::from_millis(delay), from, to, bytes));
        }
    }
}

/// A reservation of 60% of the quota that retries as a node's waiting check does.
struct Contender {
    node: usize,
    next_attempt: Option<MonoTime>,
    waiter: Option<Waiter>,
}

impl Contender {
    /// Makes an attempt if one is due, and returns whether it succeeded.
    fn poll(&mut self, world: &mut World, key: &str) -> bool {
        let now = world.now;
        if self.next_attempt.is_none_or(|due| now < due) {
            return false;
        }

        let plan = world.try_plan(self.node, key, 54, Purpose::Charge, &world.reserving(self.node));
        let decision = world.decide(self.node, plan);
        let pause = if let Some(waiter) = &self.waiter {
            waiter.pause(&decision, now)
        } else {
            let (waiter, pause) = WaitQueue::default().enter(&decision, now, MAX_WAIT).unzip();
            self.waiter = waiter;
            pause
        };
        self.next_attempt = pause.map(|pause| now + pause);
        decision.allowed
    }
}

#[test]
fn exactly_one_of_three_competing_reservations_wins() {
    for nodes_per_region in [1, 2] {
        // Four round trips, the recommended `wait`.
        let homes = [EU, US, AP].repeat(nodes_per_region);
        let mut world = cluster(&homes, "window = '1h'\nwait = '350ms'");
        let mut network = Network::new();
        let mut rng = 1;
        (0..10_000).for_each(|_| step_with_latency(&mut world, &mut network, &mut rng));

        for key in names(200) {
            let stagger = Micros::from_millis([0, 4, 14, 40][draw(&mut rng)]);
            let mut contenders = [EU, US, AP].map(|region| Contender {
                node: region + 3 * (draw(&mut rng) % nodes_per_region),
                next_attempt: Some(world.now + stagger.times(draw(&mut rng) as u64)),
                waiter: None,
            });

            let mut winners = 0;
            while contenders.iter().any(|contender| contender.next_attempt.is_some()) {
                for contender in &mut contenders {
                    winners += usize::from(contender.poll(&mut world, &key));
                }
                step_with_latency(&mut world, &mut network, &mut rng);
            }
            assert_eq!(winners, 1, "{key} with {nodes_per_region} nodes per region");
        }
    }
}

//! Global buckets: what must not refill them.

use alloc::format;

use super::{reserve::ATTRIBUTES, *};
use crate::{check::CheckOptions, policy::RequestLimit};

/// Policies with one global bucket of 100 tokens a second. Requests may bring another quantity.
fn bucket(consistency: &str) -> PolicySet {
    let text = format!(
        "[[policy]]\nname = 'p'\nkey = ['api_key']\nrequest_limits = true\n\
         [[policy.limit]]\nname = 'l'\nquantity = 100\nwindow = '1s'\nalgorithm = 'token-bucket'\n\
         scope = 'global'\nconsistency = '{consistency}'"
    );
    PolicySet::parse(&text).expect("a policy")
}

/// One region with one node, whose store is open for rights.
fn one_region(consistency: &str) -> World {
    let mut world = World::new(vec![session("eu", "eu-0", 1)]);
    let eu = RegionNumber::of(&RegionName::new("eu").expect("a name"));
    let regions = Regions::first(RegionWeights::even(&[eu]).expect("a split"));
    let settings = EngineSettings { regions, ..world.nodes[0].0.settings.clone() };
    let random = Box::new(Xoshiro256PlusPlus::seed_from_u64(1));
    world.nodes[0].0 = Engine::new(settings, MonoTime(0), START, random).expect("valid settings");
    world.policies = bucket(consistency);
    world.nodes[0].0.handle_store_clock(world.now, world.now, wall(world.now));
    world.run_with_store(6_000);
    world
}

impl World {
    /// Lets time pass, and carries out the background calls of the first node.
    fn run_with_store(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.run(10, |_, _| true);
            let (engine, store) = &mut self.nodes[0];
            while let Some(StoreCall { request, ticket }) =
                engine.poll_store(&self.policies, self.now)
            {
                let answer = match request {
                    StoreRequest::Command(command) => {
                        StoreAnswer::Command(store.apply(&command, wall(self.now)).expect("room"))
                    }
                    StoreRequest::Roster(_, call) => {
                        StoreAnswer::Roster(store.answer_roster(&call))
                    }
                };
                engine.handle_store(&self.policies, self.now, ticket, Ok(answer));
            }
        }
    }

    /// Whether a check passes that brings its own quantity.
    fn passes_with(&mut self, quantity: u64, cost: u64) -> bool {
        let limits = [RequestLimit { name: "l".into(), quantity, ..RequestLimit::default() }];
        self.ask_in(0, cost, &CheckOptions { limits: &limits, ..CheckOptions::default() }, true)
            .allowed
    }
}

#[test]
fn reading_usage_does_not_refill_a_mirror_of_another_quantity() {
    for quantity in [10, 1_000] {
        let mut world = one_region("plain");
        assert!(world.passes_with(quantity, quantity));
        world.used(0, "k");
        world.run_with_store(200);
        assert!(!world.passes_with(quantity, quantity / 2), "{quantity}");
        assert!(world.passes_with(quantity, quantity / 10), "{quantity}");
    }
}

#[test]
fn reading_usage_does_not_renew_rights_of_another_quantity() {
    // The second run crosses the end of a term.
    for wait in [0, 53_900] {
        let mut world = one_region("strict");
        world.run_with_store(wait);
        assert!(world.passes_with(10, 10), "{wait}");
        assert_eq!(world.used(0, "k"), 10, "{wait}");
        world.run_with_store(200);
        world.used(0, "k");
        assert!(!world.passes_with(10, 3), "{wait}");
        assert!(world.passes_with(10, 2), "{wait}");
    }
}

#[test]
fn usage_shows_rights_that_the_node_has_not_spent_itself() {
    let mut world = one_region("strict");
    let subject = [CheckSubject { attributes: &ATTRIBUTES("k"), cost: 40 }];
    let (engine, store) = &mut world.nodes[0];
    let plan = engine.plan(&world.policies, &SECRET, world.now, &subject, Purpose::Charge);
    // The node never receives the reply, as if a sibling had sent the command.
    let Ok(CheckPlan::Send(command, _)) = plan else { panic!("no command") };
    store.apply(&command, wall(world.now)).expect("room");
    world.run_with_store(100);
    let usage = world.ask_with(0, "k", 1, Purpose::Usage, true).limits.remove(0);
    assert_eq!((usage.used, usage.regions[0].counts.used), (30, 30));
}

/// Two connected regions with a `plain` bucket.
fn two_regions() -> World {
    let mut world = World::new(vec![session("eu", "eu-0", 1), session("us", "us-0", 2)]);
    world.policies = bucket("plain");
    world.connect(0, 1);
    world.run(2_000, |_, _| true);
    world
}

#[test]
fn a_mirror_refunds_only_tokens_that_have_not_drained() {
    // The node that has reserved counts from the charge, and its peer from the end of the window.
    for (wait, cost, free) in [(1_700, 100, [15, 25]), (500, 45, [60, 100]), (50, 1, [95, 100])] {
        let mut world = two_regions();
        let reservation = world.reserve(0, 100).expect("room");
        world.run(wait, |_, _| true);
        assert!(world.ask(0, "k", cost));
        world.run(100, |_, _| true);
        let cancel = world.nodes[0].0.settle(&world.policies, world.now, reservation, 0, true);
        world.run_update(0, 0, cancel).expect("accepted");
        world.run(100, |_, _| true);
        for (at, free) in free.into_iter().enumerate() {
            // The result depends a little on when frames are sent.
            let found = 100 - world.used(at, "k");
            assert!((free..=free + 20).contains(&found), "{wait} ms, node {at}: {found}");
        }
    }
}

#[test]
fn a_healed_store_keeps_the_debt_of_a_bucket() {
    for is_checked_first in [false, true] {
        let mut world = one_region("strict");
        let subject = CheckSubject { attributes: &ATTRIBUTES("k"), cost: 10_000 };
        let options = CheckOptions::default();
        let report =
            world.nodes[0].0.report(&world.policies, &SECRET, world.now, subject, &options);
        world.run_update(0, 0, report.expect("planned")).expect("accepted");
        world.run_with_store(100);
        world.wipe(0);
        if is_checked_first {
            assert!(!world.ask(0, "k", 1));
        } else {
            assert!(!world.ask(0, "another", 1));
        }
        world.run_with_store(10_000);
        assert!(world.ask(0, "another", 1), "the store is open again");
        assert!(!world.ask(0, "k", 1), "{is_checked_first}");
        assert!((8_900..9_200).contains(&world.used(0, "k")), "{is_checked_first}");
    }
}

#[test]
fn a_refused_check_does_not_hide_the_charge_of_one_under_way() {
    let mut world = one_region("plain");
    let attributes: &Attributes<'_> = &[("route", "/api/x"), ("api_key", "k")];
    let (engine, store) = &mut world.nodes[0];
    let plans = [101, 100].map(|cost| {
        let subjects = [CheckSubject { attributes, cost }];
        engine
            .plan(&world.policies, &SECRET, world.now, &subjects, Purpose::Charge)
            .expect("planned")
    });
    for plan in plans {
        let CheckPlan::Send(command, ticket) = plan else { panic!("it needs the store") };
        let reply = store.apply(&command, wall(world.now)).expect("room");
        let _ = engine.complete(world.now, ticket, Ok(reply));
    }
    assert!(!world.ask_with(0, "k", 50, Purpose::Charge, true).allowed);
}

//! Refunds.

use super::*;
use crate::{
    counts::Tally,
    policy::Limit,
    store::{COUNT_MAX, Counts},
};

impl World {
    /// Has a node refund a cost of each limit of a key, in the windows `ago` before the current ones. Returns by how much
    /// the region's refunds grew.
    pub(super) fn refund(
        &mut self,
        at: usize,
        key: &str,
        cost: u64,
        ago: u64,
        store_up: bool,
    ) -> Vec<u64> {
        let attributes: &Attributes<'_> = &[("route", "/api/x"), ("api_key", key)];
        let policy = self.policies.matching(attributes).next().expect("a policy").clone();
        let caller = policy.caller(&SECRET, attributes);
        let subject = CheckSubject { attributes, cost };
        let (engine, store) = &mut self.nodes[at];
        let cluster = engine.cluster_time(self.now);
        let refund = |limit: &Limit| {
            let key = Key { caller, limit: limit.id };
            let label = WindowId(limit.window.id_at(cluster).0 - ago);
            let refunded = || {
                let regions = engine.regions_of(key, label);
                regions.iter().map(|(_, tally)| tally.counts.refunded).sum::<u64>()
            };
            let before = refunded();
            let planned =
                engine.plan_caller_refund(&self.policies, &SECRET, self.now, &subject, label, None);
            if let Some((command, ticket)) = planned {
                let result = if store_up {
                    Ok(store.apply(&command, wall(self.now)).expect("room"))
                } else {
                    Err(StoreFailure::Timeout)
                };
                engine.handle_caller_refund(self.now, ticket, &result);
            }
            refunded() - before
        };
        policy.limits.iter().map(refund).collect()
    }

    fn used_everywhere(&mut self, key: &str) -> Vec<u64> {
        (0..self.nodes.len()).map(|at| self.used(at, key)).collect()
    }
}

#[test]
fn what_is_given_back_may_be_spent_again_also_by_who_had_heard_of_it() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 40));
    world.run(200, |_, _| true);
    assert_eq!(world.used_everywhere("k"), [40, 40, 40]);
    assert_eq!(world.refund(0, "k", 15, 0, true), [15, 15]);
    assert_eq!(world.used(0, "k"), 25, "at once where it was spent");
    world.run(200, |_, _| true);
    assert_eq!(world.used_everywhere("k"), [25, 25, 25]);
    assert!(world.ask(0, "k", 25), "of the minute's 50");
    // A wiped store receives from its node what is left.
    world.wipe(0);
    assert_eq!(world.used(0, "k"), 50);
}

#[test]
fn nobody_gives_back_more_than_it_admitted() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 10) && world.ask(1, "k", 20));
    world.run(200, |_, _| true);
    assert_eq!(world.refund(0, "k", 12, 0, true), [10, 10]);
    assert_eq!(world.refund(0, "k", 12, 0, true), [0, 0]);
    assert_eq!(world.refund(2, "k", 1, 0, true), [0, 0], "it has admitted nothing");
    world.run(200, |_, _| true);
    assert_eq!(world.used_everywhere("k"), [20, 20, 20]);
}

#[test]
fn a_window_takes_refunds_until_the_next_one_ends() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 10));
    world.run(70_000, |_, _| true);
    assert_eq!(world.refund(0, "k", 4, 1, true), [0, 4], "the hour before, and the minute before");
    world.run(200_000, |_, _| true);
    assert_eq!(world.refund(0, "k", 4, 4, true), [0, 0]);
    assert_eq!(world.used(0, "k"), 10);
}

#[test]
fn a_refund_without_an_answer_changes_no_count() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 50));
    assert_eq!(world.refund(0, "k", 10, 0, false), [0, 0]);
    assert!(!world.ask(0, "k", 1), "of the minute's 50");
    world.run(200, |_, _| true);
    assert_eq!(world.used(1, "k"), 50);
}

#[test]
fn who_has_stopped_spends_what_it_gives_back() {
    let mut world = World::new(vec![session("eu", "eu-0", 1), session("us", "us-0", 1)]);
    let eventual = "[[policy]]\nname = \"api\"\nmatch = { route = \"/api/**\" }\nkey = [\"api_key\"]\n\
                    [[policy.limit]]\nname = \"about\"\nquantity = 1000\nwindow = \"10s\"\nscope = \"global\"\n";
    world.policies = PolicySet::parse(eventual).expect("the policies are right");
    world.connect(0, 1);
    world.run(500, |_, _| true);
    let spend = |world: &mut World, most: u64| (0..most).filter(|_| world.ask(0, "k", 1)).count();
    for _ in 0..20 {
        spend(&mut world, 60);
        world.run(50, |_, _| true);
    }
    assert!(!world.ask(0, "k", 1), "it has stopped");
    assert_eq!(world.refund(0, "k", 300, 0, true), [300]);
    for _ in 0..40 {
        spend(&mut world, 20);
        world.run(50, |_, _| true);
    }
    assert!(world.used(0, "k") > 990, "{}", world.used(0, "k"));
}

#[test]
fn what_a_peer_claims_to_have_given_back_weighs_against_nobody_else() {
    use crate::counts::{LimitShape, OwnUsage, Tick};
    let mut world = three_regions();
    assert!(world.ask(1, "k", 50));
    // Another session reports the highest possible use, all of it refunded.
    let limit = world.policies.policies[0].limits[0].clone();
    let attributes: &Attributes<'_> = &[("route", "/api/x"), ("api_key", "k")];
    let caller = world.policies.policies[0].caller(&SECRET, attributes);
    let label = limit.window.id_at(world.nodes[2].0.cluster_time(world.now));
    let shape = LimitShape { limit: limit.id, window: limit.window, scope: limit.scope };
    let counts = Counts { used: COUNT_MAX, refunded: COUNT_MAX };
    let add = Tally { counts, offered: COUNT_MAX };
    let asked = OwnUsage { caller, shape, label, quantity: limit.quantity, add, replicate: true };
    let (key, now) = (Key { caller, limit: limit.id }, world.now);
    world.nodes[2].0.with_shard(key, |shard| shard.add_own(&asked, Tick::of(now)));
    world.run(500, |_, _| true);
    assert_eq!(world.used(0, "k"), 50);
}

#[test]
fn refunds_of_siblings_add_up_in_their_store() {
    let mut world = World::new(vec![session("eu", "eu-0", 1), session("eu", "eu-1", 1)]);
    world.connect(0, 1);
    let swap = |world: &mut World| {
        let (left, right) = world.nodes.split_at_mut(1);
        mem::swap(&mut left[0].1, &mut right[0].1);
    };
    assert!(world.ask(0, "k", 20));
    swap(&mut world);
    assert!(world.ask(1, "k", 30));
    // Neither node has the other's refund, and one store accepts both.
    assert_eq!(world.refund(1, "k", 6, 0, true), [6, 6]);
    swap(&mut world);
    assert_eq!(world.refund(0, "k", 5, 0, true), [5, 5]);
    world.run(200, |_, _| true);
    assert_eq!(world.used(0, "k"), 39);
    assert!(!world.ask(0, "k", 12) && world.ask(0, "k", 11));
}

//! Monthly windows anchored on a caller's billing date. The tests start on 2023-11-14 at 22:30.
use super::*;
use crate::{
    check::{CheckLimits, LimitVerdict, PlanError},
    time::Anchor,
};

const OCTOBER: WindowId = WindowId(53 * 12 + 9);
/// A caller with this date is still in the period of October.
pub(super) const LATE: &str = "2020-01-20";
/// Its period starts in October too.
const LATER: &str = "2020-01-25";

fn monthly() -> World {
    let mut world =
        World::of(&global(100, "eventual", "window = 'month'\nanchor = 'since'"), &[EU, US]);
    world.run(4_000);
    world
}

impl World {
    pub(super) fn check_since(
        &mut self,
        at: usize,
        date: &str,
        cost: u64,
        options: &CheckOptions<'_>,
    ) -> Decision {
        let subject = [CheckSubject { attributes: &[("api_key", "k"), ("since", date)], cost }];
        let plan = CheckLimits::find(&self.policies, &SECRET, &subject, options).map(|limits| {
            self.nodes[at].plan(limits, &SECRET, self.now, &subject, Purpose::Charge, options)
        });
        self.decide(at, plan.expect("planned"))
    }

    fn charge_since(&mut self, at: usize, date: &str, cost: u64) -> LimitVerdict {
        self.check_since(at, date, cost, &CheckOptions::default()).limits.remove(0)
    }

    pub(super) fn key_since(&self, date: &str) -> Key {
        self.policies.policies[0].limits[0].key(self.key("k", 0).caller, Anchor::parse_date(date))
    }

    /// The usage of `k` in the period of October, in each region's store.
    fn stored_since(&self, date: &str) -> [u64; 2] {
        let record = |region: usize| self.stores[region].get(&self.key_since(date), wall(self.now));
        [EU, US].map(|region| record(region).map_or(0, |record| record.total(OCTOBER)))
    }
}

#[test]
fn anchored_period_survives_outage_data_loss_and_restart() {
    let mut world = monthly();
    assert_eq!(world.charge_since(0, LATE, 30).window_id, OCTOBER);
    world.down = Some(EU);
    assert!(world.charge_since(0, LATE, 5).allowed);
    world.down = None;
    world.run(5_000);
    assert_eq!(world.stored_since(LATE), [35; 2], "the sum is written and replicated");
    world.wipe(EU);
    world.run(5_000);
    assert_eq!(world.stored_since(LATE), [35; 2], "the store is healed");
    // No cache has the record now, so only anti-entropy can restore it.
    world.wipe(US);
    (0..2).for_each(|at| world.restart(at));
    world.run(70_000);
    assert_eq!(world.stored_since(LATE), [35; 2], "the sweep has brought it");

    // The period ends on 20 November, and is kept until the next one ends.
    let on_19_december = wall(world.now) + Micros::from_secs(35 * 86_400);
    for store in &world.stores[..2] {
        assert!(store.get(&world.key_since(LATE), on_19_december).is_some());
    }
}

#[test]
fn each_billing_day_has_its_own_count_in_every_region() {
    let mut world = monthly();
    assert!(world.charge_since(0, LATE, 100).allowed);
    let renewed = world.charge_since(1, LATER, 30);
    assert_eq!((renewed.allowed, renewed.used, renewed.public_window_id()), (true, 30, 20_231_025));
    assert_eq!(world.charge_since(0, "2020-01-01", 1).public_window_id(), 20_231_101);

    world.run(1_000);
    assert_eq!([LATE, LATER].map(|date| world.stored_since(date)), [[100; 2], [30; 2]]);
    // Only the day matters.
    let spent = world.charge_since(1, "2023-10-20T23:59:59Z", 1);
    assert_eq!((spent.allowed, spent.caller), (false, renewed.caller));
}

#[test]
fn only_shadow_policies_accept_a_request_without_a_date() {
    let limit = "quota = 9\nwindow = 'month'\nanchor = 'since'";
    let tiers = "labels = ['api_key']\ntier.max.quota = { l = 'unlimited' }";
    for (shadow, tier) in [(false, "free"), (false, "max"), (true, "free"), (true, "max")] {
        let policies = parse(&policy(&format!("shadow = {shadow}\n{tiers}"), limit));
        let id = policies.policies[0].limits[0].id;
        for date in [("since", "tomorrow"), ("other", LATE)] {
            let subject =
                CheckSubject { attributes: &[("api_key", "k"), ("tier", tier), date], cost: 1 };
            match CheckLimits::find(&policies, &SECRET, &[subject], &CheckOptions::default()) {
                Ok(found) => {
                    assert!(shadow && found.keys().count() == 0 && found.undated == Some(id));
                }
                Err(error) => {
                    assert!(
                        !shadow
                            && matches!(error, PlanError::MissingDate { id: of, .. } if of == id)
                    );
                }
            }
        }
    }
}

/// Envoy describes one request with several descriptors.
#[test]
fn one_subject_gives_the_date_for_all_subjects_of_its_caller() {
    let world = monthly();
    let dated = CheckSubject { attributes: &[("api_key", "k"), ("since", LATE)], cost: 1 };
    let undated = |attributes| CheckSubject { attributes, cost: 1 };
    let keys = |subjects: [CheckSubject<'_>; 2]| {
        let found =
            CheckLimits::find(&world.policies, &SECRET, &subjects, &CheckOptions::default());
        found.ok().map(|found| found.keys().copied().collect::<Vec<_>>())
    };

    let same = undated(&[("api_key", "k")]);
    assert_eq!(keys([dated, same]), Some(vec![world.key_since(LATE)]));
    assert_eq!(keys([same, dated]), Some(vec![world.key_since(LATE)]));
    assert_eq!(keys([dated, undated(&[("api_key", "other")])]), None);
}

#[test]
fn settlements_refunds_and_resets_use_the_period_that_they_name() {
    let mut world = monthly();
    let decision = world.check_since(0, LATE, 10, &world.reserving(0));
    let token = decision.reservation.expect("there is room").to_token(&SECRET);
    assert!(world.charge_since(0, LATER, 7).allowed);
    let reservation = Reservation::from_token(&token, &SECRET).expect("a token");
    assert_eq!(world.settle(0, &reservation, 25), Ok(25));

    // The caller's date has changed since the check.
    let subject = CheckSubject { attributes: &[("api_key", "k"), ("since", LATER)], cost: 5 };
    let window = decision.limits[0].public_window_id();
    let options = CheckOptions::default();
    let refund =
        world.nodes[0].refund(&world.policies, &SECRET, world.now, subject, window, &options);
    assert_eq!(world.run_update(0, refund.expect("planned")).map(|done| done.charged), Ok(0));
    world.run(1_000);
    assert_eq!([LATE, LATER].map(|date| world.stored_since(date)), [[20; 2], [7; 2]]);

    let (Key { caller, limit }, at) = (world.key("k", 0), world.nodes[0].cluster_time(world.now));
    let reset = CallerReset { at, caller, limit, anchor: Anchor::parse_date(LATE) };
    assert!(world.apply_reset(1, reset, true));
    world.run(2_000);
    assert_eq!([LATE, LATER].map(|date| world.stored_since(date)), [[0; 2], [7; 2]]);
}

#[test]
fn retry_with_another_date_is_not_charged_again() {
    let mut world = monthly();
    assert!(world.check_since(0, LATE, 1, &named("a")).allowed);

    let subject = [CheckSubject { attributes: &[("api_key", "k"), ("since", LATER)], cost: 1 }];
    let plan = CheckLimits::find(&world.policies, &SECRET, &subject, &named("a")).map(|limits| {
        world.nodes[0].plan(limits, &SECRET, world.now, &subject, Purpose::Charge, &named("a"))
    });
    let Ok(CheckPlan::Send(command, _)) = plan else { panic!("{plan:?}") };
    assert!(matches!(world.apply(0, &command), Ok(StoreReply::IdempotencyMismatch { .. })));
}

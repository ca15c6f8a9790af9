//! Monthly windows anchored on a caller's billing date. The tests start on 2023-11-14 at 22:30.
use super::*;
use crate::{check::LimitVerdict, time::Anchor};

const OCTOBER: WindowId = WindowId(53 * 12 + 9);
const NOVEMBER: WindowId = OCTOBER.next();
/// A caller with this date is still in the period of October.
pub(super) const LATE: &str = "2020-01-20";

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
        let plan = self.nodes[at].plan_with(
            &self.policies,
            &SECRET,
            self.now,
            &subject,
            Purpose::Charge,
            options,
        );
        self.decide(at, plan.expect("planned"))
    }

    fn charge_since(&mut self, at: usize, date: &str, cost: u64) -> LimitVerdict {
        self.check_since(at, date, cost, &CheckOptions::default()).limits.remove(0)
    }

    /// The usage of `k` in a window, in each region's store.
    fn stored_in(&self, window_id: WindowId) -> [u64; 2] {
        let record = |region: usize| self.stores[region].get(&self.key("k", 0), wall(self.now));
        [EU, US].map(|region| record(region).map_or(0, |record| record.total(window_id)))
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
    assert_eq!(world.stored_in(OCTOBER), [35; 2], "the sum is written and replicated");
    world.wipe(EU);
    world.run(5_000);
    assert_eq!(world.stored_in(OCTOBER), [35; 2], "the store is healed");
    // No cache has the record now, so only anti-entropy can restore it.
    world.wipe(US);
    (0..2).for_each(|at| world.restart(at));
    world.run(70_000);
    assert_eq!(world.stored_in(OCTOBER), [35; 2], "the sweep has brought it");

    // The period ends on 20 November, and is kept until the next one ends.
    let on_19_december = wall(world.now) + Micros::from_secs(35 * 86_400);
    for store in &world.stores[..2] {
        assert!(store.get(&world.key("k", 0), on_19_december).is_some());
    }
}

#[test]
fn changing_anchor_opens_at_most_one_extra_period() {
    let mut world = monthly();
    let dates = (1..=31).rev().chain(1..=31).map(|day| format!("2020-01-{day:02}"));
    let dates: Vec<_> = dates.chain(["no date".into()]).collect();
    let admitted = dates.iter().filter(|date| world.charge_since(0, date, 50).allowed).count();
    assert_eq!(admitted, 4);
    assert_eq!(world.charge_since(0, "no date", 1).window_id, NOVEMBER);
    assert_eq!(world.charge_since(0, LATE, 1).window_id, NOVEMBER);
}

#[test]
fn later_anchor_gets_no_second_fallback_share() {
    let limit = global(100, "eventual", "window = 'month'\nanchor = 'since'");
    let mut world = World::of(&limit, &[EU, EU]);
    world.run(4_000);
    world.down = Some(EU);
    assert!(world.charge_since(0, "2020-01-15", 50).allowed);
    // That caller's period ends at midnight.
    world.now += Micros::from_secs(2 * 3_600);
    world.run(5_000);
    let verdict = world.charge_since(0, LATE, 1);
    assert_eq!((verdict.window_id, verdict.allowed), (OCTOBER, false));
}

#[test]
fn settlements_refunds_and_resets_use_the_anchored_period() {
    let mut world = monthly();
    let reservation = world.check_since(0, LATE, 10, &world.reserving(0)).reservation;
    let token = reservation.expect("there is room").to_token(&SECRET);
    let reservation = Reservation::from_token(&token, &SECRET).expect("a token");
    assert_eq!(world.settle(0, &reservation, 25), Ok(25));
    assert_eq!(world.refund_in(0, 5, OCTOBER, None), Some(CallerRefundResult::Charged(0)));
    world.run(1_000);
    assert_eq!((world.stored_in(OCTOBER), world.stored_in(NOVEMBER)), ([20; 2], [0; 2]));

    let (Key { caller, limit }, at) = (world.key("k", 0), world.nodes[0].cluster_time(world.now));
    let reset = CallerReset { at, caller, limit, anchor: Anchor::parse(LATE) };
    assert!(world.apply_reset(1, reset, true));
    world.run(2_000);
    assert_eq!(world.stored_in(OCTOBER), [0; 2]);
}

#[test]
fn reservation_follows_window_advanced_by_another_anchor() {
    let mut world = monthly();
    assert_eq!(world.charge_since(0, "no date", 1).window_id, NOVEMBER);
    let decision = world.check_since(0, LATE, 10, &world.reserving(0));
    assert!(!decision.degraded && decision.reservation.is_some());
    assert_eq!(decision.limits[0].window_id, NOVEMBER);
    assert_eq!(world.charge_since(1, LATE, 1).window_id, OCTOBER, "the clock has not followed");
}

#[test]
fn a_later_date_does_not_reopen_a_period() {
    let mut world = monthly();
    world.charge_since(0, "2020-01-01", 1);
    world.run(1_000);
    world.restart(0);
    world.run(4_000);
    assert_eq!(world.charge_since(0, LATE, 2).window_id, NOVEMBER);

    let reservation = world.check_since(0, LATE, 10, &world.reserving(0)).reservation;
    assert_eq!(world.settle(0, &reservation.expect("there is room"), 20), Ok(20));
    world.down = Some(EU);
    assert!(world.charge_since(0, LATE, 4).allowed);
    world.down = None;
    world.run(5_000);
    assert_eq!((world.stored_in(OCTOBER), world.stored_in(NOVEMBER)), ([0; 2], [27; 2]));
}

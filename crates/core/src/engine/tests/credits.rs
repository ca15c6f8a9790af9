//! Credits: more units for one caller, until its window ends.
use super::*;
use crate::check::CheckLimits;

impl World {
    /// Grants `k` a credit under the first limit. Returns its quota.
    pub(super) fn credit(
        &mut self,
        at: usize,
        number: u32,
        amount: u64,
    ) -> Result<u64, CreditError> {
        self.credit_to(&[("api_key", "k")], at, number, amount)
    }

    pub(super) fn credit_to(
        &mut self,
        attributes: &[(&str, &str)],
        at: usize,
        number: u32,
        amount: u64,
    ) -> Result<u64, CreditError> {
        let subject = CheckSubject { attributes, cost: 1 };
        let limits =
            CheckLimits::find(&self.policies, &SECRET, &[subject], &CheckOptions::default());
        let credit = Credit { limit: self.key("k", 0).limit, amount, number };
        let mut step = self.nodes[at].credits().add(self.now, &limits.expect("planned"), credit);
        loop {
            match step {
                CreditStep::Send(command, pending) => {
                    let result = self.apply(at, &command);
                    step = self.nodes[at].credits().handle(self.now, pending, &result);
                }
                CreditStep::Done(response) => return response.map(|response| response.quota),
            }
        }
    }

    /// How many single requests a node admits in ten seconds.
    fn spend(&mut self, at: usize) -> usize {
        (0..500).filter(|_| (self.run(20), self.ask(at, "k", 1)).1).count()
    }
}

#[test]
fn credit_is_global_until_window_ends() {
    let mut world = World::of(&global(100, "eventual", "window = '1h'"), &[EU, US, AP, US]);
    assert_eq!(world.spend(3), 100);
    assert_eq!(world.credit(0, 1, 30), Ok(130));
    assert_eq!(world.credit(2, 2, 20), Ok(120), "it has not heard of the first one");
    world.run(1_000);
    let usage = &world.usage(1, "k").limits[0];
    assert_eq!((usage.limit().quota, usage.remaining, usage.regions.len()), (150, 50, 3));
    assert_eq!(world.spend(3), 50);
    assert!(!world.ask(1, "another", 101));
    world.now += Micros::from_secs(1_800);
    world.run(2_000);
    assert_eq!(world.spend(3), 100);
}

#[test]
fn strict_admits_exactly_the_quota_and_the_credit() {
    let policies = global(90, "strict", "window = '1h'");
    let mut world =
        World::tuned(&policies, &[EU, US, AP], |settings| settings.regions = sharing(3));
    world.run(3_000);
    assert_eq!(world.spend(1), 90);
    assert_eq!(world.credit(0, 1, 50), Ok(140));
    world.run(1_000);
    // Its cache no longer has the credit that AP must give from.
    world.restart(2);
    world.run(3_000);
    assert_eq!(world.spend(1) + world.spend(0), 50);
}

#[test]
fn credit_is_idempotent_across_regions() {
    let mut world = three_regions();
    assert_eq!([0, 0, 1].map(|at| world.credit(at, 7, 10)), [Ok(110); 3]);
    assert_eq!(world.credit(0, 7, 11), Err(CreditError::IdempotencyMismatch));
    world.run(1_000);
    for number in 1..MAX_CREDITS as u32 {
        assert_eq!(world.credit(2, 100 + number, 1), Ok(110 + u64::from(number)));
    }
    assert_eq!(world.credit(2, 8, 1), Err(CreditError::TooMany));
    assert!(world.credit(2, 7, 10).is_ok());
}

#[test]
fn credit_survives_data_loss_and_applies_during_outage() {
    let mut world = World::of(&global(100, "eventual", "window = '1h'"), &[EU, US]);
    assert_eq!(world.credit(0, 1, 30), Ok(130));
    world.run(1_000);
    world.wipe(US);
    world.run(5_000);
    assert!(world.ask(1, "k", 110));
    world.down = Some(US);
    assert!(world.ask(1, "k", 20) && !world.ask(1, "k", 1));
    assert_eq!(world.credit(1, 2, 1), Err(CreditError::NoReply));
}

#[test]
fn credit_applies_without_a_cache() {
    let mut world = World::tuned(&policy("", "quota = 10\nwindow = '1h'"), &[EU], |settings| {
        settings.max_cached = 0;
    });
    assert_eq!(world.credit(0, 1, 5), Ok(15));
    assert_eq!(world.check(0, 1).limits[0].remaining, 14);
    let reservation = world.reserve(0, 14);
    assert_eq!(world.settle(0, &reservation, 12), Ok(12));
    assert!(world.ask(0, "k", 2) && !world.ask(0, "k", 1));
}

#[test]
fn credit_requires_fixed_window() {
    let mut world =
        World::of(&global(9, "eventual", "window = '1h'\nalgorithm = 'sliding-window'"), &[EU]);
    assert_eq!(world.credit(0, 1, 1), Err(CreditError::Algorithm));
}

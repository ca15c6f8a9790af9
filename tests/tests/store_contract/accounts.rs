//! `strict` and `bounded` limits on every store: which sessions may spend rights, how much, and what is transferred.

use tidegate_core::{
    algorithm::Renewal,
    ids::{ConfigEpoch, RegionName, SessionNumber},
    rights::{
        RegionShares, RegionTotals, RegionWeights, Regions, RightsAccount, Roster, RosterChange,
    },
    store::{Access, RenewalRequest, RightsRequest, RightsState, RosterCall, RosterReply},
    time::ClusterTime,
};

use super::*;

const THERE: RegionNumber = RegionNumber(7);
const FIRST: SessionNumber = SessionNumber(1);
const SECOND: SessionNumber = SessionNumber(2);

fn own_region() -> RegionNumber {
    RegionNumber::of(&RegionName::new("eu").expect("a name"))
}

/// The first configuration of two regions, and the second, in which the own region has a larger share.
fn regions(epoch: u64) -> Regions {
    let split = |own| RegionWeights::new(&[(own_region(), own), (THERE, 1)]).expect("a split");
    match epoch {
        0 => Regions::first(split(1)),
        _ => regions(0).next(split(3), ClusterTime(0)),
    }
}

/// A session begins alone. Windows that began before `opens` are closed, unless it `founds` the region.
pub(super) fn begin(founds: Option<StoreEpoch>, opens: u64) -> RosterChange {
    RosterChange::Begin {
        by: FIRST,
        stopped: vec![],
        founds: founds.map(|epoch| (own_region(), epoch)),
        shares: RegionShares::begin(&regions(0), own_region(), ClusterTime(0)),
        regions: regions(0).into(),
        opens: ClusterTime(opens),
    }
}

impl StoreFixture {
    /// Applies a change to the store's roster. Returns whether it was allowed, and the new roster.
    async fn change(&self, change: &RosterChange) -> (bool, Roster) {
        self.change_in(self.epoch().await, change).await
    }

    pub(super) async fn change_in(
        &self,
        epoch: StoreEpoch,
        change: &RosterChange,
    ) -> (bool, Roster) {
        let bucket = self.stored_bucket();
        let call = RosterCall::Change(epoch, change.clone());
        match self.store.answer_roster(bucket, &call).await.expect("answered") {
            RosterReply::Roster { allowed, roster, .. } => (allowed, roster),
            other => panic!("{other:?}"),
        }
    }

    /// All records under rights, by their used units.
    async fn accounts(&self) -> Vec<(Key, WindowId, Counts, RightsAccount)> {
        let bucket = self.stored_bucket();
        let (mut all, mut page) = (Vec::new(), Some(0));
        while let Some(at) = page {
            let call = RosterCall::ReadAccounts(at);
            match self.store.answer_roster(bucket, &call).await.expect("answered") {
                RosterReply::Accounts { accounts, next, .. } => {
                    all.extend(accounts);
                    page = next;
                }
                other => panic!("{other:?}"),
            }
        }
        all.sort_by_key(|(key, window_id, counts, _)| (counts.used, *window_id, *key));
        // A page may return a record twice.
        all.dedup();
        all
    }

    /// A charge by the first session, on a limit under rights whose region has a base of 10.
    fn spend(&self, caller: u64, window_id: u64, cost: u64, epoch: StoreEpoch) -> Operation {
        let request = RightsRequest {
            session: FIRST,
            epoch,
            is_first_epoch: false,
            config: ConfigEpoch(0),
            quantity: 1_000,
            base: 10,
            allowance: 0,
            window_start: ClusterTime(window_id * 10),
            account: RightsAccount::default(),
            renewal: None,
        };
        Operation {
            basis: Basis::Rights(request.into()),
            ..self.charge(caller, window_id, cost, 1_000)
        }
    }
}

/// The rights after the only operation.
fn state(outcome: &CommandOutcome) -> &RightsState {
    match outcome {
        CommandOutcome::Done { rights, .. } => rights[0].as_ref().expect("a state"),
        CommandOutcome::Relabel(_) => panic!("relabel"),
    }
}

fn changed(mut operation: Operation, change: impl Fn(&mut RightsRequest)) -> Operation {
    if let Basis::Rights(request) = &mut operation.basis {
        change(request);
    }
    operation
}

async fn contract_of_rights(s: &StoreFixture) {
    let epoch = s.epoch().await;
    let apply = async |operation| s.outcome(vec![operation]).await;
    let spend = |window_id, cost| s.spend(20, window_id, cost, epoch);
    let transfer = |window_id, total| Operation {
        work: Work::Transfer { to: THERE, total },
        enforce: false,
        ..spend(window_id, 1)
    };

    // There is no member yet: nothing is spent.
    let refused = apply(spend(100, 1)).await;
    assert!(!admitted(&refused));
    assert_eq!(state(&refused).access, Access::NotAdmitted);
    // A session that begins after others have spent waits for unused windows.
    assert!(s.change(&begin(None, 1_000)).await.0);
    assert!(!s.change_in(StoreEpoch(epoch.0 - 1), &RosterChange::Open).await.0, "another epoch");
    let closed = apply(spend(99, 1)).await;
    assert!(!admitted(&closed));
    assert_eq!(state(&closed).access, Access::Closed);
    assert!(state(&apply(transfer(99, 3)).await).account.is_empty());
    // In a later window the base is spent, and no more.
    assert!(admitted(&apply(spend(100, 6)).await));
    assert!(!admitted(&apply(spend(100, 5)).await));
    // A session that is no member, or has an older epoch of the store or an older configuration, is refused.
    let other: [fn(&mut RightsRequest); 2] =
        [|request| request.session = SECOND, |request| request.epoch.0 -= 1];
    for change in other {
        let refused = apply(changed(spend(100, 1), change)).await;
        assert_eq!((admitted(&refused), state(&refused).access), (false, Access::NotAdmitted));
    }
    // Transferred units can no longer be spent, and no more is transferred than is left.
    let transferred = apply(transfer(100, 3)).await;
    assert_eq!(
        (state(&transferred).account.given.of(THERE), state(&transferred).account.held(10)),
        (3, 7)
    );
    assert!(!admitted(&apply(spend(100, 2)).await));
    assert_eq!(state(&apply(transfer(100, 9)).await).account.given.of(THERE), 4);
    assert_eq!(
        state(&apply(transfer(100, 2)).await).account.given.of(THERE),
        4,
        "more was transferred already"
    );
    // A received transfer counts once.
    for _ in 0..2 {
        let with_transfer = changed(spend(100, 9), |request| {
            request.account.received = RegionTotals::from_iter([(THERE, 3)]);
        });
        assert!(!admitted(&apply(with_transfer).await));
    }
    let after = apply(Operation { work: Work::Peek, ..spend(100, 1) }).await;
    assert_eq!((state(&after).account.received.sum(), state(&after).account.held(10)), (3, 9));
    assert_eq!(s.used(20, 100).await, 6);
    // The records that members read when another one has left.
    let key = s.key(20);
    let accounts = s.accounts().await;
    let of_key = accounts.iter().find(|(of, ..)| *of == key).expect("the record is listed");
    assert_eq!((of_key.1, of_key.2.used, &of_key.3), (WindowId(100), 6, &state(&after).account));
    // An account ends with its window, and nothing is spent in the window before.
    assert!(admitted(&apply(spend(101, 10)).await));
    assert!(!admitted(&apply(spend(100, 1)).await));
    // Up to its ceiling a limit may be overdrawn.
    let overdrawn = |ceiling| {
        let charge = Operation { max_used: ceiling, ..spend(101, 1) };
        changed(charge, |request| request.allowance = 2)
    };
    assert!(!admitted(&apply(overdrawn(10)).await));
    assert!(admitted(&apply(overdrawn(11)).await));
    assert!(admitted(&apply(overdrawn(99)).await));
    assert!(!admitted(&apply(overdrawn(99)).await), "12 of 10 and 2");
    // A smaller quantity binds at once, although the region holds more.
    let smaller = changed(spend(101, 1), |request| {
        (request.quantity, request.base) = (12, 99);
    });
    assert!(!admitted(&apply(smaller).await));
    // Refunded units may be spent again. No more is refunded than was used, and nothing in the window before.
    let refund = |window_id, amount| {
        let work = Work::Refund { amount };
        Operation { work, enforce: false, ..spend(window_id, 1) }
    };
    assert_eq!(apply(refund(101, 5)).await.only(), (true, Counts { used: 12, refunded: 5 }));
    assert!(admitted(&apply(spend(101, 3)).await) && !admitted(&apply(spend(101, 1)).await));
    assert_eq!(apply(refund(101, 99)).await.only(), (true, Counts { used: 15, refunded: 15 }));
    assert!(!apply(refund(100, 1)).await.only().0);
    assert!(!apply(refund(98, 1)).await.only().0, "the window is too old");
    // A floor raises the record, even if the command is refused.
    let with_floor =
        |used, operation| Operation { floor: Counts { used, refunded: 1 }, ..operation };
    assert!(!admitted(&apply(with_floor(9, s.spend(24, 101, 3, epoch))).await));
    assert_eq!(s.used(24, 101).await, 8);
    // Healing raises a record, charges nothing, and skips windows that are over.
    let lift = |window_id, used| Operation {
        work: Work::Lift,
        enforce: false,
        ..with_floor(used, s.spend(24, window_id, 1, epoch))
    };
    let healed = s.outcome(vec![lift(100, 5), lift(101, 3), lift(99, 9)]).await;
    let CommandOutcome::Done { admitted: true, operations, .. } = healed else {
        panic!("{healed:?}")
    };
    let results = operations.iter().map(|(passes, counts)| (*passes, counts.used));
    assert_eq!(results.collect::<Vec<_>>(), [(true, 5), (true, 9), (false, 0)]);
    // The region has one entry for all epochs, which a copy raises. No copy ends the account's window.
    let own = |tag, window_id, used, refunded| {
        Entry::new(RegionNumber::OWN, tag, WindowId(window_id), Counts { used, refunded })
    };
    apply(s.merge(24, &[own(EpochTag(1), 101, 50, 0)])).await;
    apply(s.merge(24, &[own(EpochTag::ALL, 102, 50, 0)])).await;
    assert_eq!(s.used(24, 101).await, 8);
    apply(s.merge(24, &[own(EpochTag::ALL, 101, 10, 1)])).await;
    assert_eq!(s.used(24, 101).await, 9);
    // Requests must have the configuration that the store has adopted.
    let adopt = RosterChange::Adopt {
        regions: regions(1).into(),
        own: own_region(),
        from: Some(ClusterTime(1_020)),
    };
    assert!(s.change(&adopt).await.0);
    assert_eq!(
        state(&apply(spend(101, 1)).await).access,
        Access::Open,
        "the new shares begin with a later window"
    );
    assert_eq!(state(&apply(spend(102, 1)).await).access, Access::NotAdmitted);
    let current = changed(spend(102, 1), |request| request.config = ConfigEpoch(1));
    assert!(admitted(&apply(current).await));
}

/// Continues [`contract_of_rights`], with a bucket that drains a share of 10 in a term of 10 µs.
async fn contract_of_renewal(s: &StoreFixture) {
    let epoch = s.epoch().await;
    let passes = async |at: u64, work| {
        let operation = changed(Operation { work, ..s.spend(21, at / 10, 1, epoch) }, |request| {
            let (rule, at) = (Renewal::Bucket(Micros(10)), ClusterTime(at));
            request.config = ConfigEpoch(1);
            request.renewal =
                Some(RenewalRequest { rule, term: Micros(10), at, kept: 0, in_debt: false });
        });
        admitted(&s.outcome(vec![operation]).await)
    };
    let has_exactly = async |at, cost| {
        !passes(at, Work::Charge { cost: cost + 1, hold: None }).await
            && passes(at, Work::Charge { cost, hold: None }).await
    };
    assert!(has_exactly(2_000, 10).await && has_exactly(2_001, 1).await);
    // A peek renews nothing in the record.
    assert!(passes(2_009, Work::Peek).await);
    assert!(!passes(2_001, Work::Charge { cost: 1, hold: None }).await);
    // Only the five free units are given, and half of the rate with them.
    assert!(passes(2_006, Work::Transfer { to: THERE, total: 9 }).await);
    assert!(has_exactly(2_008, 1).await);
    // They return as used when the term ends.
    assert!(has_exactly(2_010, 1).await && has_exactly(2_013, 3).await);
}

/// Continues [`contract_of_rights`]: an overdraft needs room beside the use of other regions, which only the store has.
async fn contract_of_overdrafts(s: &StoreFixture) {
    let epoch = s.epoch().await;
    let (bucket, sliding) = (Renewal::Bucket(Micros(10)), Renewal::SlidingWindow(Micros(10)));
    // The other region's entry is as of 2 µs into its window, and the request comes 7 µs into window 300.
    for (caller, (rule, window_id, given, still_used)) in (40..).zip([
        (None, 300, 0, 20),
        (None, 299, 0, 0),
        (Some(bucket), 300, 0, 10),
        (Some(bucket), 299, 6, 3),
        (Some(sliding), 300, 0, 20),
        (Some(sliding), 299, 0, 6),
    ]) {
        let counts = Counts { used: 20, refunded: 0 };
        let there = Entry::new(THERE, EpochTag::ALL, WindowId(window_id), counts);
        let there = Entry { at: ClusterTime(window_id * 10 + 2), given, ..there };
        s.apply(vec![s.merge(caller, &[there])]).await;
        let passes = async |cost, max_used| {
            let charge = Operation { max_used, ..s.spend(caller, 300, cost, epoch) };
            let charge = changed(charge, |request| {
                let (term, at) = (Micros(10), ClusterTime(3_007));
                (request.config, request.allowance) = (ConfigEpoch(1), 2);
                request.renewal =
                    rule.map(|rule| RenewalRequest { rule, term, at, kept: 0, in_debt: false });
            });
            admitted(&s.outcome(vec![charge]).await)
        };
        assert!(passes(10, 0).await, "the region's own rights need no room");
        assert!(!passes(1, 10 + still_used).await, "{rule:?} in {window_id}");
        assert!(passes(1, 11 + still_used).await, "{rule:?} in {window_id}");
    }
}

/// Random transfers between few regions.
fn random_row(random: &mut Xoshiro256PlusPlus) -> RegionTotals {
    let pairs = (0..random.random_range(0..3))
        .map(|_| (RegionNumber(random.random_range(1..4)), random.random_range(0..9)));
    pairs.collect()
}

/// A random request, mostly of a member and for the store's epoch.
pub(super) fn random_request(
    random: &mut Xoshiro256PlusPlus,
    window_id: u64,
    epoch: StoreEpoch,
    rule: Option<Renewal>,
) -> RightsRequest {
    RightsRequest {
        session: if random.random_bool(0.8) { FIRST } else { SECOND },
        epoch: StoreEpoch(epoch.0 - u64::from(random.random_bool(0.05))),
        is_first_epoch: random.random_bool(0.5),
        config: ConfigEpoch(random.random_range(0..3)),
        quantity: random.random_range(0..40),
        base: random.random_range(0..20),
        allowance: random.random_range(0..3),
        window_start: ClusterTime(window_id * 10),
        account: RightsAccount { given: random_row(random), received: random_row(random) },
        renewal: rule.map(|rule| RenewalRequest {
            rule,
            term: Micros(10),
            at: ClusterTime(window_id * 10 + random.random_range(0..=10)),
            kept: random.random_range(0..8_u64).saturating_sub(5),
            in_debt: random.random_bool(0.2),
        }),
    }
}

/// A random change of the roster that keeps the first session.
pub(super) fn random_change(random: &mut Xoshiro256PlusPlus, base: u64) -> RosterChange {
    let from = ClusterTime((base + random.random_range(0..4)) * 10);
    match random.random_range(0..8) {
        0 => RosterChange::Join { session: SECOND, unspent: None },
        1 | 2 => RosterChange::Admit { by: FIRST, newcomer: SECOND },
        3 => RosterChange::Remove { by: FIRST, session: SECOND },
        4 => RosterChange::Cover { by: FIRST, sessions: vec![SECOND] },
        5 => RosterChange::Found(THERE, StoreEpoch(random.random_range(1..9))),
        6 => RosterChange::Agree(ConfigEpoch(1), from),
        _ => {
            RosterChange::Adopt { regions: regions(1).into(), own: own_region(), from: Some(from) }
        }
    }
}

/// Continues [`contract_of_rights`]: a reservation whose units time has freed refunds no later use.
async fn contract_of_renewed_holds(s: &StoreFixture) {
    let epoch = s.epoch().await;
    let hold =
        HoldTerms { id: HoldId(1), lasts: Micros::from_secs(60), on_expiry: OnExpiry::Refund };
    for (caller, rule, left) in
        [(22, Renewal::Bucket(Micros(10)), 2), (23, Renewal::SlidingWindow(Micros(5)), 10)]
    {
        let net_after = async |at, work| {
            let operation =
                changed(Operation { work, ..s.spend(caller, 200, 1, epoch) }, |request| {
                    request.config = ConfigEpoch(1);
                    request.renewal = Some(RenewalRequest {
                        rule,
                        term: Micros(10),
                        at: ClusterTime(at),
                        kept: 0,
                        in_debt: false,
                    });
                });
            s.outcome(vec![operation]).await.only().1.net()
        };
        net_after(2_000, Work::Charge { cost: 10, hold: Some(hold) }).await;
        net_after(2_006, Work::Charge { cost: 2, hold: None }).await;
        assert_eq!(net_after(2_006, Work::Settle { hold, keep: 0 }).await, left, "{rule:?}");
        // After a reset, new use is not taken for that of the window before.
        assert_eq!(
            net_after(2_006, Work::Refund { amount: tidegate_core::store::COUNT_MAX }).await,
            0
        );
        net_after(2_006, Work::Charge { cost: 10, hold: None }).await;
        assert!(net_after(2_009, Work::Peek).await >= 7, "{rule:?}");
    }
}

/// The contract of records under rights.
pub(super) async fn contract(s: &StoreFixture) {
    contract_of_rights(s).await;
    contract_of_renewal(s).await;
    contract_of_overdrafts(s).await;
    contract_of_renewed_holds(s).await;
}

//! Compares the split of random months with a ledger of every unit.

use alloc::{collections::BTreeMap, string::String, sync::Arc, vec::Vec};

use bincode::config::standard;
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus};

use super::{readings::MAX_CHANGES, *};
use crate::{
    check::{LimitVerdict, Position},
    gcounter::Counts,
    ids::Caller,
    policy::{Policy, PolicySet},
    time::ClusterTime,
};

const POLICY: &str = "
    [[policy]]
    name = 'plan'
    key = ['customer']
    labels = ['customer', 'tier']
    limit = [{ name = 'monthly', quota = 20, window = 'month', days = true }]
    tier.free = {}
    tier.small = { quota.monthly = 50, overage = ['monthly'] }
    tier.large = { quota.monthly = 400, overage = ['monthly'] }
    tier.flat.quota.monthly = 'unlimited'
";
const TIERS: [(&str, Option<u64>); 4] =
    [("free", None), ("small", Some(50)), ("large", Some(400)), ("flat", None)];
const DAY: u64 = 86_400_000_000;

#[derive(Default)]
struct Node {
    cached: Readings,
    open: Option<(usize, OpenRun)>,
    /// The units that it has admitted in an outage.
    unwritten: u64,
}

#[derive(Default)]
struct Region {
    nodes: [Node; 2],
    stored: Readings,
    epoch: u32,
    is_down: bool,
}

struct Month {
    policy: Arc<Policy>,
    now: ClusterTime,
    regions: Vec<Region>,
    counts: BTreeMap<Stream, StreamCounts>,
    /// The day and the tier of each unit that is not refunded, in order.
    ledger: Vec<(u32, usize)>,
}

impl Month {
    fn new(regions: usize) -> Self {
        Self {
            policy: Arc::clone(&PolicySet::parse(POLICY).unwrap().policies[0]),
            now: ClusterTime(20_000 * DAY),
            regions: (0..regions).map(|_| Region::default()).collect(),
            counts: BTreeMap::new(),
            ledger: Vec::new(),
        }
    }

    fn counts_of(&mut self, region: usize) -> (Stream, &mut Counts) {
        let epoch = EpochTag(self.regions[region].epoch + 1);
        let stream = Stream { region: RegionNumber(10 + region as u32), epoch, is_apart: false };
        (stream, &mut self.counts.entry(stream).or_default().counts)
    }

    fn check(&mut self, region: usize, node: usize, tier: usize, cost: u64) {
        self.now.0 += 2_000;
        let now = self.now;
        self.ledger.extend((0..cost).map(|_| ((now.0 / DAY) as u32, tier)));

        let attributes = [("tier", TIERS[tier].0)];
        let mut limits =
            self.policy.limits_for(&attributes).chain(self.policy.unlimited_for(&attributes));
        let mut verdict =
            LimitVerdict::new(Arc::clone(&self.policy), limits.next().unwrap(), Caller([0; 2]));
        drop(limits);
        verdict.cost = cost;
        let is_down = self.regions[region].is_down;
        let (stream, counts) = self.counts_of(region);
        if is_down {
            self.regions[region].nodes[node].unwritten += cost;
        } else {
            counts.used += cost;
            verdict.position = Some(Position { epoch: stream.epoch, counts: *counts, at: now });
            verdict.window_total = self.counts.values().map(|it| it.counts.net()).sum();
        }

        let own = &mut self.regions[region].nodes[node];
        if own
            .open
            .as_mut()
            .is_some_and(|(open, run)| *open == tier && run.extend(&verdict, || now))
        {
            return;
        }
        own.close();
        let terms = Terms::of(&verdict, TIERS[tier].0);
        let (run, readings) = OpenRun::begin(&verdict, stream.region, Some(terms), now);
        own.cached.merge(readings);
        own.open = Some((tier, run));
        self.regions[region].flush();
    }

    fn refund(&mut self, region: usize, units: u64) {
        self.counts_of(region).1.refunded += units;
        self.ledger.truncate(self.ledger.len() - units as usize);
    }

    fn recover(&mut self, region: usize, has_new_epoch: bool) {
        let own = &mut self.regions[region];
        own.is_down = false;
        own.epoch += u32::from(has_new_epoch);
        let units: u64 = own.nodes.iter_mut().map(|it| core::mem::take(&mut it.unwritten)).sum();
        own.flush();
        self.counts_of(region).1.used += units;
    }

    fn readings(&self) -> Readings {
        let mut all = Readings::default();
        for region in &self.regions {
            let bytes = bincode::encode_to_vec(&region.stored, standard()).unwrap();
            let (decoded, _) = bincode::decode_from_slice(&bytes, standard()).unwrap();
            assert_eq!(region.stored, decoded);
            all.merge(decoded);
        }
        all
    }

    fn split(&self, credit: u64) -> Vec<Part> {
        let parts = self.readings().split(&self.counts, credit, &Terms::default());
        assert_eq!(parts.iter().map(|part| part.used).sum::<u64>(), self.ledger.len() as u64);
        parts
    }

    /// The overage of the parts, and that of the ledger.
    fn overage(&self, credit: u64) -> (u64, u64) {
        let is_over = |(before, (_, tier)): &(u64, &(u32, usize))| {
            TIERS[*tier].1.is_some_and(|quota| *before >= quota)
        };
        let owed = (0..).zip(&self.ledger).filter(is_over).count() as u64;
        (self.split(credit).iter().map(|part| part.overage).sum(), owed.saturating_sub(credit))
    }
}

impl Node {
    fn close(&mut self) {
        self.open.take().into_iter().for_each(|(_, run)| run.close(&mut self.cached));
    }
}

impl Region {
    /// Stores the nodes' readings, and tells them about changes of terms, until neither has news.
    fn flush(&mut self) {
        for round in 0.. {
            assert!(round < 10, "the nodes keep telling each other");
            let mut merged = self.stored.clone();
            self.nodes.iter().for_each(|node| merged.merge(node.cached.clone()));
            merged.compact();
            if self.is_down || merged.is_like(&self.stored) {
                return;
            }
            self.stored = merged;
            for node in &mut self.nodes {
                if self.stored.has_several_terms() {
                    node.close();
                    node.cached.merge(self.stored.clone());
                }
            }
        }
    }
}

#[derive(Clone, Copy)]
struct Faults {
    changes: bool,
    lag: bool,
    outages: bool,
}

fn random_month(seed: u64, regions: usize, faults: Faults) -> Month {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut month = Month::new(regions);
    let mut tiers = [if faults.changes { random.random_range(0..4) } else { 1 }; 2];
    for _ in 0..random.random_range(1..300) {
        let (region, node) = (random.random_range(0..regions), random.random_range(0..2));
        match random.random_range(0..100) {
            0..4 if faults.changes => tiers = [random.random_range(0..4), tiers[0]],
            4..8 => month.now.0 += DAY,
            8..10 if faults.outages => month.regions[region].is_down = true,
            10..25 if month.regions[region].is_down => month.recover(region, random.random()),
            25..35 => tiers[1] = tiers[0],
            35 if regions == 1 && !faults.outages && !faults.lag => {
                month.refund(0, random.random_range(0..=month.ledger.len().min(60) as u64));
            }
            action => {
                let cost = random.random_range(1..8);
                month.check(region, node, tiers[if faults.lag { node } else { 0 }], cost);
                if action >= 90 && !month.regions[region].is_down {
                    month.refund(region, cost);
                }
            }
        }
    }
    (0..regions).for_each(|region| month.recover(region, false));
    month
}

fn seeds() -> core::ops::Range<u64> {
    0..std::env::var("READING_SEEDS").map_or(300, |count| count.parse().unwrap())
}

#[test]
fn one_regions_parts_equal_the_ledger() {
    for seed in seeds() {
        let month = random_month(seed, 1, Faults { changes: true, lag: false, outages: false });
        let (found, owed) = month.overage(seed % 3 * 10);
        assert_eq!(found, owed, "seed {seed}");

        let mut expected = BTreeMap::<_, u64>::new();
        for (day, tier) in &month.ledger {
            *expected.entry((Some(*day), String::from(TIERS[*tier].0))).or_default() += 1;
        }
        let mut parts = BTreeMap::new();
        for part in month.split(0) {
            *parts.entry((part.day, part.tier)).or_default() += part.used;
        }
        assert_eq!(parts, expected, "seed {seed}");
    }
}

#[test]
fn unchanged_terms_give_the_plain_formula_despite_outages() {
    for seed in seeds() {
        let month = random_month(seed, 3, Faults { changes: false, lag: false, outages: true });
        let expected = (month.ledger.len() as u64).saturating_sub(50 + 7);
        assert_eq!(month.overage(7), (expected, expected), "seed {seed}");
    }
}

#[test]
fn overage_never_exceeds_the_ledger() {
    let (mut all_found, mut all_owed) = (0, 0);
    for seed in seeds() {
        let faults = Faults { changes: true, lag: seed % 2 == 0, outages: seed % 3 == 0 };
        let (found, owed) = random_month(seed, 1 + seed as usize % 5 / 2, faults).overage(0);
        assert!(found <= owed, "seed {seed}: {found} of {owed}");
        (all_found, all_owed) = (all_found + found, all_owed + owed);
    }
    assert!(all_found * 10 > all_owed * 9, "{all_found} of {all_owed}");
}

#[test]
fn a_change_that_every_region_sees_is_exact() {
    for (first, second, expected) in [(3, 1, 30), (1, 3, 850), (1, 2, 880), (0, 2, 30)] {
        let mut month = Month::new(3);
        (0..3).for_each(|region| month.check(region, 0, first, 300));
        (0..3).for_each(|region| month.check(region, 1, second, 10));
        assert_eq!(month.overage(0), (expected, expected));
    }
}

#[test]
fn flapping_terms_stay_bounded_and_keep_the_long_runs() {
    let mut month = Month::new(1);
    month.check(0, 0, 1, 1_000);
    (0..500).for_each(|step| month.check(0, step % 2, [3, 1][step % 2], 1));
    month.check(0, 0, 1, 1_000);

    assert!(month.readings().runs.values().all(|runs| runs.len() <= MAX_CHANGES + 1));
    let (found, owed) = month.overage(0);
    assert!((1_950..=owed).contains(&found), "{found} of {owed}");
}

#[test]
fn later_usage_does_not_fill_a_refunded_part_again() {
    let mut month = Month::new(1);
    month.check(0, 0, 1, 80);
    month.check(0, 0, 3, 1);
    month.refund(0, 31);
    month.check(0, 0, 3, 100);
    assert_eq!(month.overage(0), (0, 0));
}

#[test]
fn usage_before_the_first_reading_is_no_overage() {
    let mut month = Month::new(1);
    month.counts_of(0).1.used = 100;
    month.ledger.extend([(0, 3); 100]);
    month.check(0, 0, 1, 1);
    assert_eq!(month.overage(0), (1, 1));
}

#[test]
fn a_reset_erases_the_overage_before_it() {
    let mut month = Month::new(1);
    month.check(0, 0, 1, 100);
    month.check(0, 0, 2, 5);
    month.refund(0, 105);
    month.counts.values_mut().for_each(|it| it.erased = 105);
    month.check(0, 0, 2, 300);
    assert_eq!(month.overage(0), (0, 0));
}

#[test]
fn usage_from_before_the_upgrade_and_an_import_are_their_own_parts() {
    let mut month = Month::new(1);
    let terms = Terms { tier: "small".into(), included: Some(50) };
    let (stream, counts) = month.counts_of(0);
    counts.used = 70;
    let imported = StreamCounts { counts: Counts { used: 9, refunded: 0 }, erased: 0 };
    month.counts.insert(Stream { epoch: EpochTag::IMPORTED, ..stream }, imported);
    month.regions[0].stored.merge(Readings::of_earlier_release(terms.clone()));
    month.regions[0].stored.merge(Readings::of_import(1, terms));
    month.check(0, 0, 3, 5);

    let parts = month.readings().split(&month.counts, 0, &Terms::default());
    let parts: Vec<_> = parts.iter().map(|part| (part.source, part.used, part.overage)).collect();
    assert_eq!(
        parts,
        [
            (PartSource::BeforeUpgrade, 70, 20),
            (PartSource::Import, 9, 9),
            (PartSource::Requests, 5, 0)
        ]
    );
}

#[test]
fn a_day_takes_few_bytes() {
    let mut month = Month::new(1);
    for _ in 0..31 {
        month.check(0, 0, 2, 30_000);
        month.now.0 += DAY;
    }
    let bytes = bincode::encode_to_vec(month.readings(), standard()).unwrap().len();
    assert!(bytes <= 31 * 16, "{bytes}");
}

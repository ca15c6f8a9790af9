//! Decides which of a region's stores is the live one, when nodes use several at once.
//!
//! A copy of a store has the region's claim and all its counts, so only time tells it from the original: the store that
//! was in use first wins. Nodes report the store that they use, and pass on what they have heard, so that a node which
//! has just started is not fooled by a copy.
//!
//! A failover or a restore also puts a new store beside the old one, but the old one falls silent. Its successor then
//! inherits its seniority. A store that turns up only long after another has become the live one is never senior to it,
//! whatever its age: it was abandoned, or belongs to another installation.

use alloc::{collections::BTreeMap, vec::Vec};

use bincode::{Decode, Encode};

use crate::{ids::RegionNumber, time::MonoTime};

const SECOND: i64 = 1_000_000;
/// A store is in use if a node has reported it within this time. Nodes report once a second.
const IN_USE: i64 = 3 * SECOND;
/// How long the nodes of a region may take to follow a failover.
const FAILOVER: i64 = 10 * SECOND;
/// How long a silent store keeps its copies out, so that restarting its nodes does not let them in.
const HOLD: i64 = 300 * SECOND;
/// Hearsay looks newer by its time in transit. Ignoring small gains keeps two nodes from renewing each other's forever.
const MAX_TRANSIT: i64 = SECOND / 2;
/// The size of the table. A restart of Redis takes an entry for the time of [`HOLD`].
const MAX_STORES: usize = 256;
/// The other stores in a report to a connected peer, which must fit into one datagram.
const MAX_RELAYED: usize = 15;

/// Names a store from the start of an epoch until the next. A copy begins an epoch of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct StoreId {
    /// The region that it serves.
    pub region: RegionNumber,
    /// Equal on all nodes that use it.
    pub fingerprint: u64,
}

/// The knowledge about one store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
struct Sighting {
    /// When its oldest predecessor began, in Unix microseconds.
    senior_since: u64,
    /// When the store itself began.
    began: u64,
    /// The first and the latest report, in microseconds of the holder's monotonic time. In a [`StoreReport`], zero is
    /// the time of sending.
    first_seen: i64,
    last_seen: i64,
    /// The node that reported it last.
    reporter: u64,
}

impl Sighting {
    fn shifted(self, by: i64) -> Self {
        let [first_seen, last_seen] =
            [self.first_seen, self.last_seen].map(|at| at.saturating_add(by));
        Self { first_seen, last_seen, ..self }
    }

    const fn silence(&self, now: i64) -> i64 {
        now.saturating_sub(self.last_seen)
    }

    /// How long both stores were in use at once. Negative if one followed the other.
    fn overlap(&self, other: &Self) -> i64 {
        self.last_seen.min(other.last_seen).saturating_sub(self.first_seen.max(other.first_seen))
    }

    /// Whether this store proves that `junior` is not the live one. It counts as in use for `max_silence`.
    fn excludes(&self, junior: &Self, now: i64, max_silence: i64) -> bool {
        let is_in_use = self.silence(now) < max_silence && junior.silence(now) < IN_USE;
        if self.senior_since == junior.senior_since {
            // Nodes have moved from one to the other, so both have real usage. Only a lasting split counts.
            return is_in_use && self.overlap(junior) > FAILOVER;
        }
        // A new store must wait a moment for the old one to fall silent, unless the same node has reported both.
        let may_be_copy = is_in_use && self.reporter != junior.reporter;
        may_be_copy || (self.overlap(junior) > IN_USE && self.silence(now) < HOLD)
    }
}

/// A node's report on its own store, and on any others that it has heard of.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct StoreReport {
    /// The store that the sender uses, or used last. `None` if it has never reached one.
    pub own: Option<StoreId>,
    /// The sender's key, if it reaches that store now.
    reporter: Option<u64>,
    sightings: Vec<(StoreId, Sighting)>,
    /// Set in the response to a hello, if the sender refuses the connection because of a store.
    pub is_refusal: bool,
}

/// A sighting, with what only this node knows about it.
#[derive(Debug, Clone, Copy)]
struct Known {
    sighting: Sighting,
    /// When this node first heard of the store.
    since: i64,
    /// Whether it turned up when another store had long been in use.
    is_latecomer: bool,
}

/// One node's table of the stores that are in use.
#[derive(Debug)]
pub struct LiveStores {
    /// Stands for this node's name and address, which outlast its process.
    node: u64,
    own: Option<StoreId>,
    is_own_reachable: bool,
    stores: BTreeMap<StoreId, Known>,
}

impl LiveStores {
    /// Creates the table of a node. `node` is a hash of its name and address.
    pub const fn new(node: u64) -> Self {
        Self { node, own: None, is_own_reachable: false, stores: BTreeMap::new() }
    }

    /// Records the store that this node reaches now, if any, with the Unix microseconds at which it began.
    pub fn observe(&mut self, now: MonoTime, store: Option<(StoreId, u64)>) {
        let now = now.0.cast_signed();
        self.forget_silent(now);
        self.is_own_reachable = store.is_some();
        let Some((id, began)) = store else { return };

        // A running node only changes its store in a failover or a restore, so the new one is a successor.
        let previous = self.own.replace(id).and_then(|previous| self.stores.get(&previous));
        let senior_since = previous.map_or(began, |it| it.sighting.senior_since.min(began));
        let reporter = self.node;
        self.merge(
            now,
            id,
            Sighting { senior_since, began, first_seen: now, last_seen: now, reporter },
            0,
        );
        self.inherit(now, id, reporter);
    }

    fn forget_silent(&mut self, now: i64) {
        let own = self.own;
        self.stores.retain(|id, it| it.sighting.silence(now) < HOLD || Some(*id) == own);

        // A latecomer that has outlasted the others is the live store, and must be senior to its own copies.
        let others: Vec<_> = self
            .stores
            .iter()
            .filter(|(_, it)| !it.is_latecomer)
            .map(|(id, _)| id.region)
            .collect();
        for (id, known) in &mut self.stores {
            known.is_latecomer &= others.contains(&id.region);
        }
    }

    /// Reports all that this node knows, for a handshake.
    pub fn full_report(&self, now: MonoTime) -> StoreReport {
        self.report(now, self.stores.iter())
    }

    /// Reports this node's own store to a connected peer. With `relays`, it adds others that are in use, since a sibling
    /// behind a load balancer may have no connection to their regions.
    pub fn periodic_report(&self, now: MonoTime, relays: bool) -> StoreReport {
        let (own, mut others): (Vec<_>, Vec<_>) =
            self.stores.iter().partition(|(id, _)| Some(**id) == self.own);
        others.retain(|(_, it)| relays && it.sighting.silence(now.0.cast_signed()) < IN_USE);
        // If there are too many, they take turns.
        let turn =
            ((now.0 / SECOND.cast_unsigned()) as usize * MAX_RELAYED).checked_rem(others.len());
        others.rotate_left(turn.unwrap_or(0));
        self.report(now, own.into_iter().chain(others.into_iter().take(MAX_RELAYED)))
    }

    fn report<'a>(
        &self,
        now: MonoTime,
        stores: impl Iterator<Item = (&'a StoreId, &'a Known)>,
    ) -> StoreReport {
        StoreReport {
            own: self.own,
            reporter: self.is_own_reachable.then_some(self.node),
            sightings: stores
                .map(|(id, it)| (*id, it.sighting.shifted(-now.0.cast_signed())))
                .collect(),
            is_refusal: false,
        }
    }

    /// Merges a peer's report.
    pub fn learn(&mut self, now: MonoTime, report: &StoreReport) {
        let now = now.0.cast_signed();
        let first_hand = report.own.zip(report.reporter);
        for (id, sighting) in report.sightings.iter().filter(|(_, it)| it.last_seen <= 0) {
            let is_first_hand = first_hand.is_some_and(|(own, _)| own == *id);
            self.merge(
                now,
                *id,
                sighting.shifted(now),
                if is_first_hand { 0 } else { MAX_TRANSIT },
            );
        }
        if let Some((id, reporter)) = first_hand {
            self.inherit(now, id, reporter);
        }
    }

    fn merge(&mut self, now: i64, id: StoreId, new: Sighting, min_gain: i64) {
        let is_established = |it: &Known| now - it.since > HOLD && it.sighting.silence(now) < HOLD;
        let is_older = |it: &Known| new.began < it.sighting.began;
        let is_latecomer =
            self.of_region(id.region).any(|(_, it)| is_established(it) && is_older(it));

        let known = &mut self
            .stores
            .entry(id)
            .or_insert(Known { sighting: new, since: now, is_latecomer })
            .sighting;
        known.senior_since = known.senior_since.min(new.senior_since);
        known.began = known.began.min(new.began);
        known.first_seen = known.first_seen.min(new.first_seen);
        if new.last_seen >= known.last_seen.saturating_add(min_gain) {
            (known.last_seen, known.reporter) = (new.last_seen, new.reporter);
        }

        if self.stores.len() > MAX_STORES {
            let others = self.stores.iter().filter(|(id, _)| Some(**id) != self.own);
            if let Some((&oldest, _)) = others.min_by_key(|(_, it)| it.sighting.last_seen) {
                self.stores.remove(&oldest);
            }
        }
    }

    /// Gives a store that `reporter` uses the seniority of the silent stores that it has replaced.
    fn inherit(&mut self, now: i64, id: StoreId, reporter: u64) {
        let Some(heir) = self.stores.get(&id).map(|it| it.sighting) else { return };
        // A copy also begins after its original's predecessor has fallen silent.
        let may_be_successor = !self.has_senior(now, id, FAILOVER);
        let is_replaced = |it: &Sighting| {
            // In a rolling change of the namespace, both are in use until the last node has moved.
            let has_followed =
                it.reporter == reporter || (may_be_successor && it.overlap(&heir) <= IN_USE);
            has_followed && it.silence(now) >= FAILOVER
        };
        let candidates = self.of_region(id.region).filter(|(_, it)| !it.is_latecomer);
        let replaced = candidates.map(|(_, it)| it.sighting).filter(is_replaced);
        let senior_since = replaced.map(|it| it.senior_since).fold(heir.senior_since, u64::min);
        self.stores.entry(id).and_modify(|it| it.sighting.senior_since = senior_since);
    }

    fn of_region(&self, region: RegionNumber) -> impl Iterator<Item = (&StoreId, &Known)> {
        let id = |fingerprint| StoreId { region, fingerprint };
        self.stores.range(id(0)..=id(u64::MAX))
    }

    /// The store that this node uses, or used last.
    pub const fn own(&self) -> Option<StoreId> {
        self.own
    }

    /// Whether another store of the same region is proven to be the live one.
    pub fn is_excluded(&self, now: MonoTime, id: StoreId) -> bool {
        self.has_senior(now.0.cast_signed(), id, IN_USE)
    }

    fn has_senior(&self, now: i64, id: StoreId, max_silence: i64) -> bool {
        let mut by_seniority: Vec<_> = self.of_region(id.region).collect();
        by_seniority
            .sort_by_key(|(_, it)| (it.is_latecomer, it.sighting.senior_since, it.sighting.began));

        // A copy that is excluded itself must not exclude the successor of the original.
        let mut admitted: Vec<&Sighting> = Vec::new();
        for (candidate, Known { sighting, .. }) in by_seniority {
            let is_excluded = admitted.iter().any(|it| it.excludes(sighting, now, max_silence));
            if *candidate == id {
                return is_excluded;
            }
            admitted.extend((!is_excluded).then_some(sighting));
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use core::ops::Range;

    use proptest::prelude::*;

    use super::*;

    /// Each store of region 1 is named after the second in which it began.
    fn id(began: u64) -> StoreId {
        StoreId { region: RegionNumber(1), fingerprint: began }
    }

    fn at(second: u64) -> MonoTime {
        MonoTime(second * 1_000_000)
    }

    /// In each second, every node uses its store, and exchanges all that it knows with `observer`.
    fn run(observer: &mut LiveStores, seconds: Range<u64>, nodes: &mut [(&mut LiveStores, u64)]) {
        for now in seconds.map(at) {
            observer.observe(now, None);
            for (node, began) in &mut *nodes {
                node.observe(now, Some((id(*began), at(*began).0)));
                observer.learn(now, &node.full_report(now));
                node.learn(now, &observer.full_report(now));
            }
        }
    }

    fn nodes() -> [LiveStores; 4] {
        [1, 2, 3, 4].map(LiveStores::new)
    }

    #[test]
    fn a_copy_is_excluded_at_once_and_until_the_original_has_long_been_silent() {
        let [mut us, mut production, mut drill, _] = nodes();
        run(&mut us, 0..100, &mut [(&mut production, 0)]);
        run(&mut us, 100..101, &mut [(&mut production, 0), (&mut drill, 100)]);
        assert!(us.is_excluded(at(100), id(100)) && drill.is_excluded(at(100), id(100)));

        run(&mut us, 101..110, &mut [(&mut production, 0), (&mut drill, 100)]);
        assert!(!us.is_excluded(at(110), id(0)));
        run(&mut us, 110..400, &mut [(&mut drill, 100)]);
        assert!(us.is_excluded(at(400), id(100)));
        run(&mut us, 400..410, &mut [(&mut drill, 100)]);
        assert!(!us.is_excluded(at(410), id(100)) && !drill.is_excluded(at(410), id(100)));
    }

    #[test]
    fn a_copy_tells_a_new_node_that_it_is_one_even_without_its_store() {
        let [mut us, mut production, mut drill, mut restarted] = nodes();
        run(&mut us, 100..110, &mut [(&mut production, 0), (&mut drill, 100)]);
        drill.observe(at(150), None);
        restarted.learn(at(0), &drill.full_report(at(150)));
        assert!(restarted.is_excluded(at(0), id(100)));
    }

    #[test]
    fn production_stays_senior_when_its_store_and_nodes_are_replaced_during_a_drill() {
        let [mut us, mut production, mut drill, mut replacement] = nodes();
        run(&mut us, 100..110, &mut [(&mut production, 0), (&mut drill, 100)]);
        run(&mut us, 110..115, &mut [(&mut drill, 100)]);
        for second in 115..900 {
            run(&mut us, second..second + 1, &mut [(&mut replacement, 115), (&mut drill, 100)]);
            assert!(us.is_excluded(at(second), id(100)), "{second}");
            assert!(!us.is_excluded(at(second), id(115)), "{second}");
        }
    }

    #[test]
    fn a_drill_soon_after_a_failover_is_no_successor() {
        let [mut us, mut production, mut drill, _] = nodes();
        run(&mut us, 0..50, &mut [(&mut production, 0)]);
        run(&mut us, 50..100, &mut [(&mut production, 50)]);
        for second in 100..150 {
            let began = if second < 130 { 50 } else { 130 };
            run(&mut us, second..second + 1, &mut [(&mut production, began), (&mut drill, 100)]);
            assert!(
                us.is_excluded(at(second), id(100)) && !us.is_excluded(at(second), id(began)),
                "{second}"
            );
        }
    }

    #[test]
    fn an_older_store_wins_unless_it_turns_up_late() {
        for (arrival, loser) in [(1_100, 1_000), (1_400, 0)] {
            let [mut us, mut incumbent, mut older, _] = nodes();
            run(&mut us, 1_000..arrival, &mut [(&mut incumbent, 1_000)]);
            run(&mut us, arrival..arrival + 30, &mut [(&mut incumbent, 1_000), (&mut older, 0)]);
            for table in [&us, &incumbent] {
                let excluded =
                    [0, 1_000].map(|store| table.is_excluded(at(arrival + 29), id(store)));
                assert_eq!(excluded, [loser == 0, loser == 1_000], "{arrival}");
            }
        }
    }

    #[test]
    fn a_sibling_without_a_connection_to_the_region_refuses_a_drill_too() {
        let [mut us, mut production, mut drill, mut sibling] = nodes();
        for second in 0..100 {
            run(&mut us, second..second + 1, &mut [(&mut production, 0)]);
            sibling.learn(at(second), &us.periodic_report(at(second), true));
        }
        run(&mut sibling, 100..101, &mut [(&mut drill, 100)]);
        assert!(sibling.is_excluded(at(100), id(100)));
    }

    #[test]
    fn only_a_lasting_split_excludes_the_new_primary_and_only_while_it_lasts() {
        let [mut us, mut slow, mut prompt, _] = nodes();
        run(&mut us, 0..100, &mut [(&mut slow, 0), (&mut prompt, 0)]);
        run(&mut us, 100..110, &mut [(&mut slow, 0), (&mut prompt, 100)]);
        assert!(!us.is_excluded(at(109), id(100)));
        run(&mut us, 110..120, &mut [(&mut slow, 0), (&mut prompt, 100)]);
        assert!(us.is_excluded(at(119), id(100)));
        run(&mut us, 120..123, &mut [(&mut prompt, 100)]);
        assert!(!us.is_excluded(at(122), id(100)));
    }

    #[test]
    fn a_new_namespace_takes_over_once_the_last_node_has_moved() {
        let [mut us, mut first, mut last, _] = nodes();
        run(&mut us, 100..200, &mut [(&mut last, 0), (&mut first, 100)]);
        assert!(us.is_excluded(at(199), id(100)));
        let mut last = LiveStores::new(last.node);
        run(&mut us, 201..211, &mut [(&mut last, 100), (&mut first, 100)]);
        assert!(!us.is_excluded(at(210), id(100)) && !first.is_excluded(at(210), id(100)));
    }

    #[test]
    fn hearsay_ages_although_each_message_takes_time() {
        let [mut us, mut production, mut drill, _] = nodes();
        run(&mut us, 100..110, &mut [(&mut production, 0), (&mut drill, 100)]);
        for second in 110..420 {
            let later = MonoTime(at(second).0 + 200_000);
            drill.learn(later, &us.full_report(at(second)));
            us.learn(MonoTime(later.0 + 200_000), &drill.full_report(later));
        }
        assert!(!us.is_excluded(at(420), id(100)));
    }

    proptest! {
        #[test]
        fn some_store_is_always_admitted(reports in prop::collection::vec(any::<(u8, u64, u64, i64, i64)>(), 1..400)) {
            let mut table = LiveStores::new(0);
            for (fingerprint, senior_since, began, first_seen, last_seen) in reports {
                let id = id(u64::from(fingerprint) + began % 2 * 256);
                let last_seen = last_seen.min(0);
                let sighting = Sighting { senior_since, began, first_seen, last_seen, reporter: began };
                let sightings = std::vec![(id, sighting)];
                table.learn(at(1), &StoreReport { own: Some(id), reporter: Some(began), sightings, is_refusal: false });
            }
            prop_assert!(table.stores.len() <= MAX_STORES);
            prop_assert!(table.stores.keys().any(|id| !table.is_excluded(at(1), *id)));
        }
    }
}

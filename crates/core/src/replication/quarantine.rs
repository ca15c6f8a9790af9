//! Quarantines nodes that send impossible values, with exponential backoff.
//!
//! A certificate proves a peer's identity, not that its data is correct. One impossible value may be a transmission
//! error, but several within a minute indicate a broken or incompatible peer, and reading more would only waste time
//! and flood the logs. Each quarantine lasts twice as long as the last, up to a maximum. Restarting the offending node
//! does not shorten it.

use alloc::{collections::BTreeMap, vec::Vec};

use crate::{
    ids::NodeId,
    memory,
    time::{Micros, MonoTime},
};

/// Number of offences within [`WITHIN`] that triggers a quarantine.
const MAX_OFFENCES: u32 = 5;
/// The time within which offences are counted together.
const WITHIN: Micros = Micros::from_secs(60);
/// Duration of the first quarantine.
const MIN_PENALTY: Micros = Micros::from_secs(30);
/// Maximum duration of a quarantine.
const MAX_PENALTY: Micros = Micros::from_secs(600);
/// The backoff resets after this long without an offence.
const FORGOTTEN_AFTER: Micros = Micros::from_secs(3_600);
/// Maximum number of tracked nodes. Only authenticated nodes get this far.
const MAX_RECORDS: usize = 4_096;

#[derive(Debug, Clone, Copy)]
struct OffenceRecord {
    /// Offences since `first`.
    offences: u32,
    first: MonoTime,
    /// The end of the quarantine; an instant in the past if there is none.
    until: MonoTime,
    /// Length of the last quarantine; zero if there was none.
    penalty: Micros,
}

impl OffenceRecord {
    fn is_forgotten(&self, now: MonoTime) -> bool {
        now.since(self.until.max(self.first)) >= FORGOTTEN_AFTER
    }
}

/// The nodes that have sent impossible values.
#[derive(Debug, Default)]
pub(super) struct NodeQuarantine {
    records: BTreeMap<NodeId, OffenceRecord>,
}

impl NodeQuarantine {
    /// Records an offence by a node that is not quarantined. Returns the quarantine's duration if this triggers one.
    pub(super) fn handle_offence(&mut self, now: MonoTime, node: &NodeId) -> Option<Micros> {
        if !self.records.contains_key(node) && self.records.len() == MAX_RECORDS {
            self.forget_one();
        }
        let fresh =
            OffenceRecord { offences: 0, first: now, until: MonoTime(0), penalty: Micros(0) };
        let record = self.records.entry(node.clone()).or_insert(fresh);
        if record.is_forgotten(now) {
            *record = fresh;
        }
        if now.since(record.first) >= WITHIN {
            (record.offences, record.first) = (0, now);
        }
        record.offences += 1;
        if record.offences < MAX_OFFENCES {
            return None;
        }
        record.offences = 0;
        record.penalty = record.penalty.times(2).max(MIN_PENALTY).min(MAX_PENALTY);
        record.until = now + record.penalty;
        Some(record.penalty)
    }

    /// Returns a node's remaining quarantine time, if any.
    pub(super) fn left(&self, now: MonoTime, node: &NodeId) -> Option<Micros> {
        self.records.get(node).and_then(|record| Self::time_left(now, record))
    }

    /// Returns all quarantined nodes and their remaining time.
    pub(super) fn all(&self, now: MonoTime) -> Vec<(NodeId, Micros)> {
        let left = |(node, record): (&NodeId, &OffenceRecord)| {
            Self::time_left(now, record).map(|left| (node.clone(), left))
        };
        self.records.iter().filter_map(left).collect()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let names = |node: &NodeId| {
            memory::of_shared(node.region.as_str()) + memory::of_shared(node.node.as_str())
        };
        memory::of_tree(&self.records) + self.records.keys().map(names).sum::<usize>()
    }

    fn time_left(now: MonoTime, record: &OffenceRecord) -> Option<Micros> {
        Some(record.until.since(now)).filter(|left| *left > Micros(0))
    }

    /// Evicts the node whose quarantine has the earliest end.
    fn forget_one(&mut self) {
        let oldest = self.records.iter().min_by_key(|(_, r)| r.until.max(r.first));
        if let Some(node) = oldest.map(|(node, _)| node.clone()) {
            self.records.remove(&node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: usize) -> NodeId {
        NodeId::new("us", &alloc::format!("us-{n}")).expect("a name")
    }

    /// Commits offences until the node is quarantined.
    fn offend(quarantine: &mut NodeQuarantine, now: MonoTime) -> Micros {
        for _ in 1..MAX_OFFENCES {
            assert_eq!(quarantine.handle_offence(now, &node(0)), None);
        }
        quarantine.handle_offence(now, &node(0)).expect("one too many")
    }

    #[test]
    fn tolerates_occasional_offences() {
        let mut quarantine = NodeQuarantine::default();
        for minute in 0..1_000 {
            let now = MonoTime(0) + WITHIN.times(minute);
            for _ in 1..MAX_OFFENCES {
                assert_eq!(quarantine.handle_offence(now, &node(0)), None);
            }
        }
        assert_eq!(quarantine.all(MonoTime(0)), []);
    }

    #[test]
    fn penalty_doubles_to_a_cap_and_resets() {
        let mut quarantine = NodeQuarantine::default();
        let mut now = MonoTime(1);
        let mut sentences = Vec::new();
        for _ in 0..7 {
            let penalty = offend(&mut quarantine, now);
            sentences.push(penalty.0 / 1_000_000);
            assert_eq!(quarantine.left(now, &node(0)), Some(penalty));
            assert_eq!(quarantine.all(now), [(node(0), penalty)]);
            assert_eq!(quarantine.left(now, &node(1)), None, "its sibling is listened to");
            now += penalty;
            assert_eq!(quarantine.left(now, &node(0)), None);
        }
        assert_eq!(sentences, [30, 60, 120, 240, 480, 600, 600]);
        now += FORGOTTEN_AFTER;
        assert_eq!(offend(&mut quarantine, now), MIN_PENALTY);
    }

    #[test]
    fn offence_records_are_bounded() {
        let mut quarantine = NodeQuarantine::default();
        let penalty = offend(&mut quarantine, MonoTime(1));
        for n in 1..=MAX_RECORDS {
            let _ = quarantine.handle_offence(MonoTime(2), &node(n));
        }
        assert_eq!(quarantine.records.len(), MAX_RECORDS);
        assert!(penalty > Micros(1));
        assert!(
            quarantine.left(MonoTime(2), &node(0)).is_some(),
            "who is outside is not let in by it"
        );
    }
}

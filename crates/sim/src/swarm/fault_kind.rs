//! The kinds of faults that a swarm draws from.

use clap::ValueEnum;
use serde::Deserialize;

/// One kind of fault. Its name in files is in kebab case. Kinds are drawn in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// Nothing passes between a region and the others, both ways.
    #[serde(alias = "cut")]
    #[value(alias = "cut")]
    Partition,
    /// Nothing passes in one direction, between regions or single nodes.
    #[serde(alias = "one-way-cut")]
    #[value(alias = "one-way-cut")]
    OneWayPartition,
    /// A link is cut and whole in turn.
    Flap,
    /// Frames are lost.
    Loss,
    /// Frames arrive twice.
    Duplicate,
    /// Frames arrive out of order.
    Reorder,
    /// Frames arrive with other bytes.
    Corrupt,
    /// Frames come late, all of them.
    SlowLink,
    /// A process is paused.
    Pause,
    /// A node dies and comes back; its store lives on.
    Crash,
    /// A node dies with its region's store.
    CrashWithStore,
    /// All nodes of a region die at once.
    RegionCrash,
    /// A node dies and never comes back; its siblings and its store live on.
    NodeGone,
    /// Answers of a store come after the deadline.
    StoreLate,
    /// Answers come twice.
    StoreTwice,
    /// Calls are never answered.
    StoreNever,
    /// Steps and answers take longer, some beyond the deadline.
    StoreSlow,
    /// A store cannot be reached.
    StoreGone,
    /// A store refuses to carry out anything.
    StoreReject,
    /// A store is empty from one moment to the next.
    StoreWipe,
    /// A store returns to an earlier state.
    StoreRollback,
    /// A store loses its memory, while a node goes on using the server that was replaced.
    StoreSplit,
    /// A store has no room for all keys, from beginning to end.
    StoreFull,
    /// A store's clock is a little off, and drifts.
    ClockSkew,
    /// A node's clocks are off, and drift.
    NodeClock,
    /// A store's clock steps by minutes.
    ClockStep,
    /// A node comes back with an older wall clock.
    OlderClock,
    /// Most nodes are restarted, with other weights of regions.
    Reconfigure,
    /// A node hands over its changes, stops, and comes back.
    OrderlyStop,
    /// Caches and outboxes hold only a few keys, from beginning to end.
    SmallTables,
}

impl FaultKind {
    /// Its name in files.
    pub fn name(self) -> String {
        self.to_possible_value().expect("no kind is skipped").get_name().to_owned()
    }

    /// The label of this kind's random stream. It survives renames, so that a seed keeps producing the same faults.
    pub(super) fn stream_label(self) -> String {
        match self {
            Self::Partition => "cut".into(),
            Self::OneWayPartition => "one-way-cut".into(),
            Self::StoreReject => "store-refuse".into(),
            _ => self.name(),
        }
    }
}

/// The names of some kinds.
pub fn names(kinds: &[FaultKind]) -> Vec<String> {
    kinds.iter().map(|kind| kind.name()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_is_found_by_its_name_and_read_from_files() {
        for &kind in FaultKind::value_variants() {
            assert_eq!(FaultKind::from_str(&kind.name(), false), Ok(kind));
            let table: toml::Table =
                toml::from_str(&format!("k = {:?}", kind.name())).expect("text");
            assert_eq!(table["k"].clone().try_into::<FaultKind>().expect("a kind"), kind);
        }
        assert!(FaultKind::from_str("flood", false).is_err());
    }
}

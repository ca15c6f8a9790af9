//! Tracks store losses by region, and whether the region's nodes can make up for them.

use tidegate_core::time::Micros;

use super::{IncarnationMetadata, Observation, RunMetadata};
use crate::{queue::SimTime, store::ServerChoice};

/// The earliest that a recovery may time out: 25 s, less a margin for clock drift.
const MIN_RECOVERY_TIMEOUT: Micros = Micros::from_millis(24_900);

/// The loss history of one region.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RegionLosses {
    /// When its store last lost writes.
    pub last_loss: Option<SimTime>,
    /// Whether a node has finished the recovery from that loss.
    is_recovered: bool,
    /// Whether a write-back may miss writes. That is so once a node has stopped, lost a sibling, missed the reply to
    /// a transfer or written to a replaced server, and whenever caches are too small.
    has_cache_gaps: bool,
}

impl RegionLosses {
    /// Whether the store must still deny `strict` checks.
    pub(super) fn is_recovering(self, at: SimTime) -> bool {
        self.unrecovered_for(at).is_some_and(|elapsed| elapsed < MIN_RECOVERY_TIMEOUT)
    }

    /// Whether the last recovery has run into its deadline.
    pub(super) fn has_timed_out(self, at: SimTime) -> bool {
        self.unrecovered_for(at).is_some_and(|elapsed| elapsed >= MIN_RECOVERY_TIMEOUT)
    }

    /// Whether the region may have resumed without some of its acknowledged writes.
    pub(super) const fn may_lack_writes(self) -> bool {
        self.last_loss.is_some() && self.has_cache_gaps
    }

    fn unrecovered_for(self, at: SimTime) -> Option<Micros> {
        self.last_loss.filter(|_| !self.is_recovered).map(|loss| at.since(loss))
    }
}

/// Applies an observation to the history of the region that it concerns.
pub(super) fn track(
    regions: &mut [RegionLosses],
    incarnations: &[IncarnationMetadata],
    run: &RunMetadata,
    at: SimTime,
    seen: &Observation<'_>,
) {
    match *seen {
        Observation::StoreLost { region } => {
            let losses = &mut regions[region];
            losses.last_loss = Some(at);
            losses.is_recovered = false;
            losses.has_cache_gaps |= !run.caches_all;
        }
        Observation::RecoveryFinished { region, .. } => regions[region].is_recovered = true,
        Observation::Stopped { incarnation }
        | Observation::SiblingLost { incarnation }
        | Observation::TransferUnacknowledged { incarnation }
        | Observation::StoreExecuted { incarnation, server: ServerChoice::Replaced, .. } => {
            regions[incarnations[incarnation].region].has_cache_gaps = true;
        }
        _ => {}
    }
}

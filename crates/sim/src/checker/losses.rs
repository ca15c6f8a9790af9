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
    /// Whether there has been a [cache gap](track). The history records which entries each one affects.
    has_had_gap: bool,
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
        self.last_loss.is_some() && self.has_had_gap
    }

    fn unrecovered_for(self, at: SimTime) -> Option<Micros> {
        self.last_loss.filter(|_| !self.is_recovered).map(|loss| at.since(loss))
    }
}

/// Applies an observation to the history of the region that it concerns.
///
/// Returns that region if this is a *cache gap*, after which a restore may miss the writes made so far: a node has
/// stopped, lost a sibling, missed a recovery or the reply to a transfer, or written to a replaced server, or caches are
/// too small.
pub(super) fn track(
    regions: &mut [RegionLosses],
    incarnations: &[IncarnationMetadata],
    alive: &[bool],
    run: &RunMetadata,
    at: SimTime,
    seen: &Observation<'_>,
) -> Option<usize> {
    let region = match *seen {
        Observation::StoreLost { region } => {
            let losses = &mut regions[region];
            losses.last_loss = Some(at);
            losses.is_recovered = false;
            (!run.caches_all).then_some(region)
        }
        Observation::RecoveryFinished { region, incarnations: connected, .. } => {
            regions[region].is_recovered = true;
            let is_absent =
                |n: usize| alive[n] && incarnations[n].region == region && !connected.contains(&n);
            (regions[region].has_had_gap && (0..alive.len()).any(is_absent)).then_some(region)
        }
        Observation::Stopped { incarnation }
        | Observation::SiblingLost { incarnation }
        | Observation::TransferUnacknowledged { incarnation }
        | Observation::StoreExecuted { incarnation, server: ServerChoice::Replaced, .. } => {
            Some(incarnations[incarnation].region)
        }
        _ => None,
    }?;
    regions[region].has_had_gap = true;
    Some(region)
}

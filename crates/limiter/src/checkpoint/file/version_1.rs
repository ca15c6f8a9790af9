//! Reads the checkpoints of release 0.6.

use std::sync::Arc;

use bincode::Decode;
use tidegate_core::{
    finality::{Cause, Ending, Incident, LastWrite, Process, SavedReporter, Span},
    ids::{Key, StoreEpoch},
    time::{ClusterTime, StoreTime},
};

use super::Checkpoint;
use crate::{hints::Hint, journal::format_0_6::Losses};

#[derive(Decode)]
pub(super) struct CheckpointV1 {
    saved_at: ClusterTime,
    hints: Vec<HintV1>,
    profiles: Vec<(Key, Arc<[u8]>)>,
    /// Those that it had yet to record, and lastly the one on itself.
    verdicts: Vec<Verdict>,
    shards: Vec<Confirmed>,
    losses: Losses,
}

#[derive(Decode)]
struct HintV1 {
    id: u128,
    region: String,
    created: ClusterTime,
    writes: Arc<[u8]>,
    /// A hint has either these or writes.
    verdicts: Vec<Verdict>,
}

/// How a process has ended.
#[derive(Decode)]
struct Verdict {
    process: Process,
    ending: Ending,
    /// From the start of its gap until its end.
    period: Span,
}

/// The last write to a shard.
#[derive(Decode)]
struct Confirmed {
    epoch: u64,
    latest: StoreTime,
    _settled_and_settling: (StoreTime, StoreTime),
    _is_replicated: bool,
}

impl CheckpointV1 {
    /// Returns `None` if it does not name its process.
    pub(super) fn upgrade(self) -> Option<Checkpoint> {
        let Self { saved_at, hints, profiles, mut verdicts, shards, losses } = self;
        let own = verdicts.pop()?;
        let write =
            |shard: &Confirmed| LastWrite { epoch: StoreEpoch(shard.epoch), at: shard.latest };
        let writes: Vec<_> = shards.iter().map(write).collect();
        let pending = Span { from: own.period.from, until: saved_at };
        let mut reporter = SavedReporter::new(own.process, own.ending, pending, &writes);

        losses.incidents().into_iter().for_each(|incident| reporter.add_incident(incident));
        for Verdict { process, ending, period } in verdicts {
            match ending {
                Ending::Stopped => reporter.add_ward(process, period.from),
                Ending::CrashedBehind => reporter.add_incident(Incident::new(
                    Cause::Crash(process),
                    period,
                    period.until,
                )),
                // A sibling's word proves nothing, so the process's gap stays.
                Ending::CrashedInSync => {}
            }
        }

        let hints = hints.into_iter().filter(|hint| hint.verdicts.is_empty());
        let hint = |HintV1 { id, region, created, writes, .. }| Hint {
            id,
            region,
            created,
            writes,
            handoff: None,
        };
        Some(Checkpoint { saved_at, hints: hints.map(hint).collect(), profiles, reporter })
    }
}

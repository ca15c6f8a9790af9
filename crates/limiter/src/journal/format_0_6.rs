//! Reads the gaps and losses that release 0.6 has stored. The two lists stay as they are, since nodes of that
//! release use them during an upgrade.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};
use tidegate_core::{
    finality::{Cause, Incident, Process, Replica, Span},
    ids::{Caller, LimitId},
    time::{ClusterTime, Micros},
};
use tidegate_store::{
    Catalog,
    catalog::{GAPS_KEY, LOSSES_KEY},
};

use super::RETENTION;
use crate::{peers::RegionError, stored_list::StoredList};

const GAPS: StoredList<Vec<Gap>> = StoredList::new(GAPS_KEY, "list of gaps", RETENTION);
const LOSSES: StoredList<Losses> = StoredList::new(LOSSES_KEY, "list of losses", RETENTION);
/// A running node moves the start of its gap every ten seconds, unless it is behind its store.
const MAX_OPEN_TIME: Micros = Micros::from_secs(600);

pub(super) async fn read_gaps(catalog: Catalog<'_>) -> Result<Vec<Gap>, RegionError> {
    Ok(GAPS.read(catalog).await?.unwrap_or_default())
}

pub(super) async fn read_losses(catalog: Catalog<'_>) -> Result<Vec<Incident>, RegionError> {
    Ok(LOSSES.read(catalog).await?.map(Losses::incidents).unwrap_or_default())
}

/// A period in which a process may have admitted usage that the store lacks.
#[derive(Encode, Decode)]
pub(super) struct Gap {
    pub(super) process: Process,
    pub(super) from: ClusterTime,
    /// `None` while the process may be running.
    until: Option<ClusterTime>,
    /// The store's identity when the process last reached it, unless the process is known to have been behind.
    store: Option<String>,
    /// Whether the store had another identity when the gap was closed.
    has_store_changed: bool,
}

impl Gap {
    /// Its incident, or `None` if its process may still run.
    pub(super) fn incident(&self, now: ClusterTime) -> Option<Incident> {
        let until = self.until.or_else(|| (now.since(self.from) > MAX_OPEN_TIME).then_some(now))?;
        let process = self.process.clone();
        let cause =
            if self.store.is_none() { Cause::Crash(process) } else { Cause::WriteOff(process) };

        let mut incident = Incident::new(cause, Span { from: self.from, until }, until);
        // The process of an open gap may return, and nothing stops that release from writing to a final window.
        incident.lacks_usage =
            self.store.is_none() || self.has_store_changed || self.until.is_none();
        Some(incident)
    }
}

/// The usage that a region or a process knew to be lost.
#[derive(Encode, Decode)]
pub(crate) struct Losses {
    /// The periods whose writes the store has lost.
    of_store: Vec<Span>,
    /// Those of them whose global usage no other region had received.
    unreplicated: Vec<Span>,
    /// For each, the time from the store's last confirmed write until it returned.
    outages: Vec<Span>,
    dropped: BTreeMap<LimitId, DroppedUsage>,
}

#[derive(Encode, Decode)]
struct DroppedUsage {
    /// The callers, each with a window.
    rows: BTreeSet<(Caller, Span)>,
    /// The windows in which other callers are affected too.
    unlisted: Option<Span>,
}

impl Losses {
    pub(crate) fn incidents(self) -> Vec<Incident> {
        let mut incidents = Vec::new();
        for lost in self.of_store {
            // Overlapping losses were merged into one, so it is as far replicated as its last outage.
            let outage =
                self.outages.iter().rfind(|outage| outage.from <= lost.until).unwrap_or(&lost);
            let replica = Replica { is_complete: true, through: outage.from };
            let replicas = [(Replica::ANY_REGION, replica)].into();
            let cause = Cause::StoreLoss { shard: 0, epoch: lost.until.0, replicas };
            let is_replicated = !self.unreplicated.contains(&lost);
            incidents.extend(is_replicated.then(|| Incident::new(cause, lost, lost.until)));
        }
        for lost in self.unreplicated {
            // Its ID must differ from that of a longer loss, whose replica would otherwise count for it.
            let cause =
                Cause::StoreLoss { shard: 0, epoch: lost.until.0 + 1, replicas: BTreeMap::new() };
            incidents.push(Incident::new(cause, lost, lost.until));
        }

        for (limit, DroppedUsage { rows, unlisted }) in self.dropped {
            let mut windows: BTreeMap<Span, BTreeSet<Caller>> = BTreeMap::new();
            for (caller, window) in rows {
                windows.entry(window).or_default().insert(caller);
            }
            let listed = windows.into_iter().map(|(window, callers)| (window, Some(callers)));
            for (window, callers) in listed.chain(unlisted.map(|windows| (windows, None))) {
                incidents.push(Incident::new(
                    Cause::Dropped { limit, callers },
                    window,
                    window.from,
                ));
            }
        }
        incidents
    }
}

//! A region's response to an export: its journal, and the time through which its store has all usage.

use bincode::{Decode, Encode};
use tidegate_cluster::transport::Transport;
use tidegate_core::{
    finality::{Cause, GRACE, Incident, Journal, Process, Span},
    time::ClusterTime,
};
use tidegate_store::Catalog;

use super::{JOURNAL, JournalWriter, format_0_6};
use crate::peers::RegionError;

#[derive(Debug, Encode, Decode)]
pub(crate) struct SealedJournal {
    pub(crate) journal: Journal,
    pub(crate) complete_through: ClusterTime,
    /// The nodes that may have usage although the journal does not list them, as `region/name`.
    pub(crate) unlisted: Vec<String>,
}

impl JournalWriter {
    /// Seals the windows that end by `until`, as far as the store has their usage. The `drained` processes have none.
    pub(crate) async fn seal(
        &self,
        until: ClusterTime,
        drained: &[Process],
    ) -> Result<SealedJournal, RegionError> {
        let mut unlisted = self.collect_incidents().await?;
        if let Some(transport) = self.control.network().transport() {
            unlisted.extend(self.on_second_store(transport).map(|node| (node, ClusterTime(0))));
        }
        let until = unlisted.iter().map(|(_, through)| *through).fold(until, ClusterTime::min);

        let mut sealed = (Journal::default(), ClusterTime(0));
        let mut seal = |journal: &mut Journal| {
            sealed.1 = journal.seal(until, drained);
            sealed.0.clone_from(journal);
        };
        let (journal, complete_through) = match self.update(&mut seal).await {
            Ok(()) => sealed,
            Err(RegionError::Store(_)) => self.read_without_sealing(until, drained).await?,
            Err(error) => return Err(error),
        };
        let unlisted = unlisted.into_iter().map(|(node, _)| node).collect();
        Ok(SealedJournal { journal, complete_through, unlisted })
    }

    /// A full or read-only store can still be exported, but only windows that are already sealed are final.
    async fn read_without_sealing(
        &self,
        until: ClusterTime,
        drained: &[Process],
    ) -> Result<(Journal, ClusterTime), RegionError> {
        let stored = JOURNAL.read(self.limiter.store().catalog()).await?.unwrap_or_default();
        let journal = self.prepare_update(stored)?.journal;
        let mut sealed = journal.clone();
        let complete_through = sealed.seal(until, drained);
        Ok(if sealed == journal { (journal, complete_through) } else { (journal, ClusterTime(0)) })
    }

    /// A node that is known to use a second store of its region.
    fn on_second_store(&self, transport: &Transport) -> Option<String> {
        let own = transport.is_on_second_store().then(|| self.control.config().id.clone());
        own.or_else(|| transport.peer_on_second_store()).map(|node| node.to_string())
    }

    /// Hands the reporter the incidents that the store records elsewhere. Returns the nodes of release 0.6 that may
    /// still run, each with the time through which the store has its usage.
    pub(crate) async fn collect_incidents(
        &self,
    ) -> Result<Vec<(String, ClusterTime)>, RegionError> {
        let store = self.limiter.store();
        let evictions = store.read_evictions().await?;
        for (of_protected, at) in [(false, evictions.last), (true, evictions.last_unsafe)] {
            if at.0 > 0 {
                let period = Span { from: ClusterTime(0), until: ClusterTime(at.0) + GRACE };
                self.add_incidents([Incident::new(
                    Cause::Eviction { of_protected },
                    period,
                    period.until,
                )]);
            }
        }

        self.add_incidents(format_0_6::read_losses(store.catalog()).await?);
        let gaps = format_0_6::read_gaps(store.catalog()).await?;
        let (now, mut reporter) = (self.limiter.cluster_time(), self.reporter.lock());
        let mut running = Vec::new();
        for gap in gaps {
            // A checkpoint of that process has taken the gap's place.
            let journal = reporter.journal();
            if reporter.is_heir_of(&gap.process)
                || journal.registrations().contains_key(&gap.process)
                || journal.may_have_forgotten(gap.from)
            {
                continue;
            }
            match gap.incident(now) {
                Some(incident) if journal.incidents().get(incident.id()).is_none() => {
                    reporter.add_incident(incident, now);
                }
                Some(_) => {}
                None => running.push((gap.process.node, gap.from)),
            }
        }
        self.limiter.set_has_siblings_of_0_6(!running.is_empty());
        Ok(running)
    }

    /// Takes over the incidents of this region's previous store.
    pub(crate) async fn adopt_incidents(&self, previous: Catalog<'_>) -> Result<(), RegionError> {
        let journal = JOURNAL.read(previous).await?.unwrap_or_default();
        self.add_incidents(journal.incidents().iter().cloned());
        self.add_incidents(format_0_6::read_losses(previous).await?);
        self.record_news().await
    }

    fn add_incidents(&self, incidents: impl IntoIterator<Item = Incident>) {
        let (now, mut reporter) = (self.limiter.cluster_time(), self.reporter.lock());
        incidents.into_iter().for_each(|incident| reporter.add_incident(incident, now));
    }
}

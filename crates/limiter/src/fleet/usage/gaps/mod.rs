//! Tracks the periods in which a region's Redis may lack usage, so that exports do not call their windows final.
//!
//! A node that crashes during an outage cannot report what it has lost. So the burden of proof is reversed: every
//! running process keeps an open *gap* in the store, and moves its start forward while the store has everything. A
//! clean stop removes the gap. After any other end it stays, until a [`Verdict`] shows that nothing is missing. That
//! comes from the process's last checkpoint, from its handoff, or from a sibling that saw it crash.

use std::{collections::BTreeMap, time::Duration};

use tidegate_core::{
    ids::Incarnation,
    time::{ClusterTime, Micros},
};
use tidegate_system::clock;
use tracing::{debug, warn};

use crate::{
    background::siblings::RENEW_INTERVAL,
    config::StoreBackend,
    fleet::{
        Fleet,
        peers::{
            error::RegionError,
            messages::{Ending, Process, Verdict},
        },
    },
};
use ledger::{Ledger, RETENTION};
use memory::LedgerMemory;

pub(crate) use ledger::Gap;

mod ledger;
mod memory;

const TICK: Duration = Duration::from_millis(500);
/// How long a crash or an outage may go unnoticed.
const DETECTION_TIME: Micros = Micros::from_secs(10);
/// How long a process that is behind its store may outlive its last checkpoint.
const CHECKPOINT_AGE: Micros = Micros::from_secs(2);
/// The number of unrecorded verdicts beyond which further ones are dropped. The gaps of their processes then stay.
const MAX_VERDICTS: usize = 256;
/// Attempts at one change to the ledger, which all nodes of a region share.
const MAX_ATTEMPTS: usize = 8;

/// This process's state, which the ledger may not reflect yet.
#[derive(Debug)]
pub(crate) struct GapState {
    /// The store has everything that this process admitted or adopted before this time.
    complete_until: ClusterTime,
    verdicts: Vec<Verdict>,
    memory: LedgerMemory,
}

impl GapState {
    pub(crate) fn new(now: ClusterTime) -> Self {
        Self { complete_until: now, verdicts: Vec::new(), memory: LedgerMemory::default() }
    }

    /// Takes back the recent verdicts that a crash was harmless, since the outage may have begun before it.
    fn doubt_recent_crashes(&mut self, now: ClusterTime) {
        for verdict in &mut self.verdicts {
            if verdict.ending == Ending::CrashedInSync && now.since(verdict.until) < DETECTION_TIME
            {
                warn_of_gap(&verdict.process);
                verdict.ending = Ending::CrashedBehind;
            }
        }
    }
}

fn warn_of_gap(Process { node, .. }: &Process) {
    warn!(%node, "a node has vanished during a store outage, so exports of the current windows will not be final");
}

/// This node's observations of its siblings.
#[derive(Default)]
struct Witness {
    /// For each connected sibling, the last time that it said the store had everything, and whether it still does.
    siblings: BTreeMap<Incarnation, (ClusterTime, bool)>,
    /// When this node last found the store unavailable.
    outage_at: ClusterTime,
}

impl Fleet {
    /// Keeps this process's gap current, and records verdicts. Never returns.
    pub(crate) async fn track_gaps(&self) {
        let mut witness = Witness::default();
        let mut recorded: Option<(ClusterTime, Option<String>)> = None;
        let mut ticks = clock::ticks(TICK);
        self.control.started().await;
        while self.has_ledger() {
            let now = self.limiter().cluster_time();
            let is_behind = self.is_behind();
            if is_behind {
                witness.outage_at = now;
            } else {
                self.gaps.lock().complete_until = now;
            }
            self.control.network().announce(|metadata| metadata.is_behind = is_behind);
            self.watch_siblings(&mut witness, now);

            let store = self.store_identity();
            let is_current = recorded.as_ref().is_some_and(|(at, recorded_in)| {
                *recorded_in == store && now.since(*at) < clock::span(RENEW_INTERVAL)
            });
            if !is_current || !self.pending_verdicts().is_empty() {
                match self.update_ledger(true).await {
                    Ok(()) => recorded = Some((now, store)),
                    Err(error) => {
                        // Other tasks report a store that fails.
                        debug!("could not update the list of gaps: {error}");
                        if store.is_some() {
                            self.gaps.lock().doubt_recent_crashes(now);
                        }
                    }
                }
            }
            ticks.tick().await;
        }
        std::future::pending::<()>().await;
    }

    /// The region's gaps, except those of processes that an export's barrier reaches.
    pub(crate) async fn local_gaps(&self) -> Result<Vec<Gap>, RegionError> {
        if !self.has_ledger() {
            return Ok(Vec::new());
        }
        let stored = self.limiter().store().catalog().gap_ledger(Ledger::is_readable).await?;
        let own = self.limiter().engine().incarnation();
        let Some(Ledger(mut gaps)) = Ledger::decode(&stored) else {
            // Any window may be affected.
            return Ok(vec![Gap {
                process: own.into(),
                from: ClusterTime(0),
                until: None,
                store: self.store_identity(),
                has_store_changed: false,
            }]);
        };

        let mut reached = self.peers_in(self.own_region());
        reached.push(own.clone());
        gaps.retain(|gap| reached.iter().all(|process| gap.process != process.into()));
        Ok(gaps)
    }

    /// Whether this process has usage that the store lacks, or would have with its next check.
    pub(crate) fn is_behind(&self) -> bool {
        let status = self.limiter().status();
        status.has_unwritten
            || status.updates.queued > 0
            || self.control.store_state() != "ok"
            || self.held_hints().iter().any(|hint| hint.is_for(self.own_region()))
    }

    /// The verdict on this process if it ends now.
    pub(crate) fn own_verdict(&self, ending: Ending) -> Verdict {
        let margin = if ending == Ending::CrashedInSync { DETECTION_TIME } else { CHECKPOINT_AGE };
        Verdict {
            process: self.limiter().engine().incarnation().into(),
            ending,
            from: self.gaps.lock().complete_until,
            until: self.limiter().cluster_time() + margin,
        }
    }

    pub(crate) fn pending_verdicts(&self) -> Vec<Verdict> {
        self.gaps.lock().verdicts.clone()
    }

    pub(crate) fn add_verdicts(&self, verdicts: impl IntoIterator<Item = Verdict>) {
        if self.has_ledger() {
            let pending = &mut self.gaps.lock().verdicts;
            pending.extend(verdicts.into_iter().take(MAX_VERDICTS - pending.len()));
        }
    }

    /// Records what this process knows, if the ledger may lack any of it.
    pub(crate) async fn record_verdicts(&self) -> Result<(), RegionError> {
        let store = self.store_identity().unwrap_or_default();
        if self.pending_verdicts().is_empty() && !self.gaps.lock().memory.is_of_another(&store) {
            return Ok(());
        }
        match self.update_ledger(true).await {
            Ok(()) if !self.pending_verdicts().is_empty() => Err(RegionError::Restoring),
            // No window is final then, whatever they say.
            Err(RegionError::UnreadableGaps) => Ok(()),
            result => result,
        }
    }

    /// Records the pending verdicts, and renews this process's gap if it `keeps_running`, or else removes it.
    pub(crate) async fn update_ledger(&self, keeps_running: bool) -> Result<(), RegionError> {
        if !self.has_ledger() {
            return Ok(());
        }
        let catalog = self.limiter().store().catalog();
        // A gap must open at once, but a verdict has to wait until the node has identified the store's data.
        let identity = self.store_identity();
        let verdicts = if identity.is_some() { self.pending_verdicts() } else { Vec::new() };
        let store = identity.unwrap_or_default();
        let own = Process::from(self.limiter().engine().incarnation());

        let mut stored = catalog.gap_ledger(Ledger::is_readable).await?;
        for _ in 0..MAX_ATTEMPTS {
            let mut ledger = Ledger::decode(&stored).ok_or(RegionError::UnreadableGaps)?;
            self.gaps.lock().memory.repair(&mut ledger, &store);

            // This process answers for usage that was handed over, until it has written it.
            let adopted = verdicts.iter().filter_map(|verdict| ledger.apply(verdict, &store));
            let from = adopted.fold(self.gaps.lock().complete_until, ClusterTime::min);
            if keeps_running {
                ledger.put(Gap {
                    process: own.clone(),
                    from,
                    until: None,
                    store: Some(store.clone()),
                    has_store_changed: false,
                });
            } else {
                ledger.apply(&self.own_verdict(Ending::HandedOver), &store);
            }
            let running = self.running_processes();
            // Otherwise it has yet to read the registrations, or to identify the store.
            if running.contains(&own) && !store.is_empty() {
                ledger.close_vanished(self.limiter().cluster_time(), &store, |it| {
                    running.contains(it)
                });
            }

            match catalog.swap_gap_ledger(stored, ledger.encode(), RETENTION).await? {
                Some(changed) => stored = changed,
                None => {
                    let mut state = self.gaps.lock();
                    state.complete_until = state.complete_until.min(from);
                    state.verdicts.retain(|verdict| !verdicts.contains(verdict));
                    state.memory.remember(ledger, store);
                    return Ok(());
                }
            }
        }
        Err(RegionError::Restoring)
    }

    /// Forms a verdict on each sibling that has vanished. If it is only partitioned, it opens its gap again.
    fn watch_siblings(&self, witness: &mut Witness, now: ClusterTime) {
        let network = self.control.network();
        let Some(transport) = network.transport() else { return };

        let mut connected: Vec<_> =
            transport.connections().into_iter().map(|connection| connection.incarnation).collect();
        connected.retain(|peer| peer.id.region.as_str() == self.own_region());
        let members = network.members();
        for peer in &connected {
            let sibling = witness.siblings.entry(peer.clone()).or_insert((now, false));
            // Gossip may be about its successor already.
            let Some(member) = members.iter().find(|it| it.id == peer.id && it.boot == peer.boot)
            else {
                continue;
            };
            let is_in_sync = !member.metadata.store.is_empty() && !member.metadata.is_behind;
            *sibling = (if is_in_sync { now } else { sibling.0 }, is_in_sync);
        }

        let departures = transport.departures();
        witness.siblings.retain(|peer, &mut (in_sync_at, was_in_sync)| {
            if connected.contains(peer) {
                return true;
            }
            // A clean stop brings its own verdict.
            if !departures.iter().any(|it| it.incarnation == *peer && it.is_clean) {
                let is_in_sync = was_in_sync && now.since(witness.outage_at) > DETECTION_TIME;
                if !is_in_sync {
                    warn_of_gap(&peer.into());
                }
                self.add_verdicts([Verdict {
                    process: peer.into(),
                    ending: if is_in_sync { Ending::CrashedInSync } else { Ending::CrashedBehind },
                    from: in_sync_at - DETECTION_TIME,
                    until: now,
                }]);
            }
            false
        });
    }

    /// The memory store cannot be down, and a node without a cluster cannot tell which of its siblings run.
    fn has_ledger(&self) -> bool {
        let config = self.control.config();
        matches!(config.store, StoreBackend::Redis(_)) && config.cluster.is_some()
    }

    pub(crate) fn store_identity(&self) -> Option<String> {
        self.limiter().store().identity(self.limiter().engine().incarnation())
    }
}

//! Drives the engine's replication with peers: events in, frames out, and the timer.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use tidegate_cluster::transport::{Inbox, TransportEvent};
use tidegate_core::{
    QuarantineNotice, RegionStatus,
    time::{Micros, MonoTime},
};
use tidegate_system::clock;
use tokio::time;
use tracing::{debug, info, warn};

use crate::{
    error::TaskError,
    network::ClusterNetwork,
    service::Limiter,
    telemetry::{ProblemBoard, ProblemKind},
};

/// How many events are handled before frames are sent.
const EVENT_BATCH_SIZE: usize = 64;
/// How long a rejected peer keeps its connection, and so how often it is tried again.
const REJECTED_PEER_PAUSE: Duration = Duration::from_secs(2);
/// Maximum wait at shutdown for other regions to acknowledge the final changes.
const MAX_HANDOVER: Duration = Duration::from_secs(2);
/// Shutdown does not wait for a region that has acknowledged nothing for this long.
const MAX_UNANSWERED: Micros = Micros::from_secs(1);
/// Time allowed for the final frames to be sent, since closing the transport drops queued frames.
const FLUSH_GRACE: Duration = Duration::from_millis(50);

/// Runs the replication with peers; without a cluster, only its timer.
pub(crate) struct ReplicationDriver {
    pub(crate) limiter: Limiter,
    pub(crate) network: Arc<ClusterNetwork>,
    pub(crate) events: Option<Inbox<TransportEvent>>,
}

impl ReplicationDriver {
    /// Replicates until `stop` completes, then flushes the remaining changes and closes the connections.
    ///
    /// # Errors
    ///
    /// Fails if this node can no longer receive from peers. Peers that are still connected get the remaining changes.
    pub(crate) async fn run(mut self, stop: impl Future<Output = ()>) -> Result<(), TaskError> {
        tokio::select! {
            ended = self.run_until(|_| false) => ended?,
            () = stop => {}
        }
        let network = Arc::clone(&self.network);
        let Some((transport, membership)) = &network.0 else { return Ok(()) };
        if let Ok(ended) = time::timeout(MAX_HANDOVER, self.run_until(Self::may_end)).await {
            ended?;
        }
        if !self.limiter.engine().has_handed_over() {
            let changes = self.limiter.status().unacknowledged;
            info!(
                changes,
                "other regions have not acknowledged all changes: anti-entropy will send them later"
            );
        }
        time::sleep(FLUSH_GRACE).await;
        // Checked first, since `close` ends the transport too.
        let failure = self.network.transport_down().now_or_never();
        membership.stop();
        transport.close().await;
        failure.map_or(Ok(()), Err)
    }

    /// Handles events and sends frames until `is_done`. No event is lost if this is cancelled.
    async fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<(), TaskError> {
        let mut batch = Vec::with_capacity(EVENT_BATCH_SIZE);
        let mut was_idle = false;
        loop {
            let deadline = self.tick();
            if is_done(self) {
                return Ok(());
            }
            let is_idle = self.limiter.engine().is_idle();
            if was_idle && !is_idle {
                // The store call timer was also deferred while idle.
                self.limiter.wake_store_calls();
            }
            was_idle = is_idle;
            tokio::select! {
                events = receive(&mut self.events, &mut batch) => match events {
                    0 => return Err(TaskError::TransportDown("its stream of events ended".into())),
                    _ => self.handle(&mut batch),
                },
                () = self.limiter.frames_requested() => {}
                () = time::sleep_until(self.limiter.clock().timer_at(deadline)) => {}
            }
        }
    }

    /// Whether shutdown can proceed: all changes are handed off, or only unreachable regions remain.
    fn may_end(&self) -> bool {
        let engine = self.limiter.engine();
        let mut waiting = engine.other_regions(self.limiter.clock().now());
        waiting.retain(|region| region.unacknowledged > 0);
        let is_partitioned =
            |region: &RegionStatus| !region.has_route || region.unanswered > MAX_UNANSWERED;
        engine.has_handed_over() || !waiting.is_empty() && waiting.iter().all(is_partitioned)
    }

    fn handle(&self, batch: &mut Vec<TransportEvent>) {
        let (engine, now) = (self.limiter.engine(), self.limiter.clock().now());
        for event in batch.drain(..) {
            match event {
                TransportEvent::Connected(peer) => match engine.handle_connected(now, &peer) {
                    Ok(()) => info!(%peer, "connected"),
                    Err(reason) => {
                        let text = format!(
                            "{} is rejected ({reason}): run fewer nodes or regions",
                            peer.id
                        );
                        let board = &self.limiter.metrics().problems;
                        board.raise(ProblemKind::Capacity, text, ProblemBoard::RECURRING);
                        // Capacity may free up, but the engine only reconsiders a peer when it reconnects.
                        if let Some(transport) = self.network.transport() {
                            let cause = "there is no room for this peer";
                            transport.close_after(&peer, REJECTED_PEER_PAUSE, cause);
                        }
                    }
                },
                TransportEvent::Disconnected(peer) => {
                    engine.handle_disconnected(now, &peer);
                    info!(%peer, "disconnected");
                }
                TransportEvent::Unreadable(peer) => engine.handle_unreadable(now, &peer),
                TransportEvent::Frame { from, bytes } => {
                    if let Err(reason) = engine.handle_frame(now, &from, &bytes) {
                        debug!(%from, %reason, "frame rejected");
                    }
                }
            }
        }
        if engine.wants_store() {
            self.limiter.wake_store_calls();
        }
        self.quarantine();
    }

    /// Quarantines peers that reported impossible values too often, and closes their connections.
    fn quarantine(&self) {
        let engine = self.limiter.engine();
        while let Some(QuarantineNotice { incarnation, reason, time }) = engine.poll_quarantine() {
            let seconds = time.as_secs_ceil();
            warn!(
                peer = %incarnation, last = reason.name(), seconds,
                "quarantined a peer that reported impossible values several times: check which process uses its \
                 certificate, and run the same release on both nodes"
            );
            if let Some(transport) = self.network.transport() {
                transport.quarantine(&incarnation.id, clock::duration(time));
            }
        }
    }

    /// Runs the timer and sends the frames that are due; returns the next deadline.
    fn tick(&self) -> MonoTime {
        let (engine, now) = (self.limiter.engine(), self.limiter.clock().now());
        engine.handle_timeout(now);
        if let Some(transport) = self.network.transport() {
            while let Some((to, bytes)) = engine.poll_frame(now) {
                // A frame that is not sent is not acknowledged, so its counts are sent again.
                if let Err(reason) = transport.send(&to, bytes.into()) {
                    debug!(%to, %reason, "frame not sent");
                }
            }
        }
        engine.next_deadline(self.limiter.clock().now())
    }
}

/// Receives the next events, and returns how many; 0 if there are no more. Never completes without a cluster.
async fn receive(
    events: &mut Option<Inbox<TransportEvent>>,
    batch: &mut Vec<TransportEvent>,
) -> usize {
    match events {
        Some(events) => events.recv_many(batch, EVENT_BATCH_SIZE).await,
        None => std::future::pending().await,
    }
}

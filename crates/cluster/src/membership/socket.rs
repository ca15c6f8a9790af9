//! Carries chitchat's messages over this node's connections.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use async_trait::async_trait;
use chitchat::{ChitchatMessage, Serializable};
use parking_lot::Mutex;
use tidegate_core::ids::Incarnation;
use tidegate_system::sanitize::sanitize;
use tokio::{sync::Notify, time::Instant};

use super::{
    aliases::Aliases,
    message::{self, GossipMessageError, MAX_UNPACKED},
    witness::Witness,
};
use crate::transport::{GossipMessage, Inbox, Transport};

/// Maximum decompressed bytes accepted between memory measurements, four times the state of 1,000 members. Further
/// messages stay queued.
pub(super) const MAX_TAKEN: usize = 2 * MAX_UNPACKED;

/// The sender of the message being processed. chitchat handles one at a time, so a crash can be attributed to it.
#[derive(Clone, Default)]
pub(super) struct CurrentSender(Arc<Mutex<Option<Incarnation>>>);

impl CurrentSender {
    fn set(&self, whose: Option<Incarnation>) {
        *self.0.lock() = whose;
    }

    /// The sender of the message that killed chitchat, if one did.
    pub(super) fn take(&self) -> Option<Incarnation> {
        self.0.lock().take()
    }
}

/// Backpressure: how many bytes were accepted since chitchat's memory was last measured. It must not grow far beyond
/// its bound before that is detected.
#[derive(Clone, Default)]
pub(super) struct UnpackedBudget(Arc<(AtomicUsize, Notify)>);

impl UnpackedBudget {
    pub(super) fn add(&self, bytes: usize) {
        self.0.0.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Accepts messages again, after chitchat's memory was measured.
    pub(super) fn reset(&self) {
        let (bytes, room) = &*self.0;
        bytes.store(0, Ordering::Relaxed);
        room.notify_one();
    }

    async fn wait_for_capacity(&self) {
        let (bytes, room) = &*self.0;
        while bytes.load(Ordering::Relaxed) >= MAX_TAKEN {
            room.notified().await;
        }
    }
}

/// chitchat's network, over the node's own transport. Clones share their state.
#[derive(Clone)]
pub(super) struct GossipTransport {
    pub(super) transport: Transport,
    pub(super) current_sender: CurrentSender,
    pub(super) taken: UnpackedBudget,
    pub(super) witness: Witness,
    pub(super) aliases: Aliases,
}

/// chitchat's socket. Neither method ever fails: an error would end the gossip.
struct Socket {
    network: GossipTransport,
    messages: Inbox<GossipMessage>,
}

impl GossipTransport {
    pub(super) fn new(transport: Transport) -> Self {
        let (current_sender, taken, witness, aliases) = Default::default();
        Self { transport, current_sender, taken, witness, aliases }
    }
}

#[async_trait]
impl chitchat::transport::Transport for GossipTransport {
    async fn open(
        &self,
        _listen: SocketAddr,
    ) -> anyhow::Result<Box<dyn chitchat::transport::Socket>> {
        let messages = self.transport.membership_messages();
        Ok(Box::new(Socket { network: self.clone(), messages }))
    }
}

#[async_trait]
impl chitchat::transport::Socket for Socket {
    /// Queues the message, or drops it if the peer is disconnected. Later gossip rounds resend its content.
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // chitchat is responding, so the last message did not crash it.
        self.network.current_sender.set(None);
        let Some(to) = self.network.aliases.node(to) else { return Ok(()) };
        let bytes = message.serialize_to_vec();
        let bytes = self.network.witness.mark(Instant::now(), &bytes).unwrap_or(bytes);
        // Don't relay oversized state, or the peer would blame this node for it.
        if let Err(GossipMessageError::Large) = message::unpacked(&bytes) {
            tracing::warn!(%to, "dropping outgoing gossip: it decompresses to more than {MAX_UNPACKED} bytes");
            return Ok(());
        }
        let _ = self.network.transport.send_membership(&to, bytes.into());
        Ok(())
    }

    /// Cancel safe: nothing is awaited after a valid message is dequeued.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // chitchat has survived the last message.
        self.network.current_sender.set(None);
        loop {
            self.network.taken.wait_for_capacity().await;
            let Some(GossipMessage { from, bytes }) = self.messages.recv().await else {
                // Another socket was opened instead of this one.
                anyhow::bail!("the socket was replaced");
            };
            let skipped =
                self.network.witness.skip(Instant::now(), &bytes).map_err(GossipMessageError::from);
            match skipped.and_then(|bytes| message::read(&bytes)) {
                Ok((message, unpacked)) => {
                    self.network.taken.add(bytes.len() + unpacked);
                    let alias = self.network.aliases.add(&from.id);
                    self.network.current_sender.set(Some(from));
                    return Ok((alias, message));
                }
                Err(error) => {
                    let error = sanitize(&error.to_string());
                    tracing::warn!(%from, %error, "malformed gossip message");
                    self.network.transport.report_unreadable(from).await;
                }
            }
        }
    }
}

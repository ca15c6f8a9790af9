//! Bounds the memory used by received messages, applying backpressure when it runs out.
//!
//! Before reading a stream, we reserve capacity for a maximum-size message. The part that the message needs stays
//! reserved until it is consumed. This cannot deadlock, because a task that holds a permit never waits for another, and
//! reads time out.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::MAX_FRAME_BYTES;

/// Maximum message size, including the channel byte.
pub(super) const MAX_MESSAGE_BYTES: usize = 1 + MAX_FRAME_BYTES;
/// Receive budget shared by all peers. Each peer also has a one-message reserve, so slow senders cannot starve the
/// others.
pub(super) const MAX_RECEIVED_BYTES: usize = 64 << 20;
/// Receive budget for membership messages. Kept separate so that stalled gossip does not block frames.
pub(super) const MAX_MEMBERSHIP_BYTES: usize = 8 << 20;

/// The memory budget for received messages.
pub(super) struct ReceiveBudget {
    bytes: Arc<AtomicUsize>,
    shared: Arc<Semaphore>,
    membership: Arc<Semaphore>,
}

impl Default for ReceiveBudget {
    fn default() -> Self {
        Self::with_capacity(MAX_RECEIVED_BYTES)
    }
}

impl ReceiveBudget {
    fn with_capacity(bytes: usize) -> Self {
        Self {
            bytes: Arc::default(),
            shared: Arc::new(Semaphore::new(bytes)),
            membership: Arc::new(Semaphore::new(MAX_MEMBERSHIP_BYTES)),
        }
    }

    /// Returns the number of buffered bytes, including partially read streams.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Reserves capacity for one maximum-size message.
    pub(super) async fn room(&self, own: &PeerReserve) -> ReceivePermit {
        let room = tokio::select! {
            biased;
            room = longest(&self.shared) => room,
            room = longest(&own.0) => room,
        };
        ReceivePermit { all: self.bytes.clone(), bytes: 0, room }
    }

    /// Reserves `bytes` for a membership message, or returns `None` if the budget is exhausted.
    pub(super) fn membership(&self, bytes: usize) -> Option<ReceivePermit> {
        let permits = u32::try_from(bytes).ok()?;
        let room = self.membership.clone().try_acquire_many_owned(permits).ok()?;
        let mut held = ReceivePermit { all: self.bytes.clone(), bytes: 0, room };
        held.add(bytes);
        Some(held)
    }
}

async fn longest(room: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    let permits = room.clone().acquire_many_owned(MAX_MESSAGE_BYTES as u32).await;
    permits.expect("this semaphore is never closed")
}

/// Capacity for one message, dedicated to a single peer.
pub(super) struct PeerReserve(Arc<Semaphore>);

impl Default for PeerReserve {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_MESSAGE_BYTES)))
    }
}

/// Reserved receive capacity, released on drop.
pub(super) struct ReceivePermit {
    all: Arc<AtomicUsize>,
    bytes: usize,
    room: OwnedSemaphorePermit,
}

impl ReceivePermit {
    /// Counts further received bytes.
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.all.fetch_add(bytes, Relaxed);
    }

    /// Releases unused capacity once the message is complete.
    pub(super) fn settle(&mut self) {
        let spare = self.room.num_permits().saturating_sub(self.bytes);
        drop(self.room.split(spare));
    }
}

impl Drop for ReceivePermit {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Relaxed);
    }
}

/// A queued item and its receive permit, if any.
type InboxItem<T> = (T, Option<ReceivePermit>);

/// Creates a bounded queue.
pub(super) fn inbox<T>(max_items: usize) -> (InboxSender<T>, Inbox<T>) {
    let (sender, waiting) = mpsc::channel(max_items);
    (InboxSender(sender), Inbox { waiting, taken: Vec::new() })
}

/// The sending end of a queue.
pub(super) struct InboxSender<T>(mpsc::Sender<InboxItem<T>>);

impl<T> InboxSender<T> {
    /// Waits while the queue is full; false if the receiver is gone.
    pub(super) async fn send(&self, what: T, held: Option<ReceivePermit>) -> bool {
        self.0.send((what, held)).await.is_ok()
    }

    /// False if the queue is full, or the receiver is gone.
    pub(super) fn try_send(&self, what: T, held: Option<ReceivePermit>) -> bool {
        self.0.try_send((what, held)).is_ok()
    }
}

/// The receiving end of a queue. Receiving an item releases its permit.
pub struct Inbox<T> {
    waiting: mpsc::Receiver<InboxItem<T>>,
    /// Scratch buffer for `recv_many`.
    taken: Vec<InboxItem<T>>,
}

impl<T> Inbox<T> {
    /// Receives the next item, or `None` if the queue is closed. Cancel safe.
    pub async fn recv(&mut self) -> Option<T> {
        self.waiting.recv().await.map(|(item, _)| item)
    }

    /// Appends up to `at_most` items to `to` and returns the count, or 0 if the queue is closed. Cancel safe.
    pub async fn recv_many(&mut self, to: &mut Vec<T>, at_most: usize) -> usize {
        let came = self.waiting.recv_many(&mut self.taken, at_most).await;
        to.extend(self.taken.drain(..).map(|(item, _)| item));
        came
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    impl<T> Inbox<T> {
        /// The next item, if there is one already.
        pub(crate) fn try_recv(&mut self) -> Result<T, mpsc::error::TryRecvError> {
            self.waiting.try_recv().map(|(item, _)| item)
        }
    }

    fn try_receive(
        received: &ReceiveBudget,
        own: &PeerReserve,
        bytes: usize,
    ) -> Option<ReceivePermit> {
        let mut held = received.room(own).now_or_never()?;
        held.add(bytes);
        held.settle();
        Some(held)
    }

    #[tokio::test]
    async fn counts_bytes_until_consumed() {
        let received = ReceiveBudget::default();
        let own = PeerReserve::default();
        let (sender, mut inbox) = inbox(4);
        let mut reading = received.room(&own).await;
        reading.add(100);
        assert_eq!(received.bytes(), 100);
        reading.add(20);
        reading.settle();
        assert!(sender.send("a", Some(reading)).await);
        assert!(sender.send("b", None).await);
        assert!(sender.send("c", try_receive(&received, &own, 7)).await);
        assert!(sender.try_send("d", received.membership(1_000)));
        assert!(!sender.try_send("e", received.membership(1_000)), "it is full");
        assert_eq!(received.bytes(), 1_127);
        assert_eq!(inbox.recv().await, Some("a"));
        assert_eq!(received.bytes(), 1_007);
        let mut batch = vec!["z"];
        assert_eq!(inbox.recv_many(&mut batch, 2).await, 2);
        assert_eq!((&batch[..], received.bytes()), (&["z", "b", "c"][..], 1_000));
        drop(inbox);
        assert_eq!(received.bytes(), 0);
        let room = [received.shared.available_permits(), received.membership.available_permits()];
        assert_eq!(room, [MAX_RECEIVED_BYTES, MAX_MEMBERSHIP_BYTES]);
    }

    #[tokio::test]
    async fn each_peer_has_a_reserve_when_the_budget_is_exhausted() {
        let received = ReceiveBudget::with_capacity(2 * MAX_MESSAGE_BYTES);
        let greedy = PeerReserve::default();
        let other = PeerReserve::default();
        let long = |own| try_receive(&received, own, MAX_MESSAGE_BYTES);
        let held: Vec<_> = std::iter::from_fn(|| long(&greedy)).collect();
        assert_eq!(held.len(), 3, "two, and its own");
        // Other peers can still send.
        let observed = try_receive(&received, &other, 10).expect("its own room");
        assert!(long(&other).is_none(), "the longest may not fit beside it");
        drop(observed);
        assert!(long(&other).is_some());

        let mut waiting = Box::pin(received.room(&greedy));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(held);
        assert!(waiting.as_mut().now_or_never().is_some(), "room again");
    }

    #[test]
    fn short_messages_release_unused_capacity() {
        let received = ReceiveBudget::with_capacity(2 * MAX_MESSAGE_BYTES);
        let own = PeerReserve::default();
        let held: Vec<_> = (0..1_000).filter_map(|_| try_receive(&received, &own, 10)).collect();
        assert_eq!((held.len(), received.bytes()), (1_000, 10_000));
    }

    #[test]
    fn gossip_has_a_separate_budget() {
        let received = ReceiveBudget::with_capacity(MAX_MESSAGE_BYTES);
        let full: Vec<_> =
            std::iter::from_fn(|| received.membership(MAX_MEMBERSHIP_BYTES / 4)).collect();
        assert_eq!(full.len(), 4);
        assert!(received.membership(1).is_none());
        assert!(try_receive(&received, &PeerReserve::default(), 10).is_some());
        drop(full);
        assert!(received.membership(1).is_some());
        assert_eq!(received.bytes(), 0);
    }
}

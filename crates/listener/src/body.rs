//! Reads request bodies, subject to size limits, a timeout and a process-wide memory budget.

use std::{
    future::{Future, poll_fn},
    ops::Deref,
    pin::pin,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    task::Poll,
    time::Duration,
};

use axum::{
    body::{Body, HttpBody as _},
    http::StatusCode,
};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::problem::HttpProblem;

/// The maximum size of a JSON body, except for batches.
pub const MAX_BODY_BYTES: usize = 16 << 10;
/// The maximum size of a gRPC message: four times Envoy's default limit on request headers.
pub const MAX_MESSAGE_BYTES: usize = 256 << 10;
/// The maximum size of a batch body.
pub const MAX_BATCH_BYTES: usize = 1 << 20;
/// How much of a rejected body to read and discard. A client that is disconnected mid-write often misses the response.
const MAX_DRAINED_BYTES: usize = 8 << 20;

/// How long a body may take to arrive. The timer is set only for one that has not arrived with its head.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of requests waiting for a body or a batch permit. Each costs about 5 KiB here but only a few
/// bytes for the client, so the timeout shrinks under pressure: to a tenth at 50% occupancy and a hundredth at 75%.
/// That is still enough for a body sent right after its head.
const MAX_AWAITED: usize = 20_000;

/// The process-wide memory budget for bodies. Only received bytes count, so announcing a body without sending it
/// consumes nothing.
const MAX_HELD_BYTES: usize = 64 << 20;
/// The share of the budget available to batches, so that a few slow clients with large bodies cannot starve single
/// checks.
const MAX_HELD_BY_BATCHES: usize = 48 << 20;
/// The share of the budget available to partial bodies, so that slow clients cannot starve bodies that arrive in one
/// piece, as nearly all checks do.
const MAX_UNFINISHED_BYTES: usize = 32 << 20;

/// The maximum number of fully received batches processed concurrently, since a batch's response is far larger than its
/// request. Excess batches queue, because a gateway may send a hundred at once.
const MAX_BATCHES: usize = 64;
/// How long a batch may wait for a permit.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);

/// The budget for all bodies of this process.
static BODIES: BodyBudget =
    BodyBudget::new(MAX_HELD_BYTES, MAX_HELD_BY_BATCHES, MAX_UNFINISHED_BYTES, MAX_BATCHES);

/// A separate budget for webhook bodies, so that untrusted senders cannot starve checks. Their responses are small, so
/// they never wait for a batch permit.
static WEBHOOK_BODIES: BodyBudget = {
    const MAX_BYTES: usize = 256 << 20;
    BodyBudget::new(MAX_BYTES, MAX_BYTES, MAX_BYTES / 2, MAX_AWAITED)
};

/// Returns the total number of requests rejected because the body budget was exhausted.
pub fn rejected() -> u64 {
    BODIES.rejected.load(Relaxed)
}

/// Reads a body of up to `max_bytes`. Fails with 413 if it is too large, 408 on timeout, or 503 if the memory budget is
/// exhausted. The body counts against the budget until it is dropped, so hold it until the response is ready.
pub async fn read(body: Body, max_bytes: usize) -> Result<RequestBody<'static>, HttpProblem> {
    read_within(&BODIES, BODY_TIMEOUT, body, max_bytes).await
}

/// Like [`read`], but uses the webhook budget.
pub async fn read_webhook(
    body: Body,
    max_bytes: usize,
) -> Result<RequestBody<'static>, HttpProblem> {
    read_within(&WEBHOOK_BODIES, BODY_TIMEOUT, body, max_bytes).await
}

/// A request body and its share of the memory budget.
#[derive(Debug)]
pub struct RequestBody<'b> {
    bytes: Bytes,
    permit: BodyPermit<'b>,
}

impl RequestBody<'_> {
    /// Shares the content without copying. It counts against the budget only while `self` lives.
    pub fn to_bytes(&self) -> Bytes {
        self.bytes.clone()
    }
}

impl Deref for RequestBody<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The memory budget for bodies (load shedding).
#[derive(Debug)]
struct BodyBudget {
    all: Capacity,
    /// The part of `all` that batches use.
    of_batches: Capacity,
    /// Batches that are being decided.
    batches: Semaphore,
    /// The part of `all` that unfinished bodies use.
    unfinished: Capacity,
    /// Requests waiting for a body or a batch permit.
    awaited: Capacity,
    rejected: AtomicU64,
}

impl BodyBudget {
    const fn new(
        max_bytes: usize,
        max_batch_bytes: usize,
        max_unfinished: usize,
        max_batches: usize,
    ) -> Self {
        Self {
            all: Capacity::new(max_bytes),
            of_batches: Capacity::new(max_batch_bytes),
            batches: Semaphore::const_new(max_batches),
            unfinished: Capacity::new(max_unfinished),
            awaited: Capacity::new(MAX_AWAITED),
            rejected: AtomicU64::new(0),
        }
    }

    /// An empty permit, for a body of which at most `max_bytes` are read.
    fn permit(&self, max_bytes: usize) -> BodyPermit<'_> {
        let is_batch = max_bytes > MAX_MESSAGE_BYTES;
        BodyPermit {
            of_all: self.all.nothing(),
            of_batches: is_batch.then(|| self.of_batches.nothing()),
            of_unfinished: self.unfinished.nothing(),
            _turn: None,
        }
    }

    /// Waits for a batch permit. Returns `None` on timeout or if too many are waiting.
    async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        if let Ok(turn) = self.batches.try_acquire() {
            return Some(turn);
        }
        let mut awaited = self.awaited.nothing();
        if !awaited.grow(1) {
            return None;
        }
        tokio::time::timeout(TURN_TIMEOUT, self.batches.acquire()).await.ok()?.ok()
    }

    fn reject(&self) -> HttpProblem {
        self.rejected.fetch_add(1, Relaxed);
        let detail = "the memory for request bodies is full; try again in a moment";
        HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, detail)
    }
}

/// One body's share of the budget.
#[derive(Debug)]
struct BodyPermit<'b> {
    of_all: CapacityShare<'b>,
    of_batches: Option<CapacityShare<'b>>,
    of_unfinished: CapacityShare<'b>,
    /// Held while a batch is being processed.
    _turn: Option<SemaphorePermit<'b>>,
}

impl BodyPermit<'_> {
    /// Reserves `bytes` more, or returns false if the budget is exhausted. `is_end` is set for the final frame.
    fn grow(&mut self, bytes: usize, is_end: bool) -> bool {
        self.of_all.grow(bytes)
            && self.of_batches.as_mut().is_none_or(|taken| taken.grow(bytes))
            && (is_end || self.of_unfinished.grow(bytes))
    }
}

/// A bounded counter of bytes or requests. Nothing waits on it, so an atomic suffices; a semaphore would lock on every
/// release.
#[derive(Debug)]
struct Capacity {
    taken: AtomicUsize,
    max: usize,
}

impl Capacity {
    const fn new(max: usize) -> Self {
        Self { taken: AtomicUsize::new(0), max }
    }

    fn quarters_taken(&self) -> usize {
        4 * self.taken.load(Relaxed).saturating_sub(1) / self.max
    }

    fn nothing(&self) -> CapacityShare<'_> {
        CapacityShare { room: self, amount: 0 }
    }
}

/// Reserved capacity, released on drop.
#[derive(Debug)]
struct CapacityShare<'b> {
    room: &'b Capacity,
    amount: usize,
}

impl CapacityShare<'_> {
    /// Tries to reserve `more`, and returns whether it succeeded.
    fn grow(&mut self, more: usize) -> bool {
        let max = self.room.max;
        let sum = |taken: usize| taken.checked_add(more).filter(|sum| *sum <= max);
        let has_capacity = self.room.taken.try_update(Relaxed, Relaxed, sum).is_ok();
        self.amount += if has_capacity { more } else { 0 };
        has_capacity
    }

    fn release(&mut self) {
        let amount = std::mem::take(&mut self.amount);
        if amount > 0 {
            self.room.taken.fetch_sub(amount, Relaxed);
        }
    }
}

impl Drop for CapacityShare<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

async fn read_within(
    bodies: &BodyBudget,
    limit: Duration,
    body: Body,
    max_bytes: usize,
) -> Result<RequestBody<'_>, HttpProblem> {
    let mut reading = pin!(whole(bodies, body, max_bytes));
    // Nearly every body has arrived with its head.
    let mut held = match poll_fn(|cx| Poll::Ready(reading.as_mut().poll(cx))).await {
        Poll::Ready(read) => read?,
        Poll::Pending => read_with_timeout(bodies, limit, reading).await?,
    };
    if held.permit.of_batches.is_some() {
        held.permit._turn = Some(bodies.turn().await.ok_or_else(|| bodies.reject())?);
    }
    Ok(held)
}

/// Waits for a body that has not arrived with its head.
async fn read_with_timeout<'b>(
    bodies: &'b BodyBudget,
    limit: Duration,
    reading: impl Future<Output = Result<RequestBody<'b>, HttpProblem>>,
) -> Result<RequestBody<'b>, HttpProblem> {
    let mut awaited = bodies.awaited.nothing();
    if !awaited.grow(1) {
        return Err(bodies.reject());
    }
    let limit = match bodies.awaited.quarters_taken() {
        0 | 1 => limit,
        2 => limit / 10,
        _ => limit / 100,
    };
    tokio::time::timeout(limit, reading).await.unwrap_or_else(|_| {
        let detail = format!("the body was not complete within {limit:?}");
        Err(HttpProblem::new(StatusCode::REQUEST_TIMEOUT, detail))
    })
}

/// Reads a body to the end. Bodies that are too large or over budget are drained and discarded.
async fn whole(
    bodies: &BodyBudget,
    mut body: Body,
    max_bytes: usize,
) -> Result<RequestBody<'_>, HttpProblem> {
    let announced = body.size_hint().lower();
    let max_read = max_bytes.max(MAX_DRAINED_BYTES);
    if announced > max_read as u64 {
        return Err(too_large(max_bytes));
    }
    let mut permit = (announced <= max_bytes as u64).then(|| bodies.permit(max_bytes));
    // Most bodies are a single frame, which is passed on without copying. Multiple frames are copied, because even a
    // one-byte frame can pin its entire read buffer.
    let mut only = Bytes::new();
    let mut joined = BytesMut::new();
    let mut seen = 0_usize;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            HttpProblem::field("body", format!("it could not be read completely: {error}"))
        })?;
        let Ok(data) = frame.into_data() else { continue };
        seen = seen.saturating_add(data.len());
        if seen > max_read {
            break;
        }
        let is_end = body.is_end_stream();
        permit = permit.filter(|_| seen <= max_bytes);
        if !permit.as_mut().is_some_and(|permit| permit.grow(data.len(), is_end)) {
            permit = None;
            joined = BytesMut::new();
        } else if is_end && joined.is_empty() {
            only = data;
        } else {
            joined.extend_from_slice(&data);
        }
    }
    if seen > max_bytes {
        return Err(too_large(max_bytes));
    }
    let mut permit = permit.ok_or_else(|| bodies.reject())?;
    permit.of_unfinished.release();
    let bytes = if joined.is_empty() { only } else { joined.freeze() };
    Ok(RequestBody { bytes, permit })
}

fn too_large(max_bytes: usize) -> HttpProblem {
    let detail = format!("the body is larger than {max_bytes} bytes");
    HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
}

#[cfg(test)]
mod tests {

    use axum::response::IntoResponse as _;
    use futures_util::{FutureExt as _, StreamExt as _, stream};

    use super::*;

    /// Longer than anything here takes.
    const TIMEOUT: Duration = Duration::from_secs(20);

    fn incomplete_body() -> Body {
        let begun = stream::once(async { Ok::<_, std::io::Error>("a") });
        Body::from_stream(begun.chain(stream::pending()))
    }

    fn frames(frames: &'static [&'static str]) -> Body {
        Body::from_stream(stream::iter(frames.iter().map(|f| Ok::<_, std::io::Error>(*f))))
    }

    async fn read_frames(given: &'static [&'static str], max_bytes: usize) -> Option<Bytes> {
        read(frames(given), max_bytes).await.ok().map(|held| held.bytes.clone())
    }

    fn status(rejected: Result<RequestBody<'_>, HttpProblem>) -> StatusCode {
        rejected.expect_err("rejected").into_response().status()
    }

    #[tokio::test]
    async fn incomplete_body_times_out() {
        let bodies = BodyBudget::new(4, 0, 4, 0);
        let read = read_within(&bodies, Duration::from_millis(1), incomplete_body(), 4).await;
        assert_eq!(status(read), StatusCode::REQUEST_TIMEOUT);
        assert_eq!(bodies.all.taken.load(Relaxed), 0);
    }

    #[tokio::test]
    async fn frames_are_joined_up_to_the_limit() {
        assert_eq!(read_frames(&[], 4).await.unwrap(), "");
        assert_eq!(read_frames(&["abcd"], 4).await.unwrap(), "abcd");
        assert_eq!(read_frames(&["", "ab", "c", "d"], 4).await.unwrap(), "abcd");
        assert_eq!(read_frames(&["ab", "c", "de"], 4).await, None);
        assert_eq!(read_frames(&["abcde"], 4).await, None);
    }

    #[tokio::test]
    async fn rejects_bodies_until_budget_is_freed() {
        let bodies = BodyBudget::new(100, 60, 0, 2);
        let check =
            |bytes| read_within(&bodies, TIMEOUT, Body::from(vec![b'x'; bytes]), MAX_BODY_BYTES);
        let batch =
            |bytes| read_within(&bodies, TIMEOUT, Body::from(vec![b'x'; bytes]), MAX_BATCH_BYTES);
        let first = batch(60).await.unwrap();
        assert_eq!(first.len(), 60);
        assert_eq!(status(batch(1).await), StatusCode::SERVICE_UNAVAILABLE);
        // Checks can use the part of the budget that batches cannot.
        let second = check(40).await.unwrap();
        assert_eq!(status(check(1).await), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(bodies.rejected.load(Relaxed), 2);
        // An oversized check consumes no budget and still gets 413.
        check(0).await.unwrap();
        assert_eq!(status(check(MAX_BODY_BYTES + 1).await), StatusCode::PAYLOAD_TOO_LARGE);
        drop(second);
        assert_eq!(status(batch(1).await), StatusCode::SERVICE_UNAVAILABLE);
        drop(first);
        // Checks may use the entire budget.
        let third = check(100).await.unwrap();
        assert_eq!(status(batch(1).await), StatusCode::SERVICE_UNAVAILABLE);
        drop(third);
        batch(60).await.unwrap();
        let rooms = [&bodies.all, &bodies.of_batches];
        assert_eq!(rooms.map(|room| room.taken.load(Relaxed)), [0, 0]);
    }

    #[tokio::test]
    async fn batches_wait_for_their_turn() {
        let bodies = BodyBudget::new(100, 100, 0, 2);
        let batch = || read_within(&bodies, TIMEOUT, Body::from("x"), MAX_BATCH_BYTES);
        let mut decided = vec![batch().await.unwrap(), batch().await.unwrap()];
        let mut next = pin!(batch());
        assert!(next.as_mut().now_or_never().is_none());
        decided.pop();
        decided.push(next.await.unwrap());
        assert_eq!(bodies.awaited.taken.load(Relaxed), 0);
    }

    #[tokio::test]
    async fn body_timeout_shrinks_under_pressure() {
        let bodies = BodyBudget { awaited: Capacity::new(4), ..BodyBudget::new(100, 0, 100, 0) };
        let limit = Duration::from_millis(100);
        let read = || read_within(&bodies, limit, incomplete_body(), 100);
        let [a, b, c, d] = [read(), read(), read(), read()];
        let one_more = async {
            read_within(&bodies, limit, Body::from("a"), 100).await.expect("it has come");
            status(read().await)
        };
        let (a, b, c, d, one_more) = tokio::join!(a, b, c, d, one_more);
        assert_eq!(one_more, StatusCode::SERVICE_UNAVAILABLE);
        let message = [a, b, c, d].map(|late| format!("{:?}", late.unwrap_err()));
        let waited = ["within 100ms", "within 100ms", "within 10ms", "within 1ms"];
        assert!(
            message.iter().zip(waited).all(|(message, time)| message.contains(time)),
            "{message:?}"
        );
    }

    #[tokio::test]
    async fn only_received_bytes_count_against_budget() {
        let bodies = BodyBudget::new(MAX_BODY_BYTES, 0, 2, 0);
        let read = |body| read_within(&bodies, TIMEOUT, body, MAX_BODY_BYTES);
        let taken = || [&bodies.all, &bodies.unfinished].map(|room| room.taken.load(Relaxed));
        let mut announced =
            Box::pin(read(Body::from_stream(stream::pending::<Result<Bytes, std::io::Error>>())));
        let mut begun = [incomplete_body(), incomplete_body()].map(|b| Box::pin(read(b)));
        assert!(announced.as_mut().now_or_never().is_none());
        assert!(begun.iter_mut().all(|begun| begun.as_mut().now_or_never().is_none()));
        assert_eq!(taken(), [2, 2]);

        // The budget for partial bodies is exhausted, but single-frame bodies are unaffected.
        assert_eq!(status(read(frames(&["ab", "cd"])).await), StatusCode::SERVICE_UNAVAILABLE);
        let whole = read(Body::from(vec![b'x'; MAX_BODY_BYTES - 2])).await.unwrap();
        assert_eq!(taken(), [MAX_BODY_BYTES, 2]);
        drop((begun, whole));
        let come = read(frames(&["a", "b"])).await.unwrap();
        assert_eq!((&*come, taken()), (&b"ab"[..], [2, 0]));
    }
}

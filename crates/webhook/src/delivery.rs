//! Forwards a sender's deliveries to its receiver, concurrently or in order, at the rate that policies allow.

use std::{error::Error, time::Duration};

use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, header::RETRY_AFTER};
use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::connect::capture_connection;
use tidegate_store::StoreError;
use tidegate_system::{clock, sanitize::sanitize};
use tokio::{
    sync::{Mutex, watch},
    time::{self, Instant},
};
use tracing::warn;

use super::{
    Sender, Webhooks,
    queue::{AttemptEnd, AttemptResult, LeasedDelivery, QueueHead},
};

/// How often to poll for deliveries that another node queued or left behind.
const POLL: Duration = Duration::from_millis(500);
/// Extra lease time beyond an attempt's timeout.
const LEASE_MARGIN: Duration = Duration::from_secs(2);
/// The maximum wait after being rate limited, since the policy may change.
const MAX_LIMITED: Duration = Duration::from_secs(5);
/// The maximum number of concurrent attempts per sender on one node.
const MAX_WORKERS: usize = 16;
/// The maximum time that a worker pauses after a failed attempt.
const MAX_WORKER_PAUSE: Duration = Duration::from_secs(1);
/// How much of a response to drain so that the connection can be reused.
pub(super) const MAX_RESPONSE_BYTES: usize = 64 << 10;

impl Webhooks {
    /// Delivers until `stopping` is true, then finishes in-flight attempts.
    pub(super) async fn deliver_all(&self, sender: &Sender, stopping: watch::Receiver<bool>) {
        let count = if sender.config.ordered { 1 } else { MAX_WORKERS };
        let turn = Mutex::new(());
        let mut workers = Vec::new();
        for _ in 0..count {
            workers.push(self.work(sender, &turn, stopping.clone()));
        }
        join_all(workers).await;
    }

    /// Makes one attempt after another, until `stopping` is true.
    async fn work(&self, sender: &Sender, turn: &Mutex<()>, mut stopping: watch::Receiver<bool>) {
        loop {
            // Only one idle worker polls Redis and checks the policies.
            let guard = turn.lock().await;
            let Some(leased) = self.next_delivery(sender, &mut stopping).await else { return };
            drop(guard);
            let end = self.attempt(sender, &leased).await;
            self.finish(sender, &leased, &end, &stopping).await;
            if end.result != AttemptResult::Delivered && !sender.config.ordered {
                // The polling worker does not know this delivery's retry time yet.
                sender.arrived.notify_one();
                // Pause so that a long queue does not flood a receiver that is down. A rejection shows that it is up.
                if end.result != AttemptResult::Rejected {
                    time::sleep(self.config.backoff.min(MAX_WORKER_PAUSE)).await;
                }
            }
        }
    }

    /// Waits for a delivery that is due, and that the policies admit. Returns `None` once `stopping` is true.
    async fn next_delivery(
        &self,
        sender: &Sender,
        stopping: &mut watch::Receiver<bool>,
    ) -> Option<LeasedDelivery> {
        while !*stopping.borrow() {
            let pause = match self.claim(sender, stopping).await {
                Ok(QueueHead { leased: Some(leased), .. }) => return Some(leased),
                Ok(QueueHead { wait, .. }) => wait,
                Err(error) => {
                    self.record_store_error(sender, &error);
                    POLL
                }
            };
            if !pause.is_zero() {
                tokio::select! {
                    () = time::sleep(pause.min(POLL)) => {}
                    () = sender.arrived.notified() => {}
                    _ = stopping.changed() => {}
                }
            }
        }
        None
    }

    /// Leases the next delivery and checks its rate limit, releasing the lease if it is denied.
    async fn claim(
        &self,
        sender: &Sender,
        stopping: &watch::Receiver<bool>,
    ) -> Result<QueueHead, StoreError> {
        let name = &sender.config.name;
        let lease = self.max_check_time + self.config.timeout + LEASE_MARGIN;
        // The attempt must finish within the lease even if Redis responds late.
        let last_moment = Instant::now() + lease - LEASE_MARGIN / 2;
        let head = self.queues.claim(&sender.config, lease, self.config.max_age).await?;
        let expired = head.expired;
        if expired > 0 {
            sender.count("expired", expired);
            warn!(
                sender = name,
                expired, "deliveries have waited longer than `webhook.max_age`, and have failed"
            );
        }
        let Some(leased) = &head.leased else { return Ok(head) };
        let decision = self.limiter.check_delivery(name).await;
        if decision.allowed && Instant::now() + self.config.timeout <= last_moment {
            return Ok(head);
        }
        let wait = decision.binding.and_then(|index| decision.limits[index].retry_after);
        let wait = wait.map_or(POLL, clock::duration).clamp(Duration::from_millis(1), MAX_LIMITED);
        let end = AttemptEnd {
            result: AttemptResult::Limited,
            reason: String::new(),
            pause: wait,
            queue_pause: wait,
        };
        self.finish(sender, leased, &end, stopping).await;
        Ok(QueueHead { leased: None, wait, expired })
    }

    /// Sends a delivery and computes the backoff.
    async fn attempt(&self, sender: &Sender, leased: &LeasedDelivery) -> AttemptEnd {
        let (result, reason, retry_after) = self.send(sender, leased).await;
        let config = &self.config;
        let backoff = config.backoff.saturating_mul(2_u32.saturating_pow(leased.attempts));
        let pause = backoff.max(retry_after).min(config.max_backoff);
        // Pause the whole queue only if the receiver is unavailable.
        let is_for_all = result == AttemptResult::Unavailable;
        let queue_pause = if is_for_all { retry_after.min(pause) } else { Duration::ZERO };
        AttemptEnd { result, reason, pause, queue_pause }
    }

    /// Stores, counts and logs the result of an attempt.
    async fn finish(
        &self,
        sender: &Sender,
        leased: &LeasedDelivery,
        end: &AttemptEnd,
        stopping: &watch::Receiver<bool>,
    ) {
        let max_attempts = self.config.max_attempts;
        // Keep retrying: if the result is not stored, the delivery is sent again.
        let has_failed = loop {
            match self.queues.finish(&sender.config, &leased.position, end, max_attempts).await {
                Ok(has_failed) => break has_failed,
                Err(error) => self.record_store_error(sender, &error),
            }
            if *stopping.borrow() {
                break false;
            }
            time::sleep(POLL).await;
        };
        let result = if has_failed { AttemptResult::Failed } else { end.result };
        sender.count(result.as_str(), 1);
        let name = &sender.config.name;
        let id = &leased.delivery.id;
        let reason = &end.reason;
        if has_failed {
            warn!(
                sender = name,
                id, "delivery failed permanently, keeping it for manual retry: {reason}"
            );
        } else if !matches!(result, AttemptResult::Delivered | AttemptResult::Limited)
            && let Some(times) = sender.retries.take_count(self.clock.now())
        {
            warn!(sender = name, id, times, "delivery will be retried: {reason}");
        }
    }

    /// Sends a delivery. Returns the result, its reason, and the pause that the receiver has requested.
    async fn send(
        &self,
        sender: &Sender,
        leased: &LeasedDelivery,
    ) -> (AttemptResult, String, Duration) {
        let timeout = self.config.timeout;
        let no_pause = Duration::ZERO;
        let end = Instant::now() + timeout;
        let mut request = request(sender, leased);
        let connection = capture_connection(&mut request);
        let response = match time::timeout_at(end, sender.client.request(request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) if error.is_connect() => {
                return (AttemptResult::Unavailable, root_cause(&error), no_pause);
            }
            Err(_) if connection.connection_metadata().is_none() => {
                return (
                    AttemptResult::Unavailable,
                    format!("no connection within {timeout:?}"),
                    no_pause,
                );
            }
            // The delivery itself may be the cause.
            Ok(Err(error)) => return (AttemptResult::Error, root_cause(&error), no_pause),
            Err(_) => {
                return (AttemptResult::Error, format!("no response within {timeout:?}"), no_pause);
            }
        };
        let (head, body) = response.into_parts();
        let _read = time::timeout_at(end, Limited::new(body, MAX_RESPONSE_BYTES).collect()).await;
        let retry_after =
            head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        (
            result_of(head.status),
            format!("the receiver returned {}", head.status),
            Duration::from_secs(retry_after.unwrap_or(0)),
        )
    }
}

/// Classifies the receiver's HTTP status.
fn result_of(status: StatusCode) -> AttemptResult {
    match status.as_u16() {
        200..=299 => AttemptResult::Delivered,
        429 | 503 => AttemptResult::Unavailable,
        // Some proxies return 404 while their upstream is down.
        404 | 408 | 500..=599 => AttemptResult::Error,
        _ => AttemptResult::Rejected,
    }
}

fn request(sender: &Sender, leased: &LeasedDelivery) -> Request<Full<Bytes>> {
    let delivery = &leased.delivery;
    let mut pairs: Vec<(String, String)> =
        serde_json::from_str(&delivery.headers).unwrap_or_default();
    pairs.push(("tidegate-delivery".into(), delivery.id.clone()));
    let parsed = |(name, value)| {
        Some((HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?))
    };
    let mut headers: HeaderMap = pairs.into_iter().filter_map(parsed).collect();
    sender.keys.load().sign(
        &mut headers,
        &delivery.id,
        &delivery.body,
        clock::unix_time().as_secs(),
    );
    let request = Request::post(&sender.config.deliver_to).body(delivery.body.clone().into());
    let mut request = request.expect("the configuration has checked the URL");
    *request.headers_mut() = headers;
    request
}

/// Returns the sanitized message of the innermost error.
pub(super) fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| sanitize(&error.to_string()), root_cause)
}

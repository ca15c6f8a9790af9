//! Passes the deliveries of one sender on to their receiver: one at a time, in order, at the rate that policies allow.

use std::{error::Error, time::Duration};

use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, header::RETRY_AFTER};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::connect::capture_connection;
use tokio::{
    sync::watch,
    time::{self, Instant},
};
use tracing::{info, warn};

use super::{
    Sender, Webhooks,
    queue::{AttemptEnd, AttemptResult, LeasedDelivery, QueueHead},
};
use crate::{clock, sanitize::sanitize, store::StoreError};

/// How often a node looks at a queue that another node has filled, or could not empty.
const POLL: Duration = Duration::from_millis(500);
/// How much longer a lease lasts than its attempt may take.
const LEASE_MARGIN: Duration = Duration::from_secs(2);
/// The longest wait for a policy. It may be changed meanwhile.
const LIMITED_MAX: Duration = Duration::from_secs(5);
/// How much of an answer is read, so that its connection can be used again.
const ANSWER_BYTES_MAX: usize = 64 << 10;

impl Webhooks {
    /// Delivers until `stopping` is true. An attempt that has begun is finished.
    pub(super) async fn deliver_all(&self, sender: &Sender, mut stopping: watch::Receiver<bool>) {
        while !*stopping.borrow() {
            let pause = self.deliver_first(sender, &stopping).await.unwrap_or_else(|error| {
                self.note_store_error(sender, &error);
                POLL
            });
            if !pause.is_zero() {
                tokio::select! {
                    () = time::sleep(pause.min(POLL)) => {}
                    () = sender.arrived.notified() => {}
                    _ = stopping.changed() => {}
                }
            }
        }
    }

    /// Makes one attempt, if one is due. Returns the time until the next.
    async fn deliver_first(
        &self,
        sender: &Sender,
        stopping: &watch::Receiver<bool>,
    ) -> Result<Duration, StoreError> {
        let name = &sender.config.name;
        let lease = self.check_max + self.config.timeout + LEASE_MARGIN;
        // Redis may answer late, and the attempt must end within the lease all the same.
        let last_moment = Instant::now() + lease - LEASE_MARGIN / 2;
        let QueueHead { leased, wait, expired } =
            self.queues.claim(name, lease, self.config.age_max).await?;
        if expired > 0 {
            sender.count("expired", expired);
            warn!(
                sender = name,
                expired, "deliveries have waited longer than `webhook.age_max`, and have failed"
            );
        }
        let Some(leased) = leased else { return Ok(wait) };
        let end = self.attempt(sender, &leased, last_moment).await;
        sender.count(end.result.as_str(), 1);
        log_attempt(name, &leased, &end);
        // Without its result in Redis, the delivery would be made again.
        while let Err(error) = self.queues.finish(name, &leased.position, &end).await {
            if *stopping.borrow() {
                return Err(error);
            }
            self.note_store_error(sender, &error);
            time::sleep(POLL).await;
        }
        Ok(end.pause)
    }

    async fn attempt(
        &self,
        sender: &Sender,
        leased: &LeasedDelivery,
        last_moment: Instant,
    ) -> AttemptEnd {
        let decision = self.limiter.check_delivery(&sender.config.name).await;
        if !decision.allowed || Instant::now() + self.config.timeout > last_moment {
            let wait = decision.binding.and_then(|place| decision.limits[place].retry_after);
            let pause =
                wait.map_or(POLL, clock::duration).clamp(Duration::from_millis(1), LIMITED_MAX);
            return AttemptEnd { result: AttemptResult::Limited, reason: String::new(), pause };
        }
        let (result, reason, asked) = self.send(sender, leased).await;
        let config = &self.config;
        match result {
            AttemptResult::Delivered => AttemptEnd { result, reason, pause: Duration::ZERO },
            AttemptResult::Rejected if leased.rejections + 1 >= config.attempts_max => {
                AttemptEnd { result: AttemptResult::Failed, reason, pause: Duration::ZERO }
            }
            _ => {
                let backoff = config.backoff.saturating_mul(2_u32.saturating_pow(leased.attempts));
                AttemptEnd { result, reason, pause: backoff.max(asked).min(config.backoff_max) }
            }
        }
    }

    /// Sends a delivery. Returns the result, its reason, and the pause that the receiver has asked for.
    async fn send(
        &self,
        sender: &Sender,
        leased: &LeasedDelivery,
    ) -> (AttemptResult, String, Duration) {
        let (timeout, no_pause) = (self.config.timeout, Duration::ZERO);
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
            // The delivery itself may be the cause, and must not block the others for ever.
            Ok(Err(error)) => return (AttemptResult::Rejected, root_cause(&error), no_pause),
            Err(_) => {
                return (
                    AttemptResult::Rejected,
                    format!("no answer within {timeout:?}"),
                    no_pause,
                );
            }
        };
        let (head, body) = response.into_parts();
        let _read = time::timeout_at(end, Limited::new(body, ANSWER_BYTES_MAX).collect()).await;
        let result = match head.status {
            status if status.is_success() => AttemptResult::Delivered,
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE => AttemptResult::Unavailable,
            _ => AttemptResult::Rejected,
        };
        let asked =
            head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        (
            result,
            format!("the receiver has answered {}", head.status),
            Duration::from_secs(asked.unwrap_or(0)),
        )
    }
}

/// Logs when a delivery begins to wait for its receiver, and how that ends.
fn log_attempt(sender: &str, leased: &LeasedDelivery, end: &AttemptEnd) {
    let (id, attempts, reason) = (&leased.delivery.id, leased.attempts, &end.reason);
    match end.result {
        AttemptResult::Failed => warn!(sender, id, "a delivery has failed, and is kept: {reason}"),
        AttemptResult::Unavailable | AttemptResult::Rejected if attempts == 0 => {
            warn!(sender, id, "a delivery will be tried again: {reason}");
        }
        AttemptResult::Delivered if attempts > 0 => {
            info!(sender, id, attempts, "the receiver has taken it now");
        }
        _ => {}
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

/// The first cause of an error. Those around it only name layers.
fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| sanitize(&error.to_string()), root_cause)
}

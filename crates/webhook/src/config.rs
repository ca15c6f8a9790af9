//! The settings of `tidegate webhook`.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use axum::http::Uri;

/// The largest value of `webhook.max_body_bytes`. It covers GitHub's cap of 25 MB.
pub const MAX_WEBHOOK_BYTES: usize = 25 << 20;

/// The `[webhook]` settings. All limits apply per sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookConfig {
    /// Where senders post their deliveries.
    pub listen: SocketAddr,
    /// Between 1 and 100 senders, sorted by name.
    pub senders: Vec<SenderConfig>,
    /// The maximum size of a delivery's body.
    pub max_body_bytes: usize,
    /// The maximum number of stored deliveries, including failed ones.
    pub max_queue_length: u64,
    /// The maximum total size of stored deliveries.
    pub max_queue_bytes: u64,
    /// Whether a full queue drops its oldest delivery instead of rejecting the new one.
    pub drops_oldest: bool,
    /// How long a delivery may wait before it fails.
    pub max_age: Duration,
    /// How long the receiver may take to respond.
    pub timeout: Duration,
    /// The number of rejections after which a delivery fails.
    pub max_attempts: u64,
    /// The initial retry delay. Doubles after each failed attempt.
    pub backoff: Duration,
    /// The maximum retry delay.
    pub max_backoff: Duration,
}

/// A webhook sender. Each has its own queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SenderConfig {
    /// The last segment of the sender's URL path, and the value of the `webhook` attribute.
    pub name: String,
    /// The signature scheme.
    pub scheme: SignatureScheme,
    /// A file of signing secrets, one per line.
    pub secrets_file: PathBuf,
    /// The URL to forward deliveries to.
    pub deliver_to: Uri,
    /// Whether to deliver one at a time, in arrival order.
    pub ordered: bool,
}

/// How a sender signs its deliveries. All use HMAC-SHA256.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureScheme {
    /// [Standard Webhooks](https://www.standardwebhooks.com/).
    Standard,
    /// [GitHub's](https://docs.github.com/en/webhooks/using-webhooks/validating-webhook-deliveries).
    GitHub,
    /// [Stripe's](https://docs.stripe.com/webhooks#verify-manually).
    Stripe,
}

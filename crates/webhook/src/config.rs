//! The settings of `tidegate webhook`.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use axum::http::Uri;

/// The largest value of `webhook.max_body_bytes`.
pub const MAX_WEBHOOK_BYTES: usize = 8 << 20;

/// The settings in `[webhook]`. All bounds hold for each sender by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookConfig {
    /// Where senders post their deliveries.
    pub listen: SocketAddr,
    /// 1 to 100, sorted by name.
    pub senders: Vec<SenderConfig>,
    /// The largest body of a delivery.
    pub max_body_bytes: usize,
    /// The most deliveries that are kept, the failed ones included.
    pub max_queue_length: u64,
    /// The most bytes of these.
    pub max_queue_bytes: u64,
    /// Whether a full queue drops its oldest delivery. Otherwise it refuses the new one.
    pub drops_oldest: bool,
    /// How long a delivery may wait before it fails.
    pub max_age: Duration,
    /// How long the receiver may take to answer.
    pub timeout: Duration,
    /// How often the receiver may reject a delivery before it fails.
    pub max_attempts: u64,
    /// The first pause after an attempt has failed. It doubles with each further one.
    pub backoff: Duration,
    /// The longest such pause.
    pub max_backoff: Duration,
}

/// One sender of webhooks, with a queue of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SenderConfig {
    /// The end of its path, and the value of the attribute `webhook`.
    pub name: String,
    /// How it signs.
    pub scheme: SignatureScheme,
    /// The file with its secrets, one a line.
    pub secrets_file: PathBuf,
    /// The receiver of its deliveries.
    pub deliver_to: Uri,
    /// Whether its deliveries go one at a time, in the order of their arrival.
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

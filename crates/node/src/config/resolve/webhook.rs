//! Settings of webhooks.

use axum::http::Uri;
use tidegate_core::time::Micros;
use tidegate_limiter::config::{Resolver, StoreBackend, raw::SpannedText};
use tidegate_webhook::{
    NotifyConfig, SenderConfig, SignatureScheme, WEBHOOK_BYTES_MAX, WebhookConfig,
};
use toml::Spanned;

use crate::config::raw::{NotifyTable, SenderTable, WebhookTable};

const SENDERS_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 64;
const SECOND: Micros = Micros::from_secs(1);
const DAY: Micros = Micros::from_secs(86_400);

pub(super) fn read_webhook(
    resolver: &mut Resolver<'_>,
    table: &Spanned<WebhookTable>,
    store: Option<&StoreBackend>,
) -> Option<WebhookConfig> {
    let raw = table.get_ref();
    if store
        .is_some_and(|store| !matches!(store, StoreBackend::Redis(redis) if !redis.url.is_spread()))
    {
        let message = "needs a Redis for its queues, standalone or with sentinels, not a Redis Cluster or redis-proxy://: set store.kind and store.url";
        resolver.refuse::<()>("webhook", table, message);
    }
    if !(1..=SENDERS_MAX).contains(&raw.sender.len()) {
        resolver.refuse::<()>(
            "webhook",
            table,
            format_args!("needs 1 to {SENDERS_MAX} tables [webhook.sender.NAME]"),
        );
    }
    let senders: Vec<_> =
        raw.sender.iter().map(|(name, sender)| read_sender(resolver, name, sender)).collect();
    let listen = resolver.address("webhook.listen", &raw.listen);
    let written = raw.body_bytes_max.as_ref();
    let body_bytes_max =
        resolver.number("webhook.body_bytes_max", written, 1 << 20, 1_024..=WEBHOOK_BYTES_MAX);
    let queue_max =
        resolver.number("webhook.queue_max", raw.queue_max.as_ref(), 100_000, 1..=100_000_000);
    // The largest delivery must fit, with its headers.
    let least = 2 * body_bytes_max.unwrap_or(0) as u64;
    let written = raw.queue_bytes_max.as_ref();
    let queue_bytes_max =
        resolver.number("webhook.queue_bytes_max", written, 256 << 20, least..=1 << 40);
    let attempts_max =
        resolver.number("webhook.attempts_max", raw.attempts_max.as_ref(), 8, 1..=1_000);
    let choices = [("refuse", false), ("drop-oldest", true)];
    let drops_oldest = raw
        .when_full
        .as_ref()
        .map_or(Some(false), |text| resolver.word("webhook.when_full", text, &choices));

    let (long, short) = (SECOND..=DAY.times(90), Micros::from_millis(10)..=SECOND.times(3_600));
    let age_max = resolver.span("webhook.age_max", raw.age_max.as_ref(), DAY.times(3), long);
    let timeout =
        resolver.span("webhook.timeout", raw.timeout.as_ref(), SECOND.times(10), short.clone());
    let backoff = resolver.span("webhook.backoff", raw.backoff.as_ref(), SECOND, short.clone());
    let backoff_max =
        resolver.span("webhook.backoff_max", raw.backoff_max.as_ref(), SECOND.times(60), short);
    Some(WebhookConfig {
        listen: listen?,
        senders: senders.into_iter().collect::<Option<_>>()?,
        body_bytes_max: body_bytes_max?,
        queue_max: queue_max?,
        queue_bytes_max: queue_bytes_max?,
        drops_oldest: drops_oldest?,
        age_max: age_max?,
        timeout: timeout?,
        attempts_max: attempts_max?,
        backoff: backoff?,
        backoff_max: backoff_max?,
    })
}

pub(super) fn read_notify(resolver: &mut Resolver<'_>, raw: &NotifyTable) -> Option<NotifyConfig> {
    let url = read_url(resolver, "notify.url", &raw.url);
    let secret_file = resolver.path("notify.secret_file", &raw.secret_file);
    Some(NotifyConfig { url: url?, secret_file: secret_file? })
}

fn read_url(resolver: &mut Resolver<'_>, setting: &str, text: &SpannedText) -> Option<Uri> {
    let is_usable = |url: &Uri| {
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.authority().is_some_and(|server| !server.as_str().contains('@'))
    };
    let url = text.get_ref().parse().ok().filter(is_usable);
    let url = url.ok_or("must be a URL without a user, such as \"http://127.0.0.1:3000/hooks\"");
    resolver.taken(setting, text, url)
}

fn read_sender(
    resolver: &mut Resolver<'_>,
    name: &str,
    table: &Spanned<SenderTable>,
) -> Option<SenderConfig> {
    let (raw, location) = (table.get_ref(), format!("webhook.sender.{name}"));
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
        let message =
            format_args!("a name has 1 to {NAME_BYTES_MAX} letters, digits, \"-\" or \"_\"");
        return resolver.refuse("webhook.sender", table, message);
    }
    let schemes = [
        ("standard", SignatureScheme::Standard),
        ("github", SignatureScheme::GitHub),
        ("stripe", SignatureScheme::Stripe),
    ];
    let scheme = resolver.word(&format!("{location}.signature"), &raw.signature, &schemes);
    let secrets_file = resolver.path(&format!("{location}.secrets_file"), &raw.secrets_file);
    let deliver_to = read_url(resolver, &format!("{location}.deliver_to"), &raw.deliver_to);
    Some(SenderConfig {
        name: name.into(),
        scheme: scheme?,
        secrets_file: secrets_file?,
        deliver_to: deliver_to?,
        ordered: raw.ordered.unwrap_or(false),
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::NodeConfig;

    const EXAMPLE: &str = include_str!("../../../../../config/webhook.example.toml");

    #[test]
    fn the_example_is_valid_and_mistakes_name_their_setting() {
        let read =
            |text: &str| NodeConfig::parse(text, Path::new("")).map_err(|error| error.to_string());
        assert_eq!(read(EXAMPLE).unwrap().webhook.unwrap().senders.len(), 1);
        for (right, wrong, expected) in [
            ("redis://127.0.0.1:6379/0", "redis-cluster://a:1", "standalone or with sentinels"),
            (
                "signature = \"github\"",
                "signature = \"svix\"",
                "must be \"standard\" or \"github\"",
            ),
            ("http://127", "127", "webhook.sender.github.deliver_to"),
            ("sender.github", "sender.\"a/b\"", "a name has"),
            ("[webhook]", "[webhook]\nqueue_bytes_max = 9", "webhook.queue_bytes_max"),
        ] {
            let error = read(&EXAMPLE.replace(right, wrong)).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

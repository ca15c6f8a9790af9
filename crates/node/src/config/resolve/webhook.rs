//! Validates `[webhook]` and `[notify]`.

use axum::http::Uri;
use tidegate_limiter::config::{Resolver, StoreBackend, raw::SpannedText};
use tidegate_webhook::{NotifyConfig, SenderConfig, SignatureScheme, WebhookConfig};
use toml::Spanned;

use crate::config::raw::{NotifyTable, SenderTable, WebhookTable};

const MAX_SENDERS: usize = 100;
const MAX_NAME_BYTES: usize = 64;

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
        resolver.reject::<()>("webhook", table, message);
    }
    if !(1..=MAX_SENDERS).contains(&raw.sender.len()) {
        resolver.reject::<()>(
            "webhook",
            table,
            format_args!("needs 1 to {MAX_SENDERS} tables [webhook.sender.NAME]"),
        );
    }
    let senders: Vec<_> =
        raw.sender.iter().map(|(name, sender)| read_sender(resolver, name, sender)).collect();
    let listen = resolver.address("webhook.listen", &raw.listen);
    let max_body_bytes = resolver.number("webhook.max_body_bytes", &raw.max_body_bytes);
    let max_queue_length = resolver.number("webhook.max_queue_length", &raw.max_queue_length);
    let max_queue_bytes = resolver.number("webhook.max_queue_bytes", &raw.max_queue_bytes);
    // The largest delivery must fit, with its headers.
    let min = 2 * max_body_bytes.unwrap_or(0_usize) as u64;
    if let Some(written) = raw
        .max_queue_bytes
        .as_ref()
        .filter(|_| max_queue_bytes.is_some_and(|bytes: u64| bytes < min))
    {
        resolver.reject::<()>(
            "webhook.max_queue_bytes",
            written,
            format_args!("must be at least {min}, which is twice webhook.max_body_bytes"),
        );
    }
    let max_attempts = resolver.number("webhook.max_attempts", &raw.max_attempts);
    let drops_oldest = resolver.is_choice("webhook.when_full", &raw.when_full, "drop-oldest");

    let max_age = resolver.span("webhook.max_age", &raw.max_age);
    let timeout = resolver.span("webhook.timeout", &raw.timeout);
    let backoff = resolver.span("webhook.backoff", &raw.backoff);
    let max_backoff = resolver.span("webhook.max_backoff", &raw.max_backoff);
    Some(WebhookConfig {
        listen: listen?,
        senders: senders.into_iter().collect::<Option<_>>()?,
        max_body_bytes: max_body_bytes?,
        max_queue_length: max_queue_length?,
        max_queue_bytes: max_queue_bytes?,
        drops_oldest: drops_oldest?,
        max_age: max_age?,
        timeout: timeout?,
        max_attempts: max_attempts?,
        backoff: backoff?,
        max_backoff: max_backoff?,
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
    let url =
        url.ok_or("must be a URL without credentials, such as \"http://127.0.0.1:3000/hooks\"");
    resolver.taken(setting, text, url)
}

fn read_sender(
    resolver: &mut Resolver<'_>,
    name: &str,
    table: &Spanned<SenderTable>,
) -> Option<SenderConfig> {
    let raw = table.get_ref();
    let location = format!("webhook.sender.{name}");
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_plain) {
        let message =
            format_args!("a name must be 1 to {MAX_NAME_BYTES} letters, digits, \"-\" or \"_\"");
        return resolver.reject("webhook.sender", table, message);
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
    use crate::config::NodeConfig;

    const EXAMPLE: &str = include_str!("../../../../../config/webhook.example.toml");

    #[test]
    fn example_is_valid_and_errors_name_the_setting() {
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join("secret"), "a".repeat(64)).unwrap();
        let read =
            |text: &str| NodeConfig::parse(text, home.path()).map_err(|error| error.to_string());
        assert_eq!(read(EXAMPLE).unwrap().webhook.unwrap().senders.len(), 1);
        for (right, wrong, expected) in [
            ("redis://127.0.0.1:6379/0", "redis-cluster://a:1", "standalone or with sentinels"),
            (
                "signature = \"github\"",
                "signature = \"svix\"",
                "must be \"standard\" or \"github\"",
            ),
            ("http://127", "127", "webhook.sender.github.deliver_to"),
            ("sender.github", "sender.\"a/b\"", "a name must be"),
            ("[webhook]", "[webhook]\nmax_queue_bytes = 9", "webhook.max_queue_bytes"),
        ] {
            let error = read(&EXAMPLE.replace(right, wrong)).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn the_largest_body_is_the_one_that_the_queue_can_carry() {
        let schema = schemars::schema_for!(crate::config::raw::WebhookTable);
        let maximum = &schema.as_value()["properties"]["max_body_bytes"]["maximum"];
        assert_eq!(*maximum, tidegate_webhook::MAX_WEBHOOK_BYTES);
    }
}

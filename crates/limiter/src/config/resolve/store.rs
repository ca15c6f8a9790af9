//! Settings of the regional store.

use std::ops::{Range, RangeInclusive};

use rustls::pki_types::ServerName;
use tidegate_core::{breaker, time::Micros};
use tidegate_store::RedisUrl;

use super::Resolver;
use crate::config::{
    MemoryStoreConfig, RedisConfig, RedisTls, SnapshotConfig, StoreBackend, StoreTrust,
    raw::{self, SpannedText},
};

/// A primary that cannot reach its replicas stops writing after `min-replicas-max-lag`, 10 s by default.
const FENCE: Micros = Micros::from_secs(10);
const FENCE_RANGE: RangeInclusive<Micros> = Micros::ZERO..=Micros::from_secs(3_600);
const TIMEOUT: Micros = Micros::from_millis(30);
const TIMEOUT_RANGE: RangeInclusive<Micros> = Micros::from_millis(1)..=Micros::from_secs(5);
const CALLS_MAX: u32 = 8_192;
const CALLS_MAX_RANGE: RangeInclusive<u32> = 1..=65_536;
const RECORDS_MAX: usize = 4_000_000;
const RECORDS_MAX_RANGE: RangeInclusive<usize> = 64..=100_000_000;
const SNAPSHOT_EVERY: Micros = Micros::from_secs(10);
const SNAPSHOT_EVERY_RANGE: RangeInclusive<Micros> =
    Micros::from_secs(1)..=Micros::from_secs(3_600);
const NAMESPACE: &str = "tidegate";
const NAMESPACE_CHARS_MAX: usize = 32;

impl Resolver<'_> {
    pub(super) fn store(&mut self, raw: &raw::StoreTable) -> Option<StoreBackend> {
        let Some(kind) = &raw.kind else { return self.memory(raw) };
        match kind.get_ref().as_str() {
            "memory" => self.memory(raw),
            "redis" => {
                self.redis(raw, kind.span()).map(|redis| StoreBackend::Redis(Box::new(redis)))
            }
            other => {
                let message = format_args!("unknown kind {other:?}: write \"memory\" or \"redis\"");
                self.refuse("store.kind", kind, message)
            }
        }
    }

    /// The memory store, which refuses the settings of Redis.
    fn memory(&mut self, raw: &raw::StoreTable) -> Option<StoreBackend> {
        const REMEDY: &str = "leave it out, or write kind = \"redis\"";
        for (field, text) in [
            ("store.url", &raw.url),
            ("store.url_file", &raw.url_file),
            ("store.password_file", &raw.password_file),
            ("store.sentinel_password_file", &raw.sentinel_password_file),
            ("store.tls_name", &raw.tls_name),
            ("store.ca", &raw.ca),
            ("store.cert", &raw.cert),
            ("store.key", &raw.key),
            ("store.timeout", &raw.timeout),
            ("store.namespace", &raw.namespace),
            ("store.fence", &raw.fence),
            ("store.trust", &raw.trust),
        ] {
            if let Some(text) = text {
                let message = format_args!("the memory store has no such setting: {REMEDY}");
                self.refuse::<()>(field, text, message);
            }
        }
        let message = format_args!("the memory store has no such setting: {REMEDY}");
        if let Some(number) = &raw.calls_max {
            self.refuse::<()>("store.calls_max", number, message);
        }
        if let Some(table) = &raw.breaker {
            self.refuse::<()>("store.breaker", table, message);
        }
        let records = raw.records_max.as_ref();
        let records = self.number("store.records_max", records, RECORDS_MAX, RECORDS_MAX_RANGE);
        let every = self.span(
            "store.snapshot_every",
            raw.snapshot_every.as_ref(),
            SNAPSHOT_EVERY,
            SNAPSHOT_EVERY_RANGE,
        );
        let snapshot = match (&raw.snapshot, &raw.snapshot_every) {
            (Some(path), _) => {
                let path = self.path("store.snapshot", path);
                Some(SnapshotConfig { path: path?, every: every? })
            }
            (None, Some(every)) => {
                let message = "there is no snapshot: write snapshot = \"counts.snapshot\" too";
                return self.refuse("store.snapshot_every", every, message);
            }
            (None, None) => None,
        };
        Some(StoreBackend::Memory(MemoryStoreConfig { records_max: records?, snapshot }))
    }

    fn redis(&mut self, raw: &raw::StoreTable, kind: Range<usize>) -> Option<RedisConfig> {
        for (field, text) in
            [("store.snapshot", &raw.snapshot), ("store.snapshot_every", &raw.snapshot_every)]
        {
            if let Some(text) = text {
                let message =
                    "only the memory store has snapshots; Redis keeps its own: leave it out";
                self.refuse::<()>(field, text, message);
            }
        }
        let url = match (&raw.url, &raw.url_file) {
            (Some(text), None) => self.redis_url(text),
            (None, Some(file)) => self.redis_url_in(file),
            (Some(_), Some(file)) => {
                self.refuse("store.url_file", file, "comes in place of store.url: write only one")
            }
            (None, None) => {
                let message = "write url = \"redis://127.0.0.1:6379/0\", or url_file and the path of a file with it";
                self.missing("store.url", kind, message)
            }
        };
        let url = url.and_then(|url| self.with_password_files(raw, url));
        let tls = self.redis_tls(raw, url.as_ref());
        let timeout = self.span("store.timeout", raw.timeout.as_ref(), TIMEOUT, TIMEOUT_RANGE);
        let namespace = match &raw.namespace {
            Some(text) => self.namespace(text),
            None => Some(NAMESPACE.into()),
        };
        let calls = raw.calls_max.as_ref();
        let calls_max = self.number("store.calls_max", calls, CALLS_MAX, CALLS_MAX_RANGE);
        if let Some(number) = &raw.records_max {
            let message = "Redis has no such setting: leave it out, or write kind = \"memory\"";
            self.refuse::<()>("store.records_max", number, message);
        }
        let fence = self.span("store.fence", raw.fence.as_ref(), FENCE, FENCE_RANGE);
        let breaker = match &raw.breaker {
            Some(table) => self.breaker(table.get_ref()),
            None => Some(breaker::BreakerSettings::default()),
        };
        let choices = [("verified", StoreTrust::Verified), ("assumed", StoreTrust::Assumed)];
        let trust = match &raw.trust {
            Some(text) => self.word("store.trust", text, &choices),
            None => Some(StoreTrust::Verified),
        };
        Some(RedisConfig {
            url: url?,
            tls: tls?,
            timeout: timeout?,
            namespace: namespace?,
            calls_max: calls_max?,
            fence: fence?,
            breaker: breaker?,
            trust: trust?,
        })
    }

    /// The TLS settings, if the URL has TLS. Beside a wrong URL, they are read as if it had.
    fn redis_tls(
        &mut self,
        raw: &raw::StoreTable,
        url: Option<&RedisUrl>,
    ) -> Option<Option<RedisTls>> {
        let files = [("store.ca", &raw.ca), ("store.cert", &raw.cert), ("store.key", &raw.key)];
        if url.is_some_and(|url| !url.has_tls()) {
            let all = files.into_iter().chain([("store.tls_name", &raw.tls_name)]);
            let mut given = all.filter_map(|(field, text)| Some((field, text.as_ref()?)));
            return match given.next() {
                None => Some(None),
                Some((field, text)) => self.refuse(
                    field,
                    text,
                    "is for TLS: leave it out, or write a url that begins with rediss, such as rediss://",
                ),
            };
        }
        let [ca, cert, key] = files.map(|(field, text)| {
            text.as_ref()
                .map(|text| self.path(field, text))
                .map_or(Some(None), |path| path.map(Some))
        });
        let client = match (cert?, key?) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            (given, _) => {
                let (field, text, other) = match given {
                    Some(_) => ("store.cert", &raw.cert, "key"),
                    None => ("store.key", &raw.key, "cert"),
                };
                let message = format_args!("comes with store.{other}: write both, or neither");
                return self.refuse(field, text.as_ref()?, message);
            }
        };
        let name = match &raw.tls_name {
            Some(text) => {
                let name = ServerName::try_from(text.get_ref().clone());
                let name = name.map_err(
                    |_| "is no DNS name or IP address: write one such as \"redis.example.com\"",
                );
                Some(self.taken("store.tls_name", text, name)?)
            }
            None => None,
        };
        Some(Some(RedisTls { ca: ca?, client, name }))
    }

    /// Adds the passwords in files to a URL.
    fn with_password_files(
        &mut self,
        raw: &raw::StoreTable,
        mut url: RedisUrl,
    ) -> Option<RedisUrl> {
        if let Some(text) = &raw.password_file {
            const FIELD: &str = "store.password_file";
            let file = self.path(FIELD, text)?;
            url = self.taken(FIELD, text, url.with_password_file(&file))?;
        }
        if let Some(text) = &raw.sentinel_password_file {
            const FIELD: &str = "store.sentinel_password_file";
            let file = self.path(FIELD, text)?;
            url = self.taken(FIELD, text, url.with_sentinel_password_file(&file))?;
        }
        Some(url)
    }

    /// A URL that the client can use. Errors do not repeat the URL: it may hold a password.
    fn redis_url(&mut self, text: &SpannedText) -> Option<RedisUrl> {
        const WANTED: &str = "that of a single server is like \"redis://127.0.0.1:6379/0\"";
        match RedisUrl::parse(text.get_ref()) {
            Ok(url) => Some(url),
            Err(wrong) => self.refuse("store.url", text, format_args!("{wrong}: {WANTED}")),
        }
    }

    /// The URL in a file.
    fn redis_url_in(&mut self, text: &SpannedText) -> Option<RedisUrl> {
        const FIELD: &str = "store.url_file";
        let file = self.path(FIELD, text)?;
        self.taken(FIELD, text, RedisUrl::read(&file))
    }

    fn namespace(&mut self, text: &SpannedText) -> Option<String> {
        let name = text.get_ref();
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if (1..=NAMESPACE_CHARS_MAX).contains(&name.len()) && name.chars().all(plain) {
            return Some(name.clone());
        }
        let wanted = format_args!("1 to {NAMESPACE_CHARS_MAX} letters, digits, \"-\" or \"_\"");
        self.refuse("store.namespace", text, format_args!("{name:?} is not {wanted}"))
    }
}

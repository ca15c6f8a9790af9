//! Settings of the regional store.

use std::{ops::Range, path::Path};

use rustls::pki_types::ServerName;
use tidegate_core::store_guard::breaker::BreakerSettings;
use tidegate_store::RedisUrl;
use tidegate_system::clock;
use toml::Spanned;

use super::{Resolver, optional};
use crate::config::{
    ConfigProblem, MemoryStoreConfig, RedisConfig, RedisTls, SNAPSHOT_FILE, SnapshotConfig,
    StoreBackend,
    raw::{self, SpannedText},
};

const MAX_NAMESPACE_CHARS: usize = 32;

impl Resolver<'_> {
    pub(super) fn store(
        &mut self,
        raw: &raw::StoreTable,
        state_dir: Option<&Path>,
    ) -> Option<StoreBackend> {
        let as_backend = |redis| StoreBackend::Redis(Box::new(redis));
        let Some(kind) = &raw.kind else {
            let url = location(&raw.url).or_else(|| location(&raw.url_file));
            return match url {
                Some(url) => self.redis(raw, url).map(as_backend),
                None => self.memory(raw, state_dir),
            };
        };
        match kind.get_ref().as_str() {
            "memory" => self.memory(raw, state_dir),
            "redis" => self.redis(raw, kind.span()).map(as_backend),
            other => {
                let message = format_args!("unknown kind {other:?}: write \"memory\" or \"redis\"");
                self.reject("store.kind", kind, message)
            }
        }
    }

    /// Resolves the memory store, rejecting Redis-only settings.
    fn memory(&mut self, raw: &raw::StoreTable, state_dir: Option<&Path>) -> Option<StoreBackend> {
        let redis_only = [
            ("store.url", location(&raw.url)),
            ("store.url_file", location(&raw.url_file)),
            ("store.password_file", location(&raw.password_file)),
            ("store.sentinel_password_file", location(&raw.sentinel_password_file)),
            ("store.tls_name", location(&raw.tls_name)),
            ("store.ca", location(&raw.ca)),
            ("store.cert", location(&raw.cert)),
            ("store.key", location(&raw.key)),
            ("store.timeout", location(&raw.timeout)),
            ("store.namespace", location(&raw.namespace)),
            ("store.max_calls", location(&raw.max_calls)),
            ("store.allow_volatile", location(&raw.allow_volatile)),
            ("store.breaker", location(&raw.breaker)),
        ];
        let wrong = "the memory store has no such setting: leave it out, or write kind = \"redis\"";
        for (field, location) in redis_only.into_iter().filter(|(_, location)| location.is_some()) {
            self.problems.push(ConfigProblem::at(self.text, location, field, wrong));
        }
        let records = self.number("store.max_records", &raw.max_records);
        let every = self.span("store.snapshot_interval", &raw.snapshot_interval);
        let path = optional(&raw.snapshot, |path| self.path("store.snapshot", path))?;
        let path = path.or_else(|| Some(state_dir?.join(SNAPSHOT_FILE)));
        if let (None, Some(every)) = (&path, &raw.snapshot_interval) {
            let message = "there is no snapshot: set `state_dir` or `store.snapshot` too";
            return self.reject("store.snapshot_interval", every, message);
        }

        let every = every?;
        let snapshot = path.map(|path| SnapshotConfig { path, every });
        Some(StoreBackend::Memory(MemoryStoreConfig { max_records: records?, snapshot }))
    }

    fn redis(&mut self, raw: &raw::StoreTable, kind: Range<usize>) -> Option<RedisConfig> {
        for (field, text) in
            [("store.snapshot", &raw.snapshot), ("store.snapshot_interval", &raw.snapshot_interval)]
        {
            if let Some(text) = text {
                let message = "only the memory store has snapshots: leave it out. Redis takes over the usage of a \
                               snapshot that is named counts.snapshot in `state_dir`";
                self.reject::<()>(field, text, message);
            }
        }
        let url = match (&raw.url, &raw.url_file) {
            (Some(text), None) => self.redis_url(text),
            (None, Some(text)) => {
                let file = self.path("store.url_file", text);
                file.and_then(|file| self.taken("store.url_file", text, RedisUrl::read(&file)))
            }
            (Some(_), Some(file)) => {
                self.reject("store.url_file", file, "conflicts with store.url: set only one")
            }
            (None, None) => {
                let message = "write url = \"redis://127.0.0.1:6379/0\", or url_file and the path of a file with it";
                self.missing("store.url", kind, message)
            }
        };
        let url = url.and_then(|url| self.with_password_files(raw, url));
        let tls = self.redis_tls(raw, url.as_ref());
        let timeout = self.span("store.timeout", &raw.timeout);
        let namespace = self.namespace(&self.text("store.namespace", &raw.namespace));
        let max_calls = self.number("store.max_calls", &raw.max_calls);
        if let Some(number) = &raw.max_records {
            let message = "Redis has no such setting: leave it out, or write kind = \"memory\"";
            self.reject::<()>("store.max_records", number, message);
        }
        let breaker = self
            .breaker(raw.breaker.as_ref().map_or(&raw::BreakerTable::default(), Spanned::get_ref));
        Some(RedisConfig {
            url: url?,
            tls: tls?,
            timeout: timeout?,
            namespace: namespace?,
            max_calls: max_calls?,
            allow_volatile: self
                .flag("store.allow_volatile", raw.allow_volatile.clone().map(Spanned::into_inner)),
            breaker: breaker?,
        })
    }

    fn breaker(&mut self, raw: &raw::BreakerTable) -> Option<BreakerSettings> {
        let p95 = match &raw.p95 {
            Some(text) if text.get_ref() == "off" => Some(None),
            written => {
                self.span("store.breaker.p95", written).map(|bound| Some(clock::span(bound)))
            }
        };
        let consecutive_failures =
            self.number("store.breaker.consecutive_failures", &raw.consecutive_failures)?;
        Some(BreakerSettings { p95: p95?, consecutive_failures, ..BreakerSettings::default() })
    }

    /// Resolves the TLS settings. If the URL is invalid, they are validated as though it used TLS.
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
                Some((field, text)) => self.reject(
                    field,
                    text,
                    "is for TLS: leave it out, or write a url that begins with rediss, such as rediss://",
                ),
            };
        }
        let [ca, cert, key] =
            files.map(|(field, text)| optional(text, |text| self.path(field, text)));
        let client = match (cert?, key?) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            (given, _) => {
                let (field, text, other) = match given {
                    Some(_) => ("store.cert", &raw.cert, "key"),
                    None => ("store.key", &raw.key, "cert"),
                };
                let message = format_args!("requires store.{other}: set both or neither");
                return self.reject(field, text.as_ref()?, message);
            }
        };
        let name = optional(&raw.tls_name, |text| {
            let wrong = "must be a DNS name or IP address, such as \"redis.example.com\"";
            let name = ServerName::try_from(text.get_ref().clone()).map_err(|_| wrong);
            self.taken("store.tls_name", text, name)
        });
        Some(Some(RedisTls { ca: ca?, client, name: name? }))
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
        const WANTED: &str = "a single-server URL looks like \"redis://127.0.0.1:6379/0\"";
        match RedisUrl::parse(text.get_ref()) {
            Ok(url) => Some(url),
            Err(wrong) => self.reject("store.url", text, format_args!("{wrong}: {WANTED}")),
        }
    }

    fn namespace(&mut self, text: &SpannedText) -> Option<String> {
        let name = text.get_ref();
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if (1..=MAX_NAMESPACE_CHARS).contains(&name.len()) && name.chars().all(plain) {
            return Some(name.clone());
        }
        let wanted = format_args!("1 to {MAX_NAMESPACE_CHARS} letters, digits, \"-\" or \"_\"");
        self.reject("store.namespace", text, format_args!("{name:?} is not {wanted}"))
    }
}

/// Returns the span of a setting, if present.
fn location<T>(written: &Option<Spanned<T>>) -> Option<Range<usize>> {
    written.as_ref().map(Spanned::span)
}

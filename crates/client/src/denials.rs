//! Recent denials, which stay in force while no node responds.

use std::{
    collections::{BTreeMap, HashMap},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use hyper::{
    HeaderMap, StatusCode,
    header::{HeaderValue, RETRY_AFTER},
};
use tokio::time::Instant;

use crate::{
    headers::aged,
    response::{FromHttp as _, Response},
    sync::{Mutex, lock},
};

pub(crate) const MAX_DENIALS: usize = 10_000;
const MAX_BYTES: usize = 32 << 20;
/// An estimate of what an entry takes besides the text of its check and response.
const ENTRY_BYTES: usize = 1_024;

/// The latest denials, by the body of their check.
#[derive(Default)]
pub(crate) struct Denials {
    table: Mutex<Table>,
    /// Spares admitted checks the lock while the table is empty.
    has_any: AtomicBool,
}

#[derive(Default)]
struct Table {
    by_check: HashMap<Bytes, Entry>,
    oldest_first: BTreeMap<u64, Bytes>,
    next_number: u64,
    bytes: usize,
}

#[derive(Clone)]
struct Entry {
    /// Its key in `oldest_first`.
    number: u64,
    bytes: usize,
    headers: HeaderMap,
    raw: Bytes,
    received: Instant,
    retry_after: Option<Duration>,
    /// How many outages had ended before it. Without a retry time, it lasts until the next one has.
    past_outages: u64,
}

impl Denials {
    pub(crate) fn remember(&self, check: &[u8], denial: &Response, past_outages: u64) {
        // Everything is copied, since a slice would keep a connection's whole buffer alive.
        let copies = denial.headers.iter().filter_map(|(name, value)| {
            Some((name.clone(), HeaderValue::from_bytes(value.as_bytes()).ok()?))
        });
        let headers = HeaderMap::from_iter(copies);
        let raw = Bytes::copy_from_slice(&denial.raw);
        let check = Bytes::copy_from_slice(check);
        let header_bytes: usize = headers.values().map(HeaderValue::len).sum();
        let bytes = ENTRY_BYTES + check.len() + raw.len() + header_bytes;
        let advised = || headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok();
        let retry_after = denial.decision.retry_after_ms.map(Duration::from_millis);
        let retry_after = retry_after.or_else(|| advised().map(Duration::from_secs));
        let received = Instant::now();

        let mut table = lock(&self.table);
        table.remove(&check);
        let number = table.next_number;
        table.next_number += 1;
        table.bytes += bytes;
        table.oldest_first.insert(number, check.clone());
        let entry = Entry { number, bytes, headers, raw, received, retry_after, past_outages };
        table.by_check.insert(check, entry);
        while (table.by_check.len() > MAX_DENIALS || table.bytes > MAX_BYTES)
            && let Some((_, oldest)) = table.oldest_first.pop_first()
        {
            table.remove(&oldest);
        }
        self.has_any.store(true, Ordering::Relaxed);
    }

    pub(crate) fn forget(&self, check: &[u8]) {
        if self.has_any.load(Ordering::Relaxed) {
            let mut table = lock(&self.table);
            table.remove(check);
            self.has_any.store(!table.by_check.is_empty(), Ordering::Relaxed);
        }
    }

    /// Returns the denial of an equal check if it is still in force, with its waits counted down.
    pub(crate) fn recall(&self, check: &[u8], past_outages: u64) -> Option<Response> {
        let entry = lock(&self.table).by_check.get(check)?.clone();
        let age = entry.received.elapsed();
        if !entry.retry_after.map_or(entry.past_outages == past_outages, |wait| age < wait) {
            return None;
        }

        let mut http = hyper::Response::new(entry.raw);
        *http.status_mut() = StatusCode::TOO_MANY_REQUESTS;
        *http.headers_mut() = aged(&entry.headers, age, 0);
        let mut denial = Response::read(&http)?;
        if let Some(wait) = entry.retry_after {
            let seconds = (wait - age).as_nanos().div_ceil(1_000_000_000) as u64;
            denial.headers.insert(RETRY_AFTER, seconds.into());
        }
        let decision = &mut denial.decision;
        let of_limits = decision
            .limits
            .iter_mut()
            .flat_map(|limit| [limit.retry_after_ms.as_mut(), Some(&mut limit.reset_after_ms)]);
        let of_decision = [decision.retry_after_ms.as_mut(), decision.reset_after_ms.as_mut()];
        for millis in of_limits.chain(of_decision).flatten() {
            *millis = millis.saturating_sub(age.as_millis() as u64);
        }
        Some(denial)
    }
}

impl Table {
    fn remove(&mut self, check: &[u8]) {
        if let Some(entry) = self.by_check.remove(check) {
            self.oldest_first.remove(&entry.number);
            self.bytes -= entry.bytes;
        }
    }
}

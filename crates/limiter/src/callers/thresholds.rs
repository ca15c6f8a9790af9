//! Events at a limit's `notify` thresholds.
//!
//! Every check above a threshold submits a *crossing*, and the store queues its event once (level-triggered). So the
//! caller's next check makes up for a killed node, and for usage from another region. A crossing may include open
//! reservations: `fleet/usage/threshold_events.rs` confirms it against settled usage.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::BuildHasher as _,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bincode::{Decode, Encode};
use hashbrown::DefaultHashBuilder;
use parking_lot::Mutex;
use serde::{Serialize, Serializer};
use tidegate_core::{
    check::{CheckSubject, LimitVerdict},
    ids::{Caller, CallerHasher, Key, Secret},
    policy::{Limit, Policy, percent_text},
    time::{Anchor, ClusterTime, Window, WindowId},
};
use tokio::sync::Notify;

use super::{CallerId, DecidedRequest, UtcTime};
use crate::codec;

/// Maximum number of queued crossings.
const MAX_WAITING: usize = 16_384;
/// Size of the deduplication table. A collision only costs an extra store read.
const RAISED_SLOTS: usize = 1 << 16;

/// The webhook payload sent when a caller reaches a limit's threshold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
#[serde(tag = "type", rename = "limit.threshold")]
pub struct ThresholdEvent {
    /// Identical in all regions, and unique per caller, window, quota, threshold and reset.
    #[serde(skip)]
    pub id: String,
    /// When it was raised.
    pub timestamp: UtcTime,
    /// The event details.
    pub data: EventData,
}

/// The content of a [`ThresholdEvent`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct EventData {
    /// The policy's name.
    pub policy: String,
    /// The limit's name.
    pub limit: String,
    /// The threshold that was reached, such as `80%`.
    pub threshold: String,
    /// The caller, as in lists and exports.
    #[serde(serialize_with = "as_caller_id")]
    pub id: [u8; 16],
    /// The attributes that name the caller.
    pub labels: BTreeMap<String, String>,
    /// The settled usage when it was raised.
    pub used: u64,
    /// The caller's quota, or its burst size for a token bucket.
    pub quota: u64,
    /// When the window ends.
    pub window_end: UtcTime,
    /// Whether the limit is in shadow mode, so that the caller is neither denied nor billed.
    #[serde(rename = "shadow", skip_serializing_if = "std::ops::Not::not")]
    pub is_shadow: bool,
}

fn as_caller_id<S: Serializer>(bytes: &[u8; 16], to: S) -> Result<S::Ok, S::Error> {
    CallerId(Caller::from_bytes(*bytes)).serialize(to)
}

impl ThresholdEvent {
    /// Decodes an event from the store's queue. Returns `None` if the format is not recognized.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        codec::decode(bytes).or_else(|| codec::decode(&[bytes, &[0]].concat()))
    }

    /// Encodes it for the store's queue. Without the last field, an event is in the format of 0.6.
    pub(crate) fn write(&self) -> Vec<u8> {
        let mut bytes = codec::encode(self);
        bytes.pop_if(|is_shadow| *is_shadow == 0);
        bytes
    }
}

/// A caller that has reached one or more of a limit's thresholds.
#[derive(Debug, Clone)]
pub(crate) struct Crossing {
    pub(crate) policy: Arc<Policy>,
    /// As in [`Policy::limit`].
    pub(crate) index: usize,
    pub(crate) caller: Caller,
    pub(crate) anchor: Option<Anchor>,
    pub(crate) window_id: WindowId,
    /// The part of the limit's quota that comes from credits.
    pub(crate) credit: u64,
    /// This and the next two fields are as in [`LimitVerdict`].
    pub(crate) used: u64,
    pub(crate) window_total: u64,
    pub(crate) reset_generation: u64,
    /// `None` if the labels must be read from the store.
    pub(crate) labels: Option<BTreeMap<String, String>>,
}

/// Returns the thresholds that `used` has reached, in millionths.
pub(crate) fn reached(limit: &Limit, used: u64) -> &[u32] {
    let is_reached = |part: &u32| {
        used > 0 && u128::from(used) * 1_000_000 >= u128::from(*part) * u128::from(limit.capacity())
    };
    // A blocked caller has nothing to use up.
    let count = if limit.capacity() > 0 { limit.notify.partition_point(is_reached) } else { 0 };
    &limit.notify[..count]
}

/// Identifies one series of events: record, window, capacity and reset generation.
type SeriesKey = (Key, WindowId, u64, u64);

impl Crossing {
    fn series(&self) -> SeriesKey {
        let limit = self.limit();
        (self.key(), self.window_id, limit.capacity(), self.reset_generation)
    }

    /// The key of its record.
    pub(crate) fn key(&self) -> Key {
        self.limit().key(self.caller, self.anchor)
    }

    pub(crate) fn window(&self) -> Window {
        self.limit().window.at_anchor(self.anchor)
    }

    /// The number of thresholds reached.
    pub(crate) fn level(&self) -> usize {
        reached(self.limit(), self.used).len()
    }

    pub(crate) fn limit(&self) -> &Limit {
        self.policy.limit(self.index)
    }

    /// Each threshold that is reached, with the ID of its event.
    pub(crate) fn thresholds(&self, secret: Secret) -> impl Iterator<Item = (u32, Caller)> {
        let (Key { caller, limit }, window_id, capacity, reset_generation) = self.series();
        // A trial's event must not stand in for the real one.
        let kind = if self.policy.shadow { "trial event" } else { "event" };
        reached(self.limit(), self.used).iter().map(move |part| {
            let of = (caller, limit.0, window_id.0, capacity, reset_generation, part);
            (*part, CallerHasher::new(&secret).part(kind).part(&format!("{of:?}")).finish())
        })
    }

    /// The event of one threshold.
    pub(crate) fn event(&self, (part, id): (u32, Caller), now: ClusterTime) -> ThresholdEvent {
        let limit = self.limit();
        let data = EventData {
            policy: self.policy.name.to_string(),
            limit: limit.name.to_string(),
            threshold: percent_text(part),
            id: self.caller.to_bytes(),
            labels: self.labels.clone().unwrap_or_default(),
            used: self.used,
            quota: limit.capacity(),
            window_end: self.window().end(self.window_id).into(),
            is_shadow: self.policy.shadow,
        };
        ThresholdEvent { id: format!("evt_{}", CallerId(id)), timestamp: now.into(), data }
    }
}

/// Queues crossings for the store and deduplicates those already submitted.
#[derive(Default)]
pub(crate) struct Thresholds {
    waiting: Mutex<VecDeque<Crossing>>,
    /// Crossings that could not be confirmed yet.
    retries: Mutex<BTreeMap<SeriesKey, Crossing>>,
    pub(crate) has_retries: Notify,
    /// A direct-mapped table of crossing hashes, allocated on first use.
    raised: OnceLock<Box<[AtomicU64]>>,
    hashes: DefaultHashBuilder,
    /// Number of crossings deferred because this queue or the store's was full.
    pub(crate) deferred: AtomicU64,
    /// Wakes the writer task.
    pub(crate) has_waiting: Notify,
    /// Wakes the delivery task.
    pub(crate) has_queued: Notify,
}

impl Thresholds {
    /// The hash of a caller's highest threshold, and its slot; `None` below the first threshold.
    fn slot(&self, limit: &Limit, series: SeriesKey, used: u64) -> Option<(u64, &AtomicU64)> {
        let highest = reached(limit, used).last()?;
        let hash = self.hashes.hash_one((series, highest, limit.billed));
        let slots = self.raised.get_or_init(|| (0..RAISED_SLOTS).map(|_| 0.into()).collect());
        Some((hash, &slots[hash as usize % RAISED_SLOTS]))
    }

    pub(super) fn observe(
        &self,
        request: &DecidedRequest<'_, impl Fn() -> ClusterTime>,
        verdict: &LimitVerdict,
    ) {
        let LimitVerdict { ref policy, caller, window_id, used, reset_generation, .. } = *verdict;
        let limit = verdict.limit();
        let series = (verdict.key(), window_id, limit.capacity(), reset_generation);
        let Some((hash, slot)) = self.slot(limit, series, used) else { return };
        if slot.load(Relaxed) == hash || slot.swap(hash, Relaxed) == hash {
            return;
        }
        // Reports often carry only the key, in which case the labels come from the store.
        let has_name = |subject: &&CheckSubject<'_>| {
            request.is_check || policy.shown(subject.attributes).count() == policy.labels.len()
        };
        let labels = request.subject_of(verdict).filter(has_name).map(|subject| {
            policy
                .shown(subject.attributes)
                .map(|(name, value)| (name.into(), value.into()))
                .collect()
        });
        self.push(Crossing {
            policy: Arc::clone(policy),
            index: verdict.index,
            caller,
            anchor: verdict.anchor,
            window_id,
            credit: policy.credit(),
            used,
            window_total: verdict.window_total,
            reset_generation,
            labels,
        });
    }

    /// Queues a crossing, or defers it if the queue is full.
    pub(crate) fn push(&self, crossing: Crossing) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= MAX_WAITING {
            return self.defer(&crossing);
        }
        waiting.push_back(crossing);
        self.has_waiting.notify_one();
    }

    /// Defers a crossing to the caller's next check or the next full scan.
    pub(crate) fn defer(&self, crossing: &Crossing) {
        self.rearm(crossing);
        self.deferred.fetch_add(1, Relaxed);
    }

    /// Lets the caller's next check submit this crossing again.
    pub(crate) fn rearm(&self, crossing: &Crossing) {
        if let Some((_, slot)) = self.slot(crossing.limit(), crossing.series(), crossing.used) {
            slot.store(0, Relaxed);
        }
    }

    /// Schedules another attempt to confirm a crossing, replacing any earlier one of its series.
    pub(crate) fn retry(&self, crossing: Crossing) {
        let mut retries = self.retries.lock();
        if retries.len() >= MAX_WAITING {
            return self.defer(&crossing);
        }
        if let Some(replaced) = retries.insert(crossing.series(), crossing) {
            self.rearm(&replaced);
        }
        self.has_retries.notify_one();
    }

    pub(crate) fn take_retries(&self) -> Vec<Crossing> {
        let retries = std::mem::take(&mut *self.retries.lock());
        retries.into_values().collect()
    }

    /// Dequeues up to `count` crossings.
    pub(crate) fn take(&self, count: usize) -> Vec<Crossing> {
        let mut waiting = self.waiting.lock();
        let count = count.min(waiting.len());
        waiting.drain(..count).collect()
    }

    /// Clears the deduplication table, since the store may have lost its queue.
    pub(crate) fn forget(&self) {
        self.raised.get().into_iter().flatten().for_each(|slot| slot.store(0, Relaxed));
    }
}

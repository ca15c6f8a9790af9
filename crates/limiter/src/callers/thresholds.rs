//! Events at a limit's `notify` thresholds.
//!
//! Every check above a threshold raises its event, and the store queues it once (level-triggered). So the caller's next
//! check makes up for a node that was killed, and for use that has arrived from another region.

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
    ids::{Caller, CallerHasher, Secret},
    policy::{Limit, Policy, percent_text},
    time::{ClusterTime, Window, WindowId},
};
use tokio::sync::Notify;

use super::{CallerId, DecidedRequest, UtcTime};
use crate::codec;

/// The most crossings that wait for the store.
const WAITING_MAX: usize = 16_384;
/// How many crossings a node remembers as raised. Two that share a slot only cost the store a read.
const RAISED_SLOTS: usize = 1 << 16;

/// A caller has reached a threshold of a limit. This is the body of a webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
#[serde(tag = "type", rename = "limit.threshold")]
pub struct ThresholdEvent {
    /// The same in all regions: one for each caller, window, quantity and threshold.
    #[serde(skip)]
    pub id: String,
    /// When it was raised.
    pub timestamp: UtcTime,
    /// What has happened.
    pub data: EventData,
}

/// The content of a [`ThresholdEvent`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct EventData {
    /// The policy's name.
    pub policy: String,
    /// The limit's name.
    pub limit: String,
    /// Such as `80%`.
    pub threshold: String,
    /// The caller, as in lists and exports.
    #[serde(serialize_with = "as_caller_id")]
    pub id: [u8; 16],
    /// The attributes that name the caller.
    pub show: BTreeMap<String, String>,
    /// What counted as used when it was raised.
    pub used: u64,
    /// The caller's own quantity; of a bucket, its burst.
    pub quantity: u64,
    /// When the window ends.
    pub window_end: UtcTime,
}

fn as_caller_id<S: Serializer>(bytes: &[u8; 16], to: S) -> Result<S::Ok, S::Error> {
    CallerId(Caller::from_bytes(*bytes)).serialize(to)
}

impl ThresholdEvent {
    /// Reads an event of the store's queue; `None` if this release did not write it.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        codec::decode(bytes)
    }
}

/// A caller at or above some thresholds of a limit.
#[derive(Debug, Clone)]
pub(crate) struct Crossing {
    pub(crate) policy: Arc<Policy>,
    /// As in [`Policy::limit`].
    pub(crate) index: usize,
    pub(crate) caller: Caller,
    /// The limit's windows, by the caller's anchor.
    pub(crate) window: Window,
    pub(crate) window_id: WindowId,
    pub(crate) used: u64,
    /// `None` if only the store has the caller's name.
    pub(crate) show: Option<BTreeMap<String, String>>,
}

/// The thresholds of a limit that this use has reached, in millionths.
pub(crate) fn reached(limit: &Limit, used: u64) -> &[u32] {
    let is_reached = |part: &u32| {
        used > 0 && u128::from(used) * 1_000_000 >= u128::from(*part) * u128::from(limit.capacity())
    };
    // A blocked caller has nothing to use up.
    let count = if limit.capacity() > 0 { limit.notify.partition_point(is_reached) } else { 0 };
    &limit.notify[..count]
}

impl Crossing {
    pub(crate) fn limit(&self) -> &Limit {
        self.policy.limit(self.index)
    }

    /// Each threshold that is reached, with the ID of its event.
    pub(crate) fn thresholds(&self, secret: Secret) -> impl Iterator<Item = (u32, Caller)> {
        let limit = self.limit();
        reached(limit, self.used).iter().map(move |part| {
            let of = (self.caller, limit.id.0, self.window_id.0, limit.capacity(), part);
            (*part, CallerHasher::new(&secret).part("event").part(&format!("{of:?}")).finish())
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
            show: self.show.clone().unwrap_or_default(),
            used: self.used,
            quantity: limit.capacity(),
            window_end: self.window.end(self.window_id).into(),
        };
        ThresholdEvent { id: format!("evt_{}", CallerId(id)), timestamp: now.into(), data }
    }
}

/// The crossings that wait for the store, and those that it has had.
#[derive(Default)]
pub(crate) struct Thresholds {
    waiting: Mutex<VecDeque<Crossing>>,
    /// Hashes of crossings, each in the slot that its lowest bits name. Allocated at the first one.
    raised: OnceLock<Box<[AtomicU64]>>,
    hashes: DefaultHashBuilder,
    /// Crossings that found no room here or in the store's queue.
    pub(crate) deferred: AtomicU64,
    /// Wakes the task that writes.
    pub(crate) has_waiting: Notify,
    /// Wakes the task that delivers.
    pub(crate) has_queued: Notify,
}

impl Thresholds {
    /// The hash of a caller's highest threshold, and its slot; `None` below the first threshold.
    fn slot(
        &self,
        limit: &Limit,
        caller: Caller,
        window_id: WindowId,
        used: u64,
    ) -> Option<(u64, &AtomicU64)> {
        let highest = reached(limit, used).last()?;
        let hash = self.hashes.hash_one((caller, limit.id, window_id, limit.capacity(), highest));
        let slots = self.raised.get_or_init(|| (0..RAISED_SLOTS).map(|_| 0.into()).collect());
        Some((hash, &slots[hash as usize % RAISED_SLOTS]))
    }

    pub(super) fn observe(
        &self,
        request: &DecidedRequest<'_, impl Fn() -> ClusterTime>,
        verdict: &LimitVerdict,
    ) {
        let LimitVerdict { policy, index, caller, used, .. } = verdict;
        // Most of a reservation is usually refunded. Its last settlement shows the use.
        let mut held = request.decision.reservation.iter().flat_map(|made| &made.charged);
        let used = match held.find(|charge| charge.key.limit == verdict.limit().id) {
            Some(_) if !request.is_check => return,
            Some(_) => &used.saturating_sub(verdict.cost),
            None => used,
        };
        let limit = verdict.limit();
        let window_id = verdict.window_id;
        let Some((hash, slot)) = self.slot(limit, *caller, window_id, *used) else { return };
        if slot.load(Relaxed) == hash || slot.swap(hash, Relaxed) == hash {
            return;
        }
        // A report often has only the key. The store has the name then.
        let has_name = |subject: &&CheckSubject<'_>| {
            request.is_check || policy.shown(subject.attributes).count() == policy.show.len()
        };
        let show = request.subject_of(verdict).filter(has_name).map(|subject| {
            policy
                .shown(subject.attributes)
                .map(|(name, value)| (name.into(), value.into()))
                .collect()
        });
        let (policy, index, caller, used) = (Arc::clone(policy), *index, *caller, *used);
        self.push(Crossing {
            policy,
            index,
            caller,
            window: verdict.window(),
            window_id,
            used,
            show,
        });
    }

    /// Adds a crossing, if there is room.
    pub(crate) fn push(&self, crossing: Crossing) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= WAITING_MAX {
            return self.defer(&crossing);
        }
        waiting.push_back(crossing);
        self.has_waiting.notify_one();
    }

    /// Leaves a crossing to its caller's next check, or to the review of all counts.
    pub(crate) fn defer(&self, crossing: &Crossing) {
        let Crossing { caller, window_id, used, .. } = *crossing;
        if let Some((_, slot)) = self.slot(crossing.limit(), caller, window_id, used) {
            slot.store(0, Relaxed);
        }
        self.deferred.fetch_add(1, Relaxed);
    }

    /// Takes the first crossings that wait.
    pub(crate) fn take(&self, count: usize) -> Vec<Crossing> {
        let mut waiting = self.waiting.lock();
        let count = count.min(waiting.len());
        waiting.drain(..count).collect()
    }

    /// Forgets which crossings the store has had, since it may have lost its queue.
    pub(crate) fn forget(&self) {
        self.raised.get().into_iter().flatten().for_each(|slot| slot.store(0, Relaxed));
    }
}

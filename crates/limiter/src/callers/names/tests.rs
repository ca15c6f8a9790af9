//! Tests of the cache of profiles.

use std::sync::atomic::Ordering::Relaxed;

use tidegate_core::{
    ids::{Caller, LimitId},
    policy::PolicySet,
    time::ClusterTime,
};

use super::{
    Latest, MAX_PINNED_BYTES, NameCache,
    shard::{CachedProfile, MAX_SHARD_BYTES},
};
use crate::callers::{Profile, ProfileHistory, name_key, names_of, open_runs::OpenRuns};

#[test]
fn flood_neither_evicts_nor_postpones_other_policies() {
    let paying = LimitId(1);
    let flooded = LimitId(2);
    let names = NameCache::default();
    let mut dropped = 0;
    for n in 0..10_000 {
        let cached = CachedProfile {
            last_request: None,
            runs: OpenRuns::default(),
            expires: ClusterTime(1),
            number: if n < 3 { paying } else { flooded },
            bytes: vec![0_u8; 64].into(),
            pin: None,
            is_saved: false,
        };
        dropped += names.shards[0].lock().insert(Caller([n, 0]), cached);
    }
    assert!(dropped > 0);

    let (updates, postponed) = names.next_flush(8);
    assert_eq!(updates.iter().filter(|(key, _)| key.limit == paying).count(), 3);
    assert_eq!(updates.len(), 3 + 8);
    assert_eq!(Vec::from_iter(postponed), [flooded]);
}

const POLICIES: &str = "[[policy]]\nname = 'plan'\nkey = ['customer']\nlabels = ['customer']\n\
                        limit = [{ name = 'monthly', quota = 9, window = 'month' }]";

/// Inserts a profile of about 8 KiB for each caller, all in one shard.
fn fill(names: &NameCache, policy: &str, callers: std::ops::Range<u64>) {
    let labels = vec![("customer".into(), "x".repeat(8_000))];
    let history = ProfileHistory::new(Profile { labels, ..Profile::default() }, [], ClusterTime(1));
    for n in callers {
        names.insert(name_key(policy, Caller([n, 0])), history.clone(), Latest::default());
    }
}

fn billed_cache() -> NameCache {
    let names = NameCache::default();
    names.protect(&PolicySet::parse(POLICIES).unwrap());
    names
}

#[tokio::test]
async fn billed_profiles_stay_until_written_and_displace_no_others() {
    use futures_util::FutureExt as _;

    let names = billed_cache();
    fill(&names, "other", 0..10);
    fill(&names, "plan", 1_000..2_000);
    fill(&names, "plan", 1_000..1_100);
    assert_eq!((names.unwritten().len(), names.dropped.load(Relaxed)), (1_010, 0));

    fill(&names, "flood", 2_000..3_000);
    let unwritten = names.unwritten();
    assert_eq!(unwritten.iter().filter(|(key, _)| names.is_billed(key.limit)).count(), 1_000);

    let mut waiter = Box::pin(names.decongested());
    assert!((&mut waiter).now_or_never().is_none());
    names.mark_written(unwritten);
    assert!(waiter.now_or_never().is_some());
    assert_eq!(names.pinned_bytes(), 0);
    assert!(names.memory_bytes() <= MAX_SHARD_BYTES);
}

#[test]
fn a_checkpoint_file_gets_each_unwritten_profile_once() {
    let names = billed_cache();
    fill(&names, "plan", 0..10);
    assert_eq!(names.take_unsaved(true).len(), 10);
    assert!(names.take_unsaved(false).is_empty());

    fill(&names, "plan", 9..12);
    assert_eq!(names.take_unsaved(false).len(), 3);

    names.mark_written(names.unwritten().into_iter().take(4));
    assert_eq!(names.take_unsaved(true).len(), 8);
    names.write_all_again();
    assert_eq!(names.take_unsaved(false).len(), 4);
}

#[test]
fn billed_profiles_are_bounded_if_nothing_is_written() {
    let names = billed_cache();
    fill(&names, "plan", 0..5_000);
    assert!(names.memory_bytes() <= MAX_PINNED_BYTES + MAX_SHARD_BYTES);
    assert_eq!(names.unwritten().len() as u64 + names.dropped.load(Relaxed), 5_000);

    // Writing the pinned ones must not evict the others.
    let dropped = names.dropped.load(Relaxed);
    let mut pinned = names.unwritten();
    pinned.retain(|(key, _)| names.shard(key.caller).lock().is_pinned(key.caller));
    names.mark_written(pinned.into_iter().skip(1));
    assert_eq!(names.dropped.load(Relaxed), dropped);

    names.discard(&[names_of("plan").group()]);
    assert_eq!(names.memory_bytes(), 0);
}

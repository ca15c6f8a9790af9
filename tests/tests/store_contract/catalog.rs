//! The catalog contract for every store: annotations, slices, rankings and the event queue.

use std::collections::BTreeSet;

use tidegate_store::{
    Catalog,
    catalog::{Annotation, CallerSlice, MAX_RANKED, NewEvent, Scoring, SliceRange},
};

use super::*;

const HOUR: Micros = Micros::from_secs(3_600);
const NAMES: LimitId = LimitId::new(77, 0);

/// Spreads callers across all slices and shards.
fn caller(number: u64) -> Caller {
    Caller([number.wrapping_mul(0x9e37_79b9_7f4a_7c15), number])
}

fn annotation(number: u64, ttl: Micros, text: &str) -> Annotation {
    let key = Key { caller: caller(number), limit: NAMES };
    Annotation { key, ttl, bytes: text.as_bytes().into(), replaces: Vec::new(), is_optional: false }
}

#[tokio::test]
async fn a_slice_has_the_records_of_hashes_whose_list_was_evicted() {
    let subject = StoreFixture::redis().await;
    let redis = subject.redis.as_ref().expect("a server");
    let Key { caller, limit } = subject.key(1);
    subject.apply(vec![subject.charge(1, 5, 1, 10)]).await;
    redis.command::<()>(&["DEL", "test:{0}parts"]).await.unwrap();
    let records = subject.store.catalog().records(limit, CallerSlice::of(caller)).await;
    assert_eq!(records.unwrap().len(), 1);
}

#[tokio::test]
async fn every_store_has_the_same_catalog() {
    for (name, subject) in StoreFixture::all().await {
        println!("{name}");
        contract(&subject).await;
    }
}

pub(super) async fn contract(subject: &StoreFixture) {
    let catalog = subject.store.catalog();
    annotations_are_found_and_expire(catalog).await;
    rankings_keep_the_highest(catalog).await;
    events_are_queued_once_and_leased(catalog).await;
    slices_have_each_record(subject).await;
    only_groups_with_records_are_found(subject).await;
    nodes_are_listed_until_they_expire(catalog).await;
}

async fn nodes_are_listed_until_they_expire(catalog: Catalog<'_>) {
    let [brief, other, own] =
        [1, 2, 3].map(|port| std::net::SocketAddr::from(([10, 0, 0, 1], port)));
    assert_eq!(
        catalog.announce_node(brief, Micros::from_millis(1)).await.expect("it answers"),
        [brief]
    );
    catalog.announce_node(other, HOUR).await.expect("it answers");
    // Only one node uses a memory store.
    let expected = if matches!(catalog, Catalog::Memory(_)) { vec![own] } else { vec![other, own] };
    eventually(tidegate_tests::SOON, "the brief entry expires", async || {
        let listed = catalog.announce_node(own, HOUR.times(2)).await.expect("it answers");
        ensure(listed == expected, || format!("{listed:?}"))
    })
    .await;
}

async fn annotations_are_found_and_expire(catalog: Catalog<'_>) {
    let annotations: Vec<_> =
        (0..300).map(|n| annotation(n, HOUR, &format!("Customer-{n}"))).collect();
    catalog.write_annotations(&annotations).await.expect("the store answers");
    // Replacing an annotation never shortens its TTL.
    let writes = [
        Annotation { replaces: b"Customer-7".into(), ..annotation(7, Micros(1), "renamed") },
        annotation(300, Micros(1), "brief"),
        Annotation { replaces: b"missing".into(), ..annotation(301, HOUR, "conflict") },
        annotation(8, HOUR, "conflict"),
    ];
    let conflicts = catalog.write_annotations(&writes).await.expect("the store responds");
    assert_eq!(conflicts, [None, None, Some(Vec::new()), Some(b"Customer-8".into())]);
    let keys = [7, 300, 301, 8].map(|n| annotation(n, HOUR, "").key);
    eventually(Duration::from_secs(10), "the brief note expires", async || {
        let found = catalog.annotations(&keys).await.expect("the store answers");
        let expected = [Some(b"renamed".to_vec()), None, None, Some(b"Customer-8".to_vec())];
        ensure(found == expected, || format!("{found:?}"))
    })
    .await;
    let slice = CallerSlice::of(caller(8));
    let all = catalog.find_annotations(NAMES, slice, b"").await.expect("the store answers");
    let expected = (0..300).map(caller).filter(|one| CallerSlice::of(*one) == slice);
    assert_eq!(all.iter().map(|(one, _)| *one).collect::<BTreeSet<_>>(), expected.collect());
    let found =
        catalog.find_annotations(NAMES, slice, b"cUSTOMER-8").await.expect("the store answers");
    assert!(found.contains(&(caller(8), b"Customer-8".to_vec())) && found.len() < all.len());
}

async fn rankings_keep_the_highest(catalog: Catalog<'_>) {
    let scores = |from: u64| (from..from + 400).map(|n| (caller(n), n + 1)).collect::<Vec<_>>();
    assert_eq!(
        catalog.rank("r", Scoring::Replace, &scores(0), HOUR).await.expect("the store answers"),
        0
    );
    let lowest =
        catalog.rank("r", Scoring::Replace, &scores(400), HOUR).await.expect("the store answers");
    assert_eq!(lowest, 801 - MAX_RANKED as u64);
    catalog
        .rank("r", Scoring::Replace, &[(caller(799), 0)], HOUR)
        .await
        .expect("the store answers");
    catalog
        .rank("r", Scoring::Add, &[(caller(499), 1 << 52)], HOUR)
        .await
        .expect("the store answers");
    let first = [(caller(499), (1 << 52) + 500), (caller(798), 799)];
    assert_eq!(catalog.ranking("r", 2).await.expect("the store answers"), first);
    assert_eq!(catalog.ranking("r", 1_000).await.expect("the store answers").len(), MAX_RANKED);
    assert_eq!(catalog.ranking("other", 2).await.expect("the store answers"), []);
}

async fn events_are_queued_once_and_leased(catalog: Catalog<'_>) {
    let event = |n, text: &str| NewEvent { id: caller(n), remember: HOUR, bytes: text.into() };
    let events = [event(1, "a"), event(2, "b"), event(1, "a again")];
    assert_eq!(catalog.raise_events(&events).await.expect("the store answers"), 3);
    assert_eq!(
        catalog.were_raised(&[caller(1), caller(3)]).await.expect("the store answers"),
        [true, false]
    );
    let lease = async |ttl| {
        eventually(Duration::from_secs(10), "an event is due", async || {
            let (mut events, waiting) =
                catalog.lease_events(1, ttl).await.expect("the store answers");
            Ok((events.pop().ok_or("none is")?, waiting))
        })
        .await
    };
    let ((first, waiting), (second, _)) = (lease(HOUR).await, lease(Micros(1)).await);
    assert_eq!((&*first.bytes, &*second.bytes, waiting), (&b"a"[..], &b"b"[..], 2));
    // The second event's lease has expired.
    let (second, _) = lease(HOUR).await;
    assert_eq!(second.bytes, b"b");
    catalog.finish_event(&first, None).await.expect("the store answers");
    assert_eq!(catalog.lease_events(9, HOUR).await.expect("the store answers"), (Vec::new(), 1));
    catalog.finish_event(&second, Some(Micros(1))).await.expect("the store answers");
    assert_eq!(lease(HOUR).await.0.bytes, b"b");
    catalog.raise_events(&events).await.expect("the store answers");
    assert_eq!(catalog.lease_events(9, HOUR).await.expect("the store answers"), (Vec::new(), 1));
}

async fn slices_have_each_record(subject: &StoreFixture) {
    // Put enough callers in one slice that reading it takes several calls.
    let of_slice = (0..).map(caller).filter(|one| CallerSlice::of(*one) == CallerSlice::new(37));
    let callers: BTreeSet<_> = of_slice.take(600).collect();
    for one in callers.iter().copied().chain([caller(0)]) {
        let op_kind = OpKind::Charge { cost: 2, hold: None };
        let charge = Operation::new(
            Key { caller: one, limit: LimitId(5) },
            WindowId(1),
            LimitKind::Count,
            op_kind,
        );
        let charge =
            Operation { max_used: 9, expires: subject.clock.store_time() + HOUR, ..charge };
        subject.store.apply(&StoreCommand::new(vec![charge])).await.expect("the store answers");
    }
    let records = subject
        .store
        .catalog()
        .records(LimitId(5), CallerSlice::new(37))
        .await
        .expect("the store answers");
    assert!(records.iter().all(|(_, record)| record.total(WindowId(1)) == 2));
    assert_eq!(records.iter().map(|(one, _)| *one).collect::<BTreeSet<_>>(), callers);

    // Ranges of any length divide the slice, and agree with `contains`.
    let catalog = subject.store.catalog();
    let slice = SliceRange::from(CallerSlice::new(37)).numbers();
    for count in [1, 7, 1_000] {
        let mut found = Vec::new();
        let mut next = slice.start;
        while next < slice.end {
            let range = SliceRange::new(next, count).expect("it is not the last");
            let records = catalog.records(LimitId(5), range).await.expect("the store responds");
            assert!(records.iter().all(|(one, _)| range.contains(*one)), "{range:?}");
            found.extend(records.into_iter().map(|(one, _)| one));
            next = range.numbers().end;
        }
        found.sort();
        assert!(found.iter().eq(&callers), "{count} parts at a time");
    }
}

async fn only_groups_with_records_are_found(subject: &StoreFixture) {
    let used = [40, 41, 900, u32::MAX - 1];
    for group in used {
        let key = Key { caller: caller(1), limit: LimitId::new(group, 0) };
        let op_kind = OpKind::Charge { cost: 1, hold: None };
        let charge = Operation::new(key, WindowId(1), LimitKind::Count, op_kind);
        let expires = subject.clock.store_time() + HOUR;
        subject.apply(vec![Operation { max_used: 9, expires, ..charge }]).await;
    }

    let asked = BTreeSet::from([39, 40, 42, 43, 900, 901, u32::MAX - 1, u32::MAX]);
    let found = subject.store.catalog().find_groups(CallerSlice::of(caller(1)), &asked).await;
    assert_eq!(found.expect("the store responds"), BTreeSet::from([40, 900, u32::MAX - 1]));
}

//! Tests for partitions and recovery time.

use tokio::time::Instant;

use super::{rotation::until, *};
use crate::faults::{Baseline, FaultsRequest};

fn partition(faults: &FaultInjector, partition: bool) {
    faults.set(&FaultsRequest { to: "*".into(), partition, ..FaultsRequest::default() }).unwrap();
}

/// Faults that delay every path by `delay` and up to a fifth more.
fn slow(region: &str, delay: Duration) -> Arc<FaultInjector> {
    let baseline = ["eu", "us"].map(|to| (id(to).region, Baseline::of_round_trip(2 * delay)));
    let rng = Box::new(Xoshiro256PlusPlus::seed_from_u64(1));
    Arc::new(FaultInjector::new(id(region).region, baseline.into(), rng))
}

/// Waits for a frame with `text`, whatever arrives before.
async fn received(node: &mut TransportNode, text: &str) {
    loop {
        if let TransportEvent::Frame { bytes, .. } = node.next().await
            && bytes == text
        {
            return;
        }
    }
}

/// Sends `text` every 20 ms, connected or not.
async fn call(from: Transport, to: Incarnation, text: &'static str) {
    let mut interval = tokio::time::interval(Duration::from_millis(20));
    loop {
        interval.tick().await;
        let _ = from.send(&to, Bytes::from_static(text.as_bytes()));
    }
}

/// Partitions two nodes for `span` under saturating traffic, and returns how long frames take to flow both ways after
/// it heals. `delay` is the one-way latency.
async fn heal_time(span: Duration, delay: Duration) -> Duration {
    let ca = CertificateAuthority::generate().unwrap();
    let eu_faults = slow("eu", delay);
    let us_faults = slow("us", delay);
    let with = |region, faults: &Arc<FaultInjector>| {
        TransportNode::start(TransportSettings {
            faults: Some(faults.clone()),
            ..config(&ca, region, 1)
        })
    };
    let (mut eu, mut us) = (with("eu", &eu_faults), with("us", &us_faults));
    connect(&mut eu, &mut us).await;

    partition(&eu_faults, true);
    partition(&us_faults, true);
    let filler = Bytes::from(vec![0; 10_000]);
    let until = Instant::now() + span;
    while Instant::now() < until {
        // These are lost, and their bytes in the windows must not delay later frames.
        let _ = eu.transport.send(&us.incarnation(), filler.clone());
        let _ = us.transport.send(&eu.incarnation(), filler.clone());
        tokio::time::sleep(Duration::from_millis(20)).await;
        while eu.events.try_recv().is_ok() {}
        while us.events.try_recv().is_ok() {}
    }

    let callers = [
        tokio::spawn(call(eu.transport.clone(), us.incarnation(), "from eu")),
        tokio::spawn(call(us.transport.clone(), eu.incarnation(), "from us")),
    ];
    let healed = Instant::now();
    partition(&eu_faults, false);
    partition(&us_faults, false);
    tokio::join!(received(&mut eu, "from us"), received(&mut us, "from eu"));
    let took = healed.elapsed();
    callers.iter().for_each(|caller| caller.abort());
    took
}

/// Maximum acceptable recovery time after a partition.
const MAX_HEAL: Duration = Duration::from_secs(1);

#[tokio::test]
async fn recovers_quickly_from_a_short_partition() {
    // Shorter than the idle timeout, so the connections survive but have backed off.
    assert_fastest_below(MAX_HEAL, async || {
        heal_time(Duration::from_millis(2500), Duration::ZERO).await
    })
    .await;
}

#[tokio::test]
async fn recovers_quickly_from_a_long_partition() {
    assert_fastest_below(MAX_HEAL, async || {
        heal_time(Duration::from_secs(10), Duration::ZERO).await
    })
    .await;
}

#[tokio::test]
async fn high_latency_link_recovers_within_a_few_round_trips() {
    let delay = Duration::from_millis(90);
    assert_fastest_below(MAX_HEAL + 6 * delay, async || {
        heal_time(Duration::from_secs(5), delay).await
    })
    .await;
}

#[tokio::test]
async fn both_sides_see_partition_and_recovery() {
    let ca = CertificateAuthority::generate().unwrap();
    let faults = no_faults("eu");
    let (mut eu, mut us) = connected_pair(&ca, Some(faults.clone())).await;
    // One way is enough.
    partition(&faults, true);
    assert_eq!(us.next().await, TransportEvent::Disconnected(eu.incarnation()));
    assert_eq!(eu.next().await, TransportEvent::Disconnected(us.incarnation()));
    faults.clear();
    assert_eq!(us.next().await, TransportEvent::Connected(eu.incarnation()));
    assert_eq!(eu.next().await, TransportEvent::Connected(us.incarnation()));
}

#[tokio::test]
async fn injects_one_way_delay() {
    let ca = CertificateAuthority::generate().unwrap();
    let faults = no_faults("eu");
    let (mut eu, mut us) = connected_pair(&ca, Some(faults.clone())).await;
    let delay = Duration::from_millis(300);
    let request = FaultsRequest {
        to: "us".into(),
        delay_ms: Some(300.0),
        jitter_ms: Some(0.0),
        ..FaultsRequest::default()
    };
    faults.set(&request).unwrap();
    let start = Instant::now();
    eu.send(&us, "late").await;
    until(|| faults.delayed_bytes() > 0).await;
    assert_eq!(us.next_frame().await, "late");
    assert!(start.elapsed() >= delay, "{:?}", start.elapsed());
    // The other way has no delay.
    assert_fastest_below(delay, async || {
        let start = Instant::now();
        us.send(&eu, "soon").await;
        assert_eq!(eu.next_frame().await, "soon");
        start.elapsed()
    })
    .await;
    faults.clear();
    until(|| faults.delayed_bytes() == 0).await;
}

#[tokio::test]
async fn delivers_over_a_slow_lossy_link() {
    let ca = CertificateAuthority::generate().unwrap();
    let wide = FaultsRequest {
        to: "*".into(),
        delay_ms: Some(90.0),
        jitter_ms: Some(18.0),
        loss: Some(0.1),
        ..FaultsRequest::default()
    };
    let with_faults = |region| {
        let faults = no_faults(region);
        faults.set(&wide).unwrap();
        TransportNode::start(TransportSettings { faults: Some(faults), ..config(&ca, region, 1) })
    };
    let (mut eu, mut us) = (with_faults("eu"), with_faults("us"));
    connect(&mut eu, &mut us).await;
    for n in 0..100 {
        eu.send(&us, &n.to_string()).await;
    }
    let mut received: Vec<u32> = Vec::new();
    while received.len() < 100 {
        let frame = us.next_frame().await;
        received.push(String::from_utf8(frame.to_vec()).unwrap().parse().unwrap());
    }
    received.sort_unstable();
    assert!(received.into_iter().eq(0..100), "QUIC sends again what is lost");
}

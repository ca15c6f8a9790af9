use std::sync::Arc;

use super::*;

const SECOND: u64 = 1_000_000;

fn traffic(per_second: f64, shape: TrafficShape) -> RandomTraffic {
    RandomTraffic {
        zipf: None,
        is_flood: false,
        batch: 1,
        per_second,
        shape,
        bursty: false,
        cost: Cost::Constant(1),
    }
}

fn load(traffic: RandomTraffic, callers: u64) -> ScenarioLoad {
    ScenarioLoad {
        name: String::new(),
        attributes: Vec::new(),
        caller: Some("user".into()),
        callers: LoadCallers::Numbered(callers),
        requests: RequestSource::Random(traffic),
        start: Micros::ZERO,
        end: None,
        reserve: 0.0,
        retries: 0.0,
        costs: LoadCosts::default(),
        leases: None,
        streams: None,
        prior_usage_of: None,
    }
}

/// An even load over three regions.
fn even() -> TrafficShape {
    TrafficShape::Constant(vec![1.0 / 3.0; 3])
}

/// Times of all requests by region, from all sources of one load.
fn times(load: ScenarioLoad, seconds: u64) -> Vec<Vec<u64>> {
    let mut times = vec![Vec::new(); 3];
    for source in &mut ArrivalSource::all(&[load], &[0], 7, Micros::from_secs(seconds)) {
        while let Some(at) = source.next(SimTime(0)) {
            times[source.arrival().region].push(at.0);
        }
    }
    times
}

#[test]
fn flood_uses_each_caller_once() {
    let flood = load(RandomTraffic { is_flood: true, ..traffic(600.0, even()) }, 900);
    let mut seen = std::collections::BTreeSet::new();
    for source in &mut ArrivalSource::all(&[flood], &[0], 7, Micros::from_secs(1)) {
        while source.next(SimTime(0)).is_some() {
            assert!(seen.insert(source.arrival().subject));
        }
    }
    assert!(seen.len() > 500);
}

#[test]
fn requests_arrive_at_configured_rate() {
    let shares = TrafficShape::Constant(vec![0.8, 0.0, 0.2]);
    let times = times(load(traffic(1_250.0, shares), 1), 40);
    assert!(times[1].is_empty());
    for (times, rate) in [(&times[0], 1_000.0), (&times[2], 250.0)] {
        let n = times.len() as f64;
        assert!((n / (40.0 * rate) - 1.0).abs() < 0.03, "{n} at {rate}");
        assert!(times.is_sorted() && times.iter().all(|at| *at < 40 * SECOND));
    }
}

/// Returns the variance-to-mean ratio of requests per interval of length `piece`, which is 1 for a Poisson process.
fn dispersion(times: &[u64], piece: u64) -> f64 {
    let mut counts = vec![0_f64; (times.last().expect("some") / piece) as usize];
    for at in times {
        if let Some(count) = counts.get_mut((at / piece) as usize) {
            *count += 1.0;
        }
    }
    let mean = counts.iter().sum::<f64>() / counts.len() as f64;
    counts.iter().map(|n| (n - mean) * (n - mean)).sum::<f64>() / counts.len() as f64 / mean
}

#[test]
fn arrivals_have_poisson_dispersion() {
    let times = times(load(traffic(3_000.0, even()), 1), 100);
    let dispersion = dispersion(&times[0], SECOND / 10);
    assert!((0.85..1.15).contains(&dispersion), "{dispersion}");
}

/// Whatever the shape, the mean over whole periods and all regions is the requested one.
#[test]
fn shapes_have_expected_mean_and_variation() {
    let second = Micros::from_secs(1);
    let moving = TrafficShape::Moving { regions: 3, period: second.times(5), share: 0.9 };
    let sine = TrafficShape::Sine { regions: 3, period: second.times(30), swing: 0.9 };
    let every = second.times(7);
    let duration = second.times(2);
    // 0.5 of the limit always, 10 more in a flash, at a mean of 0.5 + 10 * 2/7.
    let mean = 0.5 + 20.0 / 7.0;
    let base = 0.5 / mean;
    let more = 10.0 / mean;
    let flash = TrafficShape::Flash { regions: 3, base, more, region: 1, every, duration };
    let one = TrafficShape::Constant(vec![0.0, 1.0, 0.0]);
    // Each case has region 1's share of the traffic, and the fraction of that between seconds 5 and 7.
    for (shape, here, then) in [
        (one, 1.0, 2.0 / 210.0),
        (moving, 1.0 / 3.0, 3.0 * 0.9 * 2.0 / 210.0),
        // This interval is centered 48° before the peak at second 10, so its mean rate is about 1 + 0.9 * cos 48°.
        (sine, 1.0 / 3.0, (1.0 + 0.9 * 0.666) * 2.0 / 210.0),
        (flash, base / 3.0 + more * 2.0 / 7.0, 0.0),
    ] {
        let times = times(load(traffic(1_000.0, shape.clone()), 1), 210);
        let all: usize = times.iter().map(Vec::len).sum();
        assert!((all as f64 / 210_000.0 - 1.0).abs() < 0.01, "{shape:?}: {all} in all");
        let share = times[1].len() as f64 / all as f64;
        assert!((share - here).abs() < 0.01, "{shape:?}: {share} in region 1");
        let during = times[1].iter().filter(|at| (5 * SECOND..7 * SECOND).contains(at)).count();
        let wanted =
            if then > 0.0 { then * here * 210_000.0 } else { (base / 3.0 + more) * 2_000.0 };
        let ratio = during as f64 / wanted;
        assert!((0.93..1.07).contains(&ratio), "{shape:?}: {during} at once, not {wanted}");
    }
}

#[test]
fn bursts_preserve_mean_and_increase_dispersion() {
    let bursty = RandomTraffic { bursty: true, ..traffic(300.0, even()) };
    let times = times(load(bursty, 1), 4_000);
    let all: usize = times.iter().map(Vec::len).sum();
    assert!((all as f64 / 1_200_000.0 - 1.0).abs() < 0.03, "{all}");
    let dispersion = dispersion(&times[0], SECOND);
    assert!(dispersion > 20.0, "{dispersion}");
}

#[test]
fn surge_respects_start_and_end() {
    let (start, end) = (Micros::from_secs(2), Some(Micros::from_secs(3)));
    let here = TrafficShape::Constant(vec![1.0, 0.0, 0.0]);
    let surge = ScenarioLoad { start, end, ..load(traffic(1_000.0, here), 1) };
    let mut source = ArrivalSource::all(&[surge], &[0], 7, Micros::from_secs(60)).remove(0);
    let times: Vec<_> = std::iter::from_fn(|| source.next(SimTime(500_000))).collect();
    assert!((900..1_100).contains(&times.len()), "{}", times.len());
    assert!(times.iter().all(|at| (2_500_000..3_500_000).contains(&at.0)));
}

#[test]
fn callers_are_drawn_from_their_own_load() {
    let loads = [load(traffic(1.0, even()), 3), load(traffic(1.0, even()), 2)];
    let mut source = ArrivalSource::all(&loads, &[0, 3], 7, Micros::from_secs(9)).remove(3);
    let mut seen: Vec<_> = (0..100).map(|_| source.arrival().subject).collect();
    seen.sort_unstable();
    seen.dedup();
    assert_eq!(seen, [3, 4]);
}

/// Collects all of a source's requests.
fn requests(source: &mut ArrivalSource) -> Vec<(SimTime, Arrival)> {
    let mut next = || source.next(SimTime(0)).map(|at| (at, source.arrival()));
    std::iter::from_fn(&mut next).collect()
}

#[test]
fn appending_load_leaves_others_unchanged() {
    let cost = Cost::Uniform { min: 1, max: 5 };
    let first = load(RandomTraffic { cost, bursty: true, ..traffic(100.0, even()) }, 5);
    let more = load(RandomTraffic { bursty: true, ..traffic(500.0, even()) }, 1);
    let alone = ArrivalSource::all(std::slice::from_ref(&first), &[0], 7, Micros::from_secs(20));
    let beside = ArrivalSource::all(&[first, more], &[0, 5], 7, Micros::from_secs(20));
    assert_eq!((alone.len(), beside.len()), (3, 6));
    for (mut alone, mut beside) in alone.into_iter().zip(beside) {
        let made = requests(&mut alone);
        assert!(made.len() > 300);
        assert_eq!(made, requests(&mut beside));
    }
}

#[test]
fn costs_do_not_affect_arrival_times() {
    let times_of = |cost| times(load(RandomTraffic { cost, ..traffic(300.0, even()) }, 5), 10);
    assert_eq!(times_of(Cost::Constant(1)), times_of(Cost::Uniform { min: 1, max: 9 }));
}

#[test]
fn replay_is_shifted_and_truncated() {
    let text = "time,region,caller,cost\n0.5,us,b,3\n1,eu,a,1\n1.2,eu,b,2\n4,us,a,1\n";
    let recording = Arc::new(Recording::parse(text, &["eu", "us"]).expect("good"));
    let recorded = ScenarioLoad {
        callers: LoadCallers::Named(recording.clone()),
        requests: RequestSource::Recorded(recording),
        start: Micros::from_secs(2),
        end: Some(Micros::from_secs(6)),
        ..load(traffic(1.0, even()), 1)
    };
    let mut sources = ArrivalSource::all(&[recorded], &[10], 7, Micros::from_secs(60));
    assert_eq!(sources.len(), 1);
    let of = |at, region, subject, cost| (SimTime(at), Arrival { region, subject, cost });
    let expected = [of(2_500_000, 1, 10, 3), of(3_000_000, 0, 11, 1), of(3_200_000, 0, 10, 2)];
    assert_eq!(requests(&mut sources[0]), expected, "the last one would come when it has ended");
}

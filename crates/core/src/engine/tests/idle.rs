//! Idle nodes wake seldom, and replicate as soon as busy ones do.

use super::*;

/// Runs timers only when they are due, as a server does. Returns how often the first node's has fired.
fn run_by_deadlines(world: &mut World, ms: u64) -> usize {
    let mut wakes = 0;
    for _ in 0..ms {
        world.now += Micros::from_millis(1);
        let (now, engines) = (world.now, || world.nodes.iter().map(|(engine, _)| engine));
        for (at, engine) in engines().enumerate().filter(|(_, e)| e.next_deadline(now) <= now) {
            wakes += usize::from(at == 0);
            engine.handle_timeout(now);
            while let Some((to, bytes)) = engine.poll_frame(now) {
                let peer = engines().find(|peer| *peer.session() == to).expect("a peer");
                peer.handle_frame(now, engine.session(), &bytes).expect("a sound frame");
            }
        }
    }
    wakes
}

/// Three idle nodes, just after a tick.
fn idle_regions() -> World {
    let mut world = three_regions();
    run_by_deadlines(&mut world, 11_001);
    assert!(world.nodes.iter().all(|(engine, _)| engine.is_idle()));
    world
}

#[test]
fn an_idle_node_wakes_four_times_a_second_and_keeps_its_heartbeat() {
    let (mut world, mut wakes) = (idle_regions(), 0);
    for _ in 0..500 {
        wakes += run_by_deadlines(&mut world, 10);
        let staleness = world.nodes[0].0.stalest.age(world.now).expect("all have met");
        assert!(staleness <= Micros::from_secs(1), "{staleness:?}");
    }
    assert_eq!(wakes, 20);
}

#[test]
fn the_first_check_of_an_idle_node_is_replicated_within_a_gossip_period() {
    for after_tick in [0, 60, 170, 248] {
        let mut world = idle_regions();
        run_by_deadlines(&mut world, after_tick);
        assert!(!world.nodes[0].0.is_urgent());
        assert!(world.ask(0, "k", 1));
        assert!(world.nodes[0].0.is_urgent(), "a server wakes its timer by this");
        run_by_deadlines(&mut world, 50);
        assert_eq!((world.used(1, "k"), world.used(2, "k")), (1, 1));
        run_by_deadlines(&mut world, 1_000);
        assert_eq!(world.nodes[0].0.stats().exchange.resends, 0, "idle peers acknowledge in time");
        run_by_deadlines(&mut world, 10_000);
        assert!(world.nodes[0].0.is_idle());
    }
}

#[test]
fn an_urgent_frame_does_not_wait_for_the_tick() {
    let world = idle_regions();
    let engine = &world.nodes[0].0;
    engine.exchange.with(|exchange| exchange.send_soon(world.now));
    assert!(engine.next_deadline(world.now).since(world.now) <= Micros::from_millis(10));
}

#[test]
fn a_node_that_has_lost_a_peer_is_not_idle() {
    let mut world = idle_regions();
    world.disconnect(0, 1);
    assert_eq!(run_by_deadlines(&mut world, 1_000), 20);
}

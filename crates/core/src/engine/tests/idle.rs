//! Idle nodes wake rarely, but replicate as promptly as busy ones.
use super::*;

impl World {
    /// Advances time in 1 ms steps. Returns how often the first node's sender task woke.
    fn count_wakes(&mut self, ms: u64) -> usize {
        (0..ms).for_each(|_| self.step(1, &mut |_, _| true, &mut |_| Fate::Done));
        mem::take(&mut self.timers[0].wakes)
    }
}

/// Idle nodes, just after a tick.
fn idle() -> World {
    let mut world = three_regions();
    world.count_wakes(11_001);
    assert!(world.nodes.iter().all(Engine::is_idle));
    world
}

#[test]
fn an_idle_node_wakes_four_times_a_second_and_keeps_its_heartbeat() {
    let mut world = idle();
    let mut wakes = 0;
    for _ in 0..500 {
        wakes += world.count_wakes(10);
        let staleness = world.nodes[0].peers.stalest.age(world.now).expect("all have met");
        assert!(staleness <= Micros::from_secs(1), "{staleness:?}");
    }
    assert_eq!(wakes, 20);
}

#[test]
fn idle_node_replicates_within_one_gossip_interval() {
    for after_tick in [0, 60, 170, 248] {
        let mut world = idle();
        world.count_wakes(after_tick);
        assert!(world.ask(0, "k", 5));
        world.count_wakes(50);
        assert_eq!(world.used_everywhere(), [5; 3]);
        world.count_wakes(11_000);
        assert_eq!(world.nodes[0].stats().replication.resends, 0, "idle peers acknowledge in time");
        assert!(world.nodes[0].is_idle());
        world.refund(0, 2);
        world.count_wakes(50);
        assert_eq!(world.used_everywhere(), [3; 3]);
    }
}

#[test]
fn an_urgent_frame_does_not_wait_for_the_tick() {
    let world = idle();
    world.nodes[0].peers.replication.with(|replication| replication.send_soon(world.now));
    assert!(world.nodes[0].next_deadline(world.now).since(world.now) <= Micros::from_millis(10));
}

#[test]
fn a_node_that_has_lost_a_peer_is_not_idle() {
    let mut world = idle();
    world.disconnect(0, 1);
    world.count_wakes(250);
    assert_eq!(world.count_wakes(1_000), 20);
}

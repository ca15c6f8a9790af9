//! Idle nodes wake seldom, and replicate as soon as busy ones do.

use super::*;

/// Three nodes whose timers are set as a server's are: after they have fired, after a frame, and when urgent.
struct Servers {
    world: World,
    deadlines: [MonoTime; 3],
}

impl Servers {
    /// Idle nodes, just after a tick.
    fn idle() -> Self {
        let mut servers = Self { world: three_regions(), deadlines: Default::default() };
        servers.run(11_001);
        assert!(servers.world.nodes.iter().all(|(engine, _)| engine.is_idle()));
        servers
    }

    fn first(&self) -> &Engine<OneThread> {
        &self.world.nodes[0].0
    }

    /// Lets time pass. Returns how often the first node's timer has fired.
    fn run(&mut self, ms: u64) -> usize {
        let mut wakes = 0;
        for _ in 0..ms {
            self.world.now += Micros::from_millis(1);
            let now = self.world.now;
            let engines = || self.world.nodes.iter().map(|(engine, _)| engine).enumerate();
            for (at, engine) in engines() {
                if !engine.is_urgent() && now < self.deadlines[at] {
                    continue;
                }
                wakes += usize::from(at == 0);
                engine.handle_timeout(now);
                while let Some((to, bytes)) = engine.poll_frame(now) {
                    let (to, peer) =
                        engines().find(|(_, peer)| *peer.session() == to).expect("a peer");
                    peer.handle_frame(now, engine.session(), &bytes).expect("a sound frame");
                    self.deadlines[to] = peer.next_deadline(now);
                }
                self.deadlines[at] = engine.next_deadline(now);
            }
        }
        wakes
    }
}

#[test]
fn an_idle_node_wakes_four_times_a_second_and_keeps_its_heartbeat() {
    let (mut servers, mut wakes) = (Servers::idle(), 0);
    for _ in 0..500 {
        wakes += servers.run(10);
        let staleness = servers.first().stalest.age(servers.world.now).expect("all have met");
        assert!(staleness <= Micros::from_secs(1), "{staleness:?}");
    }
    assert_eq!(wakes, 20);
}

#[test]
fn the_first_check_of_an_idle_node_is_replicated_within_a_gossip_period() {
    for after_tick in [0, 60, 170, 248] {
        let mut servers = Servers::idle();
        servers.run(after_tick);
        assert!(servers.world.ask(0, "k", 1));
        servers.run(50);
        assert_eq!((servers.world.used(1, "k"), servers.world.used(2, "k")), (1, 1));
        servers.run(1_000);
        assert_eq!(servers.first().stats().exchange.resends, 0, "idle peers acknowledge in time");
        servers.run(10_000);
        assert!(servers.first().is_idle());
    }
}

#[test]
fn a_refund_wakes_an_idle_node() {
    let mut servers = Servers::idle();
    assert!(servers.world.ask(0, "k", 5));
    servers.run(11_000);
    assert!(servers.first().is_idle());
    servers.world.refund(0, "k", 2, 0, true);
    servers.run(50);
    assert_eq!(servers.world.used(1, "k"), 3);
}

#[test]
fn an_urgent_frame_does_not_wait_for_the_tick() {
    let servers = Servers::idle();
    let engine = servers.first();
    engine.exchange.with(|exchange| exchange.send_soon(servers.world.now));
    assert!(
        engine.next_deadline(servers.world.now).since(servers.world.now) <= Micros::from_millis(10)
    );
}

#[test]
fn a_node_that_has_lost_a_peer_is_not_idle() {
    let mut servers = Servers::idle();
    servers.world.disconnect(0, 1);
    servers.run(250);
    assert_eq!(servers.run(1_000), 20);
}

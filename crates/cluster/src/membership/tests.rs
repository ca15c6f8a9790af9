//! Membership over real transports on loopback.

use std::net::UdpSocket;

use tidegate_system::certs::CertificateAuthority;

use super::{socket::CurrentSender, *};
use crate::{
    faults::FaultsRequest,
    transport::{
        TransportEvent,
        tests::{TIMEOUT, TransportNode, assert_fastest_below, config, id, no_faults},
    },
};

/// A node that gossips.
struct Gossiper {
    node: TransportNode,
    membership: Membership,
}

fn gossip_config(
    transport_config: &crate::transport::TransportSettings,
    seeds: &[SocketAddr],
) -> MembershipConfig {
    MembershipConfig {
        identity: transport_config.identity.clone(),
        boot: transport_config.boot,
        advertise: transport_config.advertise,
        seeds: seeds.iter().map(ToString::to_string).collect(),
        regions: None,
        metadata: NodeMetadata { policy_hash: "old".into(), ..NodeMetadata::default() },
    }
}

impl Gossiper {
    fn start(transport_config: crate::transport::TransportSettings, seeds: &[SocketAddr]) -> Self {
        let gossip = gossip_config(&transport_config, seeds);
        let node = TransportNode::start(transport_config);
        let membership = Membership::start(gossip, &node.transport).unwrap();
        Self { node, membership }
    }

    /// Waits until the members satisfy `wanted`.
    async fn until(&self, wanted: impl Fn(&[Member]) -> bool) {
        let mut members = self.membership.watch();
        let seen = tokio::time::timeout(TIMEOUT, members.wait_for(|m| wanted(m))).await;
        assert!(seen.is_ok(), "members remain {:?}", self.membership.members());
    }
}

fn live(members: &[Member]) -> Vec<(&str, u64)> {
    let live = members.iter().filter(|member| member.live);
    live.map(|member| (member.id.region.as_str(), member.boot.0)).collect()
}

#[tokio::test]
async fn three_regions_join_via_a_late_seed() {
    let ca = CertificateAuthority::generate().unwrap();
    let seed = config(&ca, "eu", 1);
    let seeds = [seed.advertise];
    let mut us = Gossiper::start(config(&ca, "us", 1), &seeds);
    let mut ap = Gossiper::start(config(&ca, "ap", 1), &seeds);
    us.until(|members| live(members) == [("us", 1)]).await;
    let mut eu = Gossiper::start(seed, &seeds);
    for gossiper in [&eu, &us, &ap] {
        gossiper.until(|members| live(members) == [("ap", 1), ("eu", 1), ("us", 1)]).await;
    }
    // A full mesh, also between nodes that had no address of each other.
    for gossiper in [&mut eu, &mut us, &mut ap] {
        let mut connected = BTreeSet::new();
        while connected.len() < 2 {
            if let TransportEvent::Connected(incarnation) = gossiper.node.next().await {
                connected.insert(incarnation);
            }
        }
    }
    let members = us.membership.members();
    let of_ap = members.iter().find(|member| member.id.region.as_str() == "ap").unwrap();
    assert_eq!(of_ap.address, ap.node.address());
    assert_eq!(of_ap.version, env!("CARGO_PKG_VERSION"));
    assert_eq!(of_ap.metadata.policy_hash, "old");

    ap.membership.announce(|metadata| metadata.policy_hash = "new".into());
    us.until(|members| members.iter().any(|member| member.metadata.policy_hash == "new")).await;
}

#[tokio::test]
async fn overlapping_private_addresses_connect_via_region_address() {
    let ca = CertificateAuthority::generate().unwrap();
    let private = UdpSocket::bind("127.0.0.1:0").unwrap();
    let start = |region, seeds: &[SocketAddr]| {
        let settings = config(&ca, region, 1);
        let public = settings.advertise;
        let advertise = private.local_addr().unwrap();
        let settings = crate::transport::TransportSettings { advertise, ..settings };
        let mut gossip = gossip_config(&settings, seeds);
        gossip.metadata.region_address = format!("localhost:{}", public.port());
        let node = TransportNode::start(settings);
        (Gossiper { membership: Membership::start(gossip, &node.transport).unwrap(), node }, public)
    };
    let (eu, seed) = start("eu", &[]);
    let ((mut us, _), (ap, _)) = (start("us", &[seed]), start("ap", &[seed]));
    for gossiper in [&eu, &us, &ap] {
        gossiper.until(|members| live(members).len() == 3).await;
    }
    while us.node.next().await != TransportEvent::Connected(ap.node.incarnation()) {}
}

#[tokio::test]
async fn detects_departure_and_restart() {
    leave_and_return(1, 2).await;
}

#[tokio::test]
async fn detects_restart_with_a_lower_boot_number() {
    leave_and_return(7, 2).await;
}

async fn leave_and_return(first_boot: u64, second_boot: u64) {
    let ca = CertificateAuthority::generate().unwrap();
    let eu = Gossiper::start(config(&ca, "eu", 1), &[]);
    let seeds = [eu.node.address()];
    let first = config(&ca, "us", first_boot);
    let address = first.advertise;
    let socket = first.socket.try_clone().unwrap();
    let us = Gossiper::start(first, &seeds);
    eu.until(|members| live(members) == [("eu", 1), ("us", first_boot)]).await;

    drop(us.membership);
    us.node.transport.close().await;
    eu.until(|members| live(members) == [("eu", 1)] && members.len() == 2).await;

    let second = crate::transport::TransportSettings {
        advertise: address,
        socket,
        ..config(&ca, "us", second_boot)
    };
    let us = Gossiper::start(second, &seeds);
    let both = [("eu", 1), ("us", second_boot)];
    eu.until(|members| live(members) == both && members.len() == 2).await;
    us.until(|members| live(members) == both && members.len() == 2).await;
}

#[tokio::test]
async fn relays_only_dead_incarnations_it_saw_alive() {
    let ca = CertificateAuthority::generate().unwrap();
    let join =
        |region, seed: &Gossiper| Gossiper::start(config(&ca, region, 1), &[seed.node.address()]);
    let leave = async |gossiper: Gossiper| {
        drop(gossiper.membership);
        gossiper.node.transport.close().await;
    };
    let has = |members: &[Member], region| members.iter().any(|m| m.id.region.as_str() == region);
    let eu = Gossiper::start(config(&ca, "eu", 1), &[]);
    let us = join("us", &eu);
    eu.until(|members| live(members).len() == 2).await;
    leave(us).await;

    let ap = join("ap", &eu);
    ap.until(|members| live(members) == [("ap", 1), ("eu", 1)] && has(members, "us")).await;
    leave(eu).await;
    tokio::time::sleep(witness::TRUSTED_FOR).await;

    let sa = join("sa", &ap);
    sa.until(|members| live(members) == [("ap", 1), ("sa", 1)] && has(members, "eu")).await;
    assert!(!has(&sa.membership.members(), "us"), "{:?}", sa.membership.members());
}

#[tokio::test]
async fn restarts_gossip_after_a_crash() {
    let ca = CertificateAuthority::generate().unwrap();
    let eu = Gossiper::start(config(&ca, "eu", 1), &[]);
    let us = Gossiper::start(config(&ca, "us", 1), &[eu.node.address()]);
    eu.until(|members| live(members).len() == 2).await;

    // Resubscribing closes the gossip task's inbox, which kills the task.
    drop(us.node.transport.membership_messages());
    us.membership.announce(|metadata| metadata.policy_hash = "after".into());
    let after = |members: &[Member]| {
        live(members) == [("eu", 1), ("us", 1)]
            && members.iter().any(|member| member.metadata.policy_hash == "after")
    };
    eu.until(after).await;
    us.until(after).await;
}

#[tokio::test]
async fn rejects_invalid_settings() {
    let ca = CertificateAuthority::generate().unwrap();
    let transport_config = config(&ca, "eu", 1);
    let good = gossip_config(&transport_config, &[]);
    let node = TransportNode::start(transport_config);
    let error = |config| Membership::start(config, &node.transport).err();
    for seed in ["127.0.0.1", ":7946", "host:port", "host:70000", ""] {
        let config = MembershipConfig { seeds: vec![seed.into()], ..good.clone() };
        assert_eq!(error(config), Some(MembershipError::Seed(seed.into())));
    }
    let config = MembershipConfig { boot: Boot(1 << 54), ..good.clone() };
    assert_eq!(error(config), Some(MembershipError::Boot(1 << 54)));
    assert!(UdpSocket::bind(node.address()).is_err(), "the transport's port is in use");
}

#[tokio::test]
async fn resolves_seed_hostnames() {
    let ca = CertificateAuthority::generate().unwrap();
    let eu = Gossiper::start(config(&ca, "eu", 1), &[]);
    let transport_config = config(&ca, "us", 1);
    let mut gossip = gossip_config(&transport_config, &[]);
    gossip.seeds = vec![format!("localhost:{}", eu.node.address().port())];
    let node = TransportNode::start(transport_config);
    let us = Gossiper { membership: Membership::start(gossip, &node.transport).unwrap(), node };
    us.until(|members| live(members).len() == 2).await;
}

#[tokio::test]
async fn dead_region_reconnects_promptly_after_partition() {
    let ca = CertificateAuthority::generate().unwrap();
    let regions = ["ap", "eu", "us"];
    let faults = regions.map(no_faults);
    let partition = |partition| {
        for (from, faults) in regions.iter().zip(&faults) {
            let to = if *from == "ap" { "*" } else { "ap" };
            let request = FaultsRequest { to: to.into(), partition, ..FaultsRequest::default() };
            faults.set(&request).unwrap();
        }
    };
    let mut seeds = Vec::new();
    let mut gossipers = Vec::new();
    for (region, faults) in regions.iter().zip(&faults) {
        let config = config(&ca, region, 1);
        // Only `ap` is a seed: the others must find it again by themselves.
        if seeds.is_empty() {
            seeds.push(config.advertise);
        }
        let config = crate::transport::TransportSettings { faults: Some(faults.clone()), ..config };
        gossipers.push(Gossiper::start(config, &seeds));
    }
    let everyone = [("ap", 1), ("eu", 1), ("us", 1)];
    for gossiper in &gossipers {
        gossiper.until(|members| live(members) == everyone).await;
    }
    let connected = |gossiper: &Gossiper| gossiper.node.transport.connections().len();
    while gossipers.iter().any(|gossiper| connected(gossiper) < 2) {
        tokio::task::yield_now().await;
    }

    assert_fastest_below(Duration::from_secs(1), async || {
    partition(true);
    for gossiper in &mut gossipers[1..] {
        gossiper.until(|members| live(members) == [("eu", 1), ("us", 1)]).await;
        let of_ap = |event: &TransportEvent| matches!(event, TransportEvent::Disconnected(s) if s.id == id("ap"));
        while !of_ap(&gossiper.node.next().await) {}
    }
    partition(false);
    let healed = Instant::now();
    for gossiper in &mut gossipers[1..] {
        let event = gossiper.node.next().await;
        assert!(matches!(&event, TransportEvent::Connected(s) if s.id == id("ap")), "{event:?}");
    }
    let took = healed.elapsed();
    for gossiper in &gossipers {
        gossiper.until(|members| live(members) == everyone).await;
    }
    took
    }).await;
}

#[test]
fn restart_backoff_grows_and_never_gives_up() {
    let mut restarts = Restarts::default();
    let mut waited = Duration::ZERO;
    for number in 1..1 << RESTART_BITS {
        waited += restarts.pause_after(Duration::ZERO);
        assert_eq!(restarts.number, number);
    }
    assert!(waited > FORGOTTEN_AFTER * 10, "{waited:?}");
    assert_eq!((restarts.pause_after(Duration::ZERO), restarts.number), (MAX_RESTART_PAUSE, 0));
    assert!(generation(Boot(1), restarts.number).is_some());
    assert_eq!(restarts.pause_after(MAX_RESTART_PAUSE), RESTART_PAUSE);
    assert_eq!(restarts.pause_after(Duration::ZERO), RESTART_PAUSE * 2);
}

#[test]
fn dead_members_do_not_evict_live_ones() {
    let member = |region: &str, live| Member {
        id: id(region),
        boot: Boot(1),
        address: ([127, 0, 0, 1], 1).into(),
        live,
        version: String::new(),
        metadata: NodeMetadata::default(),
    };
    let known = [("a", false), ("b", true), ("c", false), ("d", true)];
    let known: Vec<_> = known.map(|(region, live)| member(region, live)).into();
    let kept = |max| {
        let kept = cut(known.clone(), max);
        kept.iter().map(|m| m.id.region.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(kept(4), ["a", "b", "c", "d"]);
    assert_eq!(kept(3), ["a", "b", "d"]);
    assert_eq!(kept(2), ["b", "d"]);
}

fn over(node: &TransportNode, current_sender: &CurrentSender) -> GossipTransport {
    GossipTransport {
        current_sender: current_sender.clone(),
        ..GossipTransport::new(node.transport.clone())
    }
}

#[tokio::test]
async fn reports_sender_of_malformed_gossip() {
    assert_sender_is_reported(vec![9, 9]).await;
}

#[tokio::test]
async fn reports_sender_of_a_decompression_bomb() {
    let block = message::tests::zeros(65_535);
    let blocks = message::MAX_UNPACKED / 65_535 + 1;
    assert_sender_is_reported(message::tests::ack(&vec![block; blocks])).await;
}

async fn two_connected() -> (TransportNode, TransportNode) {
    let ca = CertificateAuthority::generate().unwrap();
    let mut eu = TransportNode::start(config(&ca, "eu", 1));
    let mut us = TransportNode::start(config(&ca, "us", 1));
    us.transport.keep_dialled([eu.address()]);
    assert_eq!(us.next().await, TransportEvent::Connected(eu.incarnation()));
    assert_eq!(eu.next().await, TransportEvent::Connected(us.incarnation()));
    (eu, us)
}

/// Checks that this message is rejected and its sender reported, and that others are accepted.
async fn assert_sender_is_reported(bad: Vec<u8>) {
    use chitchat::{ChitchatMessage, Serializable as _, transport::Transport as _};
    let (mut eu, us) = two_connected().await;
    let current_sender = CurrentSender::default();
    let network = over(&eu, &current_sender);
    let mut socket = network.open(eu.address()).await.unwrap();

    us.transport.send_membership(&id("eu"), bad.into()).unwrap();
    let message = ChitchatMessage::BadCluster.serialize_to_vec();
    let taken = async {
        loop {
            tokio::select! {
                taken = socket.recv() => return taken.unwrap(),
                // Datagrams may overtake each other, and be lost.
                () = tokio::time::sleep(Duration::from_millis(20)) => {
                    us.transport.send_membership(&id("eu"), message.clone().into()).unwrap();
                }
            }
        }
    };
    let (from, _) = tokio::time::timeout(TIMEOUT, taken).await.unwrap();
    assert_eq!(from, alias_of(&id("us")));
    // Until the next `recv`, a crash would be attributed to this sender.
    assert_eq!(current_sender.take(), Some(us.incarnation()));
    assert_eq!(eu.next().await, TransportEvent::Unreadable(us.incarnation()));
    // A request for the next message shows that chitchat has survived the one before.
    us.transport.send_membership(&id("eu"), message.into()).unwrap();
    let taken = tokio::time::timeout(TIMEOUT, socket.recv()).await;
    assert!(taken.is_ok());
    let next = tokio::time::timeout(Duration::ZERO, socket.recv()).await;
    assert!(next.is_err() && current_sender.take().is_none());
}

/// The gossip task of a node that is not started yet, and the members that it will publish.
fn gossip_of(
    node: &TransportNode,
    config: MembershipConfig,
    roster: MemberTable,
) -> (Gossip, watch::Receiver<Vec<Member>>) {
    let (members, published) = watch::channel(Vec::new());
    let gossip = Gossip {
        started_at: Instant::now(),
        health: Arc::default(),
        seeds: GossipSeeds::new(&config.seeds).unwrap(),
        roster,
        connected: Vec::new(),
        hints: Arc::default(),
        metadata: watch::channel(config.metadata.clone()).1,
        config,
        network: GossipTransport::new(node.transport.clone()),
        members,
        bytes: Arc::default(),
    };
    (gossip, published)
}

#[tokio::test]
async fn forgotten_regions_resume_gossip_after_a_long_partition() {
    let ca = CertificateAuthority::generate().unwrap();
    let eu = Gossiper::start(config(&ca, "eu", 1), &[]);
    eu.until(|members| live(members) == [("eu", 1)]).await;
    let us_config = config(&ca, "us", 1);
    let config = gossip_config(&us_config, &[]);
    let us = TransportNode::start(us_config);
    // Neither has a seed. Only `us` remembers the other, as after `FORGOTTEN_AFTER`.
    let mut roster = MemberTable::new(None);
    roster.update(Instant::now(), eu.membership.members(), |_| true);
    let (gossip, mut members) = gossip_of(&us, config, roster);
    let task = tokio::spawn(gossip.supervise());
    let both = |members: &[Member]| live(members) == [("eu", 1), ("us", 1)];
    eu.until(both).await;
    assert!(tokio::time::timeout(TIMEOUT, members.wait_for(|m| both(m))).await.is_ok());
    task.abort();
}

#[tokio::test]
async fn discards_oversized_node_state() {
    let ca = CertificateAuthority::generate().unwrap();
    let eu = Gossiper::start(config(&ca, "eu", 1), &[]);
    eu.until(|members| live(members) == [("eu", 1)]).await;
    assert!(eu.membership.memory_bytes() > 0);

    let us_config = config(&ca, "us", 1);
    let gossip = gossip_config(&us_config, &[eu.node.address()]);
    let us = TransportNode::start(us_config);
    us.transport.keep_dialled([eu.node.address()]);
    let (gossip, _members) = gossip_of(&us, gossip, MemberTable::new(None));
    let us = ChitchatTask(gossip.spawn(generation(Boot(1), 0).unwrap()).await.unwrap());
    // Nothing resets this node's receive budget, but the initial budget is enough for the test.
    let swell = |chitchat: &mut Chitchat| {
        (0..1_000).for_each(|key| chitchat.self_node_state().set(key, "v".repeat(100)));
    };
    us.0.with_chitchat(swell).await;
    // The oversized state restarts gossip on `eu` with a new generation.
    let again = generation(Boot(1), 1).unwrap();
    let of_eu = |id: &ChitchatId| *id.node_id == *id_of(&eu) && id.generation_id >= again;
    // `eu` may never appear live, since every response from `us` restarts it again.
    let restarted = async {
        while !us.0.with_chitchat(|chitchat| chitchat.node_states().keys().any(of_eu)).await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    assert!(tokio::time::timeout(TIMEOUT, restarted).await.is_ok());
    let kept = eu.membership.memory_bytes();
    assert!(kept < 100_000, "{kept}");
    // The sender may only have passed on what it received.
    assert_eq!(eu.node.transport.stats().dropped_malformed, 0);
}

fn id_of(gossiper: &Gossiper) -> String {
    gossiper.node.incarnation().id.to_string()
}

#[tokio::test]
async fn recv_blocks_until_the_budget_is_reset() {
    use chitchat::{ChitchatMessage, Serializable as _, transport::Transport as _};
    let (eu, us) = two_connected().await;
    let network = over(&eu, &CurrentSender::default());
    let mut socket = network.open(eu.address()).await.unwrap();
    network.taken.add(socket::MAX_TAKEN);
    let message = ChitchatMessage::BadCluster.serialize_to_vec();
    let send = || us.transport.send_membership(&id("eu"), message.clone().into()).unwrap();
    let waits = async {
        for _ in 0..10 {
            send();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        biased;
        _ = socket.recv() => panic!("it was taken without a look"),
        () = waits => {}
    }
    network.taken.reset();
    assert!(tokio::time::timeout(TIMEOUT, socket.recv()).await.unwrap().is_ok());
}

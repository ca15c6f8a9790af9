//! The sessions of one region and their stores, explored to the end by a model checker: one key, one window.
//!
//! The model uses the types of stores and nodes, and adds faults. Answers come late or never. A store is wiped or goes
//! back to an older state, while the server before it goes on for ever. Sessions start, stop, and are removed although
//! they run.

use std::hash::Hash;

use stateright::{Checker, Model, Property};
use tidegate_core::{amount::Counts, ids::SessionNumber, rights::*, time::ClusterTime};

/// Where unused windows begin in any store. The window under test begins earlier, at 0.
const LATER: ClusterTime = ClusterTime(1);

/// What an account holds: units used and refunded, and units given to another region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Image {
    counts: Counts,
    given: u64,
}

impl Image {
    fn merge(&mut self, other: Self) {
        self.counts = self.counts.max(other.counts);
        self.given = self.given.max(other.given);
    }

    fn spent(&self) -> u64 {
        self.counts.net() + self.given
    }
}

/// One server. Its place in the list is its epoch.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct ModelServer {
    image: Image,
    roster: Roster,
}

/// One session.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct ModelSession {
    has_stopped: bool,
    /// It has requested admission.
    has_asked: bool,
    /// Answers of older epochs are not taken.
    epoch: usize,
    image: Image,
    list: MemberList,
    /// An answer on its way: its epoch, the account, and whether it admits a request.
    answer: Option<(usize, Image, bool)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    servers: Vec<ModelServer>,
    nodes: Vec<ModelSession>,
    /// An older state of the newest server: a replica that lags, or a dump.
    saved: Option<Image>,
    /// Units that clients were admitted for and have not refunded.
    admitted: u64,
    /// Units that the other region has received, and spends.
    received: u64,
    /// The newest epoch that was reported to the other region.
    observed: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum RosterEvent {
    Wipe,
    Save,
    GoBack,
    Stop(usize),
    /// A session charges a unit, gives one to the other region, or only reads, as for a repeated answer.
    Charge(usize, usize),
    Give(usize, usize),
    Look(usize, usize),
    Refund(usize, usize),
    Take(usize),
    Admit(usize, usize, usize),
    /// A newcomer that has not read its admission goes on under another number.
    Renumber(usize, usize),
    Remove(usize, usize, usize),
    /// A member reads the roster.
    Follow(usize, usize),
    /// A member reads all records, and so the use of sessions that have left.
    Cover(usize, usize),
    Report(usize, usize),
    Begin(usize, usize),
}

/// What is left out of the protocol, to see that it is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OmittedRule {
    Nothing,
    /// A session that has reported still takes answers of older epochs.
    Promise,
    /// A newcomer begins to spend although no member has taken note of it.
    Note,
    /// A member vouches for sessions that have left, but has not read their use.
    Reading,
    /// A session that was removed still spends.
    Refusal,
}

struct RosterModel {
    quantity: u64,
    sessions: usize,
    /// How many sessions are members at the beginning.
    members: usize,
    accidents: usize,
    refunds: bool,
    stops: bool,
    without: OmittedRule,
}

fn number(session: usize) -> SessionNumber {
    SessionNumber(session as u64)
}

impl RosterModel {
    /// Whether a session may spend on a server.
    fn may_spend(&self, world: &World, node: usize, server: usize) -> bool {
        let roster = &world.servers[server].roster;
        let is_member = roster.members.contains(&number(node));
        let was_member = world.nodes[node].epoch == server && !world.nodes[node].list.is_empty();
        // A session that has not read its admission spends nothing: it could not report after a loss.
        let has_read = !world.nodes[node].list.is_empty() || self.without == OmittedRule::Note;
        let is_served =
            (is_member && has_read) || (self.without == OmittedRule::Refusal && was_member);
        is_served && roster.is_open(ClusterTime(0))
    }

    fn replace(world: &mut World, image: Image) {
        world.servers.push(ModelServer { image, roster: Roster::default() });
        world.saved = None;
    }
}

impl Model for RosterModel {
    type State = World;
    type Action = RosterEvent;

    fn init_states(&self) -> Vec<World> {
        let members: SessionSet = (0..self.members).map(number).collect();
        let roster = Roster { members, knows_all: true, ..Roster::default() };
        let node = |at: usize| {
            let mut node = ModelSession::default();
            if at < self.members {
                node.list.follow(&roster);
            }
            node
        };
        let nodes = (0..self.sessions).map(node).collect();
        let server = ModelServer { image: Image::default(), roster: roster.clone() };
        Vec::from([World {
            servers: Vec::from([server]),
            nodes,
            saved: None,
            admitted: 0,
            received: 0,
            observed: 0,
        }])
    }

    fn actions(&self, world: &World, events: &mut Vec<RosterEvent>) {
        let newest = world.servers.len() - 1;
        if newest < self.accidents {
            events.push(RosterEvent::Wipe);
            events.extend([RosterEvent::Save, RosterEvent::GoBack]);
        }
        for node in (0..self.sessions).filter(|node| !world.nodes[*node].has_stopped) {
            if self.stops {
                events.push(RosterEvent::Stop(node));
            }
            if world.nodes[node].answer.is_some() {
                events.push(RosterEvent::Take(node));
            }
            for server in 0..=newest {
                if self.refunds {
                    events.push(RosterEvent::Refund(node, server));
                }
                if server < world.nodes[node].epoch {
                    continue;
                }
                events.extend([
                    RosterEvent::Charge(node, server),
                    RosterEvent::Give(node, server),
                    RosterEvent::Look(node, server),
                    RosterEvent::Follow(node, server),
                    RosterEvent::Cover(node, server),
                    RosterEvent::Report(node, server),
                    RosterEvent::Begin(node, server),
                    RosterEvent::Renumber(node, server),
                ]);
                for other in (0..self.sessions).filter(|other| *other != node) {
                    events.push(RosterEvent::Admit(node, server, other));
                    events.push(RosterEvent::Remove(node, server, other));
                }
            }
        }
    }

    fn next_state(&self, world: &World, event: RosterEvent) -> Option<World> {
        let mut next = world.clone();
        match event {
            RosterEvent::Wipe => Self::replace(&mut next, Image::default()),
            RosterEvent::Save => next.saved = Some(next.servers.last()?.image),
            RosterEvent::GoBack => {
                let image = next.saved?;
                Self::replace(&mut next, image);
            }
            RosterEvent::Stop(node) => {
                next.nodes[node] = ModelSession { has_stopped: true, ..ModelSession::default() };
            }
            RosterEvent::Charge(node, server)
            | RosterEvent::Give(node, server)
            | RosterEvent::Look(node, server) => {
                if !self.may_spend(world, node, server) {
                    return None;
                }
                let image = &mut next.servers[server].image;
                let has_room = image.spent() < self.quantity;
                match event {
                    RosterEvent::Charge(..) if has_room => image.counts.used += 1,
                    RosterEvent::Give(..) if has_room => image.given += 1,
                    RosterEvent::Look(..) if world.nodes[node].answer.is_none() => {}
                    _ => return None,
                }
                let answer = (server, *image, matches!(event, RosterEvent::Charge(..)));
                next.nodes[node].answer = Some(answer);
            }
            RosterEvent::Refund(node, server) => {
                if !self.may_spend(world, node, server) {
                    return None;
                }
                next.admitted = next.admitted.checked_sub(1)?;
                let counts = &mut next.servers[server].image.counts;
                counts.refunded += counts.net().min(1);
            }
            RosterEvent::Take(node) => {
                let it = &mut next.nodes[node];
                let (epoch, image, admits) = it.answer.take()?;
                if epoch >= it.epoch || self.without == OmittedRule::Promise {
                    it.epoch = it.epoch.max(epoch);
                    it.image.merge(image);
                    next.admitted += u64::from(admits);
                    next.received = next.received.max(image.given);
                }
            }
            RosterEvent::Admit(by, server, newcomer) => {
                let other = &world.nodes[newcomer];
                let is_new = !other.has_asked && !other.has_stopped && other.list.is_empty();
                if !is_new || world.nodes[by].epoch != server {
                    return None;
                }
                if self.without != OmittedRule::Note {
                    next.nodes[by].list.note(number(newcomer));
                }
                // The newcomer has requested admission in this epoch: it takes no older answers.
                next.nodes[newcomer].has_asked = true;
                next.nodes[newcomer].epoch = server;
                let roster = &mut next.servers[server].roster;
                roster.apply(&RosterChange::Join { session: number(newcomer), unspent: None });
                let change = RosterChange::Admit { by: number(by), newcomer: number(newcomer) };
                if !roster.apply(&change) {
                    return None;
                }
            }
            RosterEvent::Renumber(node, server) => {
                let it = &world.nodes[node];
                if !it.has_asked || !it.list.is_empty() {
                    return None;
                }
                // What it does under its other number is what any newcomer does.
                next.nodes[node] = ModelSession { has_stopped: true, ..ModelSession::default() };
                let (session, unspent) = (number(self.sessions), Some(number(node)));
                let roster = &mut next.servers[server].roster;
                roster.apply(&RosterChange::Join { session, unspent });
                roster.candidates.remove(&session);
            }
            RosterEvent::Remove(by, server, session) => {
                let change = RosterChange::Remove { by: number(by), session: number(session) };
                if !next.servers[server].roster.apply(&change) {
                    return None;
                }
                if self.without == OmittedRule::Reading {
                    next.nodes[by].list.cover([number(session)]);
                }
            }
            RosterEvent::Follow(node, server) => {
                let roster = &world.servers[server].roster;
                if world.nodes[node].epoch != server || !roster.members.contains(&number(node)) {
                    return None;
                }
                next.nodes[node].list.follow(roster);
            }
            RosterEvent::Cover(node, server) => {
                let ModelServer { image, roster } = &mut next.servers[server];
                let sessions: Vec<_> = roster.unread.iter().copied().collect();
                let by = number(node);
                if sessions.is_empty()
                    || !roster.apply(&RosterChange::Cover { by, sessions: sessions.clone() })
                {
                    return None;
                }
                let (image, roster) = (*image, roster.clone());
                let it = &mut next.nodes[node];
                it.epoch = server;
                it.image.merge(image);
                it.list.follow(&roster);
                it.list.cover(sessions);
                next.received = next.received.max(image.given);
            }
            RosterEvent::Report(node, server) => {
                let it = &mut next.nodes[node];
                if server <= it.epoch || it.list.is_empty() {
                    return None;
                }
                it.epoch = server;
                next.observed = next.observed.max(server);
                let ModelServer { image, roster } = &mut next.servers[server];
                image.merge(it.image);
                roster.members.iter().for_each(|member| it.list.note(*member));
                let (by, list) = (number(node), it.list.clone());
                roster.apply(&RosterChange::Report { by, list, opens: LATER });
            }
            RosterEvent::Begin(node, server) => {
                // A server that was replaced may go on: the other region knows of the newer one.
                if !world.nodes[node].list.is_empty() || server < world.observed {
                    return None;
                }
                next.observed = server;
                let stopped = (0..self.sessions).filter(|at| world.nodes[*at].has_stopped);
                let stopped = stopped.map(number).collect();
                let roster = &mut next.servers[server].roster;
                let (by, founds, shares, opens) =
                    (number(node), None, RegionShares::default(), LATER);
                let regions = Regions::alone(tidegate_core::ids::RegionNumber(0)).into();
                if !roster.apply(&RosterChange::Begin {
                    by,
                    stopped,
                    founds,
                    shares,
                    regions,
                    opens,
                }) {
                    return None;
                }
                let roster = roster.clone();
                next.nodes[node].epoch = server;
                next.nodes[node].list.follow(&roster);
            }
        }
        (next != *world).then_some(next)
    }

    /// What is refunded may be used again, for ever.
    fn within_boundary(&self, world: &World) -> bool {
        world.servers.iter().all(|server| server.image.counts.refunded <= 1)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = Vec::from([
            Property::always(
                "no more than the quantity is spent",
                |model: &Self, world: &World| world.admitted + world.received <= model.quantity,
            ),
            Property::sometimes("all of it can be spent", |model: &Self, world: &World| {
                world.admitted == model.quantity
            }),
        ]);
        if self.accidents > 0 {
            properties.push(Property::sometimes(
                "a new epoch is whole",
                |_: &Self, world: &World| {
                    world.servers[1..].iter().any(|server| server.roster.is_whole())
                },
            ));
        }
        properties
    }
}

/// Explores all, or until a part that is left out is missed.
fn explore(name: &str, region: RosterModel) {
    let is_whole = region.without == OmittedRule::Nothing;
    let checker = region.checker().threads(2).spawn_bfs().join();
    println!("{name}: {} distinct states", checker.unique_state_count());
    if is_whole {
        checker.assert_properties();
    } else {
        let over = checker.discovery("no more than the quantity is spent");
        assert!(over.is_some(), "{name} is not needed");
    }
}

const TWO: RosterModel = RosterModel {
    quantity: 2,
    sessions: 2,
    members: 2,
    accidents: 1,
    refunds: false,
    stops: false,
    without: OmittedRule::Nothing,
};

#[test]
fn two_sessions_with_an_accident() {
    explore("two sessions", TWO);
}

#[test]
fn large_two_sessions_with_two_accidents() {
    explore("two sessions, two accidents", RosterModel { quantity: 1, accidents: 2, ..TWO });
}

#[test]
fn large_a_session_and_a_newcomer() {
    explore("a session and a newcomer", RosterModel { members: 1, ..TWO });
}

#[test]
fn two_sessions_that_refund() {
    explore("two sessions, refunds", RosterModel { refunds: true, quantity: 1, ..TWO });
}

#[test]
fn large_a_session_that_stops_and_a_newcomer() {
    let region = RosterModel { members: 1, quantity: 1, stops: true, ..TWO };
    explore("a session that stops, two accidents", RosterModel { accidents: 2, ..region });
}

#[test]
fn each_part_of_the_protocol_is_needed() {
    for without in
        [OmittedRule::Promise, OmittedRule::Note, OmittedRule::Reading, OmittedRule::Refusal]
    {
        let members = if without == OmittedRule::Note { 1 } else { 2 };
        explore(&format!("{without:?}"), RosterModel { members, without, ..TWO });
    }
}

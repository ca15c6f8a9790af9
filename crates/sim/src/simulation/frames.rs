//! The path of a frame: a node's timer, the link, the engine at the other end.

use std::borrow::Cow;

use tidegate_core::{
    FrameError,
    ids::{Key, RegionNumber, Session},
    store::COUNT_MAX,
};

use super::{FrameInFlight, SimEvent, Simulation};
use crate::{
    checker::{Observation, SentSlot},
    frames,
    queue::SimTime,
    scenario::Claims,
    subjects::Subjects,
};

/// The keys that a large run follows through every frame, sorted.
pub(super) struct FollowedKeys(Vec<Key>);

impl FollowedKeys {
    /// The first `count` keys; `None` if there are no more.
    pub(super) fn new(subjects: &Subjects, count: usize) -> Option<Self> {
        let mut keys: Vec<Key> =
            subjects.keys.get(..count)?.iter().map(|facts| facts.key).collect();
        keys.sort_unstable();
        Some(Self(keys))
    }

    fn has(&self, key: &Key) -> bool {
        let first = self.0.partition_point(|other| other.caller.0[0] < key.caller.0[0]);
        self.0[first..]
            .iter()
            .take_while(|other| other.caller == key.caller)
            .any(|other| other == key)
    }
}

impl Simulation<'_> {
    /// Sets a node's timer to its engine's next deadline.
    pub(super) fn schedule_wake(&mut self, now: SimTime, node: usize) {
        let reachable = self.stores[self.nodes[node].region].is_reachable(now);
        let Some(life) = &mut self.nodes[node].life else { return };
        // Something has happened to the node, perhaps to its clock, and perhaps for a moment only.
        let shows = life.engine.cluster_time(life.mono(now));
        life.shown = life.shown.max(shows);
        self.panel.observe(now, &Observation::Clock { life: life.number, shows });
        // A timer that rang in a pause would be ignored after it.
        let at = life.next_wake(now, reachable).max(life.paused_until);
        if at < life.wake_at {
            life.wake_at = at;
            self.queue.push(at, SimEvent::Wake { node, life: life.number });
        }
    }

    pub(super) fn wake(&mut self, now: SimTime, node: usize, life: usize) {
        let Some(awake) = self.nodes[node].life.as_mut().filter(|l| l.number == life) else {
            return;
        };
        if awake.wake_at != now {
            return; // an earlier ring has replaced this one
        }
        awake.wake_at = SimTime(u64::MAX);
        let mono = awake.mono(now);
        awake.engine.handle_timeout(mono);
        while let Some(life) = &self.nodes[node].life
            && let Some((to, bytes)) = life.engine.poll_frame(mono)
        {
            self.send(now, node, life.number, &to, &bytes);
        }
        self.read_clock(now, node);
        self.call_store(now, node);
        self.schedule_wake(now, node);
    }

    pub(super) fn send(
        &mut self,
        now: SimTime,
        node: usize,
        life: usize,
        to: &Session,
        bytes: &[u8],
    ) {
        self.trace_event(4, node as u64, bytes.len() as u64);
        self.trace.bytes(bytes);
        let slots = self.read(now, life, bytes);
        let Some(peer) = self.nodes.iter().position(|other| other.id == to.id) else { return };
        match &slots {
            Some(slots) => {
                self.panel.observe(now, &Observation::Sent { from: life, to: peer, slots });
            }
            None => self.panel.observe(now, &Observation::UnreadableFrame { from: life }),
        }
        let at = self.network.between(node, peer);
        let link = self.network.link(at);
        // A frame for a session that has ended is dropped.
        let current = self.nodes[peer].life.as_ref().is_some_and(|life| life.session == *to);
        if !link.up || !current {
            return;
        }
        let epoch = link.epoch;
        let bytes = &self.with_lies(now, node, peer, slots.as_deref().unwrap_or_default(), bytes);
        let fate = self.network.send(node, peer, bytes.len(), now);
        let (bytes, corrupt) = if fate.corrupt {
            match self.corrupt(node, peer, bytes) {
                Some(mangled) => (mangled, true),
                None => return,
            }
        } else {
            (bytes.to_vec(), false)
        };
        for arrival in fate.arrivals.into_iter().flatten() {
            let flight = FrameInFlight {
                link: at,
                epoch,
                from: node,
                to: peer,
                bytes: bytes.clone(),
                corrupt,
                slots: slots.clone(),
            };
            let frame = self.flights.insert(flight);
            self.queue.push(arrival, SimEvent::Frame { frame });
        }
    }

    /// A frame with the false claims that a lying node adds for another region, about every limit in the frame's own
    /// slots. Checkers use the honest frame.
    fn with_lies<'b>(
        &self,
        now: SimTime,
        node: usize,
        peer: usize,
        slots: &[SentSlot],
        bytes: &'b [u8],
    ) -> Cow<'b, [u8]> {
        let (from, to) = (&self.nodes[node], &self.nodes[peer]);
        let mut bytes = Cow::Borrowed(bytes);
        let Some(life) = from
            .life
            .as_ref()
            .filter(|_| from.region != to.region && self.scenario.faults.is_liar(node, now))
        else {
            return bytes;
        };
        let own = |slot: &&SentSlot| slot.life == life.number && !slot.third_party;
        let others = self.scenario.topology.regions.iter().enumerate();
        let others = others.filter(|(region, _)| *region != from.region);
        let mut others: Vec<_> = others.map(|(_, r)| RegionNumber::of(&r.name)).collect();
        others.sort_unstable();
        for claims in self.scenario.faults.claims(node, now) {
            for slot in slots.iter().filter(own) {
                let facts = &self.subjects.keys[slot.key];
                let (key, window, window_id) = (&facts.key, facts.window, slot.window_id);
                let bytes = bytes.to_mut();
                match claims {
                    Claims::Used => frames::claim_used(bytes, key, window, window_id, COUNT_MAX),
                    Claims::Granted if facts.has_rights() => {
                        let all = (&others[..], COUNT_MAX);
                        frames::claim_transferred(bytes, key, window, window_id, all);
                    }
                    Claims::Granted => {}
                }
            }
        }
        bytes
    }

    /// Corrupts a frame's bytes. A result that can still be parsed is dropped, as by a transport that authenticates its
    /// data; the receiver must refuse the rest.
    fn corrupt(&mut self, from: usize, to: usize, bytes: &[u8]) -> Option<Vec<u8>> {
        let mangled = self.network.mangle(from, to, bytes);
        frames::slots_of(&mangled).is_none().then_some(mangled)
    }

    /// Parses a frame for the checkers; `None` if anything in it is unexpected.
    pub(super) fn read(&self, now: SimTime, sender: usize, bytes: &[u8]) -> Option<Vec<SentSlot>> {
        let lives = &self.panel.book().lives;
        let slots = frames::slots_where(bytes, |key| {
            self.followed.as_ref().is_none_or(|followed| followed.has(key))
        })?;
        slots
            .into_iter()
            .map(|slot| {
                let life = match &slot.of {
                    Some(session) => *self.sessions.get(session)?,
                    None => sender,
                };
                let key = self.subjects.key_index(&slot.key, lives[life].region)?;
                let (window_id, tally, third_party) =
                    (slot.window_id, slot.tally, slot.third_party);
                Some(SentSlot { life, key, window_id, tally, third_party })
            })
            .filter(|slot| slot.as_ref().is_none_or(|slot| !self.is_lie(now, slot)))
            .collect()
    }

    /// Whether a slot has a false count of a lying node: a node that forwards it is not at fault.
    fn is_lie(&self, now: SimTime, slot: &SentSlot) -> bool {
        let book = self.panel.book();
        let window = book.window(slot.key, slot.window_id);
        let truth = || window.map(|window| window.counts_of(slot.life)).unwrap_or_default();
        self.scenario.faults.is_liar(book.lives[slot.life].node, now)
            && slot.tally.counts.max(truth()) != truth()
    }

    pub(super) fn deliver(&mut self, now: SimTime, frame: usize) {
        let Some(flight) = self.flights.remove(frame) else { return };
        self.trace_event(5, flight.from as u64, flight.to as u64);
        let link = self.network.link(flight.link);
        if !link.up || link.epoch != flight.epoch {
            return;
        }
        let (Some(from), Some(to)) = (&self.nodes[flight.from].life, &self.nodes[flight.to].life)
        else {
            return;
        };
        // Counts of a connected peer are accepted only from its own region, from the receiver's region, or during the
        // sender's initial sync.
        let (mut deaf_to, mut walking) = (Vec::new(), false);
        let has_others = flight.slots.iter().flatten().any(|slot| slot.life != from.number);
        if has_others && self.nodes[flight.from].region != self.nodes[flight.to].region {
            for peer in to.engine.peers(to.mono(now)).into_iter().filter(|peer| peer.connected) {
                walking |= peer.session == from.session && !peer.answered;
                deaf_to.extend(self.sessions.get(&peer.session).copied());
            }
        }
        let sender = from.number;
        let lives = &self.panel.book().lives;
        let heard = |slot: &SentSlot| {
            let of_sender = lives[slot.life].region == lives[sender].region;
            of_sender || (walking && !slot.third_party) || !deaf_to.contains(&slot.life)
        };
        let slots: Option<Vec<SentSlot>> =
            flight.slots.map(|slots| slots.into_iter().filter(heard).collect());
        // An honest peer did not send the corrupt bytes: they must not count against it.
        let said_by = if flight.corrupt { &self.unknown_session } else { &from.session };
        // If a frame has windows that are too far ahead, the rest is accepted, and is sent again with them.
        let keys = &self.panel.book().keys;
        let cluster = to.engine.cluster_time(to.mono(now));
        let fits = |slot: &SentSlot| {
            let current = keys[slot.key].window.id_at(cluster);
            (current.previous()..=current.next()).contains(&slot.window_id)
        };
        let fitting = || slots.iter().flatten().copied().filter(fits).collect::<Vec<_>>();
        let taken = to.engine.handle_frame(to.mono(now), said_by, &flight.bytes);
        let slots = if taken == Err(FrameError::WindowAhead) { Some(fitting()) } else { slots };
        let (from, to) = (from.number, to.number);
        while let Some(life) = &self.nodes[flight.to].life
            && let Some(sentence) = life.engine.poll_quarantine()
        {
            if sentence.session != self.unknown_session {
                self.panel.observe(now, &Observation::Quarantined { life: to, peer: from });
            }
        }
        match (taken, &slots) {
            (Ok(()), _) if flight.corrupt => {
                self.panel.observe(now, &Observation::CorruptFrameAccepted { to });
            }
            (Ok(()) | Err(FrameError::WindowAhead), Some(slots)) => {
                self.panel.observe(now, &Observation::Delivered { from, to, slots });
            }
            _ => {}
        }
        self.trace_event(6, u64::from(taken.is_ok()), 0);
        self.schedule_wake(now, flight.to);
    }
}

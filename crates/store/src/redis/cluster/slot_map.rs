//! The slot map of a cluster, as its servers report it (`CLUSTER NODES`).

use std::{collections::BTreeMap, fmt, ops::RangeInclusive, sync::Arc};

use super::super::address::is_host;

/// The number of hash slots in a Redis Cluster.
pub(in crate::redis) const SLOTS: usize = 16_384;
/// The maximum number of primaries, which is the recommended size limit for a Redis Cluster. Any more are ignored.
pub(super) const MAX_PRIMARIES: usize = 1_000;

/// The address of a server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Address {
    pub(super) host: Arc<str>,
    pub(super) port: u16,
}

impl Address {
    pub(super) fn new(host: &str, port: u16) -> Self {
        Self { host: host.into(), port }
    }

    /// Parses `host:port`; `:port` is a port of the host that reported it.
    pub(super) fn parse(text: &str, sent_by: &Self) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let host = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
        let port = port.parse().ok().filter(|port| *port > 0)?;
        match host {
            "" | "?" => Some(Self { host: sent_by.host.clone(), port }),
            _ => is_host(host).then(|| Self::new(host, port)),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// The slot of a key: the hash of the text between the first brace and the next closing one, if there is any.
pub(in crate::redis) fn slot_of(key: &str) -> u16 {
    let tag = key.split_once('{').and_then(|(_, rest)| Some(rest.split_once('}')?.0));
    let hashed = tag.filter(|tag| !tag.is_empty()).unwrap_or(key);
    crc16(hashed.as_bytes()) % SLOTS as u16
}

/// CRC16-CCITT (XMODEM), as defined in the Redis Cluster specification.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc, byte| {
        (0..8).fold(crc ^ (u16::from(*byte) << 8), |crc, _| {
            (crc << 1) ^ if crc & 0x8000 == 0 { 0 } else { 0x1021 }
        })
    })
}

/// The slot map: which primary has each slot.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct SlotMap {
    /// All primaries, including those without slots.
    pub(super) primaries: Vec<PrimaryServer>,
    /// For each slot its primary's index in the list plus one, or 0 if none has it. Empty if no slot has a primary.
    owners: Vec<u16>,
}

/// A primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PrimaryServer {
    pub(super) address: Address,
    /// Another name that redirections may use for it.
    pub(super) alias: Option<Address>,
}

/// A line of `CLUSTER NODES`.
struct NodeLine<'a> {
    id: &'a str,
    server: PrimaryServer,
    /// The configuration epoch: the highest claim to a slot wins.
    epoch: u64,
    slots: Vec<RangeInclusive<u16>>,
}

impl<'a> NodeLine<'a> {
    /// Parses a primary's line: `id ip:port@bus,hostname flags primary ping pong epoch link slots…`. If `named` is set,
    /// prefers the host name to the IP address.
    fn parse(line: &'a str, sent_by: &Address, named: bool) -> Option<Self> {
        let mut fields = line.split_ascii_whitespace();
        let id = fields.next()?;
        let endpoint = fields.next()?;
        let flags = fields.next()?;
        let flags: Vec<_> = flags.split(',').collect();
        if !flags.contains(&"master") || flags.contains(&"noaddr") || flags.contains(&"handshake") {
            return None;
        }
        let epoch = fields.nth(3)?.parse().ok()?;
        let slots = fields.skip(1).filter_map(|text| {
            let (from, to) = text.split_once('-').unwrap_or((text, text));
            let (from, to) = (from.parse().ok()?, to.parse().ok()?);
            // A slot in brackets is being moved, and is not parsed.
            (from <= to && usize::from(to) < SLOTS).then_some(from..=to)
        });
        // A server has no more ranges than there are slots, and no slot twice.
        let mut headroom = SLOTS;
        let slots = slots.take(SLOTS).take_while(move |range| {
            let fits = range.len() <= headroom;
            headroom = headroom.saturating_sub(range.len());
            fits
        });
        let by_address = Address::parse(endpoint.split(['@', ',']).next()?, sent_by)?;
        let by_name = host_name(endpoint).map(|name| Address::new(name, by_address.port));
        let server = match by_name {
            Some(name) if named => PrimaryServer { address: name, alias: Some(by_address) },
            alias => PrimaryServer { address: by_address, alias },
        };
        Some(Self { id, server, epoch, slots: slots.collect() })
    }
}

/// The host name in `ip:port@bus,hostname`.
fn host_name(endpoint: &str) -> Option<&str> {
    endpoint.split(',').nth(1).filter(|name| is_host(name))
}

/// The host names that servers announce in the output of `CLUSTER NODES`.
pub(super) fn host_names(nodes: &str) -> impl Iterator<Item = &str> {
    nodes.lines().filter_map(|line| host_name(line.split_ascii_whitespace().nth(1)?))
}

impl SlotMap {
    /// Merges reports from several servers. The highest epoch wins each slot, since a partitioned server reports stale
    /// claims. Returns `None` if no report lists a primary.
    pub(super) fn merged(reports: &[(Address, String)], named: bool) -> Option<Self> {
        let mut indices: BTreeMap<&str, u16> = BTreeMap::new();
        let mut map = Self { primaries: Vec::new(), owners: vec![0; SLOTS] };
        let mut epochs = vec![0_u64; SLOTS];
        let lines = reports.iter().flat_map(|(sent_by, text)| {
            text.lines().filter_map(move |line| NodeLine::parse(line, sent_by, named))
        });
        // Each server reports the lines in a different order.
        let mut lines: Vec<_> = lines.collect();
        lines.sort_by(|a, b| (a.id, &a.server.address).cmp(&(b.id, &b.server.address)));
        for NodeLine { id, server, epoch, slots } in lines {
            // Servers are identified by address: two IDs with one address are one server.
            let same = map.primaries.iter().position(|known| known.address == server.address);
            let index = match indices.get(id).copied().or(same.map(|at| at as u16 + 1)) {
                Some(index) => index,
                None if map.primaries.len() >= MAX_PRIMARIES => continue,
                None => {
                    map.primaries.push(server);
                    let index = map.primaries.len() as u16;
                    indices.insert(id, index);
                    index
                }
            };
            for slot in slots.into_iter().flatten().map(usize::from) {
                if map.owners[slot] == 0 || epoch > epochs[slot] {
                    (map.owners[slot], epochs[slot]) = (index, epoch);
                }
            }
        }
        (!map.primaries.is_empty()).then_some(map)
    }

    /// Looks up the primary that owns a slot.
    pub(super) fn owner(&self, slot: u16) -> Option<usize> {
        let owner = *self.owners.get(usize::from(slot))?;
        usize::from(owner).checked_sub(1)
    }

    /// The primary with an address.
    pub(super) fn at(&self, address: &Address) -> Option<usize> {
        let is = |server: &PrimaryServer| {
            server.address == *address || server.alias.as_ref() == Some(address)
        };
        self.primaries.iter().position(is)
    }

    /// Slots without a primary.
    pub(super) fn uncovered(&self) -> usize {
        if self.owners.is_empty() { SLOTS } else { self.owners.iter().filter(|o| **o == 0).count() }
    }

    /// Whether a primary has any slot.
    pub(super) fn has_slots(&self, index: usize) -> bool {
        self.owners.iter().any(|owner| usize::from(*owner) == index + 1)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const A: &str = "07c3 10.0.0.1:7001@17001,a.test master - 0 0 3 connected 0-8191 [93->-292f]";
    const B: &str = "292f 10.0.0.2:7002@17002 myself,master - 0 0 5 connected 8192-16383 7";
    const REPLICA: &str = "67ed 10.0.0.3:7003@17003 slave 07c3 0 0 3 connected";

    fn at(text: &str) -> Address {
        Address::parse(text, &Address::new("seed", 1)).expect("an address")
    }

    fn merged(words: &[(&str, String)], named: bool) -> SlotMap {
        let words: Vec<_> = words.iter().map(|(by, text)| (at(by), text.clone())).collect();
        SlotMap::merged(&words, named).expect("a map")
    }

    #[test]
    fn slots_match_the_specification() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(slot_of("foo"), 12_182);
        assert_eq!(slot_of("test:{foo}bar"), 12_182);
        assert_eq!(slot_of("{}foo"), crc16(b"{}foo") % 16_384);
        assert_eq!(slot_of("a{b{c}}"), slot_of("b{c"));
    }

    #[test]
    fn highest_epoch_wins_a_slot() {
        let old = [A, &B.replace(" 7", ""), REPLICA].join("\n");
        let new = [A, B, "", "noise", "x y master - 0 0 z"].join("\r\n");
        let mut first = None;
        for words in [
            [("10.0.0.1:7001", old.clone()), ("10.0.0.2:7002", new.clone())],
            [("10.0.0.2:7002", new), ("10.0.0.1:7001", old)],
        ] {
            let map = merged(&words, false);
            let owner =
                |slot| map.primaries[map.owner(slot).expect("it has one")].address.to_string();
            assert_eq!(map.primaries.len(), 2);
            assert_eq!(owner(0), "10.0.0.1:7001");
            assert_eq!([owner(7), owner(16_383)], ["10.0.0.2:7002", "10.0.0.2:7002"]);
            assert_eq!((map.uncovered(), map.has_slots(0), map.has_slots(1)), (0, true, true));
            assert_eq!(*first.get_or_insert_with(|| map.clone()), map, "in whichever order");
        }
    }

    #[test]
    fn resolves_addresses_host_names_and_empty_hosts() {
        for (named, address) in [(false, "10.0.0.1:7001"), (true, "a.test:7001")] {
            let map = merged(&[("x:1", A.to_owned())], named);
            assert_eq!(map.primaries[0].address, at(address));
            assert_eq!([map.at(&at("10.0.0.1:7001")), map.at(&at("a.test:7001"))], [Some(0); 2]);
            assert_eq!((map.at(&at("10.0.0.1:7002")), map.uncovered()), (None, 8_192));
        }
        let alone = "1 :7004@17004 myself,master - 0 0 0 connected";
        let map = merged(&[("10.1.1.1:7004", alone.to_owned())], false);
        assert_eq!(map.primaries[0].address, at("10.1.1.1:7004"));
        assert_eq!((map.owner(0), map.has_slots(0), map.uncovered()), (None, false, SLOTS));
        assert_eq!(at("[::1]:7").to_string(), "[::1]:7");
        assert_eq!(at("::1:7"), at("[::1]:7"), "as servers write it");
        assert_eq!(at(":9"), Address::new("seed", 9));
        let gone = "1 :0@0 master,noaddr - 0 0 0 disconnected 0-9";
        assert_eq!(SlotMap::merged(&[(at("x:1"), format!("{gone}\n{REPLICA}"))], false), None);
    }

    proptest! {
        /// Every report is parsed or skipped, and every slot has a known primary or none.
        #[test]
        fn arbitrary_reports_yield_a_consistent_map(
            words in prop::collection::vec("([a-c] (:|x:|::)[0-9]{1,6}@1(,h)? (master|slave)(,noaddr)? - 0 0 [0-9]{1,2} c( [0-9]{1,5}(-[0-9]{1,5})?)*\\PC{0,4}\n){0,4}", 0..3),
            named in any::<bool>(),
        ) {
            let words: Vec<_> = words.into_iter().map(|text| (at("seed:1"), text)).collect();
            if let Some(map) = SlotMap::merged(&words, named) {
                let covered = (0..SLOTS as u16).filter_map(|slot| map.owner(slot));
                let covered: Vec<_> = covered.collect();
                prop_assert!(covered.iter().all(|owner| *owner < map.primaries.len()));
                prop_assert_eq!(covered.len() + map.uncovered(), SLOTS);
            }
        }
    }
}

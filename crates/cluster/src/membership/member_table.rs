//! Tracks membership, distinguishing partitioned regions from removed ones.
//!
//! Gossip forgets members that have been silent for [`FORGOTTEN_AFTER`]. That suits a node that left a live region, but
//! an unreachable region must be redialed until it comes back.

use std::{collections::BTreeMap, time::Duration};

use tidegate_core::{
    ids::{NodeId, RegionName, RegionNumber},
    region_weights::Regions,
};
use tokio::time::Instant;

use super::{FORGOTTEN_AFTER, MAX_MEMBERS, Member, cut};

/// How long to keep a silent region that no longer shares limits. Longer than a rolling restart.
const REMOVED_AFTER: Duration = Duration::from_secs(20);
/// How long a silent region is kept without `cluster.regions`.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of members retained after gossip forgets them.
const MAX_REMEMBERED: usize = MAX_MEMBERS;

/// All nodes that gossip knows, and those of silent regions that it has forgotten.
pub(super) struct MemberTable {
    /// The regions that share limits, if any are named.
    pub(super) regions: Option<Regions>,
    known: BTreeMap<NodeId, MemberEntry>,
}

struct MemberEntry {
    member: Member,
    /// When the node was last live or connected, or else when it first appeared in gossip.
    alive_at: Instant,
    /// Whether this node was ever connected to it. A node known only through gossip may be forged.
    was_connected: bool,
    in_gossip: bool,
}

impl MemberTable {
    pub(super) fn new(regions: Option<Regions>) -> Self {
        Self { regions, known: BTreeMap::new() }
    }

    /// Merges the members in gossip at `now`, and returns all members, by name.
    pub(super) fn update(
        &mut self,
        now: Instant,
        in_gossip: Vec<Member>,
        is_connected: impl Fn(&Member) -> bool,
    ) -> Vec<Member> {
        for known in self.known.values_mut() {
            known.in_gossip = false;
            known.member.live = false;
        }
        for member in in_gossip {
            let before = self.known.get(&member.id);
            let known = MemberEntry {
                alive_at: before.filter(|_| !member.live).map_or(now, |known| known.alive_at),
                was_connected: before.is_some_and(|known| known.was_connected),
                in_gossip: true,
                member,
            };
            self.known.insert(known.member.id.clone(), known);
        }
        // After a long partition, the connection comes back before gossip rediscovers the node.
        for known in self.known.values_mut().filter(|known| is_connected(&known.member)) {
            known.was_connected = true;
            known.alive_at = now;
        }
        let mut alive_at: BTreeMap<RegionName, Instant> = BTreeMap::new();
        for known in self.known.values() {
            let latest = alive_at.entry(known.member.id.region.clone()).or_insert(known.alive_at);
            *latest = known.alive_at.max(*latest);
        }
        let regions = self.regions.as_ref();
        let is_member = |known: &MemberEntry| {
            let region = &known.member.id.region;
            let region_alive_at = alive_at.get(region).copied().unwrap_or(now);
            // A node that fell silent long before the rest of its region has left it.
            let left_before = region_alive_at - known.alive_at >= FORGOTTEN_AFTER;
            let is_remembered = known.in_gossip || (known.was_connected && !left_before);
            let kept_for = max_silence(regions, region);
            is_remembered && kept_for.is_none_or(|max| now - region_alive_at < max)
        };
        // Members in gossip must stay: they would count as new at the next update.
        self.known.retain(|_, known| known.in_gossip || is_member(known));
        let members = self.known.values().filter(|known| is_member(known));
        let members = members.map(|known| known.member.clone()).collect();
        self.forget_surplus();
        cut(members, MAX_MEMBERS)
    }

    fn forget_surplus(&mut self) {
        let remembered = self.known.iter().filter(|(_, known)| !known.in_gossip);
        let mut remembered: Vec<_> =
            remembered.map(|(id, known)| (known.alive_at, id.clone())).collect();
        let surplus = remembered.len().saturating_sub(MAX_REMEMBERED);
        remembered.sort_unstable();
        for (_, id) in remembered.iter().take(surplus) {
            self.known.remove(id);
        }
    }
}

/// Returns how long to retain a silent region, or `None` to retain it forever.
fn max_silence(regions: Option<&Regions>, region: &RegionName) -> Option<Duration> {
    match regions {
        None => Some(ABANDONED_AFTER),
        Some(regions) if regions.has_now(RegionNumber::of(region)) => None,
        Some(_) => Some(REMOVED_AFTER),
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::{ids::Boot, region_weights::RegionWeights};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const HOUR: Duration = Duration::from_secs(60 * 60);

    fn member(region: &str, node: &str, live: bool) -> Member {
        Member {
            id: NodeId::new(region, node).unwrap(),
            boot: Boot(1),
            address: ([127, 0, 0, 1], 1).into(),
            live,
            version: String::new(),
            metadata: Default::default(),
        }
    }

    fn regions(names: &[&str]) -> Regions {
        let number = |name: &&str| (RegionNumber::of(&RegionName::new(name).unwrap()), 1);
        Regions::first(RegionWeights::new(&names.iter().map(number).collect::<Vec<_>>()).unwrap())
    }

    /// A roster whose node `eu/a` was connected with `us/a` and `us/b`, and `us/b` left 10 minutes before now.
    fn with_us(regions: Option<Regions>) -> (MemberTable, Instant) {
        let mut roster = MemberTable::new(regions);
        let began = Instant::now();
        let (eu, us) = (member("eu", "a", true), member("us", "a", true));
        let both = vec![eu.clone(), us.clone(), member("us", "b", true)];
        assert_eq!(roster.update(began, both, |_| true).len(), 3);
        let without = vec![eu, us, member("us", "b", false)];
        assert_eq!(roster.update(began + 10 * MINUTE, without, |_| false).len(), 3);
        (roster, began + 10 * MINUTE)
    }

    /// The members when `us` has been silent for so long; gossip forgets after 20 minutes.
    fn after(roster: &mut MemberTable, silent_since: Instant, silence: Duration) -> Vec<String> {
        let mut in_gossip = vec![member("eu", "a", true)];
        if silence < FORGOTTEN_AFTER {
            in_gossip.extend(["a", "b"].map(|node| member("us", node, false)));
        }
        let members = roster.update(silent_since + silence, in_gossip, |_| false);
        members.iter().map(|member| member.id.to_string()).collect()
    }

    #[test]
    fn removes_a_region_after_a_day_of_silence() {
        let (mut roster, since) = with_us(None);
        for silence in [MINUTE, HOUR, 24 * HOUR - MINUTE] {
            assert_eq!(after(&mut roster, since, silence), ["eu/a", "us/a", "us/b"], "{silence:?}");
        }
        assert_eq!(after(&mut roster, since, 24 * HOUR), ["eu/a"]);
        assert_eq!(roster.known.len(), 1);
    }

    #[test]
    fn keeps_a_configured_region_indefinitely() {
        let (mut roster, since) = with_us(Some(regions(&["eu", "us"])));
        assert_eq!(after(&mut roster, since, 1_000 * HOUR), ["eu/a", "us/a", "us/b"]);
    }

    #[test]
    fn removes_an_unconfigured_region_within_a_minute() {
        let (mut roster, since) = with_us(Some(regions(&["eu", "ap"])));
        assert_eq!(after(&mut roster, since, REMOVED_AFTER / 2), ["eu/a", "us/a", "us/b"]);
        // Gossip still has it for a while.
        for silence in [MINUTE / 2, MINUTE, 2 * MINUTE, HOUR] {
            assert_eq!(after(&mut roster, since, silence), ["eu/a"], "{silence:?}");
        }
        let both = ["eu", "us"].map(|region| member(region, "a", true)).to_vec();
        let back = roster.update(since + HOUR, both, |_| true);
        assert_eq!(back.len(), 2, "a node that runs is a member, configured or not");
    }

    #[test]
    fn departed_node_expires_with_gossip() {
        let (mut roster, left) = with_us(Some(regions(&["eu", "us"])));
        let rest = || vec![member("eu", "a", true), member("us", "a", true)];
        let is_connected = |member: &Member| member.id.node.as_str() == "a";
        let members = |roster: &mut MemberTable, at| roster.update(at, rest(), is_connected).len();
        assert_eq!(members(&mut roster, left + 5 * MINUTE), 3);
        assert_eq!(members(&mut roster, left + FORGOTTEN_AFTER), 2);
    }

    #[test]
    fn keeps_a_connected_region_absent_from_gossip() {
        let (mut roster, since) = with_us(None);
        let own = || vec![member("eu", "a", true)];
        assert_eq!(roster.update(since + 30 * HOUR, own(), |_| true).len(), 3);
        assert_eq!(roster.update(since + 31 * HOUR, own(), |_| false).len(), 3);
    }

    #[test]
    fn never_connected_nodes_expire_with_gossip() {
        let mut roster = MemberTable::new(None);
        let now = Instant::now();
        let invented = vec![member("eu", "a", true), member("xx", "a", true)];
        assert_eq!(roster.update(now, invented, |_| false).len(), 2);
        assert_eq!(roster.update(now, vec![member("eu", "a", true)], |_| false).len(), 1);
    }

    #[test]
    fn retained_members_are_bounded() {
        let mut roster = MemberTable::new(None);
        let now = Instant::now();
        for round in 0..3 {
            let node = |n| member("us", &format!("{round}-{n}"), true);
            let members: Vec<_> = (0..MAX_MEMBERS).map(node).collect();
            assert_eq!(roster.update(now, members, |_| true).len(), MAX_MEMBERS);
        }
        assert_eq!(roster.known.len(), MAX_MEMBERS + MAX_REMEMBERED);
    }
}

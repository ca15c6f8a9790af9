//! The text of a marker: history (replication ID) and epoch of a bucket's records, and the sessions that may spend
//! rights. Beside a snapshot it means that no records are missing.
//!
//! ```text
//! 2 HISTORY EPOCH OPENS WHOLE CONFIG FROM MEMBERS |KNOWS_ALL CANDIDATES UNREAD AWAITED SETTLED|FOUNDED SHARES [REGIONS]
//! ```
//!
//! `redis/step/epoch.lua` reads the part before the first `|`. When an epoch begins, it keeps the part behind the
//! second. An unknown history is `0`. Lists are separated by commas, and `-` is an empty one.

use std::{collections::BTreeMap, fmt::Write as _};

use tidegate_core::{
    ids::{ConfigEpoch, RegionNumber, SessionNumber, StoreEpoch},
    rights::{RegionFacts, RegionShare, RegionShares, Regions, Roster, SessionSet},
    time::ClusterTime,
};

/// The content of a marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Marker {
    pub(crate) history: String,
    pub epoch: StoreEpoch,
    pub roster: Roster,
}

impl Marker {
    /// How the text of a marker begins. An empty `history` is an unknown one.
    pub(crate) fn start(history: &str, epoch: StoreEpoch) -> String {
        format!("2 {} {epoch} ", if history.is_empty() { "0" } else { history })
    }

    /// The text that is stored in Redis.
    pub(crate) fn to_text(&self) -> String {
        let Self { history, epoch, roster } = self;
        let Roster { members, candidates, unread, awaited, settled, knows_all, opens, facts } =
            roster;
        let newest = facts.shares.newest();
        let opens = opens.map_or(0, |opens| opens.0 + 1);
        let whole = u8::from(roster.is_whole());
        let mut text = Self::start(history, *epoch);
        let _ = write!(text, "{opens} {whole} {} {} ", newest.epoch.0, newest.from.0);
        for member in members {
            let _ = write!(text, "{} ", member.0);
        }
        let _ = write!(text, "|{}", u8::from(*knows_all));
        for list in [candidates, unread, awaited, settled] {
            let _ = write!(text, " {}", joined(list.iter().map(|session| session.0.to_string())));
        }
        let founded = facts.founded.iter().map(|(region, epoch)| format!("{}:{epoch}", region.0));
        let share = |share: &RegionShare| {
            let RegionShare { from, epoch, agreed, weight, total } = share;
            format!("{}:{}:{}:{weight}:{total}", from.0, epoch.0, u8::from(*agreed))
        };
        let shares = facts.shares.all().iter().map(share);
        let _ = write!(text, "|{} {}", joined(founded), joined(shares));
        if let Some(regions) = &facts.regions {
            let _ = write!(text, " {}", regions.to_text());
        }
        text
    }

    /// Parses a marker; `None` if the text is not one.
    pub(crate) fn read(text: &str) -> Option<Self> {
        let mut parts = text.split('|');
        let (head, kept, outlives) = (parts.next()?, parts.next()?, parts.next()?);
        let mut head = head.strip_prefix("2 ")?.split_ascii_whitespace();
        let history = head.next()?.to_owned();
        let epoch = StoreEpoch(head.next()?.parse().ok()?);
        let opens: u64 = head.next()?.parse().ok()?;
        // The newest configuration, and whether the marker is whole, follow from the rest.
        let mut members = head.skip(3);
        let session = |number: &str| number.parse().ok().map(SessionNumber);
        let members = members.try_fold(SessionSet::new(), |mut all, number| {
            all.insert(session(number)?);
            Some(all)
        })?;
        let (knows_all, lists) = kept.split_once(' ')?;
        let mut lists = lists.split(' ').map(|list| split(list).map(session).collect());
        let mut next = || -> Option<SessionSet> { lists.next()? };
        let (candidates, unread, awaited, settled) = (next()?, next()?, next()?, next()?);
        let mut outlives = outlives.split(' ');
        let (founded, shares) = (outlives.next()?, outlives.next()?);
        let founded = split(founded).map(|pair| {
            let (region, epoch) = pair.split_once(':')?;
            Some((RegionNumber(region.parse().ok()?), StoreEpoch(epoch.parse().ok()?)))
        });
        let shares = split(shares).map(|share| {
            let numbers: Option<Vec<u64>> = share.split(':').map(|n| n.parse().ok()).collect();
            let [from, epoch, agreed, weight, total] = *numbers?.as_slice() else { return None };
            Some(RegionShare {
                from: ClusterTime(from),
                epoch: ConfigEpoch(epoch),
                agreed: agreed == 1,
                weight: u32::try_from(weight).ok()?,
                total,
            })
        });
        let facts = RegionFacts {
            founded: founded.collect::<Option<BTreeMap<_, _>>>()?,
            shares: RegionShares::from_sorted(shares.collect::<Option<Vec<_>>>()?),
            regions: match outlives.next() {
                Some(text) => Some(Regions::from_text(text)?.into()),
                None => None,
            },
        };
        let opens = opens.checked_sub(1).map(ClusterTime);
        let knows_all = knows_all == "1";
        let roster =
            Roster { members, candidates, unread, awaited, settled, knows_all, opens, facts };
        Some(Self { history, epoch, roster })
    }
}

fn joined(parts: impl Iterator<Item = String>) -> String {
    let parts: Vec<_> = parts.collect();
    if parts.is_empty() { "-".into() } else { parts.join(",") }
}

fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').filter(|part| *part != "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_read_as_it_was_written() {
        let sessions = |numbers: &[u64]| numbers.iter().copied().map(SessionNumber).collect();
        let share = |from, agreed| RegionShare {
            from: ClusterTime(from),
            epoch: ConfigEpoch(2),
            agreed,
            weight: 3,
            total: 10,
        };
        let mut marker =
            Marker { history: "ab12".into(), epoch: StoreEpoch(7), roster: Roster::default() };
        let text = marker.to_text();
        assert_eq!(text, "2 ab12 7 0 0 0 0 |0 - - - -|- -");
        assert_eq!(Marker::read(&text), Some(marker.clone()));
        marker.roster = Roster {
            members: sessions(&[1, 22]),
            candidates: sessions(&[3]),
            unread: sessions(&[4, 5]),
            awaited: sessions(&[]),
            settled: sessions(&[6]),
            knows_all: true,
            opens: Some(ClusterTime(9)),
            facts: RegionFacts {
                founded: [(RegionNumber(8), StoreEpoch(1))].into(),
                shares: RegionShares::from_sorted(vec![share(10, false), share(20, true)]),
                regions: Regions::from_text("2:9,8::3:1:,9::7::,5:::1:gone").map(Into::into),
            },
        };
        let text = marker.to_text();
        assert!(text.starts_with("2 ab12 7 10 1 2 10 1 22 |1 3 4,5 - 6|"), "{text}");
        assert!(text.ends_with(":gone"), "{text}");
        assert_eq!(Marker::read(&text), Some(marker));
        for other in
            ["", "1 ab12 7", "2 ab12 x 0 0 0 0 |0 - - - -|- -", "2 ab12 7 0 0 0 0 |0 - -|- -"]
        {
            assert_eq!(Marker::read(other), None, "{other}");
        }
    }
}

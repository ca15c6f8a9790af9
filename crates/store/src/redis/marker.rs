//! The marker: a hash with a shard's epoch and [`ShardState`]. `step/epoch.lua` lists all its fields.
//!
//! Every call reads the `marker` field, so it holds only the values needed to decide a check:
//!
//! ```text
//! 4 RUN_ID EPOCH RECOVERY_STARTED LAST_WRITE CONFIG PROPOSED_FROM
//! ```
//!
//! The first word is the format version, and `0` stands for an absent value. The last two numbers are copied from the
//! `regions` field, which holds the full history of region weights, because the script needs them.

use redis::{FromRedisValue, ParsingError, Value};
use tidegate_core::{
    ids::StoreEpoch,
    region_weights::Regions,
    store::{Recovery, ShardState},
    time::StoreTime,
};

/// The content of a marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Marker {
    run_id: String,
    pub(super) epoch: StoreEpoch,
    pub(super) state: ShardState,
}

impl Marker {
    /// The prefix of the `marker` field. An empty `run_id` means that it is unknown.
    pub(super) fn prefix(run_id: &str, epoch: StoreEpoch) -> String {
        let run_id = if run_id.is_empty() { "0" } else { run_id };
        ["4 ", run_id, " ", itoa::Buffer::new().format(epoch.0), " "].concat()
    }

    /// Encodes the fields `marker` and `regions`.
    pub(super) fn encode(&self) -> (String, String) {
        let recovery = self.state.recovery;
        let started = recovery.map_or(0, |recovery| recovery.started.0);
        let last_write = recovery.and_then(|recovery| recovery.last_write).map_or(0, |time| time.0);

        let regions = self.state.regions.as_deref();
        let config = regions.map_or(0, |regions| regions.epoch().0);
        let proposed_from = regions.map_or(0, |regions| regions.proposed_from().0);

        let prefix = Self::prefix(&self.run_id, self.epoch);
        let text = format!("{prefix}{started} {last_write} {config} {proposed_from}");
        (text, regions.map(Regions::to_text).unwrap_or_default())
    }

    fn decode(text: &str, regions: &str) -> Option<Self> {
        let words: Vec<_> = text.split(' ').collect();
        let ["4", run_id, epoch, started, last_write, _, _] = *words else { return None };

        let time = |micros: u64| (micros > 0).then_some(StoreTime(micros));
        let last_write = time(last_write.parse().ok()?);
        let recovery = time(started.parse().ok()?).map(|started| Recovery { started, last_write });
        let regions = match regions {
            "" => None,
            text => Some(Regions::from_text(text)?.into()),
        };

        let epoch = StoreEpoch(epoch.parse().ok()?);
        Some(Self { run_id: run_id.to_owned(), epoch, state: ShardState { recovery, regions } })
    }
}

/// The response to `read_marker` in `upkeep.lua`. Missing fields are empty.
pub(super) struct StoredMarker {
    pub(super) text: Vec<u8>,
    pub(super) regions: Vec<u8>,
    pub(super) now: StoreTime,
    /// The newest write by any node in the current epoch, or 0.
    pub(super) last_write: StoreTime,
}

impl StoredMarker {
    /// Returns `None` if the marker is missing or malformed.
    pub(super) fn parse(&self) -> Option<Marker> {
        Marker::decode(str::from_utf8(&self.text).ok()?, str::from_utf8(&self.regions).ok()?)
    }
}

impl FromRedisValue for StoredMarker {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let (text, regions, now, last_write) = redis::from_redis_value(value)?;
        Ok(Self { text, regions, now: StoreTime(now), last_write: StoreTime(last_write) })
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::{ids::RegionNumber, region_weights::RegionWeights, time::ClusterTime};

    use super::*;

    #[test]
    fn round_trips_with_the_weights_in_their_own_field() {
        let only = |region| RegionWeights::even(&[RegionNumber(region)]).unwrap();
        let recovering = ShardState {
            recovery: Some(Recovery { started: StoreTime(9), last_write: Some(StoreTime(8)) }),
            regions: Some(Regions::first(only(1)).next(only(2), ClusterTime(50)).into()),
        };
        for (state, expected) in
            [(ShardState::default(), "4 ab12 7 0 0 0 0"), (recovering, "4 ab12 7 9 8 1 50")]
        {
            let marker = Marker { run_id: "ab12".into(), epoch: StoreEpoch(7), state };
            let (text, regions) = marker.encode();
            assert_eq!(text, expected);
            assert_eq!(Marker::decode(&text, &regions), Some(marker));
        }
    }

    #[test]
    fn rejects_malformed_fields() {
        for text in ["", "2 ab12 7 0 0 0 0", "4 ab12 x 0 0 0 0", "4 ab12 7 0 0 0"] {
            assert_eq!(Marker::decode(text, ""), None, "{text}");
        }
        assert_eq!(Marker::decode("4 ab12 7 0 0 0 0", "x"), None);
    }
}

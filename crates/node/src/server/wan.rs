//! Parses the simulated inter-region latencies of a local cluster.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, de::Error as _};
use tidegate_core::{ids::RegionName, time::Micros};
use tidegate_limiter::config::MAX_FILE_BYTES;
use tidegate_system::clock;
use toml::de::Error as TomlError;

/// Why the links cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum WanError {
    /// The file cannot be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, io::Error),
    /// Its content is invalid.
    #[error("{0}: {1}")]
    Invalid(PathBuf, Box<TomlError>),
}

/// Links to other regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WanLinks {
    /// One for each other region.
    pub links: Vec<WanLink>,
}

/// The link to one region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WanLink {
    /// The region.
    pub region: RegionName,
    /// Its nodes' cluster addresses.
    pub addresses: Vec<SocketAddr>,
    /// The simulated round trip; `None` adds no delay.
    pub round_trip: Option<Duration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawWan {
    #[serde(default)]
    link: Vec<RawLink>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawLink {
    region: String,
    addresses: Vec<SocketAddr>,
    round_trip: Option<String>,
}

impl WanLinks {
    /// Loads the file at `path`.
    pub fn load(path: &Path) -> Result<Self, WanError> {
        let text = tidegate_text::read(path, MAX_FILE_BYTES)
            .map_err(|error| WanError::Read(path.into(), error))?;
        Self::parse(&text).map_err(|error| WanError::Invalid(path.into(), error.into()))
    }

    fn parse(text: &str) -> Result<Self, TomlError> {
        let raw: RawWan = toml::from_str(text)?;
        let links = raw.link.into_iter().map(RawLink::read).collect::<Result<_, _>>()?;
        Ok(Self { links })
    }
}

impl RawLink {
    fn read(self) -> Result<WanLink, TomlError> {
        let region = RegionName::new(&self.region).map_err(TomlError::custom)?;
        let round_trip = self.round_trip.map(|text| {
            let invalid = |error| TomlError::custom(format!("round_trip `{text}`: {error}"));
            text.parse::<Micros>().map(clock::duration).map_err(invalid)
        });
        Ok(WanLink { region, addresses: self.addresses, round_trip: round_trip.transpose()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_is_optional() {
        let wan = WanLinks::parse(
            "[[link]]\nregion = \"us\"\naddresses = [\"127.0.0.1:1\"]\nround_trip = \"80ms\"\n\
             [[link]]\nregion = \"ap\"\naddresses = []\n",
        )
        .expect("right");
        assert_eq!(wan.links[0].round_trip, Some(Duration::from_millis(80)));
        assert_eq!(wan.links[1].round_trip, None);
    }

    #[test]
    fn rejects_invalid_links() {
        let link = "[[link]]\nregion = \"u s\"\naddresses = []\n";
        assert!(WanLinks::parse(link).expect_err("a bad name").message().contains("u s"));
        let link = "[[link]]\nregion = \"us\"\naddresses = []\nround_trip = \"80\"\n";
        assert!(WanLinks::parse(link).expect_err("no unit").message().contains("round_trip"));
        assert!(WanLinks::parse("[[link]]\nregio = \"us\"\n").is_err());
    }
}

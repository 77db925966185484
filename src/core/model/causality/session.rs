//! Consistency levels and session tokens.
//!
//! A session token records the highest timestamp that a client has observed from each region. A
//! region serves the request only after applying all changes up to those timestamps, so the client
//! never reads older state (session guarantees, Terry et al., 1994).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::causality::footprint::Footprint;
use crate::model::ids::RegionId;
use crate::model::time::Hlc;

/// Consistency level of a request (docs/concepts/consistency.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// Reads use this node's applied state. Writes are committed within the region.
    Eventual,
    /// Linearizable within the region.
    LocalQuorum,
    /// Requires a majority of all regions.
    GlobalQuorum,
    /// Served by the namespace's home region.
    Strong,
}

impl Consistency {
    /// All levels, weakest first.
    pub const ALL: [Self; 4] = [
        Self::Eventual,
        Self::LocalQuorum,
        Self::GlobalQuorum,
        Self::Strong,
    ];

    /// Returns the name used in headers and configuration.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Eventual => "eventual",
            Self::LocalQuorum => "local_quorum",
            Self::GlobalQuorum => "global_quorum",
            Self::Strong => "strong",
        }
    }

    /// Returns whether the level coordinates with other regions.
    #[must_use]
    pub const fn is_global(self) -> bool {
        matches!(self, Self::GlobalQuorum | Self::Strong)
    }

    /// Returns the level with the given name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|level| level.name() == name)
    }

    /// Returns the valid names as a comma-separated list for error messages.
    #[must_use]
    pub fn names() -> String {
        Self::ALL.map(Self::name).join(", ")
    }
}

/// The highest timestamp that a client has observed from each region. Regions with no observed
/// changes are omitted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SessionToken {
    timestamps: BTreeMap<RegionId, Hlc>,
    /// Epoch of the region list that a node needs in order to honor the token. The epoch stands in
    /// for the timestamps of removed regions. It is 0 if no region was ever removed.
    pub epoch: u64,
    /// The accesses that produced the timestamps. If it is empty, the timestamps apply to all
    /// partitions. Only the text form that clients hold includes it.
    #[serde(skip)]
    pub footprint: Footprint,
}

impl SessionToken {
    /// Records a timestamp observed from `region`.
    pub fn observe(&mut self, region: RegionId, timestamp: Hlc) {
        let seen = self.timestamps.entry(region).or_default();
        *seen = (*seen).max(timestamp);
        if !self.footprint.is_empty() {
            self.footprint.observe((region, None), timestamp);
        }
    }

    /// Removes and returns the footprint, or derives a footprint from the timestamps.
    pub fn take_footprint(&mut self) -> Footprint {
        let mut footprint = std::mem::take(&mut self.footprint);
        if footprint.is_empty() {
            for (region, timestamp) in self.iter() {
                footprint.observe((region, None), timestamp);
            }
        }
        footprint
    }

    /// Merges `other` by taking the maximum timestamp per region.
    pub fn merge(&mut self, other: &Self) {
        let footprint = (!other.footprint.is_empty()).then(|| self.take_footprint());
        for (region, timestamp) in &other.timestamps {
            self.observe(*region, *timestamp);
        }
        if let Some(footprint) = footprint {
            self.footprint = footprint;
            self.footprint.merge(&other.footprint);
        }
        self.epoch = self.epoch.max(other.epoch);
    }

    /// Removes the timestamp of `region`.
    pub fn remove(&mut self, region: RegionId) {
        self.timestamps.remove(&region);
        // The region may have served the changes of other regions.
        if self.footprint.regions().contains(&region) {
            self.footprint = Footprint::default();
        }
    }

    /// Returns the highest timestamp observed from `region`, or zero if there is none.
    #[must_use]
    pub fn timestamp(&self, region: RegionId) -> Hlc {
        self.timestamps.get(&region).copied().unwrap_or_default()
    }

    /// Iterates over the regions and their highest observed timestamps.
    pub fn iter(&self) -> impl Iterator<Item = (RegionId, Hlc)> + '_ {
        self.timestamps
            .iter()
            .map(|(region, timestamp)| (*region, *timestamp))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.timestamps.is_empty() && self.epoch == 0
    }

    /// Returns the highest timestamp across all regions, or `None` if the token is empty.
    #[must_use]
    pub fn highest(&self) -> Option<Hlc> {
        self.timestamps.values().max().copied()
    }
}

impl FromIterator<(RegionId, Hlc)> for SessionToken {
    fn from_iter<I: IntoIterator<Item = (RegionId, Hlc)>>(timestamps: I) -> Self {
        let mut token = Self::default();
        for (region, timestamp) in timestamps {
            token.observe(region, timestamp);
        }
        token
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_keeps_highest_timestamp() {
        let us: RegionId = "us".parse().unwrap();
        let mut token = SessionToken::from_iter([(us, Hlc(7)), (us, Hlc(5))]);
        token.merge(&SessionToken::from_iter([
            ("eu".parse().unwrap(), Hlc(9)),
            (us, Hlc(6)),
        ]));
        assert_eq!(token.iter().find(|(region, _)| *region == us), Some((us, Hlc(7))));
        assert_eq!(token.highest(), Some(Hlc(9)));
    }
}

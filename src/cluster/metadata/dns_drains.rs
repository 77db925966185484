//! The regions that operators have drained from the global DNS name (decision 0084).

use std::collections::BTreeMap;

use atoll_core::inject_bug;
use atoll_core::model::ids::RegionId;
use atoll_core::model::request::WriteRequest;
use atoll_core::model::time::WallTime;
use serde::{Deserialize, Serialize};

use crate::tables::{OnDelete, SystemTable, TableCache};

pub const DNS_DRAINS: SystemTable<RegionId, DnsDrain> = SystemTable::new("dns-drain/", RegionId::to_string);

/// Whether a region is drained from the global DNS name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DnsDrain {
    /// Increases with each change. If regions report different states, the highest version applies.
    pub version: u64,
    /// False if the region has been resumed.
    pub drained: bool,
}

/// Caches the drain records, so that health probes never read from disk.
#[derive(Debug)]
pub struct DnsDrains(pub(super) TableCache<RegionId, DnsDrain>);

impl Default for DnsDrains {
    fn default() -> Self {
        Self(TableCache::new(
            &DNS_DRAINS,
            |row| DNS_DRAINS.newest(row),
            OnDelete::Remove,
        ))
    }
}

impl DnsDrains {
    /// Returns the state of every region that has ever been drained.
    pub fn all(&self) -> BTreeMap<String, DnsDrain> {
        self.0
            .all()
            .into_iter()
            .map(|(region, drain)| (region.to_string(), drain))
            .collect()
    }

    pub fn is_drained(&self, region: RegionId) -> bool {
        self.0.get(&region).is_some_and(|drain| drain.drained)
    }

    /// Returns the write that drains or resumes `region`.
    pub fn write(&self, region: RegionId, drained: bool, now: WallTime) -> WriteRequest {
        let previous = self.0.get(&region).map_or(0, |drain| drain.version);
        let version = previous.saturating_add(1).max(now.as_micros());
        let mut drain = DnsDrain { version, drained };
        inject_bug!(KeepRegionDrained, drain.drained |= self.is_drained(region));
        DNS_DRAINS.put(&region, &drain)
    }
}

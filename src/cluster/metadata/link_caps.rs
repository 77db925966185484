//! The bandwidth caps that operators have set on the links between regions (decision 0113).

use atoll_core::model::ids::RegionId;
use atoll_core::model::request::WriteRequest;

use crate::tables::{OnDelete, SystemTable, TableCache};

/// The caps in Mbit/s, by pair of regions. A record holds `None` after its cap was removed.
const LINK_CAPS: SystemTable<String, Option<u32>> = SystemTable::new("link-cap/", String::clone);

/// Caches the cap records.
#[derive(Debug)]
pub struct LinkCaps(pub(super) TableCache<String, Option<u32>>);

impl Default for LinkCaps {
    fn default() -> Self {
        Self(TableCache::new(
            &LINK_CAPS,
            |row| LINK_CAPS.newest(row),
            OnDelete::Remove,
        ))
    }
}

impl LinkCaps {
    /// Returns the cap of each direction between two regions, in Mbit/s.
    pub fn mbit(&self, one: RegionId, other: RegionId) -> Option<u32> {
        self.0.get(&key(one, other))?
    }

    /// Returns the write that sets or removes a cap.
    pub fn write(one: RegionId, other: RegionId, mbit: Option<u32>) -> WriteRequest {
        LINK_CAPS.put(&key(one, other), &mbit)
    }
}

fn key(one: RegionId, other: RegionId) -> String {
    format!("{}/{}", one.min(other), one.max(other))
}

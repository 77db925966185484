//! The partitions that a session has accessed, and the regions that served them (decision 0107).
//!
//! Only a region can confirm that its timestamp in a session token is complete for a partition in
//! which it has not written since. While the region is down, the footprint provides a lower
//! timestamp that still covers everything that the session has read or written in that partition.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::ids::{PartitionId, RegionId};
use crate::model::time::Hlc;

/// Number of partitions that are tracked individually. Each adds about 8 characters to a token.
pub const PARTITIONS_MAX: usize = 192;
/// Limit for one region, which leaves room for the region that the session used before a failover.
const REGION_PARTITIONS_MAX: usize = 128;

/// A region and one of its partitions. `None` stands for all partitions.
pub type PartitionAccess = (RegionId, Option<PartitionId>);

/// For each access, an upper bound on the serving region's own changes that the session observed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Footprint(BTreeMap<PartitionAccess, Hlc>);

impl Footprint {
    /// Raises the bound of an access.
    pub fn observe(&mut self, access: PartitionAccess, timestamp: Hlc) {
        let bound = self.0.entry(access).or_default();
        *bound = (*bound).max(timestamp);
    }

    /// Raises the bounds of all accesses in `other`.
    pub fn merge(&mut self, other: &Self) {
        for (access, timestamp) in other.iter() {
            self.observe(access, timestamp);
        }
    }

    /// Enforces the size limits at the expense of `server`, the region that served the last request.
    pub fn limit(&mut self, server: RegionId) {
        if self.0.len() <= REGION_PARTITIONS_MAX {
            return;
        }
        let others = self
            .iter()
            .filter(|((region, partition), _)| *region != server && partition.is_some());
        let room = PARTITIONS_MAX - others.count().min(REGION_PARTITIONS_MAX);
        self.truncate(room.min(REGION_PARTITIONS_MAX), |region| region == server);
        self.truncate(REGION_PARTITIONS_MAX, |region| region != server);
    }

    /// Keeps the `count` latest partitions of the selected regions. The bounds of the remaining
    /// partitions then apply to all partitions.
    pub fn truncate(&mut self, count: usize, is_selected: impl Fn(RegionId) -> bool) {
        let mut selected: Vec<_> = self
            .iter()
            .filter(|((region, partition), _)| partition.is_some() && is_selected(*region))
            .collect();
        selected.sort_by_key(|(_, timestamp)| *timestamp);
        for ((region, partition), timestamp) in selected.into_iter().rev().skip(count) {
            self.0.remove(&(region, partition));
            self.observe((region, None), timestamp);
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (PartitionAccess, Hlc)> + '_ {
        self.0.iter().map(|(access, timestamp)| (*access, *timestamp))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the regions that have served the session.
    #[must_use]
    pub fn regions(&self) -> BTreeSet<RegionId> {
        self.0.keys().map(|(region, _)| *region).collect()
    }

    /// Returns the highest bound of `region` that applies to all partitions or to a selected one.
    #[must_use]
    pub fn bound(&self, region: RegionId, is_selected: impl Fn(PartitionId, Hlc) -> bool) -> Hlc {
        let bounds = self.iter().filter(|((other, partition), bound)| {
            *other == region && partition.is_none_or(|partition| is_selected(partition, *bound))
        });
        bounds.map(|(_, bound)| bound).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::causality::session::SessionToken;

    #[test]
    fn long_session_stays_small_and_covers_every_access() {
        let regions: [RegionId; 2] = ["us", "eu"].map(|name| name.parse().unwrap());
        let mut footprint = Footprint::default();
        for region in regions {
            for number in 0..256 {
                footprint.observe((region, Some(PartitionId(number))), Hlc(number.into()));
                footprint.limit(region);
            }
        }
        assert_eq!(footprint.iter().count(), PARTITIONS_MAX + regions.len());
        for number in 0..256_u16 {
            let bound = footprint.bound(regions[0], |partition, _| partition.0 == number);
            assert_eq!(bound, Hlc(number.max(127).into()));
        }
    }

    #[test]
    fn token_without_footprint_applies_to_all_partitions_after_a_merge() {
        let us: RegionId = "us".parse().unwrap();
        let plain = SessionToken::from_iter([(us, Hlc(5))]);
        let mut tracked = SessionToken::from_iter([(us, Hlc(9))]);
        tracked.footprint.observe((us, Some(PartitionId(1))), Hlc(9));
        for (first, second) in [(&plain, &tracked), (&tracked, &plain)] {
            let mut merged = first.clone();
            merged.merge(second);
            assert_eq!(merged.footprint.bound(us, |_, _| false), Hlc(5));
            assert_eq!(merged.footprint.bound(us, |_, _| true), Hlc(9));
        }
    }
}

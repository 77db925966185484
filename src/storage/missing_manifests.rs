//! Distinguishes lost manifests from manifests that are in transit (decision 0100).
//!
//! The chunks that a missing manifest lists appear unreferenced. Maintenance waits for a manifest in
//! transit. It continues without a lost manifest, and keeps the unknown chunks of the same owner. The
//! owner's deleted chunks may be shared, and are kept for one quarantine period.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::objects::{ChunkId, ChunkOwner, Uptime};
use atoll_core::model::partitions::PartitionSet;

use crate::chunk_demand::Unexpanded;
use crate::quarantine::QuarantineStore;

/// Time after which a missing manifest counts as lost. Allows for several attempts to fetch it.
const TRANSIT_MAX: Duration = Duration::from_secs(20);

/// The manifests that this node's rows reference, but that its reference index does not cover.
#[derive(Debug, Default)]
pub struct MissingManifests {
    pub partitions: PartitionSet,
    pub owners: BTreeSet<ChunkOwner>,
    /// The subset of `partitions` with a manifest that is not lost.
    pub in_transit: PartitionSet,
    /// The subset of `owners` with a lost manifest.
    pub lost_owners: BTreeSet<ChunkOwner>,
    /// The subset of `lost_owners` whose deleted chunks are still kept.
    pub quarantined_owners: BTreeSet<ChunkOwner>,
}

/// The time at which each missing manifest was first observed.
#[derive(Default)]
pub(super) struct ManifestAges(BTreeMap<ChunkId, Uptime>);

impl ManifestAges {
    pub(super) fn observe(
        &mut self,
        unexpanded: Unexpanded,
        quarantine: &QuarantineStore,
    ) -> MissingManifests {
        let now = quarantine.now();
        let previous = std::mem::take(&mut self.0);
        let mut missing = MissingManifests::default();
        for (manifest, partition) in unexpanded {
            let since = previous.get(&manifest).copied().unwrap_or(now);
            self.0.insert(manifest, since);
            missing.partitions.insert(partition);
            missing.owners.insert(manifest.owner());
            inject_bug!(WaitForLostManifest, missing.in_transit.insert(partition));
            let lost_at = since.plus(TRANSIT_MAX);
            if now < lost_at {
                missing.in_transit.insert(partition);
            } else {
                missing.lost_owners.insert(manifest.owner());
                if !quarantine.has_expired(lost_at) {
                    missing.quarantined_owners.insert(manifest.owner());
                }
            }
        }
        missing
    }
}

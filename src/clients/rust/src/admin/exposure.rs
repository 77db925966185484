//! The part of a node's status that describes the data in only one region.

use serde::{Deserialize, Serialize};

/// The data that has yet to leave or reach a region, including the data of its placements.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Exposure {
    /// Records and object data that exist only in this region.
    pub outgoing: PendingData,
    /// Object data that this region has yet to fetch for the objects that it lists.
    pub incoming: PendingData,
    /// Number of partitions that are not fully included, because they have no leader or are being
    /// resynced or verified.
    pub unmeasured_partitions: usize,
    /// Whether the figures include every change that the region has applied.
    pub is_current: bool,
    /// Regions that are unreachable, or have a partition without a reachable leader. Their copies
    /// count but cannot be verified, so `outgoing` is a lower bound unless this list is empty.
    #[serde(default)]
    pub unavailable_regions: Vec<String>,
}

/// Data that is waiting to cross between regions.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PendingData {
    /// Size before compression and deduplication.
    pub bytes: u64,
    /// Time for which the oldest data has been waiting, in milliseconds.
    pub oldest_ms: u64,
    /// Transfer rate over the last 15 seconds.
    pub bytes_per_second: u64,
    /// Milliseconds to transfer this data at the current rate; null if the transfer is stalled.
    pub catch_up_ms: Option<u64>,
}

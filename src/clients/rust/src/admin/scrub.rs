//! The scrub, which finds and repairs corrupt rows.

use std::collections::BTreeMap;

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::AdminResult;
use crate::node::{NodeClient, RequestPath};

/// Scrub progress of a node. The scrub periodically reads every row, repairs silent corruption, and
/// compares the rows with other nodes and regions.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Scrub {
    /// Region name.
    pub region: String,
    /// Node name.
    pub node: String,
    /// Completion time of the last full pass (RFC 3339); null if no pass has completed since the
    /// node started.
    pub ended: Option<String>,
    /// Whether an on-demand scrub is in progress, reading partitions back to back without
    /// throttling.
    pub is_hurried: bool,
    /// Number of rows read since the node started.
    pub rows: u64,
    /// Number of digest leaves (small groups of rows) repaired since the node started.
    pub repaired: u64,
    /// Partitions that still contain corrupt rows.
    pub corrupt: Vec<CorruptPartition>,
    /// Partitions whose last scan failed. They are retried shortly.
    pub unread: Vec<UnreadablePartition>,
    /// Partitions with rows that differ between regions, with no majority to determine the correct
    /// version.
    pub undecided: Vec<DivergentPartition>,
    /// Partitions in which this node's rows differ from the leader's.
    pub differing_from_leader: Vec<u16>,
    /// For each other node in the region, the partitions that the last pass could not compare
    /// because that node was unreachable, or too far behind or ahead.
    pub nodes_not_compared: BTreeMap<String, Vec<u16>>,
    /// For each other region, the partitions led by this node that the last pass could not compare.
    pub regions_not_compared: BTreeMap<String, Vec<u16>>,
}

/// A partition with corrupt rows.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CorruptPartition {
    /// Partition ID.
    pub partition: u16,
    /// Number of digest leaves that contain corrupt rows.
    pub leaves: usize,
}

/// A partition that could not be read.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnreadablePartition {
    /// Partition ID.
    pub partition: u16,
    /// The error that stopped the scan.
    pub error: String,
}

/// A partition with rows that differ between regions.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DivergentPartition {
    /// Partition ID.
    pub partition: u16,
    /// Number of differing rows.
    pub rows: usize,
}

impl NodeClient {
    /// Returns the node's scrub progress.
    pub async fn scrub(&self) -> AdminResult<Scrub> {
        let path = RequestPath::new("/v1/cluster/scrub");
        self.request_json(Method::GET, path, "get the scrub progress")
            .await
    }

    /// Starts a scrub immediately. `trusted` is the authoritative region if regions disagree.
    pub async fn start_scrub(&self, trusted: Option<&str>) -> AdminResult<Scrub> {
        let path = RequestPath::new("/v1/cluster/scrub").query_optional("trust", trusted);
        self.request_json(Method::POST, path, "start a scrub").await
    }
}

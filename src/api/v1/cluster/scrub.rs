//! Endpoints for reporting scrub progress and starting a scrub on demand.

use std::collections::BTreeMap;

use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::repair::ScrubProgress;
use atoll_runtime::env::clock::format_wall_time;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::state::ClusterApi;
use crate::{path, responses};

/// Scrub progress of a node. The scrub periodically reads every row, repairs silent corruption, and
/// compares the rows with other nodes and regions.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct CorruptPartition {
    /// Partition ID.
    pub partition: u16,
    /// Number of digest leaves that contain corrupt rows.
    pub leaves: usize,
}

/// A partition that could not be read.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct UnreadablePartition {
    /// Partition ID.
    pub partition: u16,
    /// The error that stopped the scan.
    pub error: String,
}

/// A partition with rows that differ between regions.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DivergentPartition {
    /// Partition ID.
    pub partition: u16,
    /// Number of differing rows.
    pub rows: usize,
}

fn partitions_by_name(replicas: &BTreeMap<PartitionId, Vec<impl ToString>>) -> BTreeMap<String, Vec<u16>> {
    let mut partitions = BTreeMap::<_, Vec<_>>::new();
    for (partition, names) in replicas {
        for name in names {
            partitions.entry(name.to_string()).or_default().push(partition.0);
        }
    }
    partitions
}

fn scrub(api: &ClusterApi, progress: &ScrubProgress) -> Scrub {
    let corrupt = progress.corrupt.iter();
    let undecided = progress.undecided.iter();
    let differing = api.partitions.differing_from_leaders();
    Scrub {
        differing_from_leader: differing.iter().map(|partition| partition.0).collect(),
        nodes_not_compared: partitions_by_name(&progress.nodes_not_compared),
        regions_not_compared: partitions_by_name(&progress.regions_not_compared),
        region: api.identity.region.to_string(),
        node: api.identity.node.to_string(),
        ended: progress.ended_at.map(format_wall_time),
        is_hurried: progress.is_expedited(),
        rows: progress.rows,
        repaired: progress.repaired,
        corrupt: corrupt
            .map(|(partition, leaves)| CorruptPartition {
                partition: partition.0,
                leaves: *leaves,
            })
            .collect(),
        unread: (progress.unreadable.iter())
            .map(|(partition, error)| UnreadablePartition {
                partition: partition.0,
                error: error.clone(),
            })
            .collect(),
        undecided: undecided
            .map(|(partition, found)| DivergentPartition {
                partition: partition.0,
                rows: found.rows,
            })
            .collect(),
    }
}

pub(super) async fn get(api: &ClusterApi) -> HttpResult {
    Ok(responses::json(&scrub(api, &api.replication_admin.scrub())))
}

pub(super) async fn start(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let trusted = http.query.text("trust").map(path::region).transpose()?;
    let progress = api.replication_admin.start_scrub(trusted)?;
    Ok(responses::json_with_status(
        StatusCode::ACCEPTED,
        &scrub(api, &progress),
    ))
}

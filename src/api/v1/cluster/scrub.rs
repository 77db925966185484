//! Endpoints for reporting scrub progress and starting a scrub on demand.

use std::collections::BTreeMap;

use atoll_client::admin::scrub::{CorruptPartition, DivergentPartition, Scrub, UnreadablePartition};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::repair::ScrubProgress;
use atoll_runtime::env::clock::format_wall_time;
use axum::http::StatusCode;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::state::ClusterApi;
use crate::{path, responses};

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

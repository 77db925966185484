//! Endpoints for reporting scrub progress and starting a scrub on demand.

use std::collections::BTreeMap;

use atoll_client::admin::scrub::{CorruptPartition, DivergentPartition, Scrub, UnreadablePartition};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::repair::ScrubProgress;
use atoll_runtime::env::format_wall_time;
use axum::http::StatusCode;

use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::{Get, Post};
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::{path, responses};

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/scrub",
        "Returns the progress of this node's scrub.",
        Handler::Operators("scrub.get", |api, _| Box::pin(get(api))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(200, "The scrub progress", json::<Scrub>()),
    Endpoint::new(
        Post,
        "/v1/cluster/scrub",
        "Starts an unthrottled scrub that reads all of this node's rows and compares them with \
         other regions. The scrub is complete when `is_hurried` is false again.",
        Handler::Operators("scrub.begin", |api, http| Box::pin(start(api, http))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .query(&[Text(
        "trust",
        "The region to treat as authoritative if regions disagree",
    )])
    .responses(202, "The scrub has started", json::<Scrub>()),
];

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

async fn get(api: &ClusterApi) -> HttpResult {
    Ok(responses::json(&scrub(api, &api.replication_admin.scrub())))
}

async fn start(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let trusted = http.query.text("trust").map(path::region).transpose()?;
    let progress = api.replication_admin.start_scrub(trusted)?;
    Ok(responses::json_with_status(
        StatusCode::ACCEPTED,
        &scrub(api, &progress),
    ))
}

//! How far this node is with reading all its rows again, and doing it at once.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::{Response, StatusCode};
use serde::Serialize;
use utoipa::ToSchema;

use crate::api::http_request::HttpRequest;
use crate::api::problem::Problem;
use crate::api::v1::data::errors;
use crate::api::{Api, answer, path};
use crate::model::ids::PartitionId;
use crate::model::repair::ScrubProgress;
use crate::ports::clock::wall_time_text;

/// The scrub of a node: it reads all its rows again and again, repairs those that have changed without being written, and compares them with
/// those of other nodes and regions.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Scrub {
    /// This region.
    region: String,
    /// This node.
    node: String,
    /// When all rows had been read last (RFC 3339); null when they were not yet since the node was started.
    ended: Option<String>,
    /// Somebody waits: partitions are read one after the other, without pauses.
    is_hurried: bool,
    /// Rows that were read since the node was started.
    rows: u64,
    /// Groups of some rows (leaves of the digest) that were repaired since then.
    repaired: u64,
    /// Partitions with rows that are damaged still.
    damaged: Vec<Damaged>,
    /// Partitions that could not be read to their end the last time. They are tried again soon.
    unread: Vec<Unread>,
    /// Partitions with rows that other regions have differently, where no majority tells who is right.
    undecided: Vec<Undecided>,
    /// Partitions of which this node has other rows than the one that leads them in its region.
    differing_from_leader: Vec<u16>,
    /// For other nodes of the region, the partitions that could not be compared with theirs the last time: they were away, or far behind or ahead.
    nodes_not_compared: BTreeMap<String, Vec<u16>>,
    /// The same for other regions, of the partitions that this node leads.
    regions_not_compared: BTreeMap<String, Vec<u16>>,
}

/// A partition with damaged rows.
#[derive(Debug, Serialize, ToSchema)]
struct Damaged {
    /// Which.
    partition: u16,
    /// In how many leaves of its digest.
    leaves: usize,
}

/// A partition that could not be read.
#[derive(Debug, Serialize, ToSchema)]
struct Unread {
    /// Which.
    partition: u16,
    /// Why.
    error: String,
}

/// A partition with rows that differ between regions.
#[derive(Debug, Serialize, ToSchema)]
struct Undecided {
    /// Which.
    partition: u16,
    /// How many.
    rows: usize,
}

fn by_name(copies: &BTreeMap<PartitionId, Vec<impl ToString>>) -> BTreeMap<String, Vec<u16>> {
    let mut partitions = BTreeMap::<_, Vec<_>>::new();
    for (partition, names) in copies {
        for name in names {
            partitions.entry(name.to_string()).or_default().push(partition.0);
        }
    }
    partitions
}

fn scrub(api: &Api, progress: &ScrubProgress) -> Scrub {
    let (damaged, undecided) = (progress.damaged.iter(), progress.undecided.iter());
    let differing = api.region.context().partitions.differing_from_leaders();
    Scrub {
        differing_from_leader: differing.iter().map(|partition| partition.0).collect(),
        nodes_not_compared: by_name(&progress.nodes_not_compared),
        regions_not_compared: by_name(&progress.regions_not_compared),
        region: api.region.region().to_string(),
        node: api.region.status().node.to_string(),
        ended: progress.ended_at.map(wall_time_text),
        is_hurried: progress.is_hurried(),
        rows: progress.rows,
        repaired: progress.repaired,
        damaged: damaged
            .map(|(partition, leaves)| Damaged {
                partition: partition.0,
                leaves: *leaves,
            })
            .collect(),
        unread: (progress.unread.iter())
            .map(|(partition, error)| Unread {
                partition: partition.0,
                error: error.clone(),
            })
            .collect(),
        undecided: undecided
            .map(|(partition, found)| Undecided {
                partition: partition.0,
                rows: found.rows,
            })
            .collect(),
    }
}

pub(super) async fn get(api: &Api) -> Result<Response<Body>, Problem> {
    Ok(answer::json(&scrub(api, &api.region.scrub())))
}

pub(super) async fn begin(api: &Api, http: &HttpRequest<'_>) -> Result<Response<Body>, Problem> {
    let trusted = http.query.text("trust").map(path::region).transpose()?;
    let begun = api.region.begin_scrub(trusted).map_err(errors::problem)?;
    Ok(answer::json_with_status(
        StatusCode::ACCEPTED,
        &scrub(api, &begun),
    ))
}

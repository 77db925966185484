//! The recovery of a region that has lost a quorum.

use std::collections::BTreeMap;

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{AdminResult, open_enum};
use crate::node::{NodeClient, RequestPath};

/// The plan for recovering a region from the loss of nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Recovery {
    /// Region name.
    pub region: String,
    /// Whether the plan was executed. Elections, resyncs and the removal of the lost nodes then
    /// continue in the background.
    pub executed: bool,
    /// The nodes that are fenced and removed.
    pub lost: Vec<String>,
    /// The remaining members.
    pub survivors: Vec<String>,
    /// The Raft groups that are rebuilt. All other groups have a quorum and lose no writes.
    pub groups: Vec<RecoveredGroup>,
    /// Connected regions, which supply the changes that the survivors are missing.
    pub reachable_regions: Vec<String>,
    /// Regions that supply missing changes only once they are reachable.
    pub unreachable_regions: Vec<String>,
    /// The plans of the placements that need a recovery, by name, in the format of this plan.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    pub placements: BTreeMap<String, Recovery>,
    /// The reasons why other placements cannot be recovered yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placement_errors: Vec<String>,
}

/// The recovery of one Raft group.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RecoveredGroup {
    /// First partition of the range.
    pub first_partition: u16,
    /// Last partition of the range, inclusive.
    pub last_partition: u16,
    /// The voters before the recovery. Empty if no replica survives.
    pub voters: Vec<String>,
    /// The survivor on which the group is rebuilt.
    pub source: String,
    /// `only_replica`, `longest_log`, `partial_replica` (from an interrupted snapshot) or
    /// `no_replica` (the group restarts empty and resyncs from other regions).
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub reason: RecoveryReason,
    /// Number of Raft entries on the source that are discarded because they are not known to be
    /// committed.
    pub discarded_entries: u64,
}

open_enum! {
    /// The reason why a survivor is the source of a recovered group.
    pub enum RecoveryReason {
        OnlyReplica = "only_replica",
        LongestLog = "longest_log",
        PartialReplica = "partial_replica",
        NoReplica = "no_replica",
    }
}

impl NodeClient {
    /// Plans the recovery from the loss of nodes, and changes nothing.
    pub async fn plan_recovery(&self, lost: &[&str]) -> AdminResult<Recovery> {
        let path = recovery_path(lost);
        self.request_json(Method::POST, path, "recover the region").await
    }

    /// Executes a recovery. With `force`, it proceeds even if only the lost nodes have some data.
    pub async fn recover_nodes(&self, lost: &[&str], force: bool) -> AdminResult<Recovery> {
        let path = recovery_path(lost)
            .query("confirm", "true")
            .query_flag("force", force);
        self.request_json(Method::POST, path, "recover the region").await
    }
}

fn recovery_path(lost: &[&str]) -> RequestPath {
    RequestPath::new("/v1/cluster/nodes/recover").query("lost", &lost.join(","))
}

//! The endpoint that recovers a region from a lost quorum (decision 0067).

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::model::consensus::lost_quorum::{GroupRecovery, RecoveryPlan};
use atoll_core::model::ids::NodeId;
use atoll_services::admin::node_admin::OtherRegions;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::state::ClusterApi;

/// The plan for recovering a region from the loss of nodes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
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
    #[schema(value_type = Object)]
    pub placements: BTreeMap<String, Recovery>,
    /// The reasons why other placements cannot be recovered yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placement_errors: Vec<String>,
}

/// The recovery of one Raft group.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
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
    pub reason: String,
    /// Number of Raft entries on the source that are discarded because they are not known to be
    /// committed.
    pub discarded_entries: u64,
}

impl From<GroupRecovery> for RecoveredGroup {
    fn from(plan: GroupRecovery) -> Self {
        Self {
            first_partition: plan.group.first.0,
            last_partition: plan.group.last.0,
            voters: plan.voters.iter().map(ToString::to_string).collect(),
            source: plan.source.node.to_string(),
            reason: <&str>::from(plan.basis).to_owned(),
            discarded_entries: plan.discarded_entries,
        }
    }
}

pub(super) async fn recover(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let names = http.query.text("lost").unwrap_or_default().split(',');
    let lost: Result<BTreeSet<NodeId>, _> = names.map(str::parse).collect();
    let lost = lost.map_err(|error| {
        Problem::invalid(format!(
            "the query parameter \"lost\" must list node names, separated by commas: {error}"
        ))
    })?;
    let executed = http.query.flag("confirm")?;
    if executed && !http.query.flag("force")? {
        // An invalid request gets its own error first.
        api.node_admin.recover(&lost, true).await?;
        api.node_admin.surveyor.guard_abandonment(None, "--force").await?;
    }
    let recovery = api.node_admin.recover(&lost, !executed).await?;
    let regions = |others: &OtherRegions, is_wanted: bool| {
        let selected = others
            .iter()
            .filter(|(_, is_reachable)| *is_reachable == is_wanted);
        selected.map(|(region, _)| region.to_string()).collect()
    };
    let describe = |plan: RecoveryPlan, others: OtherRegions| Recovery {
        region: api.identity.region.to_string(),
        executed,
        lost: lost.iter().map(ToString::to_string).collect(),
        survivors: plan
            .survivors
            .iter()
            .map(|member| member.node.to_string())
            .collect(),
        groups: plan.groups.into_iter().map(RecoveredGroup::from).collect(),
        reachable_regions: regions(&others, true),
        unreachable_regions: regions(&others, false),
        placements: BTreeMap::new(),
        placement_errors: Vec::new(),
    };
    let placements = recovery.placements.into_iter();
    Ok(responses::json(&Recovery {
        placements: placements
            .map(|(name, plan, others)| (name.to_string(), describe(plan, others)))
            .collect(),
        placement_errors: recovery.failures,
        ..describe(recovery.plan, api.node_admin.other_regions())
    }))
}

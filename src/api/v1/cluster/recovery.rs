//! The endpoint that recovers a region from a lost quorum (decision 0067).

use std::collections::{BTreeMap, BTreeSet};

use atoll_client::admin::recovery::{RecoveredGroup, Recovery};
use atoll_core::model::consensus::{GroupRecovery, RecoveryPlan};
use atoll_core::model::ids::NodeId;
use atoll_services::admin::{OtherRegions, QuorumRecoveryMode};

use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::Post;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::cluster::nodes::FORCE;

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Post,
    "/v1/cluster/nodes/recover",
    "Rebuilds the Raft groups of this region that have permanently lost their quorum, and \
         fences and removes the lost nodes. Acknowledged writes can be lost. Safe to repeat.",
    Handler::Operators("node.recover", |api, http| Box::pin(recover(api, http))),
    Reveals::Nothing,
    EngineChoice::Monitoring,
)
.query(&[
    FORCE,
    Text("lost", "Comma-separated names of all lost nodes"),
    Text(
        "confirm",
        "If `true`, executes the recovery. Otherwise, only returns the plan",
    ),
])
.responses(200, "The plan", json::<Recovery>())];

fn describe_group(plan: &GroupRecovery) -> RecoveredGroup {
    RecoveredGroup {
        first_partition: plan.group.first.0,
        last_partition: plan.group.last.0,
        voters: plan.voters.iter().map(ToString::to_string).collect(),
        source: plan.source.node.to_string(),
        reason: <&str>::from(plan.basis).into(),
        discarded_entries: plan.discarded_entries,
    }
}

async fn recover(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let names = http.query.text("lost").unwrap_or_default().split_terminator(',');
    let lost: Result<BTreeSet<NodeId>, _> = names.map(str::parse).collect();
    let lost = lost.map_err(|error| {
        Problem::invalid(format!(
            "the query parameter \"lost\" must list node names, separated by commas: {error}"
        ))
    })?;
    let executed = http.query.flag("confirm")?;
    if executed && !http.query.flag("force")? {
        // An invalid request gets its own error first.
        api.node_admin.recover(&lost, QuorumRecoveryMode::Plan).await?;
        api.surveyor.guard_abandonment(None, "--force").await?;
    }
    let mode = if executed {
        QuorumRecoveryMode::Execute
    } else {
        QuorumRecoveryMode::Plan
    };
    let recovery = api.node_admin.recover(&lost, mode).await?;
    let describe = |plan: RecoveryPlan, others: OtherRegions| Recovery {
        region: api.identity.region.to_string(),
        executed,
        lost: lost.iter().map(ToString::to_string).collect(),
        survivors: plan
            .survivors
            .iter()
            .map(|member| member.node.to_string())
            .collect(),
        groups: plan.groups.iter().map(describe_group).collect(),
        reachable_regions: others
            .iter()
            .filter(|(_, is_reachable)| *is_reachable)
            .map(|(region, _)| region.to_string())
            .collect(),
        unreachable_regions: others
            .iter()
            .filter(|(_, is_reachable)| !*is_reachable)
            .map(|(region, _)| region.to_string())
            .collect(),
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

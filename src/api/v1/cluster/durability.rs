//! Endpoints for the redundancy of the region's data, and for checking maintenance against it.

use std::collections::BTreeSet;

use atoll_client::admin::durability::{
    DataKind, DataRedundancy, RedundancyReport, RedundancyState, RegionDurability, SafetyVerdict,
    UnreadableObject,
};
use atoll_cluster::health::DurabilityReport;
use atoll_core::model::durability::{DurabilityState, Intent};
use atoll_core::model::ids::NodeId;
use atoll_core::model::records::{RecordType, RowId};

use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::Get;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/durability",
        "Returns the number of further failures that this region's data can survive, and the \
         objects that cannot be read.",
        Handler::Operators("durability.get", |api, http| Box::pin(get(api, http))),
        Reveals::Names,
        EngineChoice::Header,
    )
    .query(&[Text(
        "fresh",
        "If `true`, waits for a new survey, however long it takes",
    )])
    .responses(200, "The redundancy", json::<RegionDurability>()),
    Endpoint::new(
        Get,
        "/v1/cluster/durability/check",
        "Surveys this region, and reports whether nodes or disks can be stopped or destroyed safely.",
        Handler::Operators("durability.check", |api, http| Box::pin(check(api, http))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .query(&[
        Text("action", "`stop` or `destroy`"),
        Text("targets", "Comma-separated nodes, or object disks as `NODE:PATH`"),
    ])
    .responses(200, "The verdict", json::<SafetyVerdict>()),
];

pub(super) fn describe(report: DurabilityReport) -> RedundancyReport {
    let data = report.data.iter().map(|data| DataRedundancy {
        kind: DataKind::from(data.kind.to_string().as_str()),
        placement: data.placement.map(|name| name.to_string()),
        state: describe_state(data.state),
        failure_tolerance: data.failure_tolerance,
        total: data.total,
        rebuilding: data.rebuilding,
        remote: data.remote,
    });
    RedundancyReport {
        state: describe_state(report.state),
        failure_tolerance: report.failure_tolerance,
        age_ms: report.age_ms,
        absent_nodes: report.absent_nodes.iter().map(ToString::to_string).collect(),
        data: data.collect(),
        problems: report.problems,
    }
}

pub(crate) fn describe_state(state: DurabilityState) -> RedundancyState {
    RedundancyState::from(state.to_string().as_str())
}

fn describe_object(row: &RowId, state: RedundancyState) -> UnreadableObject {
    let version = row
        .sub_key
        .as_ref()
        .filter(|_| row.record.record_type == RecordType::Object);
    UnreadableObject {
        bucket: row.record.namespace.to_string(),
        key: row.record.key.to_string(),
        version: version.map(ToString::to_string),
        state,
    }
}

async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    if http.query.flag("fresh")? {
        api.surveyor.refresh().await?;
    } else {
        api.surveyor.try_refresh().await;
    }
    let checker = &api.health_checker;
    let latest = checker.durability.survey();
    let is_current = latest
        .as_ref()
        .is_some_and(|survey| checker.returned_since(survey).is_empty());
    let survey = latest.map(|survey| survey.result).unwrap_or_default();
    let lost = survey
        .lost
        .iter()
        .map(|row| describe_object(row, RedundancyState::Lost));
    let unavailable = survey
        .unavailable
        .iter()
        .filter(|_| is_current)
        .map(|row| describe_object(row, RedundancyState::Unavailable));
    Ok(responses::json(&RegionDurability {
        region: api.identity.region.to_string(),
        durability: describe(checker.durability_report()),
        objects: lost.chain(unavailable).collect(),
    }))
}

async fn check(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    if api.scope.placement.is_some() {
        return Err(Problem::invalid(
            "a check must cover all placements of a node: omit Atoll-Placement (--placement)",
        ));
    }
    let intent = match http.query.text("action") {
        Some("stop") => Intent::Stop,
        Some("destroy") => Intent::Destroy,
        _ => {
            return Err(Problem::invalid(
                "the query parameter \"action\" must be `stop` or `destroy`",
            ));
        }
    };
    let parse = |name: &str| {
        name.parse::<NodeId>().map_err(|error| {
            Problem::invalid(format!(
                "the query parameter \"targets\" must list NODE or NODE:DISK, separated by commas: {error}"
            ))
        })
    };
    let mut nodes = BTreeSet::new();
    let mut disks = Vec::new();
    for target in http.query.text("targets").unwrap_or_default().split(',') {
        if let Some((node, path)) = target.split_once(':') {
            disks.push((parse(node)?, path));
        } else {
            nodes.insert(parse(target)?);
        }
    }
    let reasons = api.surveyor.check(intent, nodes, &disks).await?;
    Ok(responses::json(&SafetyVerdict {
        safe: reasons.is_empty(),
        reasons,
        durability: describe(api.health_checker.durability_report()),
    }))
}

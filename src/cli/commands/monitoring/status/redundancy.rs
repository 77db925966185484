//! The part of `atoll status` that shows each region's redundancy and names unreadable objects.

use std::collections::{BTreeMap, BTreeSet};

use atoll_client::admin::durability::{
    DataKind, DataRedundancy, RedundancyState, RegionDurability, UnreadableObject,
};
use atoll_client::admin::health::HealthState;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::NodeReport;
use crate::client::{Client, ClientError};
use crate::commands::protection::{durability, missing_objects};
use crate::survey::SurveyTarget;
use crate::text;

/// The redundancy of each region that responded.
#[derive(Default)]
pub(super) struct RedundancyByRegion(BTreeMap<String, Result<RegionDurability, ClientError>>);

impl RedundancyByRegion {
    /// Queries one node of each region in `reports`.
    pub(super) async fn fetch(nodes: &[SurveyTarget], reports: &[NodeReport]) -> Self {
        let mut candidates = BTreeMap::<String, Vec<Client>>::new();
        for report in reports {
            let node = nodes.iter().find(|node| node.endpoint.url == report.endpoint.url);
            if let (Some(node), Ok((_, status))) = (node, &report.result) {
                let clients = candidates.entry(status.region.clone()).or_default();
                // An unhealthy node may be isolated from the rest of its region.
                let index = if status.state == HealthState::Unhealthy {
                    clients.len()
                } else {
                    0
                };
                clients.insert(index, node.client.via(&status.region));
            }
        }
        let queries = candidates.into_iter().map(|(region, clients)| async move {
            let mut last = None;
            for client in clients {
                match fetch_region(&client).await {
                    Ok(found) if !is_unknown(&found) => {
                        return Some((region, Ok(found)));
                    }
                    Err(error) if durability::is_unsupported(&error) => {}
                    result => last = Some(result),
                }
            }
            Some((region, last?))
        });
        Self(join_all(queries).await.into_iter().flatten().collect())
    }

    pub(super) fn covers(&self, region: &str) -> bool {
        self.0.get(region).is_some_and(Result::is_ok)
    }

    /// Returns whether a region responded to the status query but not to the redundancy query.
    pub(super) fn has_failed_query(&self) -> bool {
        self.0.values().any(Result::is_err)
    }

    /// Returns whether a region has no valid survey of some of its data.
    pub(super) fn has_unknown_state(&self) -> bool {
        self.0.values().flatten().any(is_unknown)
    }

    /// Returns whether data is lost, or object data is on no reachable node.
    pub(super) fn has_unreadable_data(&self) -> bool {
        self.0
            .values()
            .flatten()
            .flat_map(|region| &region.durability.data)
            .any(is_unreadable)
    }

    /// Returns whether a newer node reports a state that this version cannot interpret. Such a
    /// state may mean that data is lost.
    pub(super) fn has_unrecognized_state(&self) -> bool {
        let mut regions = self.0.values().flatten();
        regions.any(|region| durability::has_unrecognized_state(&region.durability))
    }

    /// Adds the results for its region to the JSON report of a node.
    pub(super) fn extend_json(&self, report: &mut Value) {
        let region = report["region"].as_str().and_then(|region| self.0.get(region));
        if let (Some(Ok(region)), Some(status)) = (region, report.get_mut("status")) {
            status["durability"] = json!(region.durability);
            status["unreadable_objects"] = json!(region.objects);
        }
    }

    /// Renders a section that starts with a blank line, or nothing if no region has responded.
    pub(super) fn render(&self) -> String {
        let mut lines = Vec::new();
        for (name, result) in &self.0 {
            match result {
                Ok(region) => {
                    lines.push(durability::describe(name, &region.durability));
                    lines.extend(region.objects.iter().map(describe_object));
                    if !region.objects.is_empty() {
                        lines.push(
                            "  This list can be incomplete. `atoll verify` lists all objects.".to_owned(),
                        );
                    }
                }
                Err(error) => {
                    let line = format!("region {name}: the redundancy is unknown: {}", error.reason());
                    lines.push(text::escape(&line).into_owned());
                }
            }
        }
        if lines.is_empty() {
            String::new()
        } else {
            format!("\n\n{}", lines.join("\n"))
        }
    }
}

/// Returns whether a report is incomplete. The objects of an unavailable partition are not surveyed.
fn is_unknown(region: &RegionDurability) -> bool {
    let is_unsurveyed = |data: &DataRedundancy| {
        data.state == RedundancyState::Unknown
            || (data.kind == DataKind::Rows && data.state == RedundancyState::Unavailable)
    };
    let report = &region.durability;
    report.failure_tolerance.is_none() || report.data.iter().any(is_unsurveyed)
}

fn is_unreadable(data: &DataRedundancy) -> bool {
    data.state == RedundancyState::Lost
        || (data.state == RedundancyState::Unavailable && data.kind != DataKind::Rows)
}

async fn fetch_region(client: &Client) -> Result<RegionDurability, ClientError> {
    let mut region = client.durability().await?;
    let affected = region.durability.data.iter().filter(|data| is_unreadable(data));
    for placement in affected
        .filter_map(|data| data.placement.as_deref())
        .collect::<BTreeSet<_>>()
    {
        // A placement that forbids transit reveals its keys only within its regions.
        if let Ok(placed) = client.in_placement(Some(placement)).durability().await {
            region.objects.extend(placed.objects);
        }
    }
    Ok(region)
}

fn describe_object(object: &UnreadableObject) -> String {
    let state = if object.state == RedundancyState::Lost {
        "LOST"
    } else {
        "unavailable"
    };
    let version = object.version.as_deref().unwrap_or("(incomplete upload)");
    let name = missing_objects::name(&text::escape(&object.bucket), &object.key, &text::escape(version));
    format!("  {state}  {name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redundancy(overall: &str, chunks: &str) -> RedundancyByRegion {
        let region = serde_json::from_value(json!({
            "region": "us",
            "objects": [],
            "durability": {
                "state": overall, "failure_tolerance": 1, "age_ms": 0, "problems": [],
                "data": [{"kind": "chunks", "state": chunks, "total": 1, "rebuilding": 0, "remote": 0}],
            },
        }));
        RedundancyByRegion(BTreeMap::from([("us".to_owned(), Ok(region.unwrap()))]))
    }

    #[test]
    fn failed_query_is_not_hidden_by_a_healthy_region() {
        let mut regions = redundancy("complete", "complete");
        assert!(!regions.has_failed_query());
        let error = ClientError::Setup("setup failed".to_owned());
        regions.0.insert("eu".to_owned(), Err(error));
        assert!(regions.has_failed_query());
    }

    #[test]
    fn unknown_state_is_not_hidden_by_a_worse_state() {
        assert!(!redundancy("at_risk", "reduced").has_unknown_state());
        assert!(redundancy("unknown", "unknown").has_unknown_state());
        assert!(redundancy("at_risk", "unknown").has_unknown_state());
    }

    #[test]
    fn unavailable_partition_makes_the_redundancy_unknown() {
        let mut regions = redundancy("unavailable", "unavailable");
        for region in regions.0.values_mut().flatten() {
            region.durability.data[0].kind = DataKind::Rows;
        }
        assert!(regions.has_unknown_state());
    }

    #[test]
    fn earlier_survey_is_shown_with_its_age() {
        let mut regions = redundancy("complete", "complete");
        assert!(!regions.render().contains("surveyed"));
        for region in regions.0.values_mut().flatten() {
            region.durability.age_ms = 245_000;
        }
        assert!(regions.render().contains("surveyed 4 min 05 s ago"));
    }

    #[test]
    fn state_of_a_newer_node_is_not_reported_as_healthy() {
        assert!(!redundancy("complete", "complete").has_unrecognized_state());
        assert!(redundancy("eroded", "complete").has_unrecognized_state());
        assert!(redundancy("complete", "eroded").has_unrecognized_state());
        let output = redundancy("eroded", "eroded").render();
        assert!(output.contains("UNRECOGNIZED STATE eroded"), "{output}");
        assert!(!output.contains("survives"), "{output}");
    }
}

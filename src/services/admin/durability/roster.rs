//! Determines the nodes that take part in a survey.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_core::format::{HeldPartitions, SurveyRoster};
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{DiskReport, DiskState, StorageReport};
use tokio::time::timeout;

use crate::admin::durability::inventory::Inventory;

/// Time for which a survey waits for a node that is not a member. Such a node is usually stopped.
const NON_MEMBER_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns a report with only the fields that determine the placement of shards.
fn layout_report(mut disks: Vec<DiskReport>) -> StorageReport {
    for disk in &mut disks {
        disk.path.clear();
        disk.error = None;
    }
    StorageReport {
        disks,
        ..StorageReport::default()
    }
}

/// Queries the disks and the replicas of all nodes that are not `excluded`.
pub(super) async fn load(inventory: &Inventory, excluded: &BTreeSet<NodeId>) -> SurveyRoster {
    let reachable = &inventory.reachable();
    let mut members = reachable.clone();
    members.extend(inventory.raft.iter().flat_map(|raft| raft.router.region_nodes()));
    let members = &members;
    let mut nodes = members.clone();
    nodes.extend(inventory.health_checker.nodes.ids());
    let contact = |node: NodeId| async move {
        if excluded.contains(&node) {
            None
        } else if !members.contains(&node) {
            let storage = timeout(NON_MEMBER_TIMEOUT, inventory.storage(node))
                .await
                .ok()??;
            Some((storage, HeldPartitions::default()))
        } else if reachable.contains(&node) {
            Some((inventory.storage(node).await?, inventory.partitions(node).await?))
        } else {
            None
        }
    };
    let calls = broadcast(nodes, contact);
    let mut roster = SurveyRoster {
        staying: inventory.staying(),
        ..SurveyRoster::default()
    };
    for (node, response) in calls.all().await {
        roster.sources.extend(response.is_some().then_some(node));
        if !members.contains(&node) {
            continue;
        }
        if let Some((storage, partitions)) = &response {
            roster.members.insert(node);
            roster.partitions.insert(node, *partitions);
            let has_room = storage.disks.iter().any(|disk| disk.state == DiskState::Healthy);
            roster
                .receivers
                .extend((has_room && roster.staying.contains(&node)).then_some(node));
        }
        roster
            .reports
            .push((node, response.map(|(storage, _)| layout_report(storage.disks))));
    }
    roster
}
